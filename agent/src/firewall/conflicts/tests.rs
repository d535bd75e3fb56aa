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
    let OtherRules::Block(fault) = judge_listing(&json!({"nftables": objects}).to_string(), policy, None)
    else {
        return Vec::new();
    };
    let (_, ports) = fault.message.split_once("TCP ").unwrap();
    ports.split(", ").map(|port| port.parse().unwrap()).collect()
}

fn judge_listing(listing: &str, policy: &FirewallPolicy, interface: Option<&str>) -> OtherRules {
    let path = PeerPath { own_ip: Some("fd00::1".parse().unwrap()), interface: interface.map(str::to_owned) };
    judge(listing, "forest_agent_ab", policy, &path).unwrap()
}

fn policy_with_peers() -> FirewallPolicy {
    FirewallPolicy::for_node(&settings(""), Some(&registry(&PEERS)), None)
}

/// The output of `nft -j -s -t list ruleset` with these programs on Debian 12. firewalld has `eth0` in the zone `work` and
/// `docker0` in `trusted`, and ufw allows only ssh.
const FIREWALLD: &str = include_str!("recorded/firewalld-1.3.3.json");
const UFW: &str = include_str!("recorded/ufw-0.36.2.json");
const DOCKER: &str = include_str!("recorded/docker-20.10.24.json");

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

#[test]
fn firewalld_is_named_with_the_line_that_opens_every_port_in_the_interfaces_zone() {
    let policy = FirewallPolicy { tunnel_port: Some(6222), ..policy_with_peers() };
    for (interface, zone) in [("eth0", " --zone=work"), ("eth1", "")] {
        let OtherRules::Block(fault) = judge_listing(FIREWALLD, &policy, Some(interface)) else { panic!() };

        assert_eq!(fault.message, "firewalld drops inbound traffic to TCP 6222, 6223, 8222");
        let ports = "--add-port=6222/tcp --add-port=6223/tcp --add-port=8222/tcp --add-port=8223/tcp --add-port=6222/udp";
        assert!(fault.remedy().contains(&format!("--permanent{zone} {ports} &&")), "{}", fault.remedy());
    }
}

#[test]
fn firewalld_on_an_unknown_interface_is_unknown_and_its_reverse_path_filter_blocks_a_tunnel() {
    let policy = policy_with_peers();
    assert_eq!(judge_listing(FIREWALLD, &policy, None), OtherRules::Unknown("firewalld".to_owned()));

    let with_tunnel = FirewallPolicy { tunnel_port: Some(6222), ..policy };
    let OtherRules::Block(fault) = judge_listing(FIREWALLD, &with_tunnel, Some("docker0")) else { panic!() };
    assert!(fault.remedy().contains("IPv6_rpfilter=no"), "{fault}");
}

#[test]
fn ufw_blocks_the_ports_that_it_does_not_allow_and_docker_blocks_none() {
    let policy = policy_with_peers();
    assert!(matches!(judge_listing(UFW, &policy, Some("eth0")), OtherRules::Block(_)));
    assert_eq!(judge_listing(DOCKER, &policy, Some("eth0")), OtherRules::Admit);
}

#[test]
fn packet_that_goes_to_a_chain_does_not_come_back_to_a_later_reject() {
    let zones = json!([{"goto": {"target": "zones"}}]);
    let mut objects = third_party_table("inet", "accept", &[zones, json!([{"reject": null}])]);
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
