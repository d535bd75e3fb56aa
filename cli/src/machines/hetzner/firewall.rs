//! Derives the rules of a forest's Hetzner firewall from the policy that the agent enforces on each node, so that
//! either firewall protects a node without the other.
//!
//! Nodes have no API token. The rules therefore change only when morpheus creates or removes a server, repairs the
//! forest or changes the ports or networks in its spec.
//!
//! The API replaces all rules at once, and rules have no labels. morpheus marks its own by their description, and sends
//! the others back unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ANY_NETWORK, ClientProtocol, PortSpec};
use forest_hetzner::types::{CloudServer, FirewallRule};
use ipnet::IpNet;

use super::context::HetznerProvider;
use super::inventory::CloudInventory;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;

/// The start of the description of each rule that morpheus manages.
const MANAGED_RULE_PREFIX: &str = "morpheus: ";
/// Maximum number of source networks in one rule, according to Hetzner's API reference.
const MAX_SOURCES_PER_RULE: usize = 100;
/// Maximum number of effective rules in one firewall. Users report that each network of a rule counts as one.
pub(super) const MAX_EFFECTIVE_RULES: usize = 500;
/// Maximum number of times that one command replaces rules which other commands keep changing.
const MAX_UPDATE_ATTEMPTS: usize = 5;
/// Timeout for applying new rules to the servers.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(300);

/// The sources that may reach a forest's ports in addition to its own servers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CloudFirewallPolicy {
    /// The networks that may reach the NATS monitoring port, or `any`.
    pub monitoring_networks: Vec<String>,
    /// The networks of external clients, or `None` for any address.
    pub client_networks: Option<Vec<String>>,
    /// The port of each additional protocol that external clients may use.
    pub client_listeners: BTreeMap<ClientProtocol, u16>,
    /// The ports of applications.
    pub application_ports: Vec<PortSpec>,
    /// Whether the servers need the port of the tunnel for NimsForest's routes.
    pub has_tunnel: bool,
}

impl CloudFirewallPolicy {
    /// Reads a forest's policy from its signed document.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the share cannot be read.
    pub fn read(registry_client: &RegistryClient, record: &ForestRecord) -> Result<Self, CliError> {
        match registry_client.documents().read_signed(&record.id) {
            // Without a document, no node accepts external clients.
            Err(err) if err.reason == Reason::DocumentMissing => Ok(Self::default()),
            document => Ok(Self::of(&document?)),
        }
    }

    pub(super) fn of(document: &ForestDocument) -> Self {
        let clients = document.clients();
        Self {
            monitoring_networks: document.spec.monitoring_from.clone().unwrap_or_default(),
            client_networks: clients.from,
            client_listeners: clients.listeners,
            application_ports: document.spec.firewall_ports(),
            has_tunnel: document.requires_tunnel
                || document.spec.engine.kind == Some(forest_basics::binary::EngineKind::Nimsforest),
        }
    }

    /// Returns the managed rules for a forest that has these servers.
    pub fn rules(&self, servers: &[CloudServer]) -> Vec<FirewallRule> {
        self.rules_for_peers(&server_networks(servers.iter()))
    }

    fn rules_for_peers(&self, peers: &BTreeSet<String>) -> Vec<FirewallRule> {
        let any = BTreeSet::from(["0.0.0.0/0".to_owned(), "::/0".to_owned()]);
        let peers_and = |networks: &[String]| {
            if networks == [ANY_NETWORK] { any.clone() } else { &parse_networks(networks.iter()) | peers }
        };
        let clients = self.client_networks.as_deref().map_or_else(|| any.clone(), peers_and);

        let mut allowed = vec![
            ("tcp", Some(22_u16), "ssh", any.clone()),
            ("tcp", Some(6222), "NATS cluster routes", peers.clone()),
            ("tcp", Some(6223), "NATS witness routes", peers.clone()),
            ("tcp", Some(4224), "authenticated NATS clients", clients.clone()),
            ("tcp", Some(6224), "NATS external listener routes", peers.clone()),
            ("tcp", Some(8222), "NATS monitoring", peers_and(&self.monitoring_networks)),
            ("tcp", Some(8223), "forest-agent health", any.clone()),
            ("icmp", None, "ICMP errors and ping", any.clone()),
        ];
        if self.has_tunnel {
            allowed.push(("udp", Some(6222), "WireGuard tunnel", peers.clone()));
        }
        for (protocol, port) in &self.client_listeners {
            allowed.push(("tcp", Some(*port), protocol.key(), clients.clone()));
        }
        for application in &self.application_ports {
            allowed.push((
                "tcp",
                Some(application.public_port()),
                "application",
                peers_and(&application.from),
            ));
        }

        let mut rules = Vec::new();
        for (protocol, port, description, sources) in allowed {
            let sources = Vec::from_iter(sources);
            rules.extend(sources.chunks(MAX_SOURCES_PER_RULE).map(|sources| FirewallRule {
                direction: "in".to_owned(),
                protocol: protocol.to_owned(),
                port: port.map(|port| port.to_string()),
                source_ips: sources.to_vec(),
                destination_ips: Vec::new(),
                description: Some(format!("{MANAGED_RULE_PREFIX}{description}")),
            }));
        }
        rules
    }

    /// Returns the rules that replace the `current` ones: the managed rules, and those that someone else has added. One
    /// that is the same as a managed rule is taken over, so that the firewall has no duplicates.
    pub(super) fn updated_rules(
        &self,
        servers: &[CloudServer],
        current: &[FirewallRule],
    ) -> Vec<FirewallRule> {
        let mut rules = self.rules(servers);
        let traffic = |rule: &FirewallRule| FirewallRule { description: None, ..with_sorted_sources(rule) };
        let managed: BTreeSet<FirewallRule> = rules.iter().map(traffic).collect();
        rules.extend(
            current.iter().filter(|rule| !is_managed(rule) && !managed.contains(&traffic(rule))).cloned(),
        );
        rules
    }

    /// Returns the number of effective rules that replace the `current` ones once servers have joined that have
    /// `new_networks` public networks in all.
    pub(super) fn count_effective_rules(
        &self,
        servers: &[CloudServer],
        new_networks: usize,
        current: &[FirewallRule],
    ) -> usize {
        let mut peers = server_networks(servers.iter());
        peers.extend((0..new_networks).map(|number| format!("new network {number}")));

        let mut rules = self.updated_rules(servers, current);
        rules.retain(|rule| !is_managed(rule));
        rules.extend(self.rules_for_peers(&peers));
        rules.iter().map(|rule| rule.source_ips.len() + rule.destination_ips.len()).sum()
    }
}

pub(super) fn is_managed(rule: &FirewallRule) -> bool {
    rule.description.as_ref().is_some_and(|text| text.starts_with(MANAGED_RULE_PREFIX))
}

fn with_sorted_sources(rule: &FirewallRule) -> FirewallRule {
    let mut rule = rule.clone();
    rule.source_ips.sort();
    rule
}

/// Returns the public networks of `servers`.
pub(super) fn server_networks<'a>(servers: impl Iterator<Item = &'a CloudServer>) -> BTreeSet<String> {
    let addresses = servers.flat_map(|server| [&server.public_net.ipv6, &server.public_net.ipv4]);
    parse_networks(addresses.flatten().map(|address| &address.ip))
}

/// Returns addresses and networks in canonical CIDR notation, because the API rejects a network with host bits. Invalid
/// ones are skipped, as the agent does.
fn parse_networks<'a>(texts: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let parse = |text: &String| text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    texts.filter_map(parse).map(|network| network.trunc().to_string()).collect()
}

/// Compares firewall rule sets, ignoring the order of rules and source networks.
pub(super) fn are_rules_equivalent(one: &[FirewallRule], other: &[FirewallRule]) -> bool {
    let normalize = |rules: &[FirewallRule]| rules.iter().map(with_sorted_sources).collect::<BTreeSet<_>>();
    normalize(one) == normalize(other)
}

impl HetznerProvider {
    /// Updates the rules of the forest's firewall to its current policy and servers. It checks again after each update,
    /// which may have overwritten the newer rules of a concurrent command.
    pub(super) async fn update_firewall(&self, record: &ForestRecord) -> Result<(), CliError> {
        self.update_firewall_with(record, None).await
    }

    /// Like [`Self::update_firewall`], but also opens `extra_port`.
    pub(super) async fn update_firewall_with(
        &self,
        record: &ForestRecord,
        extra_port: Option<&PortSpec>,
    ) -> Result<(), CliError> {
        let api = self.api()?;
        let forest_labels = record.forest_labels();
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let inventory = CloudInventory::fetch(api, &forest_labels).await?.owned_by(&forest_labels);
            let mut policy = CloudFirewallPolicy::read(&self.registry_client, record)?;
            // An application that still has the port keeps its sources, until the signed document removes it.
            if let Some(extra) = extra_port
                && policy.application_ports.iter().all(|entry| entry.public_port() != extra.port)
            {
                policy.application_ports.push(extra.clone());
            }

            let outdated = inventory
                .firewalls
                .iter()
                .map(|firewall| (firewall, policy.updated_rules(&inventory.servers, &firewall.rules)))
                .find(|(firewall, rules)| !are_rules_equivalent(&firewall.rules, rules));
            let Some((firewall, rules)) = outdated else { return Ok(()) };

            let actions = api.set_rules(firewall.id, &rules).await?;
            api.wait_for_success(actions, UPDATE_TIMEOUT).await?;
        }

        let message = format!(
            "Hetzner Cloud: another command keeps changing the firewall {}",
            forest_labels.firewall_name()
        );
        Err(CliError::with_remedy(Reason::HetznerLocked, message))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the sources of each rule for `port`, in a forest of one server with both address families.
    fn sources(policy: &CloudFirewallPolicy, port: &str) -> Vec<Vec<String>> {
        let net = json!({"ipv6": {"ip": "2001:db8:1::/64"}, "ipv4": {"ip": "192.0.2.1"}});
        let server = serde_json::from_value(json!({"id": 1, "name": "n", "public_net": net})).unwrap();
        let rules = policy.rules(&[server]).into_iter();
        rules.filter(|rule| rule.port.as_deref() == Some(port)).map(|rule| rule.source_ips).collect()
    }

    #[test]
    fn cloud_firewall_opens_routes_only_to_peers_and_follows_the_monitoring_and_client_settings() {
        let peers = [["192.0.2.1/32", "2001:db8:1::/64"]];
        let any = [["0.0.0.0/0", "::/0"]];
        let default = CloudFirewallPolicy::default();
        for port in ["6222", "6223", "6224", "8222"] {
            assert_eq!(sources(&default, port), peers);
        }
        for port in ["22", "4224", "8223"] {
            assert_eq!(sources(&default, port), any);
        }
        let monitoring_networks = vec!["198.51.100.7/32".to_owned()];
        let planted = CloudFirewallPolicy { monitoring_networks, ..default.clone() };
        assert_eq!(sources(&planted, "8222"), [["192.0.2.1/32", "198.51.100.7/32", "2001:db8:1::/64"]]);
        assert_eq!(
            sources(
                &CloudFirewallPolicy { monitoring_networks: vec![ANY_NETWORK.to_owned()], ..default },
                "8222"
            ),
            any
        );
        let restricted = CloudFirewallPolicy {
            has_tunnel: false,
            monitoring_networks: Vec::new(),
            client_networks: Some(vec!["10.1.2.3/8".to_owned(), "nowhere".to_owned()]),
            client_listeners: [(ClientProtocol::Mqtt, 8883)].into(),
            application_ports: vec![
                PortSpec {
                    port: 8081,
                    tls_port: None,
                    certificate: None,
                    from: vec![ANY_NETWORK.to_owned()],
                },
                PortSpec { port: 9000, tls_port: None, certificate: None, from: Vec::new() },
                PortSpec {
                    port: 9001,
                    tls_port: Some(443),
                    certificate: None,
                    from: vec![ANY_NETWORK.to_owned()],
                },
            ],
        };
        assert_eq!(sources(&restricted, "8081"), any);
        assert_eq!(sources(&restricted, "9000"), peers);
        assert_eq!(sources(&restricted, "443"), any);
        assert!(sources(&restricted, "9001").is_empty(), "only its TLS port should be open");
        assert_eq!(sources(&restricted, "8883"), sources(&restricted, "4224"));
        assert!(sources(&restricted, "8443").is_empty(), "WebSocket is not enabled");
        assert_eq!(sources(&restricted, "8222"), peers);
        assert_eq!(sources(&restricted, "8223"), any);
        assert_eq!(sources(&restricted, "4224"), [["10.0.0.0/8", "192.0.2.1/32", "2001:db8:1::/64"]]);
    }

    #[test]
    fn cloud_firewall_update_keeps_foreign_rules_and_takes_over_duplicates() {
        let policy = CloudFirewallPolicy::default();
        let mut expected = policy.rules(&[]);
        let duplicate = FirewallRule { description: None, ..expected[0].clone() };
        let obsolete = FirewallRule { port: Some("8883".to_owned()), ..expected[0].clone() };
        let foreign = FirewallRule { port: Some("9100".to_owned()), ..duplicate.clone() };
        expected.push(foreign.clone());
        assert_eq!(policy.updated_rules(&[], &[duplicate, obsolete, foreign]), expected);
        assert_eq!(policy.updated_rules(&[], &expected), expected);
    }

    #[test]
    fn cloud_firewall_rules_have_between_one_and_a_hundred_sources() {
        assert!(CloudFirewallPolicy::default().rules(&[]).iter().all(|rule| !rule.source_ips.is_empty()));
        let monitoring_networks = (0..100).map(|n| format!("10.0.0.{n}")).collect();
        let policy = CloudFirewallPolicy { monitoring_networks, ..CloudFirewallPolicy::default() };
        assert_eq!(sources(&policy, "8222").iter().map(Vec::len).collect::<Vec<_>>(), [100, 2]);
    }
}
