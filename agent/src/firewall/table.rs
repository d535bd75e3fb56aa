//! Renders the policy as an nftables table in the JSON format of `nft -j`, and parses an existing table for comparison.
//!
//! Rules are built as JSON values, so no text is ever spliced into a rule. Both tables are normalized (no handles,
//! sorted lists, canonical addresses), so that the table that was written compares equal to the one that nft lists.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::local_users::{LocalUserPolicy, RejectedUsers};
use super::policy::{FirewallPolicy, FirewallPortRule, PortAllowedSources, ROUTES_RULE};
use super::simulate::{NftRuleset, SimulatedPacket, kind_and_content};
use crate::node::TUNNEL_DEVICE;
use crate::servers::engine::nimsforest::random_port::ClosedPortRange;

/// The address family of the agent's nftables table: both IPv4 and IPv6.
pub const TABLE_FAMILY: &str = "inet";
/// The addresses of the cloud metadata service, each with its protocol's name in nftables. The service holds the
/// machine's user data, which contains secrets. Hetzner's IPv6 address is from cloud-init 25.3's `DataSourceHetzner`.
const METADATA_ADDRESSES: [(&str, &str); 2] = [("ip", "169.254.169.254"), ("ip6", "fe80::a9fe:a9fe")];
const METADATA_PORT: u16 = 80;
/// The comment on the rules that limit this machine's own users.
const LOCAL_USERS_RULE: &str = "local users";

/// A complete nftables table in normalized form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftTable {
    name: String,
    pub(super) objects: Vec<Value>,
}

impl NftTable {
    /// Builds the nftables table `name` that enforces `policy`.
    pub fn from_policy(name: &str, policy: &FirewallPolicy) -> Self {
        let mut objects =
            vec![peer_set(name, "peers4", policy, false), peer_set(name, "peers6", policy, true)];
        for hook in ["input", "output", "forward"] {
            objects.push(
                json!({"chain": {"family": TABLE_FAMILY, "table": name, "name": hook, "type": "filter",
                "hook": hook, "prio": 0, "policy": "accept"}}),
            );
        }

        let from_loopback = match_expr("==", &json!({"meta": {"key": "iifname"}}), &json!("lo"));
        objects.push(rule(name, "input", "loopback", vec![from_loopback], "accept"));
        objects.extend(render_route_address(name, policy));
        if policy.restricts_outgoing_routes {
            objects.extend(render_outgoing_routes(name, policy));
        }
        if policy.confines_routes {
            objects.extend(render_confined_routes(name, policy));
        }
        objects.extend(policy.tunnel_port.into_iter().flat_map(|port| render_tunnel_port(name, port)));

        for port_rule in &policy.rules {
            objects.extend(render_port_rule(name, port_rule));
        }
        objects.extend(policy.closed_range.iter().flat_map(|range| render_closed_range(name, range)));

        for (protocol, address) in METADATA_ADDRESSES {
            let metadata = vec![
                match_expr("==", &payload(protocol, "daddr"), &json!(address)),
                match_expr("==", &payload("tcp", "dport"), &json!(METADATA_PORT)),
            ];
            let not_root = match_expr("!=", &json!({"meta": {"key": "skuid"}}), &json!(0));
            let non_root_conditions = metadata.iter().cloned().chain([not_root]).collect();
            objects.push(rule(name, "output", "metadata service: root only", non_root_conditions, "drop"));
            // Packets from containers and virtual machines on this host are forwarded and have no local user id.
            objects.push(rule(name, "forward", "metadata service: no containers or VMs", metadata, "drop"));
        }

        // These rules must end the output chain.
        objects.extend(policy.local_users.iter().flat_map(|users| render_local_users(name, users)));
        Self { name: name.to_owned(), objects: normalize_objects(objects) }
    }

    /// Replaces the rules for local users with those of `installed`, if it has any.
    pub fn keep_local_user_rules(&mut self, installed: &Self) {
        if installed.local_user_rules().next().is_some() {
            self.objects.retain(|object| !is_local_user_rule(object));
            // These rules are the last ones in the normalized order.
            self.objects.extend(installed.local_user_rules().cloned());
        }
    }

    /// Returns whether both tables reject the same local users. Only the first rule is compared, because the others
    /// are written with it, and also change whenever a program listens on a random port.
    pub fn rejects_same_local_users(&self, other: &Self) -> bool {
        self.local_user_rules().next() == other.local_user_rules().next()
    }

    fn local_user_rules(&self) -> impl Iterator<Item = &Value> {
        self.objects.iter().filter(|object| is_local_user_rule(object))
    }

    /// Parses the table `name` from the output of `nft -j list`. Returns `None` if the output has no such table.
    pub fn parse(name: &str, listing: &str) -> Result<Option<Self>, serde_json::Error> {
        let listing: Value = serde_json::from_str(listing)?;
        let mut found = false;
        let mut objects = Vec::new();
        for object in listing["nftables"].as_array().into_iter().flatten() {
            let Some((kind, inner)) = kind_and_content(object) else { continue };
            found |= kind == "table" && inner["name"] == name && inner["family"] == TABLE_FAMILY;
            if inner["table"] == name && inner["family"] == TABLE_FAMILY {
                objects.push(object.clone());
            }
        }

        if !found {
            return Ok(None);
        }
        Ok(Some(Self { name: name.to_owned(), objects: normalize_objects(objects) }))
    }

    /// Returns the number of rules in the nftables table.
    pub fn rule_count(&self) -> usize {
        self.objects.iter().filter(|object| object.get("rule").is_some()).count()
    }

    /// Returns whether the table filters every port that `policy` restricts. Its peers may still be out of date.
    pub fn filters_restricted_ports(&self, policy: &FirewallPolicy) -> bool {
        let ruleset = NftRuleset::from_objects(&self.objects);
        let is_filtered = |port: &u16| {
            let packet = SimulatedPacket { port: *port, v6: true, from: None, interface: None };
            ruleset.input_chains().iter().any(|chain| ruleset.evaluate(chain, &packet).dropped)
        };
        let restricted = policy.rules.iter().filter(|rule| rule.sources != PortAllowedSources::Any);
        let closes_range = |range: &ClosedPortRange| {
            let mut closed = range.ports.clone().filter(|port| !range.exceptions.contains(port));
            [closed.next(), closed.next_back()].iter().flatten().all(is_filtered)
        };
        restricted.flat_map(|rule| &rule.ports).all(is_filtered)
            && policy.closed_range.iter().all(closes_range)
    }

    /// Returns the addresses in the nftables table's peer sets.
    pub fn peers(&self) -> BTreeSet<&str> {
        let sets = self.objects.iter().filter_map(|object| object["set"]["elem"].as_array());
        sets.flatten().filter_map(Value::as_str).collect()
    }

    /// Returns an nftables transaction that atomically replaces any table of the same name with this one.
    pub fn replace_transaction(&self) -> String {
        let objects = self.objects.iter().map(|object| json!({"add": object}));
        let commands: Vec<_> =
            delete_commands(&self.name).into_iter().chain([add_table(&self.name)]).chain(objects).collect();
        json!({"nftables": commands}).to_string()
    }
}

/// Returns an nftables transaction that deletes the table `name`. It also succeeds if the table does not exist.
pub fn delete_transaction(name: &str) -> String {
    json!({"nftables": delete_commands(name)}).to_string()
}

/// Returns the nftables commands that delete a table. They add it first, because deleting a missing table fails.
fn delete_commands(name: &str) -> [Value; 2] {
    [add_table(name), json!({"delete": {"table": {"family": TABLE_FAMILY, "name": name}}})]
}

fn add_table(name: &str) -> Value {
    json!({"add": {"table": {"family": TABLE_FAMILY, "name": name}}})
}

fn peer_set(table: &str, name: &str, policy: &FirewallPolicy, v6: bool) -> Value {
    let kind = if v6 { "ipv6_addr" } else { "ipv4_addr" };
    let peers: Vec<_> =
        policy.peers.iter().filter(|ip| ip.is_ipv6() == v6).map(ToString::to_string).collect();
    let mut set = json!({"family": TABLE_FAMILY, "table": table, "name": name, "type": kind});
    if !peers.is_empty() {
        set["elem"] = json!(peers);
    }
    json!({"set": set})
}

/// Returns the nftables rule that rejects routes from peers to any IPv6 address but the registered one.
///
/// It tests the destination, because a peer with several addresses may dial from any of them. The reset ends the attempt
/// at once, and also closes a route that is older than the rule. Other hosts get no response, as on every address. ufw
/// needs no such rule, because its accept does not override this table.
fn render_route_address(table: &str, policy: &FirewallPolicy) -> Option<Value> {
    let address = policy.route_address?;
    let mut statements = vec![
        match_expr("==", &payload("tcp", "dport"), &json!({"set": route_ports(policy)})),
        match_expr("==", &payload("ip6", "saddr"), &json!("@peers6")),
    ];
    if address.is_ipv6() {
        statements.push(match_expr("!=", &payload("ip6", "daddr"), &json!(address)));
    }
    statements.push(json!({"reject": {"type": "tcp reset"}}));
    Some(rule_of_statements(table, "input", "routes: registered address only", &statements))
}

/// Returns the nftables rules that reset a route as soon as a server sends anything on it to a host that is not a peer.
///
/// The input rules do not cover a route that this node has dialed, and NimsForest keeps dialing the nodes that it knew at
/// its start. The reset goes to the local server, so the other host still gets no response.
fn render_outgoing_routes(table: &str, policy: &FirewallPolicy) -> Vec<Value> {
    let mut rules = Vec::new();
    for (protocol, peers) in [("ip", "@peers4"), ("ip6", "@peers6")] {
        for port in ["sport", "dport"] {
            let statements = [
                match_expr("!=", &json!({"meta": {"key": "oifname"}}), &json!("lo")),
                match_expr("==", &payload("tcp", port), &json!({"set": route_ports(policy)})),
                match_expr("!=", &payload(protocol, "daddr"), &json!(peers)),
                json!({"reject": {"type": "tcp reset"}}),
            ];
            rules.push(rule_of_statements(table, "output", "routes: peers only", &statements));
        }
    }
    rules
}

/// Returns the nftables rules that drop routes outside the tunnel. Those that are already open may still arrive there,
/// because the nodes of an existing forest do not switch to the tunnel at the same instant.
fn render_confined_routes(table: &str, policy: &FirewallPolicy) -> Vec<Value> {
    let outside =
        |key: &str| match_expr("!=", &json!({"meta": {"key": key}}), &json!({"set": ["lo", TUNNEL_DEVICE]}));
    let is_route = |port: &str| match_expr("==", &payload("tcp", port), &json!({"set": route_ports(policy)}));
    let is_new = match_expr("in", &payload("tcp", "flags"), &json!("syn"));
    let drop = |chain: &str, conditions| rule(table, chain, "routes: tunnel only", conditions, "drop");
    vec![
        drop("input", vec![outside("iifname"), is_route("dport"), is_new]),
        drop("output", vec![outside("oifname"), is_route("sport")]),
        drop("output", vec![outside("oifname"), is_route("dport")]),
    ]
}

fn render_tunnel_port(table: &str, port: u16) -> [Value; 2] {
    [("ip", "@peers4"), ("ip6", "@peers6")].map(|(protocol, peers)| {
        let conditions = vec![
            match_expr("==", &payload("udp", "dport"), &json!(port)),
            match_expr("!=", &payload(protocol, "saddr"), &json!(peers)),
        ];
        rule(table, "input", "tunnel", conditions, "drop")
    })
}

fn route_ports(policy: &FirewallPolicy) -> BTreeSet<u16> {
    policy
        .rules
        .iter()
        .filter(|rule| rule.name == ROUTES_RULE)
        .flat_map(|rule| &rule.ports)
        .copied()
        .collect()
}

/// Returns the nftables rules for one set of ports: accept the allowed sources, then drop the rest. Ports that are open
/// to all get no rules.
fn render_port_rule(table: &str, port_rule: &FirewallPortRule) -> Vec<Value> {
    let ports = || match_expr("==", &payload("tcp", "dport"), &json!({"set": port_rule.ports}));
    let rule = |source: Option<Value>, verdict| {
        let expr = [Some(ports()), source].into_iter().flatten().collect();
        rule(table, "input", port_rule.name, expr, verdict)
    };
    let nets = match &port_rule.sources {
        PortAllowedSources::Any => return Vec::new(),
        PortAllowedSources::LoopbackOnly => return vec![rule(None, "drop")],
        PortAllowedSources::PeersAndNetworks(nets) => nets,
    };
    let peers = [("ip", "@peers4"), ("ip6", "@peers6")];
    let peers = peers.map(|(protocol, set)| match_expr("==", &payload(protocol, "saddr"), &json!(set)));
    let accepted = peers.into_iter().chain(nets.iter().map(match_source_network));
    let mut rules: Vec<_> = accepted.map(|source| rule(Some(source), "accept")).collect();
    rules.push(rule(None, "drop"));
    rules
}

/// Returns the nftables rules that drop new connections to a range of ports. Outgoing connections have their local
/// ports in the same range, so their replies must pass.
///
/// The rules test one TCP flag each. That needs no connection tracking, and no mask, which nft versions list
/// differently.
fn render_closed_range(table: &str, range: &ClosedPortRange) -> Vec<Value> {
    let ports = |ports: Value| match_expr("==", &payload("tcp", "dport"), &ports);
    let in_range = || ports(json!({"range": [range.ports.start(), range.ports.end()]}));
    let has_flag = |flag: &str| match_expr("in", &payload("tcp", "flags"), &json!(flag));
    let rule = |conditions, verdict| rule(table, "input", "random client port", conditions, verdict);

    let mut rules = Vec::new();
    if !range.exceptions.is_empty() {
        rules.push(rule(vec![ports(json!({"set": range.exceptions}))], "accept"));
    }
    rules.push(rule(vec![in_range(), has_flag("ack")], "accept"));
    rules.push(rule(vec![in_range(), has_flag("syn")], "drop"));
    rules
}

fn is_local_user_rule(object: &Value) -> bool {
    object["rule"]["comment"] == LOCAL_USERS_RULE
}

/// Returns the nftables rules that reset the connections of rejected users. They must end the output chain, which is
/// the only one in which a packet has an owner.
fn render_local_users(table: &str, policy: &LocalUserPolicy) -> Vec<Value> {
    let ports = |ports: Value| match_expr("==", &payload("tcp", "dport"), &ports);
    // Packets to every address of this machine leave through the loopback interface.
    let to_self = || match_expr("==", &json!({"meta": {"key": "oifname"}}), &json!("lo"));
    let accept = |condition| rule(table, "output", LOCAL_USERS_RULE, vec![condition], "accept");
    let reject = |users: &RejectedUsers, mut statements: Vec<Value>| {
        let owner = json!({"meta": {"key": "skuid"}});
        statements.push(match users {
            RejectedUsers::Only(uid) => match_expr("==", &owner, &json!(uid)),
            RejectedUsers::AllExcept(uids) => match_expr("!=", &owner, &json!({"set": uids})),
        });
        statements.push(json!({"reject": {"type": "tcp reset"}}));
        rule_of_statements(table, "output", LOCAL_USERS_RULE, &statements)
    };
    let reject_clients = |port: Value| reject(&policy.rejected_clients, vec![to_self(), ports(port)]);

    // These rules match every packet, so they also end connections that are already open.
    let mut rules = vec![reject_clients(json!({"set": policy.client_ports}))];
    rules.extend(policy.random_port.map(|port| reject_clients(json!(port))));
    if let Some(users) = &policy.rejected_routes {
        // The destination is not tested, because the peers accept routes from any user of this machine too.
        rules.push(reject(users, vec![ports(json!({"set": policy.route_ports}))]));
    }

    if let Some(range) = &policy.random_range {
        // The range is closed only to new connections, because the ports of unrelated clients are in it too.
        rules.push(accept(match_expr("in", &payload("tcp", "flags"), &json!("ack"))));
        if !range.exceptions.is_empty() {
            rules.push(accept(ports(json!({"set": range.exceptions}))));
        }
        rules.push(reject_clients(json!({"range": [range.ports.start(), range.ports.end()]})));
    }
    rules
}

fn match_source_network(net: &IpNet) -> Value {
    let protocol = if net.addr().is_ipv4() { "ip" } else { "ip6" };
    let address = net.network().to_string();
    let right = if net.prefix_len() == net.max_prefix_len() {
        json!(address)
    } else {
        json!({"prefix": {"addr": address, "len": net.prefix_len()}})
    };
    match_expr("==", &payload(protocol, "saddr"), &right)
}

fn rule(table: &str, chain: &str, comment: &str, mut expr: Vec<Value>, verdict: &str) -> Value {
    expr.push(json!({verdict: null}));
    rule_of_statements(table, chain, comment, &expr)
}

fn rule_of_statements(table: &str, chain: &str, comment: &str, expr: &[Value]) -> Value {
    json!({"rule": {"family": TABLE_FAMILY, "table": table, "chain": chain, "comment": comment, "expr": expr}})
}

fn payload(protocol: &str, field: &str) -> Value {
    json!({"payload": {"protocol": protocol, "field": field}})
}

fn match_expr(op: &str, left: &Value, right: &Value) -> Value {
    json!({"match": {"op": op, "left": left, "right": right}})
}

/// Normalizes nftables JSON objects and sorts them: sets, chains, rules, then any other kind. Rules keep their order
/// within a chain.
fn normalize_objects(objects: Vec<Value>) -> Vec<Value> {
    const KINDS: [&str; 3] = ["set", "chain", "rule"];

    let mut objects: Vec<Value> = objects.into_iter().map(normalize_value).collect();
    objects.sort_by_cached_key(|object| {
        let rank = KINDS.iter().position(|kind| object.get(kind).is_some()).unwrap_or(KINDS.len());
        let inner = object.as_object().and_then(|object| object.values().next()).unwrap_or(&Value::Null);
        let name = if KINDS.get(rank) == Some(&"rule") { &inner["chain"] } else { &inner["name"] };
        (rank, name.to_string())
    });
    objects
}

/// Normalizes an nftables JSON value: removes handles, sorts unordered lists and rewrites addresses in canonical form.
fn normalize_value(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let entries = map.into_iter().filter(|(key, _)| key != "handle");
            let mut map: serde_json::Map<_, _> =
                entries.map(|(key, value)| (key, normalize_value(value))).collect();
            for key in ["elem", "set"] {
                if let Some(Value::Array(list)) = map.get_mut(key) {
                    list.sort_by_cached_key(Value::to_string);
                }
            }
            match map.get("set") {
                // nft lists a single-element set as the bare element.
                Some(Value::Array(list)) if list.len() == 1 => list[0].clone(),
                _ => Value::Object(map),
            }
        }
        Value::Array(list) => list.into_iter().map(normalize_value).collect(),
        Value::String(text) => {
            let ip = text.parse::<IpAddr>();
            Value::String(ip.map_or(text, |ip| ip.to_string()))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
