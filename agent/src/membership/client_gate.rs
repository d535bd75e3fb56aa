//! The client gate: keeps clients out of a restarted nats-server until it has caught up with the meta group.
//!
//! A restarted server replays the meta group decisions that it missed, one at a time. If one of them gave it the only
//! replica of a stream, it briefly leads that stream and acknowledges what its clients publish. The real stream leader
//! also receives those messages, but only if all routes are already up.
//!
//! Otherwise they are lost, which is common before 2.15 after a stream was scaled down to one replica and up again.
//!
//! The server configuration includes a file that closes the gate before each start. [`run_client_gate`] opens it with a
//! reload. NimsForest has no such file, and its client proxy [waits](wait_until_caught_up) instead.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::wait::Poller;
use forest_core::nats::meta_voters::MetaVoters;
use forest_core::nats::monitor::Varz;
use forest_core::spec::server_config::ConfiguredServer;
use forest_jetstream::monitor::MonitoringClient;
use tokio::sync::watch;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::node::ObservedNodeState;
use crate::servers::engine::config_files::{is_written_for_user, write_for_user};
use crate::servers::engine::store::{self, JetStreamStoreContentKind};
use crate::servers::ingress::INGRESS_NAME_PREFIX;
use crate::servers::reload::ServerReloader;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const GATE_CLOSED_CONFIG: &str = "max_connections: -1\n";
const GATE_OPEN_CONFIG: &str = "# open\n";

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Retry delay after writing the include file that admits clients or reloading the server has failed.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum time that clients are kept out of a restarted server while there is no quorum. The server cannot catch up
/// then, but it can serve clients that need no quorum.
const NO_QUORUM_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that clients are kept out of a restarted server while it catches up with a quorum. On a very busy
/// machine, catching up took more than ten seconds and messages were lost.
const QUORUM_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// The include file that keeps clients out of a restarted nats-server until it has caught up, and the user that must be
/// able to read it.
#[derive(Debug, Clone)]
pub struct ClientAdmissionGate {
    file: PathBuf,
    user: Option<String>,
    data_dir: PathBuf,
}

impl ClientAdmissionGate {
    /// Returns the client gate of this node's engine, which keeps clients out until the server has caught up.
    pub fn new(settings: &AgentSettings) -> Self {
        let file = StateFileKind::ClientGate.path(settings);
        let engine = &settings.engine;
        Self { file, user: engine.user.clone(), data_dir: engine.data_dir.clone() }
    }

    /// Configures the server to refuse clients (closes the client gate) before a start, unless the server has never
    /// been in a meta group.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written, and with `data_dir` if the store cannot be inspected.
    pub fn close(&self) -> Result<(), Fault> {
        self.write_file(if store::classify(&self.data_dir)? == JetStreamStoreContentKind::Clustered {
            GATE_CLOSED_CONFIG
        } else {
            GATE_OPEN_CONFIG
        })
    }

    /// Recreates a missing or damaged client gate include file so that it admits clients, because a running server has
    /// already admitted its clients. An intact file keeps its text, and is made readable for the current `engine.user`.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written.
    pub fn ensure_file(&self) -> Result<(), Fault> {
        let contents = std::fs::read(&self.file).unwrap_or_default();
        let text =
            if contents == GATE_CLOSED_CONFIG.as_bytes() { GATE_CLOSED_CONFIG } else { GATE_OPEN_CONFIG };
        // The gate may open at any moment, and a write after that would close it again.
        let is_current = |text: &str| is_written_for_user(self.user.as_deref(), &self.file, text);
        if is_current(GATE_CLOSED_CONFIG) || is_current(GATE_OPEN_CONFIG) {
            Ok(())
        } else {
            self.write_file(text)
        }
    }

    fn write_file(&self, text: &str) -> Result<(), Fault> {
        write_for_user(self.user.as_deref(), &self.file, text)
    }
}

/// Admits clients (opens the client gate) to each new server process once it has caught up. Runs until the agent exits.
pub async fn run_client_gate(settings: Arc<AgentSettings>, mut observed: watch::Receiver<ObservedNodeState>) {
    let server_pid = |observed: &ObservedNodeState| {
        let pid = observed.engine.pid()?;
        if observed.engine.runs_generated_config(&settings) { Some(pid) } else { None }
    };

    loop {
        let result = observed
            .wait_for(|observed| server_pid(observed).is_some())
            .await
            .map(|observed| server_pid(&observed));
        let Ok(Some(pid)) = result else { return };

        let latest = observed.clone();
        tokio::select! {
            () = open_when_caught_up(&settings, pid, &latest) => {}
            _ = observed.wait_for(|observed| server_pid(observed) != Some(pid)) => continue,
        }
        if observed.wait_for(|observed| server_pid(observed) != Some(pid)).await.is_err() {
            return;
        }
    }
}

/// Admits clients to the server `pid` once it has caught up with the meta group. The client gate may already be open.
async fn open_when_caught_up(
    settings: &Arc<AgentSettings>,
    pid: u32,
    observed: &watch::Receiver<ObservedNodeState>,
) {
    let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT) else { return };
    let gate = ClientAdmissionGate::new(settings);
    let poller = Poller::without_timeout(POLL_INTERVAL);
    let is_open = loop {
        if let Some(varz) = varz_once_listening(&monitor, settings).await {
            break varz.max_connections >= 0;
        }
        poller.pause().await;
    };
    if !is_open {
        wait_until_caught_up(settings, &monitor, observed).await;
    }

    let open = || async {
        gate.write_file(GATE_OPEN_CONFIG)?;
        if !is_open {
            ServerReloader::new(settings, ConfiguredServer::Engine, pid).reload().await?;
            tracing::info!(pid, after = ?poller.elapsed(), "the server now admits clients");
        }
        Ok::<_, Fault>(())
    };
    while let Err(fault) = open().await {
        tracing::warn!(%fault, "failed to make the server admit clients; retrying");
        poller.with_interval(RETRY_DELAY).pause().await;
    }
}

/// Waits until the engine's server, which has just started to listen, has caught up with the meta group. The wait is limited.
pub(crate) async fn wait_until_caught_up(
    settings: &AgentSettings,
    monitor: &MonitoringClient,
    observed: &watch::Receiver<ObservedNodeState>,
) {
    let addr = settings.listen.monitor;
    let poller = Poller::without_timeout(POLL_INTERVAL);
    loop {
        // Without peers, no other server can be the real leader of one of its streams.
        let peer_count = observed.borrow().share.peers().peers.len();
        if peer_count == 0
            || (monitor.check_caught_up(addr).await.is_ok() && monitor.has_applied_meta_log(addr).await)
        {
            return;
        }

        let waited = poller.elapsed();
        if waited >= NO_QUORUM_CATCH_UP_TIMEOUT
            && waited >= catch_up_timeout(peer_count, count_routed_peers(monitor, addr, observed).await)
        {
            return;
        }
        poller.pause().await;
    }
}

/// Returns the number of distinct servers that this server has a route to, except the ingress servers, which do not vote.
async fn count_routed_peers(
    monitor: &MonitoringClient,
    addr: SocketAddr,
    observed: &watch::Receiver<ObservedNodeState>,
) -> usize {
    let routes = monitor.routez(addr).await.map(|routez| routez.routes).unwrap_or_default();
    let nodes = observed.borrow().share.peers().node_ids();
    // A node's own name can start with the prefix too.
    let is_voter = |name: &String| nodes.contains(name) || !name.starts_with(INGRESS_NAME_PREFIX);
    routes.into_iter().map(|route| route.remote_name).filter(is_voter).collect::<BTreeSet<_>>().len()
}

/// Returns the maximum time that clients are kept out of a restarted server that has routes to `routed_peers` servers
/// in a forest with `peer_count` other nodes.
fn catch_up_timeout(peer_count: usize, routed_peers: usize) -> Duration {
    let voters = MetaVoters { up: routed_peers + 1, total: peer_count + 1 };
    if voters.has_quorum() { QUORUM_CATCH_UP_TIMEOUT } else { NO_QUORUM_CATCH_UP_TIMEOUT }
}

/// Fetches `/varz` only once the server is listening, because the server caches the client port from its first
/// response.
pub(crate) async fn varz_once_listening(
    monitor: &MonitoringClient,
    settings: &AgentSettings,
) -> Option<Varz> {
    let health = monitor.healthz(settings.listen.monitor).await.ok()?;
    if health.is_starting() {
        return None;
    }

    let varz = monitor.varz(settings.listen.monitor).await.ok()?;
    if varz.server_name != settings.node.as_str() {
        return None;
    }
    Some(varz)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn clients_are_kept_out_longer_for_server_catch_up_when_a_quorum_is_reachable() {
        for (peer_count, routed_peers, expected) in [
            (2, 0, NO_QUORUM_CATCH_UP_TIMEOUT),
            (2, 1, QUORUM_CATCH_UP_TIMEOUT),
            (2, 2, QUORUM_CATCH_UP_TIMEOUT),
            (1, 0, NO_QUORUM_CATCH_UP_TIMEOUT),
            (4, 1, NO_QUORUM_CATCH_UP_TIMEOUT),
            (4, 2, QUORUM_CATCH_UP_TIMEOUT),
        ] {
            assert_eq!(
                catch_up_timeout(peer_count, routed_peers),
                expected,
                "{routed_peers} of {peer_count}"
            );
        }
    }

    #[test]
    fn client_blocking_config_applies_only_to_a_clustered_store_and_is_recreated_unblocked() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name).display().to_string();
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, runtime_dir: {}}}",
            path_of("data"),
            path_of("run")
        );
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        let gate = ClientAdmissionGate::new(&settings);
        let contents = || fs::read_to_string(dir.path().join("run/client-gate.conf"));
        gate.ensure_file().unwrap();
        assert_eq!(contents().unwrap(), GATE_OPEN_CONFIG);
        gate.close().unwrap();
        assert_eq!(contents().unwrap(), GATE_OPEN_CONFIG, "the gate stays open for a new store");
        let log = dir.path().join("data/jetstream/$SYS/_js_/_meta_/msgs");
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("1.blk"), "x").unwrap();
        gate.close().unwrap();
        assert_eq!(contents().unwrap(), GATE_CLOSED_CONFIG);
        gate.ensure_file().unwrap();
        assert_eq!(contents().unwrap(), GATE_CLOSED_CONFIG, "a valid closed gate is left closed");
        fs::write(dir.path().join("run/client-gate.conf"), "max_conn").unwrap();
        gate.ensure_file().unwrap();
        assert_eq!(contents().unwrap(), GATE_OPEN_CONFIG);
    }
}
