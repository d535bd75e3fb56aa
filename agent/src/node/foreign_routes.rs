//! Finds the routes that lead to no member of the forest. Pure.
//!
//! The pins, or the firewall in a NimsForest forest, should leave no such route, and this observes whether they did. The
//! other end chooses its own server name, so the address is compared too where that is possible.

use std::net::IpAddr;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::monitor::RoutezEntry;
use forest_core::signed_document::SignedDocumentVersion;
use forest_core::streams::format_name_list;

use crate::config::AgentSettings;
use crate::node::{ObservedNetwork, ObservedShare};

/// Time for which a route to an unknown server is tolerated. A new node may connect before this one has read its entry.
const UNKNOWN_SERVER_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a route to a removed node, or to a member's previous address, is tolerated. If that host is silent, the
/// server lists the route until its pings, one every 30 s, have gone unanswered three times.
const STALE_ROUTE_GRACE_PERIOD: Duration = Duration::from_secs(150);

/// The routes of this node's servers that lead to no member, as one probe saw them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignRoutes {
    /// The name and address of each server at the other end, sorted.
    pub servers: Vec<String>,
    /// Whether one of the servers has a name that no node has or had.
    has_unknown_name: bool,
    /// The document that had been applied before the probe, if all of this node's servers have listed their routes.
    pub complete_for: Option<SignedDocumentVersion>,
}

impl ForeignRoutes {
    /// Finds the foreign routes among `routes`. Without a registry there are no members to compare with.
    pub fn find<'a>(
        settings: &AgentSettings,
        share: &ObservedShare,
        network: &ObservedNetwork,
        routes: impl IntoIterator<Item = &'a RoutezEntry>,
        complete_for: Option<SignedDocumentVersion>,
    ) -> Self {
        let Some(last_read) = &share.registry else { return Self::default() };
        let peers = share.peers();
        let mut members = peers.node_ids();
        members.insert(settings.node.to_string());
        // A client of the share can hide a member's entry, which must not make that member look like an intruder.
        let admitted = share.document.iter().flat_map(|document| document.content().admitted_nodes());
        members.extend(admitted.map(ToString::to_string));

        let own = network.addresses.iter().map(|own| (&own.address, &own.source_addresses[..]));
        let others = peers.peers.iter().map(|peer| (&peer.address, &peer.source_addresses[..]));
        let addresses = own.chain(others).flat_map(|(main, sources)| sources.iter().chain([main]));
        let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();
        // Without the agent's firewall rules, peers may connect through NAT from addresses that no entry lists.
        let is_foreign_address =
            |ip: IpAddr| settings.firewall.manage && !ip.is_loopback() && !addresses.contains(&ip);
        let is_removed = |name: &str| {
            name.parse().is_ok_and(|node| last_read.registry.tombstone(&settings.forest, &node).is_some())
        };

        let mut found = Self { complete_for, ..Self::default() };
        for route in routes {
            let has_member_name = possible_hosts(&route.remote_name).any(|node| members.contains(node));
            if !has_member_name
                || route.ip.parse().is_ok_and(|ip: IpAddr| is_foreign_address(ip.to_canonical()))
            {
                found.servers.push(format!(
                    "{:.80} at {}",
                    route.remote_name.escape_debug().to_string(),
                    route.ip
                ));
                found.has_unknown_name |=
                    !has_member_name && !possible_hosts(&route.remote_name).any(is_removed);
            }
        }

        found.servers.sort();
        found.servers.dedup();
        found
    }

    /// Returns the fault to report after consecutive probes have seen foreign routes for `age`.
    pub fn fault(&self, age: Duration) -> Option<Fault> {
        let grace_period =
            if self.has_unknown_name { UNKNOWN_SERVER_GRACE_PERIOD } else { STALE_ROUTE_GRACE_PERIOD };
        if self.servers.is_empty() || age < grace_period {
            return None;
        }

        let summary = "this node has a route to a server that is not a member of the forest";
        let message = format!("{summary}: {}", format_name_list(&self.servers));
        Some(Fault::new(Reason::RouteToNonMember, message).with_public_message(summary))
    }
}

/// Returns the nodes on which a server with this name would be the engine, the ingress server or a witness.
fn possible_hosts(server: &str) -> impl Iterator<Item = &str> {
    let witness = server.strip_prefix("w-").and_then(|rest| rest.rsplit_once('-'));
    let witness_host = witness.filter(|(_, epoch)| epoch.parse::<u64>().is_ok()).map(|(node, _)| node);
    [Some(server), server.strip_prefix("i-"), witness_host].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forest_core::registry::Registry;
    use forest_shared_file::SharedFile as _;
    use serde_json::json;

    use super::*;
    use crate::node::ObservedRegistry;

    fn find(manages_firewall: bool, name: &str, ip: &str) -> ForeignRoutes {
        let text = format!("{{forest_id: f, node_id: n1, firewall: {{manage: {manages_firewall}}}}}");
        let settings = AgentSettings::parse(&text, "agent.yaml".as_ref()).unwrap();
        let registry = json!({
            "forests": {"f": {"removed": {"n3": "now"}}},
            "nodes": {"f": [{"id": "n1", "ip": "192.0.2.1"}, {"id": "n2", "ip": "192.0.2.2"}]},
        });
        let registry = Registry::parse(registry.to_string().as_bytes()).unwrap();
        let registry = Some(Arc::new(ObservedRegistry::new(&settings, registry, None)));
        let share = ObservedShare { registry, ..ObservedShare::default() };
        let route = RoutezEntry { remote_name: name.to_owned(), ip: ip.to_owned(), ..RoutezEntry::default() };
        ForeignRoutes::find(&settings, &share, &ObservedNetwork::default(), &[route.clone(), route], None)
    }

    #[test]
    fn route_is_foreign_unless_its_name_and_address_belong_to_a_member() {
        for name in ["n2", "i-n2", "w-n2-7"] {
            assert_eq!(find(true, name, "192.0.2.2").servers, [""; 0]);
        }
        assert_eq!(find(true, "i-n1", "127.0.0.1").servers, [""; 0]);
        assert_eq!(find(false, "n2", "198.51.100.9").servers, [""; 0]);
        for (name, ip) in
            [("canary", "192.0.2.2"), ("w-n2-x", "192.0.2.2"), ("n3", "::1"), ("n2", "198.51.100.9")]
        {
            assert_eq!(find(true, name, ip).servers, [format!("{name} at {ip}")]);
        }
    }

    #[test]
    fn route_to_a_removed_node_is_reported_only_after_a_dead_one_would_have_closed() {
        let is_reported = |name, age| find(true, name, "192.0.2.3").fault(age).is_some();
        assert!(!is_reported("canary", Duration::ZERO) && is_reported("canary", UNKNOWN_SERVER_GRACE_PERIOD));
        assert!(
            !is_reported("i-n3", UNKNOWN_SERVER_GRACE_PERIOD)
                && is_reported("i-n3", STALE_ROUTE_GRACE_PERIOD)
        );
    }
}
