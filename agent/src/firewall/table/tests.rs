use std::collections::BTreeSet;

use forest_basics::testing::sampling;
use forest_core::signed_document::ExternalClientSettings;
use proptest::prelude::*;

use super::super::policy::tests::{registry, settings};
use super::super::simulate::{NftRuleset, PossibleFirewallVerdicts, SimulatedPacket};
use super::*;
use crate::config::AgentSettings;
use crate::node::NodeAddresses;

const TABLE_NAME: &str = "forest_agent_ab";

fn table(extra_config: &str, nodes: &[(&str, &str)]) -> NftTable {
    NftTable::from_policy(
        TABLE_NAME,
        &FirewallPolicy::for_node(&settings(extra_config), Some(&registry(nodes)), None),
    )
}

/// Formats each nftables rule as one line with its chain, conditions, verdict and comment.
fn format_rules(table: &NftTable) -> Vec<String> {
    let rules = table.objects.iter().filter_map(|object| object.get("rule"));
    let text = |value: &Value| value.to_string().replace('"', "");
    let statement = |statement: &Value| match statement.get("match") {
        Some(it) => {
            let left = &it["left"];
            let protocol = &left["payload"]["protocol"];
            let field = &left["payload"]["field"];
            let left = left["meta"].get("key").map_or(format!("{} {}", text(protocol), text(field)), &text);
            format!("{left} {} {}", text(&it["op"]), text(&it["right"]))
        }
        None => statement.as_object().unwrap().keys().next().unwrap().clone(),
    };
    rules
        .map(|rule| {
            let expr: Vec<_> = rule["expr"].as_array().unwrap().iter().map(statement).collect();
            format!("{}: {} # {}", text(&rule["chain"]), expr.join("; "), text(&rule["comment"]))
        })
        .collect()
}

#[test]
fn nft_rules_match_the_expected_text_when_monitoring_is_restricted_to_listed_networks() {
    let extra_config = "firewall: { monitoring_from: [10.1.2.3/8, \"2001:db8::7\"] }\n";
    insta::assert_snapshot!(format_rules(&table(extra_config, &[("n-2", "fd00::2")])).join("\n"), @r"
    forward: ip daddr == 169.254.169.254; tcp dport == 80; drop # metadata service: no containers or VMs
    forward: ip6 daddr == fe80::a9fe:a9fe; tcp dport == 80; drop # metadata service: no containers or VMs
    input: iifname == lo; accept # loopback
    input: tcp dport == {set:[6222,6223]}; ip saddr == @peers4; accept # routes
    input: tcp dport == {set:[6222,6223]}; ip6 saddr == @peers6; accept # routes
    input: tcp dport == {set:[6222,6223]}; drop # routes
    input: tcp dport == {set:[8222,8223]}; ip saddr == @peers4; accept # monitoring
    input: tcp dport == {set:[8222,8223]}; ip6 saddr == @peers6; accept # monitoring
    input: tcp dport == {set:[8222,8223]}; ip saddr == {prefix:{addr:10.0.0.0,len:8}}; accept # monitoring
    input: tcp dport == {set:[8222,8223]}; ip6 saddr == 2001:db8::7; accept # monitoring
    input: tcp dport == {set:[8222,8223]}; drop # monitoring
    input: tcp dport == {set:[4222,4223]}; drop # clients
    output: ip daddr == 169.254.169.254; tcp dport == 80; skuid != 0; drop # metadata service: root only
    output: ip6 daddr == fe80::a9fe:a9fe; tcp dport == 80; skuid != 0; drop # metadata service: root only
    ");
}

/// Mimics the listing of nft 1.0.6, which adds handles, reorders objects and prints a single-element set as the bare
/// element.
#[test]
fn table_listed_by_nft_equals_the_table_that_was_written() {
    let desired = table("listen: { client: \"[::]:4222\" }\n", &[("n-2", "10.0.0.2"), ("n-3", "10.0.0.1")]);
    let mut listed: Vec<Value> = vec![
        json!({"metainfo": {"version": "1.0.6", "json_schema_version": 1}}),
        json!({"table": {"family": "inet", "name": TABLE_NAME, "handle": 2}}),
        json!({"rule": {"family": "ip", "table": TABLE_NAME, "chain": "input", "handle": 9, "expr": []}}),
    ];
    for (n, object) in desired.objects.iter().rev().enumerate() {
        // nft preserves the order of the rules within a chain.
        let index = if object.get("rule").is_some() { 3 } else { listed.len() };
        listed.insert(index, object.clone());
        let inner = listed[index].as_object_mut().unwrap().values_mut().next().unwrap();
        inner["handle"] = json!(n);
        if let Some(list) = inner.get_mut("elem").and_then(Value::as_array_mut) {
            list.reverse();
        }
    }
    let text = json!({"nftables": listed}).to_string();
    assert_eq!(NftTable::parse(TABLE_NAME, &text).unwrap().as_ref(), Some(&desired));
    assert_eq!(NftTable::parse("forest_agent_a", &text).unwrap(), None);

    listed.push(
        json!({"rule": {"family": "inet", "table": TABLE_NAME, "chain": "input", "expr": [{"accept": null}]}}),
    );
    let text = json!({"nftables": listed}).to_string();
    assert_ne!(NftTable::parse(TABLE_NAME, &text).unwrap(), Some(desired));
}

#[test]
fn nft_table_is_replaced_in_one_transaction_that_adds_deletes_and_recreates_it() {
    let sent: Value = serde_json::from_str(&table("", &[]).replace_transaction()).unwrap();
    let kinds: Vec<_> = sent["nftables"].as_array().unwrap().iter().take(4).collect();
    let table_ref = json!({"table": {"family": "inet", "name": TABLE_NAME}});
    assert_eq!(kinds[0], &json!({"add": table_ref}));
    assert_eq!(kinds[1], &json!({"delete": table_ref}));
    assert_eq!(kinds[2], &json!({"add": table_ref}));
    assert_eq!(kinds[3]["add"]["set"]["name"], "peers4");
    assert_eq!(
        serde_json::from_str::<Value>(&delete_transaction(TABLE_NAME)).unwrap()["nftables"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}

prop_compose! {
    fn any_settings()(
        ports in proptest::collection::btree_set(1u16.., 6).prop_shuffle_list(),
        open in any::<(bool, bool)>(),
        nets in proptest::option::of(proptest::collection::vec((any::<IpAddr>(), 0u8..=32), 0..4)),
    ) -> AgentSettings {
        let host = |open: bool| if open { "[::]" } else { "127.0.0.1" };
        let a = host(open.0);
        let b = host(open.1);
        let [p, q, r, s, t, u] = ports[..] else { unreachable!() };
        let from = nets.map_or("any".to_owned(), |nets| {
            let usable = |(ip, bits): &(IpAddr, u8)| format!("\"{ip}/{bits}\"");
            nets.iter().map(usable).collect::<Vec<_>>().join(", ")
        });
        settings(&format!(
            "listen: {{ client: \"{a}:{p}\", cluster: \"[::]:{q}\", monitor: \"[::]:{r}\", health: \"[::]:{s}\" }}\n\
             witness: {{ listen: {{ client: \"{b}:{t}\", cluster: \"[::]:{u}\" }} }}\n\
             firewall: {{ monitoring_from: [{from}] }}\n"
        ))
    }
}

/// Turns a proptest strategy for a set into a strategy for a shuffled list.
trait ShuffledListStrategy {
    fn prop_shuffle_list(self) -> BoxedStrategy<Vec<u16>>;
}

impl<S: Strategy<Value = BTreeSet<u16>> + 'static> ShuffledListStrategy for S {
    fn prop_shuffle_list(self) -> BoxedStrategy<Vec<u16>> {
        self.prop_map(|set| set.into_iter().collect::<Vec<_>>()).prop_shuffle().boxed()
    }
}

fn verdict_for(table: &NftTable, port: u16, from: IpAddr) -> PossibleFirewallVerdicts {
    let ruleset = NftRuleset::from_objects(&table.objects);
    let [input] = ruleset.input_chains() else { panic!("expected exactly one input chain") };
    ruleset.evaluate(input, &SimulatedPacket { port, v6: from.is_ipv6(), from: Some(from), interface: None })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(256)))]

    /// For any configuration and registry, peers reach the route and monitoring ports, other sources reach only the
    /// ports that the policy opens to them, and unrelated ports are not filtered.
    #[test]
    fn nft_table_accepts_peers_drops_disallowed_sources_and_ignores_other_ports(
        settings in any_settings(),
        nodes in proptest::collection::vec(any::<IpAddr>(), 0..8),
        source_ip in any::<IpAddr>(),
        other in 1u16..,
    ) {
        let ids: Vec<_> = nodes.iter().enumerate().map(|(n, ip)| (format!("n-{n}"), ip.to_string())).collect();
        let ids: Vec<_> = ids.iter().map(|(id, ip)| (id.as_str(), ip.as_str())).collect();
        let policy = FirewallPolicy::for_node(&settings, Some(&registry(&ids)), None);
        let table = NftTable::from_policy(TABLE_NAME, &policy);
        let listen = settings.listen;
        let witness = settings.witness_listen();
        for peer in &policy.peers {
            for addr in [listen.cluster, witness.cluster, listen.monitor, listen.health] {
                prop_assert_eq!(verdict_for(&table, addr.port(), *peer), PossibleFirewallVerdicts::ACCEPTED);
            }
        }
        for port_rule in &policy.rules {
            let is_allowed = match &port_rule.sources {
                PortAllowedSources::Any => true,
                PortAllowedSources::LoopbackOnly => false,
                PortAllowedSources::PeersAndNetworks(nets) => {
                    policy.peers.contains(&source_ip) || nets.iter().any(|net| net.contains(&source_ip))
                }
            };
            for port in &port_rule.ports {
                let expected = if is_allowed { PossibleFirewallVerdicts::ACCEPTED } else { PossibleFirewallVerdicts::DROPPED };
                prop_assert_eq!(verdict_for(&table, *port, source_ip), expected, "{}", port);
            }
        }
        if !policy.ports().contains(&other) {
            prop_assert_eq!(verdict_for(&table, other, source_ip), PossibleFirewallVerdicts::ACCEPTED);
        }
    }

    /// Checks the structure of the nftables rules: every input rule except the loopback rule matches only ports of the
    /// forest.
    #[test]
    fn nft_input_rules_match_only_the_clusters_own_ports(settings in any_settings()) {
        let policy = FirewallPolicy::for_node(&settings, None, None);
        let table = NftTable::from_policy(TABLE_NAME, &policy);
        let rules: Vec<_> = table.objects.iter().filter_map(|object| object.get("rule")).collect();
        let (input, others): (Vec<&Value>, Vec<&Value>) =
            rules.into_iter().partition(|rule| rule["chain"] == "input");
        prop_assert_eq!(others.len(), 4);
        for rule in &input[1..] {
            let first = &rule["expr"][0]["match"];
            prop_assert_eq!(&first["left"]["payload"]["field"], "dport");
            let named = first["right"]["set"].as_array().cloned().unwrap_or(vec![first["right"].clone()]);
            let is_forest_port = |port: &Value| policy.ports().iter().any(|known| *port == *known);
            prop_assert!(named.iter().all(is_forest_port), "{}", rule);
        }
        prop_assert_eq!(NftTable::parse(TABLE_NAME, &listing(&table)).unwrap(), Some(table));
    }
}

fn listing(table: &NftTable) -> String {
    let head = json!({"table": {"family": "inet", "name": TABLE_NAME, "handle": 1}});
    let objects: Vec<_> = std::iter::once(&head).chain(&table.objects).collect();
    json!({"nftables": objects}).to_string()
}

#[test]
fn table_protects_a_random_client_port_only_if_it_closes_the_whole_range() {
    let open_clients = settings("engine: { kind: nimsforest }\nlisten: { client: \"[::]:4222\" }\n");
    let without_range = FirewallPolicy::for_node(&open_clients, None, Some(40001));
    let range = ClosedPortRange { ports: 32768..=60999, exceptions: [50022].into() };
    let policy = without_range.clone().with_closed_range(range);
    let table = NftTable::from_policy(TABLE_NAME, &policy);
    let rules: Vec<_> = format_rules(&table).into_iter().filter(|rule| rule.contains("random")).collect();
    insta::assert_snapshot!(rules.join("\n"), @r"
    input: tcp dport == {set:[40001,50022]}; accept # random client port
    input: tcp dport == {range:[32768,60999]}; tcp flags in ack; accept # random client port
    input: tcp dport == {range:[32768,60999]}; tcp flags in syn; drop # random client port
    ");
    assert!(table.filters_restricted_ports(&policy));
    assert!(!NftTable::from_policy(TABLE_NAME, &without_range).filters_restricted_ports(&policy));
}

#[test]
fn start_of_nimsforest_changes_no_rule_while_its_clients_are_local() {
    let settings = settings("engine: { kind: nimsforest }\n");
    let rules = |engine_port: Option<u16>| {
        let range = ClosedPortRange { ports: 32768..=60999, exceptions: engine_port.into_iter().collect() };
        let policy = FirewallPolicy::for_node(&settings, None, engine_port).with_closed_range(range);
        format_rules(&NftTable::from_policy(TABLE_NAME, &policy))
    };
    assert_eq!(rules(Some(40001)), rules(None));
}

#[test]
fn nimsforest_node_rejects_routes_to_other_ipv6_addresses_unless_its_own_is_translated() {
    let rejection = |kind: &str, address: &str, is_assigned| {
        let settings = settings(&format!("engine: {{ kind: {kind} }}\n"));
        let own =
            NodeAddresses { address: address.parse().unwrap(), is_assigned, source_addresses: [].into() };
        let policy = FirewallPolicy::for_node(&settings, None, None)
            .with_route_address(&settings, Some(&own))
            .with_ingress(settings.ingress_listen(), &ExternalClientSettings::default());
        let rules = format_rules(&NftTable::from_policy(TABLE_NAME, &policy));
        let mut incoming = rules.iter().filter(|rule| rule.starts_with("input"));
        incoming.find_map(|rule| Some(rule.split_once("; reject")?.0.to_owned()))
    };
    let from_peers = "input: tcp dport == {set:[6222,6223,6224]}; ip6 saddr == @peers6";
    assert_eq!(
        rejection("nimsforest", "fd00::1", true).unwrap(),
        format!("{from_peers}; ip6 daddr != fd00::1")
    );
    assert_eq!(rejection("nimsforest", "10.8.0.1", false).unwrap(), from_peers);
    assert_eq!(rejection("nimsforest", "fd00::1", false), None);
    assert_eq!(rejection("nats-server", "fd00::1", true), None);
}
