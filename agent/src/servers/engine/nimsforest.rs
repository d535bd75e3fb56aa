//! The NimsForest engine: its command line, and the local copy of the registry that it reads.
//!
//! NimsForest reads its registry once, treats an unreadable one as empty, and takes the host's first IPv6 address as
//! its own. It therefore gets a generated view instead of the shared file. The view is always complete and is built
//! from the last successful read. It lists this node under the address that NimsForest takes as its own, and omits
//! entries that would crash NimsForest.
//!
//! Every process is started held: its server joins the cluster, and its application waits for a release.

pub mod log_patterns;
pub mod random_port;
pub mod standby;
pub mod stream_names;

use std::fs::File;
use std::io::BufReader;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use forest_basics::address::NodeAddress;
use forest_basics::binary::{EngineKind, NIMSFOREST_HOLD_LINE};
use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::registry::RegisteredNode;
use forest_core::spec::NIMSFOREST_WEBHOOK_VARIABLE;
use forest_host::network::netlink;
use forest_host::supervisor::{ChildCommand, RetainedLogLine};
use serde_json::{Value, json};

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::diagnose::{self, EngineLogDiagnosisRule};
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{Engine, EngineProperties};

/// The environment variable that names NimsForest's store directory.
pub const STORE_VARIABLE: &str = "JETSTREAM_DIR";

const PROPERTIES: EngineProperties = EngineProperties {
    name: EngineKind::Nimsforest.as_str(),
    display_name: "NimsForest",
    reads_generated_config: false,
    has_standby_server: true,
    has_system_user: false,
    secures_routes: false,
    has_placement_tags: false,
    has_fixed_client_port: false,
    internal_subjects: &stream_names::INTERNAL_SUBJECTS,
    // The server responds before the application has started, and that startup can still fail.
    stabilization_delay: Duration::from_secs(3),
    self_managed_streams: &stream_names::HOLDER_MANAGED_STREAMS,
};

/// NimsForest, an application that embeds a NATS server and configures it itself.
#[derive(Debug)]
pub struct NimsforestEngine;

impl Engine for NimsforestEngine {
    fn properties(&self) -> &'static EngineProperties {
        &PROPERTIES
    }

    /// Reads the Go build info. NimsForest is not run, because its reaction to `--version` is unknown.
    fn read_version(&self, binary: &Path) -> Result<Option<NatsVersion>, Fault> {
        let version =
            File::open(binary).and_then(|file| NatsVersion::from_go_build_info(BufReader::new(file)));
        Ok(version.unwrap_or_default())
    }

    fn application_launch_spec(
        &self,
        settings: &AgentSettings,
        address: NodeAddress,
        peers: &[RegisteredNode],
        expected_voters: usize,
    ) -> Result<Option<ServerLaunchSpec>, Fault> {
        let AgentSettings { forest, node, engine, .. } = settings;
        let view = render_registry_view(forest, node, address, own_ipv6()?, peers, expected_voters);
        let config_path = StateFileKind::RegistryView.path(settings);
        let paths = NimsforestPaths {
            binary: &engine.binary,
            node_info: &settings.node_info,
            registry_view: &config_path,
            data_dir: &engine.data_dir,
        };
        // The operator's value of this variable is the agent's address.
        let command = command(paths)
            .env(NIMSFOREST_WEBHOOK_VARIABLE, settings.nimsforest_webhook_listen().to_string())
            .run_as(engine.user.as_deref(), Some(&engine.data_dir));
        let command = ChildCommand { hold_line: Some(NIMSFOREST_HOLD_LINE), ..command };
        Ok(Some(ServerLaunchSpec { command, config: view.into(), config_path, extra_files: Vec::new() }))
    }

    fn identify_process(&self, settings: &AgentSettings, pid: u32) -> Option<&'static dyn Engine> {
        Some(if standby::is_standby_process(settings, pid)? { &NatsServerEngine } else { &Self })
    }

    fn check_server_compatible(
        &self,
        settings: &AgentSettings,
        versions: &BinaryVersionCache,
        binary: &Path,
    ) -> Result<(), Fault> {
        standby::check_compatible(settings, versions, binary)
    }

    /// NimsForest logs its own start before that of its embedded server.
    fn find_run_start(&self, log_tail: &[String]) -> Option<usize> {
        let own_start = log_tail.iter().rposition(|line| line.contains(log_patterns::START_PATTERN));
        own_start.or_else(|| NatsServerEngine.find_run_start(log_tail))
    }

    fn diagnosis_rules(&self) -> &'static [&'static [EngineLogDiagnosisRule]] {
        &[
            log_patterns::APPLICATION_RULES,
            diagnose::SERVER_RULES,
            log_patterns::TIMEOUT_RULES,
            diagnose::CRASH_RULES,
        ]
    }

    fn find_warnings(&self, retained_lines: &[RetainedLogLine]) -> Vec<Fault> {
        log_patterns::find_warnings(retained_lines)
    }
}

/// Paths that are passed to NimsForest.
#[derive(Debug, Clone, Copy)]
pub struct NimsforestPaths<'a> {
    pub binary: &'a Path,
    pub node_info: &'a Path,
    pub registry_view: &'a Path,
    /// Existing directory in which NimsForest creates its `jetstream` store.
    pub data_dir: &'a Path,
}

/// Returns the command that starts NimsForest.
pub fn command(paths: NimsforestPaths<'_>) -> ChildCommand {
    let env = [
        ("NATS_CLUSTER_NODE_INFO", paths.node_info),
        ("NATS_CLUSTER_REGISTRY", paths.registry_view),
        (STORE_VARIABLE, paths.data_dir),
    ];
    let command = ChildCommand::new(paths.binary).args(["run"]).cwd(paths.data_dir);
    env.into_iter().fold(command, |command, (name, path)| command.env(name, path))
}

/// Renders the registry view (NimsForest's peer list file) for `node` and its `peers`. `own_address` is the node's
/// address in the registry, and `first_address` is the address that NimsForest takes as its own (see `first_ipv6`).
///
/// Peers keep their order, and their addresses are normalized. A peer with one of this node's addresses is stale and is
/// omitted, because NimsForest would connect to itself.
///
/// A server on an empty store expects a voter for each route. Routes to loopback therefore stand for this node, and make up
/// `expected_voters`. NimsForest also needs one to open its cluster port.
pub fn render_registry_view(
    forest: &ForestId,
    node: &NodeId,
    own_address: NodeAddress,
    first_address: Ipv6Addr,
    peers: &[RegisteredNode],
    expected_voters: usize,
) -> String {
    let mut nodes = vec![view_entry(node.as_str(), forest, &first_address.to_string())];
    let has_own_address = |peer: &&RegisteredNode| {
        peer.address == own_address || peer.address.ip() == IpAddr::V6(first_address)
    };
    let peers = peers.iter().filter(|peer| !has_own_address(peer));
    nodes.extend(peers.map(|peer| view_entry(peer.id.as_str(), forest, &peer.address.to_string())));
    let loopback = view_entry("loopback", forest, &Ipv6Addr::LOCALHOST.to_string());
    nodes.resize(1 + expected_voters.max(nodes.len()), loopback);
    let mut by_forest = serde_json::Map::new();
    by_forest.insert(forest.to_string(), Value::Array(nodes));
    format!("{:#}\n", json!({ "version": 1, "nodes": by_forest }))
}

fn view_entry(id: &str, forest: &ForestId, ip: &str) -> Value {
    json!({ "id": id, "ip": ip, "forest_id": forest.as_str() })
}

/// Returns the address that NimsForest takes as its own: the first IPv6 address in the kernel's order that is not
/// loopback. Link-local addresses count.
pub fn first_ipv6(addresses: impl IntoIterator<Item = IpAddr>) -> Option<Ipv6Addr> {
    addresses.into_iter().find_map(|ip| match ip {
        IpAddr::V6(ip) if !ip.is_loopback() => Some(ip),
        _ => None,
    })
}

/// Returns this host's first non-loopback IPv6 address, which NimsForest takes as its own.
///
/// # Errors
/// Fails with [`Reason::NimsforestNoAddress`] if there is no such address or the interfaces cannot be listed.
pub fn own_ipv6() -> Result<Ipv6Addr, Fault> {
    let no_address = |message: String| Fault::new(Reason::NimsforestNoAddress, message);
    let addresses = netlink::list_addresses()
        .map_err(|err| no_address(format!("failed to list this machine's addresses: {err}")))?;
    first_ipv6(addresses).ok_or_else(|| {
        no_address("NimsForest needs an IPv6 address, but this machine has none other than loopback".into())
    })
}

#[cfg(test)]
mod tests {
    use forest_core::registry::NodePorts;

    use super::*;

    const FIRST_IPV6: &str = "fe80::1";

    fn view_of(entries: &[(&str, &str)], expected_voters: usize) -> Vec<(String, String)> {
        let peer = |(id, ip): &(&str, &str)| RegisteredNode {
            id: id.parse().unwrap(),
            address: ip.parse().unwrap(),
            source_addresses: Vec::new(),
            ports: NodePorts::default(),
        };
        let peers: Vec<_> = entries.iter().map(peer).collect();
        let forest = "grove".parse().unwrap();
        let node = "grove-node-1".parse().unwrap();
        let own_address = "fd00::2".parse().unwrap();
        let text = render_registry_view(
            &forest,
            &node,
            own_address,
            FIRST_IPV6.parse().unwrap(),
            &peers,
            expected_voters,
        );
        let view: Value = serde_json::from_str(&text).unwrap();
        let text = |node: &Value, key: &str| node[key].as_str().unwrap().to_owned();
        let nodes = view["nodes"]["grove"].as_array().unwrap();
        nodes.iter().map(|node| (text(node, "id"), text(node, "ip"))).collect()
    }

    fn pairs(listed: &[(&str, &str)]) -> Vec<(String, String)> {
        listed.iter().map(|(id, ip)| ((*id).to_owned(), (*ip).to_owned())).collect()
    }

    #[test]
    fn node_list_for_nimsforest_has_this_nodes_first_ipv6_and_normalized_peer_addresses() {
        let view = view_of(&[("grove-node-2", "FD00::0003"), ("grove-node-3", "10.0.0.7")], 0);
        let expected = [
            ("grove-node-1", FIRST_IPV6),
            ("grove-node-2", "fd00::3"),
            ("grove-node-3", "10.0.0.7"),
            ("loopback", "::1"),
        ];
        assert_eq!(view, pairs(&expected));
    }

    #[test]
    fn node_list_for_nimsforest_has_a_loopback_peer_if_all_others_have_an_address_of_this_node() {
        let view = view_of(&[("stale", "fd00::2"), ("stale-too", FIRST_IPV6)], 0);
        assert_eq!(view, pairs(&[("grove-node-1", FIRST_IPV6), ("loopback", "::1")]));
    }

    #[test]
    fn joining_nimsforest_gets_a_route_for_each_voter_that_it_must_expect() {
        let view = view_of(&[("grove-node-2", "fd00::3")], 12);
        assert_eq!(view.iter().filter(|(_, ip)| ip != FIRST_IPV6).count(), 12);
    }

    #[test]
    fn own_address_for_nimsforest_is_the_first_ipv6_that_is_not_loopback() {
        let list = |texts: &[&str]| first_ipv6(texts.iter().map(|text| text.parse().unwrap()));
        assert_eq!(list(&["127.0.0.1", "::1", "10.0.0.7"]), None);
        assert_eq!(list(&["::1", "fe80::5", "2001:db8::1"]), "fe80::5".parse().ok());
    }

    #[test]
    fn nimsforest_command_passes_node_info_registry_and_jetstream_paths_as_env_vars() {
        let command = command(NimsforestPaths {
            binary: Path::new("/opt/forest"),
            node_info: Path::new("/etc/node-info.json"),
            registry_view: Path::new("/run/registry.json"),
            data_dir: Path::new("/var/js"),
        });
        assert_eq!(command.args, ["run"]);
        let env = [
            ("NATS_CLUSTER_NODE_INFO", "/etc/node-info.json"),
            ("NATS_CLUSTER_REGISTRY", "/run/registry.json"),
            ("JETSTREAM_DIR", "/var/js"),
        ];
        assert_eq!(command.env, env.map(|(name, value)| (name.into(), value.into())));
    }
}
