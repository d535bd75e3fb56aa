//! The client gate: keeps clients out of a restarted nats-server until it has caught up with the meta group.
//!
//! A restarted server replays the meta group decisions that it missed, one at a time. If one of them gave it the only
//! replica of a stream, it briefly leads that stream and acknowledges what its clients publish. The real stream leader
//! also receives those messages, but only if all routes are already up.
//!
//! This was measured with three plain servers and a stream that was scaled down to one replica and up again, killing
//! and restarting its node. Messages were lost in 18 of 33 restarts with 2.12.8, in 4 of 10 with 2.14.6, in 0 of 12
//! with 2.15.1, and in 0 of 15 with 2.12.8 behind the gate.
//!
//! The server configuration includes a file that closes the gate before each start. [`keep`] opens it with a reload.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cluster::reload::reload;
use crate::engine::nats_server::DOOR;
use crate::engine::planned::put_for;
use crate::engine::store::{self, Store};
use crate::fault::Fault;
use crate::jetstream::monitor::{Monitor, Varz};
use crate::node::Seen;
use crate::settings::Settings;

const SHUT: &str = "max_connections: -1\n";
const OPEN: &str = "# open\n";

const ANSWER: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);
/// Retry delay after writing the file or reloading the server has failed.
const AGAIN: Duration = Duration::from_secs(10);
/// Maximum wait without a quorum. The server cannot catch up then, but it can serve clients that need no quorum.
const ALONE: Duration = Duration::from_secs(10);
/// Maximum wait with a quorum. On a very busy machine, catching up took more than ten seconds and messages were lost.
const TOGETHER: Duration = Duration::from_secs(90);

/// The include file that opens or closes the client gate, and the user that must be able to read it.
#[derive(Debug, Clone)]
pub struct Door {
    file: PathBuf,
    user: Option<String>,
    data_dir: PathBuf,
}

impl Door {
    /// Returns the client gate of this node's engine.
    pub fn new(settings: &Settings) -> Self {
        let (file, engine) = (settings.runtime_dir.join(DOOR), &settings.engine);
        Self { file, user: engine.user.clone(), data_dir: engine.data_dir.clone() }
    }

    /// Closes the gate before a start, unless the server has never been in a meta group.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written, and with `data_dir` if the store cannot be inspected.
    pub fn shut(&self) -> Result<(), Fault> {
        self.put(if store::look(&self.data_dir)? == Store::Clustered { SHUT } else { OPEN })
    }

    /// Recreates a missing or damaged file in the open state, because a running server has already admitted its
    /// clients.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written.
    pub fn hang(&self) -> Result<(), Fault> {
        let said = std::fs::read(&self.file).unwrap_or_default();
        if [SHUT, OPEN].iter().any(|text| said == text.as_bytes()) { Ok(()) } else { self.put(OPEN) }
    }

    fn put(&self, text: &str) -> Result<(), Fault> {
        put_for(self.user.as_deref(), &self.file, text)
    }
}

/// Opens the gate for each new server process. Runs until the agent exits.
pub async fn keep(settings: Arc<Settings>, mut seen: watch::Receiver<Seen>) {
    let server = |seen: &Seen| seen.engine.pid.filter(|_| seen.runs_server(&settings));
    loop {
        let found = seen.wait_for(|seen| server(seen).is_some()).await.map(|seen| server(&seen));
        let Ok(Some(pid)) = found else { return };
        let latest = seen.clone();
        tokio::select! {
            () = let_in(&settings, pid, &latest) => {}
            _ = seen.wait_for(|seen| server(seen) != Some(pid)) => continue,
        }
        if seen.wait_for(|seen| server(seen) != Some(pid)).await.is_err() {
            return;
        }
    }
}

/// Opens the gate of the server `pid` as soon as that is safe. The gate may already be open.
async fn let_in(settings: &Settings, pid: u32, seen: &watch::Receiver<Seen>) {
    let Ok(monitor) = Monitor::new(ANSWER) else { return };
    let (door, at, log) =
        (Door::new(settings), settings.listen.monitor, settings.state_dir.join("log/engine.log"));
    let mut answers = None;
    loop {
        if let Some(varz) = varz(&monitor, settings).await {
            let since = *answers.get_or_insert_with(Instant::now);
            let is_open = varz.max_connections >= 0;
            // Without peers, no other server can be the real leader of one of its streams.
            let others = seen.borrow().followed().others.len();
            if is_open
                || others == 0
                || monitor.has_caught_up(at).await.is_ok()
                || (since.elapsed() >= ALONE
                    && since.elapsed() >= patience(others, routed(&monitor, at).await))
            {
                let done = match door.put(OPEN) {
                    Ok(()) if !is_open => reload(pid, &log).await,
                    done => done,
                };
                match done {
                    Ok(()) if is_open => return,
                    Ok(()) => return tracing::info!(pid, after = ?since.elapsed(), "opened the client gate"),
                    Err(fault) => {
                        tracing::warn!(%fault, "failed to open the client gate; retrying");
                        sleep(AGAIN).await;
                    }
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Returns the number of distinct servers that this server has a route to.
async fn routed(monitor: &Monitor, at: SocketAddr) -> usize {
    let routes = monitor.routez(at).await.map(|told| told.routes).unwrap_or_default();
    routes.into_iter().map(|route| route.remote_id).collect::<BTreeSet<_>>().len()
}

/// Returns the maximum wait for a server that has routes to `routed_peers` servers in a forest with `peer_count` other
/// nodes.
fn patience(others: usize, routed: usize) -> Duration {
    if (routed + 1) * 2 > others + 1 { TOGETHER } else { ALONE }
}

/// Fetches `/varz` only once the server is listening, because the server caches the client port from its first
/// response.
async fn varz(monitor: &Monitor, settings: &Settings) -> Option<Varz> {
    let health = monitor.healthz(settings.listen.monitor).await.ok()?;
    if health.is_starting() {
        return None;
    }
    let varz = monitor.varz(settings.listen.monitor).await.ok()?;
    (varz.server_name == settings.node.as_str()).then_some(varz)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn gate_timeout_is_longer_when_a_quorum_is_reachable() {
        for (others, routed, patience) in [
            (2, 0, ALONE),
            (2, 1, TOGETHER),
            (2, 2, TOGETHER),
            (1, 0, ALONE),
            (4, 1, ALONE),
            (4, 2, TOGETHER),
        ] {
            assert_eq!(super::patience(others, routed), patience, "{routed} of {others}");
        }
    }

    #[test]
    fn gate_closes_only_for_a_clustered_store_and_is_recreated_open() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).display().to_string();
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, runtime_dir: {}}}",
            at("data"),
            at("run")
        );
        let settings = Settings::parse(&text, Path::new("agent.yaml")).unwrap();
        let (door, said) =
            (Door::new(&settings), || fs::read_to_string(dir.path().join("run/client-gate.conf")));
        door.hang().unwrap();
        assert_eq!(said().unwrap(), OPEN);
        door.shut().unwrap();
        assert_eq!(said().unwrap(), OPEN, "the gate stays open for a new store");
        let log = dir.path().join("data/jetstream/$SYS/_js_/_meta_/msgs");
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("1.blk"), "x").unwrap();
        door.shut().unwrap();
        assert_eq!(said().unwrap(), SHUT);
        door.hang().unwrap();
        assert_eq!(said().unwrap(), SHUT, "a valid closed gate is left closed");
        fs::write(dir.path().join("run/client-gate.conf"), "max_conn").unwrap();
        door.hang().unwrap();
        assert_eq!(said().unwrap(), OPEN);
    }
}
