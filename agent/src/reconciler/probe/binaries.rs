//! Keeps the digests of the agent's and the servers' binaries current for `/health`. A file is hashed again only after
//! it has changed.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use forest_basics::binary::Sha256;
use forest_host::atomic_file::FileIdentity;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::node::{BinaryDigests, ObservedNodeState};
use crate::servers::engine::binary::BinaryInspector;
use crate::servers::engine::version::runs_different_binary;

/// The binary that an engine process was started from. `/proc` cannot tell a later agent, because the binary may be a
/// script that has executed another program.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartedEngineBinary {
    pid: u32,
    sha256: Sha256,
}

impl AgentStateFileContents for StartedEngineBinary {
    const KIND: StateFileKind = StateFileKind::EngineBinary;
}

/// The processes and files on which the digests depend.
#[derive(Clone, Copy, PartialEq)]
struct DigestInputs {
    engine_pid: Option<u32>,
    /// The processes that were started from the nats-server beside NimsForest: the engine, the witness and the ingress server.
    standby_pids: [Option<u32>; 3],
    files: [Option<FileIdentity>; 2],
}

impl DigestInputs {
    fn of(settings: &AgentSettings, state: &ObservedNodeState) -> Self {
        let engine = &state.engine;
        let standby_server = engine.pid().filter(|_| engine.runs_generated_config(settings));
        Self {
            engine_pid: engine.pid(),
            standby_pids: [standby_server, state.witness.pid, state.ingress.pid],
            files: [engine.binary_identity, engine.standby_binary_identity],
        }
    }
}

/// Publishes the digests whenever a server's process or its binary changes, until the reconciler stops.
pub async fn publish_digests(
    settings: Arc<AgentSettings>,
    mut observed: watch::Receiver<ObservedNodeState>,
    digests: watch::Sender<BinaryDigests>,
) {
    let agent = spawn_blocking(|| digest_of("/proc/self/exe")).await.ok().flatten();
    loop {
        let inputs = DigestInputs::of(&settings, &observed.borrow());
        let settings_copy = Arc::clone(&settings);
        let Ok(current) = spawn_blocking(move || compute_digests(&settings_copy, agent, inputs)).await else {
            return;
        };
        digests.send_replace(current);

        if observed.wait_for(|state| DigestInputs::of(&settings, state) != inputs).await.is_err() {
            return;
        }
    }
}

fn compute_digests(settings: &AgentSettings, agent: Option<Sha256>, inputs: DigestInputs) -> BinaryDigests {
    let DigestInputs { engine_pid, standby_pids, .. } = inputs;
    let installed_engine = installed_digest(&settings.engine.binary);
    let running_engine = engine_pid.and_then(|pid| running_digest(settings, pid, installed_engine));
    let mut digests =
        BinaryDigests { agent, installed_engine, engine_pid, running_engine, ..BinaryDigests::default() };

    if let Some(binary) = settings.standby_binary() {
        digests.installed_standby = installed_digest(&binary.path);
        let is_outdated =
            standby_pids.into_iter().flatten().any(|pid| runs_different_binary(pid, &binary.path));
        digests.running_standby = if is_outdated { None } else { digests.installed_standby };
    }
    digests
}

fn installed_digest(binary: &Path) -> Option<Sha256> {
    BinaryInspector::shared(binary).lock().digest(binary).ok()
}

/// Returns the digest of the binary that the engine `pid` was started from, and records it if the process is new.
fn running_digest(settings: &AgentSettings, pid: u32, installed: Option<Sha256>) -> Option<Sha256> {
    let file = AgentStateFile::<StartedEngineBinary>::new(settings);
    if let Some(started) = file.read().filter(|started| started.pid == pid) {
        return Some(started.sha256);
    }
    let executable = format!("/proc/{pid}/exe");
    // The kernel appends " (deleted)" to the path of a file that has been replaced.
    let is_replaced = fs::read_link(&executable).is_ok_and(|path| !path.exists());
    let sha256 = if is_replaced { digest_of(&executable) } else { installed }?;
    if let Err(fault) = file.write(&StartedEngineBinary { pid, sha256 }) {
        tracing::debug!(%fault, "failed to record the engine's binary");
    }
    Some(sha256)
}

fn digest_of(path: &str) -> Option<Sha256> {
    File::open(path).and_then(Sha256::digest_reader).ok()
}
