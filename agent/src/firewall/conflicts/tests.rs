use forest_core::signed_document::ExternalClientSettings;
use serde_json::json;

use super::super::policy::tests::{registry, settings};
use super::*;

/// Builds a third-party nftables table with one base chain. Each of `rules` is the expression list of one rule.
fn third_party_table(family: &str, policy: &str, rules: &[Value]) -> Vec<Value> {
    let mut objects = vec![
        json!({"table": {"family": family, "name": "guard"}}),
        json!({"chain": {"family": family, "table": "guard", "name": "in", "type": "filter", "hook": "input",
            "prio": 0, "policy": policy}}),
    ];
    objects.extend(rules.iter().map(|expr| rule(family, "in", expr)));
    objects
}

fn rule(family: &str, chain: &str, expr: &Value) -> Value {
    json!({"rule": {"family": family, "table": "guard", "chain": chain, "expr": expr}})
}

fn dport(right: &Value) -> Value {
    json!({"match": {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": right}})
}

fn saddr(protocol: &str, right: &Value) -> Value {
    json!({"match": {"op": "==", "left": {"payload": {"protocol": protocol, "field": "saddr"}}, "right": right}})
}

/// Returns the rules that most firewalls have: accept loopback, established connections and ICMP.
fn common_rules() -> [Value; 3] {
    [
        json!([{"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "lo"}}, {"accept": null}]),
        json!([{"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": ["established", "related"]}},
            {"counter": null}, {"accept": null}]),
        json!([{"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": "icmp"}}, {"accept": null}]),
    ]
}

fn blocked_ports(objects: &[Value], peers: &[(&str, &str)]) -> Vec<u16> {
    let settings = settings("firewall: { monitoring_from: [any] }\n");
    let policy = FirewallPolicy::for_node(&settings, Some(&registry(peers)), None);
    blocked_ports_with(objects, &policy)
}

fn blocked_ports_with(objects: &[Value], policy: &FirewallPolicy) -> Vec<u16> {
    let listing = json!({"nftables": objects}).to_string();
    let own_ip = Some("fd00::1".parse().unwrap());
    let blocking_chain = find_blocking_chain(&listing, "forest_agent_ab", policy, own_ip).unwrap();
    blocking_chain.map(|chain| chain.ports.into_iter().collect()).unwrap_or_default()
}

const NO_PORTS: [u16; 0] = [];
const ALL_PORTS: [u16; 4] = [6222, 6223, 8222, 8223];
const PEERS: [(&str, &str); 2] = [("n-2", "fd00::2"), ("n-3", "fd00::3")];

#[test]
fn third_party_nft_chain_with_drop_policy_and_only_boilerplate_rules_blocks_all_ports() {
    assert_eq!(blocked_ports(&third_party_table("inet", "drop", &common_rules()), &PEERS), ALL_PORTS);
    assert_eq!(blocked_ports(&third_party_table("ip6", "drop", &common_rules()), &PEERS), ALL_PORTS);
    assert_eq!(blocked_ports(&third_party_table("inet", "accept", &common_rules()), &PEERS), NO_PORTS);
    // No node of this forest uses IPv4.
    assert_eq!(blocked_ports(&third_party_table("ip", "drop", &common_rules()), &PEERS), NO_PORTS);
}

#[test]
fn ports_accepted_by_a_third_party_nft_chain_are_not_reported_as_blocked() {
    let [loopback, established, icmp] = common_rules();
    let with = |more: Value| {
        third_party_table("inet", "drop", &[loopback.clone(), established.clone(), icmp.clone(), more])
    };
    let range = json!({"set": [22, 6222, 6223, {"range": [8000, 9000]}]});
    assert_eq!(blocked_ports(&with(json!([dport(&range), {"accept": null}])), &PEERS), NO_PORTS);
    assert_eq!(
        blocked_ports(&with(json!([dport(&json!(6222)), {"accept": null}])), &PEERS),
        [6223, 8222, 8223]
    );
    let one = saddr("ip6", &json!("fd00::2"));
    assert_eq!(blocked_ports(&with(json!([one, {"accept": null}])), &PEERS), [6222, 6223]);
    let net = saddr("ip6", &json!({"prefix": {"addr": "fd00::", "len": 64}}));
    assert_eq!(blocked_ports(&with(json!([net, {"accept": null}])), &PEERS), NO_PORTS);
}

#[test]
fn third_party_firewall_rules_that_cannot_be_evaluated_are_not_reported_as_blocking() {
    let multiport = json!([{"xt": {"type": "match", "name": "multiport"}}, {"accept": null}]);
    assert_eq!(blocked_ports(&third_party_table("ip6", "drop", &[multiport]), &PEERS), NO_PORTS);
    let map =
        json!([{"vmap": {"key": {"payload": {"protocol": "tcp", "field": "dport"}}, "data": "@ports"}}]);
    assert_eq!(blocked_ports(&third_party_table("inet", "drop", &[map]), &PEERS), NO_PORTS);
    let interface = json!([{"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "eth1"}},
        {"return": null}]);
    let rules = [interface, json!([{"drop": null}])];
    assert_eq!(blocked_ports(&third_party_table("inet", "accept", &rules), &PEERS), NO_PORTS);
}

#[test]
fn iptables_rule_with_only_a_conntrack_match_is_not_taken_to_accept_new_connections() {
    let state = json!([{"xt": {"type": "match", "name": "conntrack"}}, {"counter": null}, {"accept": null}]);
    assert_eq!(
        blocked_ports(&third_party_table("ip6", "drop", std::slice::from_ref(&state)), &PEERS),
        ALL_PORTS
    );
    let with_port =
        json!([dport(&json!(6222)), {"xt": {"type": "match", "name": "conntrack"}}, {"accept": null}]);
    assert_eq!(
        blocked_ports(&third_party_table("ip6", "drop", &[state, with_port]), &PEERS),
        [6223, 8222, 8223]
    );
}

/// Uses the layout of firewalld: an accept policy, a verdict map of connection states, a zone chain and a final reject.
#[test]
fn final_nft_reject_rule_blocks_ports_that_the_firewall_zone_chain_does_not_accept() {
    let state = json!([{"vmap": {"key": {"ct": {"key": "state"}},
        "data": {"set": [["established", {"accept": null}], ["related", {"accept": null}], ["invalid", {"drop": null}]]}}}]);
    let zones = json!([{"goto": {"target": "zones"}}]);
    let reject = json!([{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}]);
    let mut objects =
        third_party_table("inet", "accept", &[state, json!([{"jump": {"target": "zones"}}]), reject.clone()]);
    objects.push(rule("inet", "zones", &json!([dport(&json!(22)), {"accept": null}])));
    assert_eq!(blocked_ports(&objects, &PEERS), ALL_PORTS);
    objects.push(rule("inet", "zones", &json!([dport(&json!({"range": [6222, 8223]})), {"accept": null}])));
    assert_eq!(blocked_ports(&objects, &PEERS), NO_PORTS);
    // A goto does not return to the calling chain, so the reject is never reached.
    let mut objects = third_party_table("inet", "accept", &[zones, reject]);
    objects.push(rule("inet", "zones", &json!([dport(&json!(22)), {"accept": null}])));
    assert_eq!(blocked_ports(&objects, &PEERS), NO_PORTS);
}

#[test]
fn nft_chain_that_jumps_to_itself_is_not_reported_as_blocking_ports() {
    let jump = json!([{"jump": {"target": "in"}}]);
    assert_eq!(blocked_ports(&third_party_table("inet", "drop", &[jump]), &PEERS), NO_PORTS);
}

#[test]
fn blocked_port_check_skips_the_agents_nft_table_and_evaluates_third_party_named_sets() {
    let policy = FirewallPolicy::for_node(&settings(""), Some(&registry(&PEERS)), None);
    let own_table = table::NftTable::from_policy("forest_agent_ab", &policy);
    assert_eq!(blocked_ports(&own_table.objects, &[("n-4", "fd00::4")]), NO_PORTS);
    let mut objects =
        third_party_table("inet", "drop", &[json!([saddr("ip6", &json!("@friends")), {"accept": null}])]);
    objects.push(json!({"set": {"family": "inet", "table": "guard", "name": "friends",
        "elem": ["fd00::2", {"elem": {"val": "fd00::3", "comment": "x"}}]}}));
    assert_eq!(blocked_ports(&objects, &PEERS), NO_PORTS);
    assert_eq!(blocked_ports(&objects, &[("n-4", "fd00::4")]), [6222, 6223]);
}

/// `nft --terse` lists a set without its elements.
#[test]
fn third_party_set_whose_elements_are_not_listed_is_not_taken_to_be_empty() {
    let mut objects =
        third_party_table("inet", "drop", &[json!([saddr("ip6", &json!("@friends")), {"accept": null}])]);
    objects
        .push(json!({"set": {"family": "inet", "table": "guard", "name": "friends", "type": "ipv6_addr"}}));
    assert_eq!(blocked_ports(&objects, &PEERS), NO_PORTS);
}

#[test]
fn single_node_does_not_need_the_ports_that_only_peers_may_reach() {
    let policy = FirewallPolicy::for_node(&settings(""), None, None);
    assert_eq!(blocked_ports_with(&third_party_table("inet", "drop", &[]), &policy), [8223]);
}

#[test]
fn peer_address_of_the_other_ip_family_is_not_reported_as_blocked() {
    assert_eq!(blocked_ports(&third_party_table("ip", "drop", &[]), &[("n-2", "10.0.0.2")]), NO_PORTS);
}

#[test]
fn port_for_external_clients_must_be_open_to_their_networks_but_not_to_peers() {
    let settings = settings("");
    let clients = ExternalClientSettings {
        from: Some(vec!["2001:db8::7".to_owned()]),
        ..ExternalClientSettings::default()
    };
    let policy = FirewallPolicy::for_node(&settings, Some(&registry(&PEERS)), None)
        .with_ingress(settings.ingress_listen(), &clients);
    let rules = [
        json!([saddr("ip6", &json!("2001:db8::7")), {"accept": null}]),
        json!([dport(&json!(4224)), {"drop": null}]),
    ];
    assert_eq!(blocked_ports_with(&third_party_table("inet", "accept", &rules), &policy), NO_PORTS);
    assert_eq!(blocked_ports_with(&third_party_table("inet", "accept", &rules[1..]), &policy), [4224]);
}

#[test]
fn negated_condition_on_another_protocol_is_not_reported_as_blocking() {
    for (protocol, field, value) in [("ip", "saddr", json!("10.0.0.1")), ("udp", "dport", json!(53))] {
        let left = json!({"payload": {"protocol": protocol, "field": field}});
        let rule = json!([{"match": {"op": "!=", "left": left, "right": value}}, {"drop": null}]);
        assert_eq!(blocked_ports(&third_party_table("inet", "accept", &[rule]), &PEERS), NO_PORTS);
    }
}
