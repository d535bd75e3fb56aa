//! Keeps the digests of the agent's and the engine's binaries current for `/health`. A file is hashed again only after
//! it has changed.

use std::fs::{self, File};
use std::sync::{Arc, PoisonError};

use forest_basics::binary::Sha256;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::node::{BinaryDigests, ObservedNodeState};
use crate::servers::engine::binary::BinaryInspector;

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

/// Publishes the digests whenever the engine's process or its binary changes, until the reconciler stops.
pub async fn publish_digests(
    settings: Arc<AgentSettings>,
    mut observed: watch::Receiver<ObservedNodeState>,
    digests: watch::Sender<BinaryDigests>,
) {
    let engine_identity = |state: &ObservedNodeState| (state.engine.pid(), state.engine.binary_identity);
    let agent = spawn_blocking(|| digest_of("/proc/self/exe")).await.ok().flatten();
    loop {
        let identity @ (engine_pid, _) = engine_identity(&observed.borrow());
        let settings = Arc::clone(&settings);
        let hash = move || {
            let binary = &settings.engine.binary;
            let inspector = BinaryInspector::shared(binary);
            let installed_engine =
                inspector.lock().unwrap_or_else(PoisonError::into_inner).digest(binary).ok();
            let running_engine = engine_pid.and_then(|pid| running_digest(&settings, pid, installed_engine));
            BinaryDigests { agent, installed_engine, engine_pid, running_engine }
        };
        let Ok(current) = spawn_blocking(hash).await else { return };
        digests.send_replace(current);
        if observed.wait_for(|state| engine_identity(state) != identity).await.is_err() {
            return;
        }
    }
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
