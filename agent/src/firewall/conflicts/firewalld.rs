//! The remedies for firewalld, and the detection of its reverse path filter.

use forest_basics::fault::Fault;
use serde_json::Value;

use super::{PeerPath, blocked};
use crate::firewall::policy::{FirewallPolicy, PortAllowedSources};

/// The name of its nftables table.
pub(super) const TABLE: &str = "firewalld";
/// Precedes the name of a zone in that of its chain.
const ZONE_CHAIN_PREFIX: &str = "filter_IN_";

/// Returns the remedy that opens every port of `policy` which another machine may come to need. The agent's own rules
/// still limit their sources.
pub(super) fn describe_opening(objects: &[Value], policy: &FirewallPolicy, path: &PeerPath) -> String {
    let mut line = "sudo firewall-cmd --permanent".to_owned();
    if let Some(zone) = path.interface.as_deref().and_then(|interface| find_zone(objects, interface)) {
        line += &format!(" --zone={zone}");
    }

    let open_rules = policy.rules.iter().filter(|rule| rule.sources != PortAllowedSources::LoopbackOnly);
    let tcp = open_rules.flat_map(|rule| &rule.ports).map(|port| format!("{port}/tcp"));
    for port in tcp.chain(policy.tunnel_port.map(|port| format!("{port}/udp"))) {
        line += &format!(" --add-port={port}");
    }
    format!("on that machine, run `{line} && sudo firewall-cmd --reload`")
}

/// Returns the zone to which `interface` is assigned, or `None` if it is in the default one.
fn find_zone<'a>(objects: &'a [Value], interface: &str) -> Option<&'a str> {
    let rule = rules_of(objects, "filter_INPUT_ZONES").find(|rule| rule[0]["match"]["right"] == interface)?;
    let zone = rule[1]["goto"]["target"].as_str()?.strip_prefix(ZONE_CHAIN_PREFIX)?;
    // The name becomes part of a command.
    zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte)).then_some(zone)
}

/// Returns the fault if routes go through the tunnel, and firewalld drops the IPv6 packets whose reply would leave through
/// another interface. Its lookup has no ports, so it never finds the tunnel.
pub(super) fn find_reverse_path_filter(
    objects: &[Value],
    policy: &FirewallPolicy,
    path: &PeerPath,
) -> Option<Fault> {
    let is_strict = |statement: &Value| {
        let flags = statement["match"]["left"]["fib"]["flags"].as_array();
        flags.is_some_and(|flags| flags.contains(&"iif".into()))
    };
    let has_filter =
        rules_of(objects, "filter_PREROUTING").filter_map(Value::as_array).flatten().any(is_strict);
    let uses_tunnel = policy.tunnel_port.is_some() && !policy.peers.is_empty();
    if !has_filter || !uses_tunnel || !path.own_ip?.is_ipv6() {
        return None;
    }

    let remedy = "on that machine, run `sudo sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' \
                  /etc/firewalld/firewalld.conf && sudo firewall-cmd --reload`";
    Some(
        blocked("firewalld's strict IPv6 reverse path filter drops the tunnel's packets".to_owned())
            .with_remedy(remedy),
    )
}

/// Returns the statements of each rule in firewalld's `chain`.
fn rules_of<'a>(objects: &'a [Value], chain: &'a str) -> impl Iterator<Item = &'a Value> {
    let rules = objects.iter().map(|object| &object["rule"]);
    rules.filter(move |rule| rule["table"] == TABLE && rule["chain"] == chain).map(|rule| &rule["expr"])
}
