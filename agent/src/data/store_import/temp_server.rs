//! The temporary server that the import runs on a standalone store to read its streams. It listens only on loopback, on
//! a port chosen by the kernel, and requires a random password.
//!
//! If the store belongs to another user, the server runs as that user, who may have tampered with its files. Its
//! configuration and its ports file are in the copy of the store, which that user owns.
//!
//! It keeps running if the command is killed. The next run finds it by its configuration path and stops it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::wait::Poller;

use crate::config::AgentSettings;
use crate::data::backup::temp_server::{TempNatsServer, TempServerOptions, config_file_name};
use crate::data::store_import::manifest::SNAPSHOT_DIR_NAME;
use crate::data::store_import::running_servers::{self, ProcessUsingStore};
use crate::fault::{Fault, format_chain};
use crate::host::atomic_file;
use crate::host::engine_dir::{EngineOwnedDir, FileOwner};
use crate::servers::engine::store::STORE_SUBDIR;

/// Name of the directory with the copy of the store, inside the directory of the snapshots.
pub const COPY_DIR_NAME: &str = "copy";
const SERVER_NAME: &str = "store-import";
/// The group `nogroup`, which replaces root's group for a server that runs as another user.
const UNPRIVILEGED_GID: u32 = 65534;
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the engine's binary on the copy of the store in `dir`, with JetStream for each of `accounts`.
///
/// # Errors
/// Fails like [`TempNatsServer::start`].
pub async fn start(
    settings: &AgentSettings,
    dir: Arc<EngineOwnedDir>,
    accounts: &[&str],
) -> Result<TempNatsServer, Fault> {
    let user = prepare_server_user(settings).map_err(|err| {
        Fault::new(Reason::DataDir, format!("failed to prepare {}: {err}", dir.untrusted_path().display()))
    })?;
    atomic_file::create_private_dir(&settings.state_dir.join("log"))
        .map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))?;
    let log = settings.state_dir.join("log/store-import.log");
    let binary = &settings.engine.binary;
    TempNatsServer::start(TempServerOptions { name: SERVER_NAME, binary, dir, log, accounts, user }).await
}

fn config_path(settings: &AgentSettings) -> PathBuf {
    settings.engine.data_dir.join(SNAPSHOT_DIR_NAME).join(COPY_DIR_NAME).join(config_file_name(SERVER_NAME))
}

/// If root is importing another user's store, lets that user reach the copy of the store and returns it.
fn prepare_server_user(settings: &AgentSettings) -> io::Result<Option<FileOwner>> {
    let data_dir = EngineOwnedDir::open(&settings.engine.data_dir)?;
    let owners = [data_dir.owner()?, data_dir.subdir(STORE_SUBDIR)?.owner()?];
    let is_root = rustix::process::geteuid().is_root();
    let Some(owner) = owners.into_iter().find(|owner| is_root && owner.uid != 0) else { return Ok(None) };
    let owner = FileOwner { gid: if owner.gid == 0 { UNPRIVILEGED_GID } else { owner.gid }, ..owner };
    if owners[0].uid != owner.uid {
        // The operator has moved the old server's store into a directory of root.
        atomic_file::allow_traversal(&settings.engine.data_dir).map_err(|err| err.source)?;
    }
    Ok(Some(owner))
}

/// Stops any temporary server left by a previous import, and returns the other processes that use the engine's store.
///
/// # Errors
/// Fails with `engine_store` if a leftover server does not exit in time.
pub async fn stop_leftovers_and_list_processes(
    settings: &AgentSettings,
) -> Result<Vec<ProcessUsingStore>, Fault> {
    let config = config_path(settings);
    let poller = Poller::new(STOP_TIMEOUT, POLL_INTERVAL);
    loop {
        let processes = running_servers::find_store_processes(&settings.engine.data_dir);
        let is_temp_server =
            |process: &ProcessUsingStore| process.command.ends_with(&format!("-c {}", config.display()));
        let (leftovers, foreign): (Vec<ProcessUsingStore>, Vec<ProcessUsingStore>) =
            processes.into_iter().partition(is_temp_server);
        if leftovers.is_empty() {
            return Ok(foreign);
        }
        for process in &leftovers {
            crate::servers::engine::lame_duck::terminate(process.pid);
        }
        let message =
            format!("leftover import server {} ({}) did not stop", leftovers[0].pid, leftovers[0].command);
        poller.pause_or(Fault::new(Reason::EngineStore, message)).await?;
    }
}
