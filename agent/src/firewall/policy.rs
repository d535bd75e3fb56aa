//! The firewall policy: the sources that may connect to each of the forest's ports, derived from the configuration and
//! the registry.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use forest_core::registry::{PeerSet, Registry};
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::{ANY_NETWORK, PortSpec};
use ipnet::IpNet;

use super::local_users::LocalUserPolicy;
use crate::config::{AgentSettings, AuxServerListenAddresses, FirewallAllowedSources};
use crate::node::{NodeAddresses, TunnelMode};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::random_port::ClosedPortRange;

/// Maximum total number of additional peer addresses, beyond each node's primary address. The limit exists because
/// anyone with access to the share can add addresses.
const MAX_EXTRA_PEER_ADDRESSES: usize = 1024;
/// Name of the rules for the route ports of the engine, the witness and the ingress server.
pub(super) const ROUTES_RULE: &str = "routes";
/// Name of the rule for the engine's monitoring port.
const MONITORING_RULE: &str = "monitoring";
/// Name of the rules for the ports on which servers and applications accept clients.
pub(super) const CLIENTS_RULE: &str = "clients";

/// The sources that may connect to a port. Only the [`LocalUserPolicy`] limits loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortAllowedSources {
    Any,
    /// The firewall admits the forest's other nodes, plus these networks.
    PeersAndNetworks(Vec<IpNet>),
    LoopbackOnly,
}

/// A set of ports and the sources that may connect to them. Each port is in at most one set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallPortRule {
    /// The purpose of the ports, used as the comment on the generated firewall rules.
    pub name: &'static str,
    pub ports: BTreeSet<u16>,
    pub sources: PortAllowedSources,
}

/// The complete policy that the firewall enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallPolicy {
    pub rules: Vec<FirewallPortRule>,
    /// All source addresses that the forest's other nodes may use.
    pub peers: BTreeSet<IpAddr>,
    /// Ports that are closed unless a rule covers them, because the engine may pick any of them.
    pub closed_range: Option<ClosedPortRange>,
    /// The node's registered address, if routes to its other IPv6 addresses are rejected.
    pub route_address: Option<IpAddr>,
    /// Whether outgoing traffic on routes is limited to the peers too, because routes have no authentication.
    pub restricts_outgoing_routes: bool,
    /// The UDP port of the tunnel, which only peers may reach.
    pub tunnel_port: Option<u16>,
    /// Whether routes outside the tunnel are dropped, in case its routing rules are deleted or overridden.
    pub confines_routes: bool,
    /// The limit on this machine's own users, if any of them is rejected.
    pub local_users: Option<LocalUserPolicy>,
    /// Whether an installed limit on local users stays, because the node does not know the spec.
    pub keeps_local_user_rules: bool,
}

impl FirewallPolicy {
    /// Builds this node's firewall policy, with the peers listed in `registry`. `engine_port` is the client port that
    /// the engine reports.
    pub fn for_node(settings: &AgentSettings, registry: Option<&Registry>, engine_port: Option<u16>) -> Self {
        let listen = settings.listen;
        let witness = settings.witness_listen();
        let (monitoring_sources, monitoring_addrs) = match &settings.firewall.monitoring_from {
            FirewallAllowedSources::Any => (PortAllowedSources::Any, vec![listen.monitor, listen.health]),
            FirewallAllowedSources::Nets(nets) => {
                (PortAllowedSources::PeersAndNetworks(nets.clone()), vec![listen.monitor, listen.health])
            }
            // The health port stays open, so callers that cannot query the engine still get the agent's report.
            FirewallAllowedSources::Peers(nets) => {
                (PortAllowedSources::PeersAndNetworks(nets.clone()), vec![listen.monitor])
            }
        };

        // An engine that chooses its own client port listens on all addresses and requires no password. That port
        // therefore gets the same access as the configured client port.
        let mut clients = vec![listen.client, witness.client];
        if let Some(port) = engine_port
            && !EngineProperties::of(settings).has_fixed_client_port
        {
            clients.push(SocketAddr::new(listen.client.ip(), port));
        }
        let (closed, open): (Vec<SocketAddr>, _) =
            clients.into_iter().partition(|addr| addr.ip().is_loopback());

        let mut policy = Self {
            rules: Vec::new(),
            peers: registry
                .map(|registry| peer_addresses(&registry.peer_set(&settings.forest, &settings.node)))
                .unwrap_or_default(),
            closed_range: None,
            route_address: None,
            restricts_outgoing_routes: !EngineProperties::of(settings).secures_routes,
            tunnel_port: None,
            confines_routes: false,
            local_users: None,
            keeps_local_user_rules: false,
        };

        let routes = [listen.cluster.port(), witness.cluster.port()];
        policy.add_rule(ROUTES_RULE, routes, PortAllowedSources::PeersAndNetworks(Vec::new()));
        policy.add_rule(MONITORING_RULE, monitoring_addrs.iter().map(SocketAddr::port), monitoring_sources);
        // If the monitoring rule above includes the health port, that rule takes precedence.
        policy.add_rule("health", [listen.health.port()], PortAllowedSources::Any);
        policy.add_rule(CLIENTS_RULE, closed.iter().map(SocketAddr::port), PortAllowedSources::LoopbackOnly);
        policy.add_rule(CLIENTS_RULE, open.iter().map(SocketAddr::port), PortAllowedSources::Any);
        policy
    }

    /// Keeps routes on the network of the node's registered address, if the engine may advertise another one.
    ///
    /// NimsForest advertises the machine's first IPv6 address. Its peers pass that on to each other and dial it, so an
    /// unencrypted route could bypass a tunnel. Servers that the agent configures advertise the registered address.
    pub fn with_route_address(mut self, settings: &AgentSettings, addresses: Option<&NodeAddresses>) -> Self {
        if !EngineProperties::of(settings).reads_generated_config {
            // Behind IPv6 address translation, the proper routes arrive at an address that is unknown here.
            let addresses = addresses.filter(|own| own.is_assigned || own.address.ip().is_ipv4());
            self.route_address = addresses.map(|own| own.address.ip());
        }
        self
    }

    /// Adds the rules that the tunnel needs in `mode`.
    pub fn with_tunnel(mut self, settings: &AgentSettings, mode: Option<TunnelMode>) -> Self {
        if matches!(mode, Some(TunnelMode::Preparing | TunnelMode::Alone | TunnelMode::Required)) {
            self.tunnel_port = Some(settings.tunnel_port());
        }
        self.confines_routes = mode == Some(TunnelMode::Required);
        self
    }

    /// Closes the ports of `range` that no rule covers. Call this after all rules have been added.
    pub fn with_closed_range(mut self, mut range: ClosedPortRange) -> Self {
        let open_rules = self.rules.iter().filter(|rule| rule.sources == PortAllowedSources::Any);
        range
            .exceptions
            .extend(open_rules.flat_map(|rule| &rule.ports).filter(|port| range.ports.contains(port)));
        // The range closes NimsForest's port already. A rule for it would change the table at every start and stop.
        for rule in self.rules.iter_mut().filter(|rule| rule.sources == PortAllowedSources::LoopbackOnly) {
            range.exceptions.retain(|port| !rule.ports.contains(port));
            rule.ports.retain(|port| !range.ports.contains(port));
        }
        self.rules.retain(|rule| !rule.ports.is_empty());
        self.closed_range = Some(range);
        self
    }

    /// Opens the engine's monitoring port to the `networks` that the operator has signed. They are ignored if agent.yaml
    /// has its own complete list, which is one without `peers`.
    pub fn with_signed_monitoring_networks(mut self, settings: &AgentSettings, networks: &[String]) -> Self {
        let rule = self.rules.iter_mut().find(|rule| rule.name == MONITORING_RULE);
        if let (FirewallAllowedSources::Peers(_), Some(rule)) = (&settings.firewall.monitoring_from, rule) {
            if networks == [ANY_NETWORK] {
                rule.sources = PortAllowedSources::Any;
            } else if let PortAllowedSources::PeersAndNetworks(allowed) = &mut rule.sources {
                allowed.extend(networks.iter().filter_map(|network| network.parse::<IpNet>().ok()));
            }
        }
        self
    }

    /// Adds the ports of the ingress server to the firewall policy. External clients may connect from the networks in
    /// `clients.from`, whichever protocol they use. The private port has its own networks.
    pub fn with_ingress(
        mut self,
        ingress: AuxServerListenAddresses,
        clients: &ExternalClientSettings,
    ) -> Self {
        let network =
            |text: &String| text.parse().ok().or_else(|| Some(IpNet::from(text.parse::<IpAddr>().ok()?)));
        let sources = clients.from.as_ref().map_or(PortAllowedSources::Any, |from| {
            PortAllowedSources::PeersAndNetworks(from.iter().filter_map(network).collect())
        });
        self.add_rule(
            ROUTES_RULE,
            [ingress.cluster.port()],
            PortAllowedSources::PeersAndNetworks(Vec::new()),
        );
        for port in [ingress.client.port()].into_iter().chain(clients.listeners.values().copied()) {
            self.add_rule(CLIENTS_RULE, [port], sources.clone());
        }
        if let Some(private) = &clients.private {
            let sources = PortAllowedSources::PeersAndNetworks(private.networks().collect());
            self.add_rule(CLIENTS_RULE, [private.port()], sources);
        }
        self
    }

    /// Limits an application's port to its networks. Call this after the rules for the servers have been added, so that
    /// it cannot open a port that agent.yaml has given to one of them.
    pub fn with_application_port(mut self, application: &PortSpec) -> Self {
        let networks = application.from.iter().filter_map(|network| network.parse().ok());
        let sources = if application.from == [ANY_NETWORK] {
            PortAllowedSources::Any
        } else {
            PortAllowedSources::PeersAndNetworks(networks.collect())
        };
        self.add_rule(CLIENTS_RULE, [application.public_port()], sources);
        if application.tls_port.is_some() {
            // An application that listens on all addresses could otherwise be reached without TLS, from any network.
            self.add_rule(CLIENTS_RULE, [application.port], PortAllowedSources::LoopbackOnly);
        }
        self
    }

    /// Adds a rule for the `ports` that no earlier rule covers, because servers on different addresses may share a port.
    fn add_rule(
        &mut self,
        name: &'static str,
        ports: impl IntoIterator<Item = u16>,
        sources: PortAllowedSources,
    ) {
        let is_free = |port: &u16| !self.rules.iter().any(|rule| rule.ports.contains(port));
        let ports: BTreeSet<u16> = ports.into_iter().filter(is_free).collect();
        if !ports.is_empty() {
            self.rules.push(FirewallPortRule { name, ports, sources });
        }
    }

    /// Returns every port that the firewall policy covers.
    #[cfg(test)]
    pub fn ports(&self) -> BTreeSet<u16> {
        self.rules.iter().flat_map(|rule| rule.ports.iter().copied()).collect()
    }
}

/// Returns the allowed source addresses of the other nodes: each node's primary address, plus additional addresses up
/// to a limit.
pub fn peer_addresses(peer_set: &PeerSet) -> BTreeSet<IpAddr> {
    let others = &peer_set.peers;
    let extra = others.iter().flat_map(|node| &node.source_addresses).take(MAX_EXTRA_PEER_ADDRESSES);
    others.iter().map(|node| &node.address).chain(extra).map(|address| address.ip()).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use forest_shared_file::SharedFile;

    use super::*;

    /// Returns the configuration of `grove-node-1`, with the lines in `extra` appended.
    pub(crate) fn settings(extra: &str) -> AgentSettings {
        let text = format!("forest_id: grove\nnode_id: grove-node-1\n{extra}");
        AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap()
    }

    /// Returns a registry in which the forest `grove` has these (id, IP address) nodes.
    pub(crate) fn registry(nodes: &[(&str, &str)]) -> Registry {
        let entries: Vec<_> = nodes
            .iter()
            .map(|(id, ip)| serde_json::json!({"id": id, "ip": ip, "forest_id": "grove"}))
            .collect();
        let text = serde_json::json!({"version": 1, "nodes": {"grove": entries}}).to_string();
        Registry::parse(text.as_bytes()).unwrap()
    }

    fn sources_for_port(policy: &FirewallPolicy, port: u16) -> PortAllowedSources {
        policy.rules.iter().find(|rule| rule.ports.contains(&port)).unwrap().sources.clone()
    }

    #[test]
    fn default_firewall_opens_routes_and_monitoring_only_to_peers_and_closes_client_ports() {
        let registry =
            registry(&[("grove-node-1", "fd00::1"), ("grove-node-2", "FD00::02"), ("x", "garbage")]);
        let policy = FirewallPolicy::for_node(&settings(""), Some(&registry), Some(4222));
        assert_eq!(policy.peers, BTreeSet::from(["fd00::2".parse().unwrap()]));
        assert_eq!(policy.ports(), BTreeSet::from([4222, 4223, 6222, 6223, 8222, 8223]));
        for (ports, sources) in [
            ([6222, 6223], PortAllowedSources::PeersAndNetworks(Vec::new())),
            ([8222, 8222], PortAllowedSources::PeersAndNetworks(Vec::new())),
            ([8223, 8223], PortAllowedSources::Any),
            ([4222, 4223], PortAllowedSources::LoopbackOnly),
        ] {
            assert_eq!(ports.map(|port| sources_for_port(&policy, port)), [sources.clone(), sources]);
        }
    }

    #[test]
    fn firewall_allows_additional_peer_addresses_up_to_a_limit() {
        let entry = |n: u16| {
            let extra: Vec<_> = (0..20).map(|m| format!("fd00::{n:x}:{m:x}")).collect();
            let metadata = serde_json::json!({"addresses": extra.join(",")});
            serde_json::json!({"id": format!("n{n}"), "ip": format!("fd00::{n:x}"), "metadata": metadata})
        };
        let peers = |count: u16| {
            let entries: Vec<_> = (1..=count).map(entry).collect();
            let text = serde_json::json!({"nodes": {"grove": entries}}).to_string();
            FirewallPolicy::for_node(&settings(""), Some(&Registry::parse(text.as_bytes()).unwrap()), None)
                .peers
        };
        assert_eq!(peers(1).len(), forest_core::registry::MAX_SOURCE_ADDRESSES);
        assert!(peers(1).contains(&"fd00::1:e".parse().unwrap()));
        let many = peers(255);
        assert_eq!(many.len(), 255 + MAX_EXTRA_PEER_ADDRESSES);
        assert!(many.contains(&"fd00::ff".parse().unwrap()), "primary addresses are always allowed");
    }

    #[test]
    fn firewall_keeps_the_health_port_open_when_monitoring_is_restricted_to_peers() {
        let sources_with = |list: &str| {
            let text = format!("firewall: {{ monitoring_from: [{list}] }}\n");
            let policy = FirewallPolicy::for_node(&settings(&text), None, None);
            [8222, 8223].map(|port| sources_for_port(&policy, port))
        };
        let net = PortAllowedSources::PeersAndNetworks(vec!["10.0.0.0/8".parse().unwrap()]);
        assert_eq!(
            sources_with("peers"),
            [PortAllowedSources::PeersAndNetworks(Vec::new()), PortAllowedSources::Any]
        );
        assert_eq!(sources_with("peers, 10.0.0.0/8"), [net.clone(), PortAllowedSources::Any]);
        assert_eq!(sources_with("any"), [PortAllowedSources::Any, PortAllowedSources::Any]);
        assert_eq!(sources_with("10.0.0.0/8"), [net.clone(), net]);
    }

    #[test]
    fn signed_networks_may_reach_the_monitoring_port_unless_agent_yaml_has_a_complete_list() {
        let sources_with = |extra: &str| {
            let settings = settings(extra);
            let policy = FirewallPolicy::for_node(&settings, None, None)
                .with_signed_monitoring_networks(&settings, &["2001:db8::/64".to_owned()]);
            [8222, 6222].map(|port| sources_for_port(&policy, port))
        };
        let peers = PortAllowedSources::PeersAndNetworks(Vec::new());
        let operator = PortAllowedSources::PeersAndNetworks(vec!["2001:db8::/64".parse().unwrap()]);
        assert_eq!(sources_with(""), [operator, peers.clone()]);
        assert_eq!(sources_with("firewall: { monitoring_from: [] }\n"), [peers.clone(), peers]);
    }

    #[test]
    fn firewall_opens_client_ports_when_the_server_listens_on_all_addresses() {
        let policy =
            FirewallPolicy::for_node(&settings("listen: { client: \"[::]:4222\" }\n"), None, Some(40001));
        assert_eq!(
            [4222, 4223].map(|port| sources_for_port(&policy, port)),
            [PortAllowedSources::Any, PortAllowedSources::Any]
        );
        assert!(!policy.ports().contains(&40001));
    }

    #[test]
    fn firewall_opens_the_external_client_server_to_listed_networks_and_its_routes_to_peers() {
        let settings = settings("");
        let nets = ["10.0.0.0/8", "192.0.2.1", "nowhere"].map(str::to_owned);
        let policy = |from: Option<&[String]>| {
            let clients = ExternalClientSettings {
                from: from.map(<[String]>::to_vec),
                listeners: [(forest_core::spec::ClientProtocol::Mqtt, 8883)].into(),
                ..ExternalClientSettings::default()
            };
            FirewallPolicy::for_node(&settings, None, None).with_ingress(settings.ingress_listen(), &clients)
        };

        assert_eq!(sources_for_port(&policy(None), 4224), PortAllowedSources::Any);
        assert_eq!(
            sources_for_port(&policy(Some(&nets)), 8883),
            sources_for_port(&policy(Some(&nets)), 4224)
        );
        assert!(!policy(None).ports().contains(&8443), "WebSocket is not enabled");

        let networks = ["10.0.0.0/8", "192.0.2.1/32"].map(|net| net.parse().unwrap());
        assert_eq!(
            sources_for_port(&policy(Some(&nets)), 4224),
            PortAllowedSources::PeersAndNetworks(networks.to_vec())
        );
        assert_eq!(
            sources_for_port(&policy(Some(&[])), 4224),
            PortAllowedSources::PeersAndNetworks(Vec::new()),
            "peers only"
        );
        assert_eq!(sources_for_port(&policy(None), 6224), PortAllowedSources::PeersAndNetworks(Vec::new()));
    }

    #[test]
    fn firewall_limits_the_client_port_chosen_by_nimsforest_to_loopback() {
        let policy = FirewallPolicy::for_node(&settings("engine: { kind: nimsforest }\n"), None, Some(40001));
        assert_eq!(sources_for_port(&policy, 40001), PortAllowedSources::LoopbackOnly);
    }

    #[test]
    fn firewall_opens_the_tls_port_of_an_application_and_closes_its_own_port() {
        let application = PortSpec {
            port: 8081,
            tls_port: Some(443),
            certificate: None,
            from: vec![ANY_NETWORK.to_owned()],
        };
        let policy = FirewallPolicy::for_node(&settings(""), None, None).with_application_port(&application);
        assert_eq!(sources_for_port(&policy, 443), PortAllowedSources::Any);
        assert_eq!(sources_for_port(&policy, 8081), PortAllowedSources::LoopbackOnly);
    }

    #[test]
    fn port_shared_by_two_listeners_gets_only_the_first_firewall_rule() {
        let text = "listen: { client: \"127.0.0.1:6222\", cluster: \"10.0.0.1:6222\" }\n";
        let policy = FirewallPolicy::for_node(&settings(text), None, None);
        assert_eq!(sources_for_port(&policy, 6222), PortAllowedSources::PeersAndNetworks(Vec::new()));
        assert_eq!(policy.rules.iter().filter(|rule| rule.ports.contains(&6222)).count(), 1);
    }
}
