//! The temporary server that the import runs on a standalone store to read its streams. It listens only on loopback, on
//! a port chosen by the kernel, and requires a random password.
//!
//! If the store belongs to another user, the server runs as that user, who may have tampered with its files. Its
//! configuration and its ports file are in the copy of the store, which that user owns.
//!
//! It keeps running if the command is killed. The next run finds it by its configuration path and stops it.

use std::fs::File;
use std::future::ready;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use forest_core::cluster_record::Credentials;
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use serde::Deserialize;

use crate::atomic_file;
use crate::config::AgentSettings;
use crate::engine::nats_config::quote;
use crate::engine::store::STORE_SUBDIR;
use crate::engine_dir::{EngineOwnedDir, FileOwner};
use crate::fault::{Fault, format_chain};
use crate::nats::client::NatsClient;
use crate::store_import::journal::SNAPSHOT_DIR_NAME;
use crate::store_import::running_servers::{self, ProcessUsingStore};

/// Name of the directory with the copy of the store, inside the directory of the snapshots.
pub const COPY_DIR_NAME: &str = "copy";
const CONFIG_FILE_NAME: &str = "store-import.conf";
/// The group `nogroup`, which replaces root's group for a server that runs as another user.
const UNPRIVILEGED_GID: u32 = 65534;
/// Number of bytes of the server's log that are read.
const MAX_LOG_BYTES: u64 = 64 << 20;
/// Startup timeout of the temporary nats-server that reads the store to import. A large store takes a long time to
/// load.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An effectively unlimited storage limit for the temporary import server. Reservations are checked later against the
/// limit of the importing engine.
const UNLIMITED_STORAGE_BYTES: u64 = 1 << 60;

#[derive(Debug)]
pub struct TempStoreImportServer {
    child: Child,
    log: PathBuf,
    /// The server's `store_dir`, which also holds its configuration and its ports file.
    dir: Arc<EngineOwnedDir>,
    addr: SocketAddr,
    /// The credentials of the global account. Each other account has a user of its own name with the same password.
    credentials: Credentials,
}

impl TempStoreImportServer {
    /// Starts the engine's binary as a temporary nats-server on the copy of the store in `dir`, with JetStream for each
    /// of `accounts`.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, with `data_dir` if the copy
    /// cannot be prepared, and with `state_dir` if the log cannot be created. Fails with `engine_store` and the last log
    /// lines if the server does not start listening.
    pub async fn start(
        settings: &AgentSettings,
        dir: Arc<EngineOwnedDir>,
        accounts: &[&str],
    ) -> Result<Self, Fault> {
        let credentials = Credentials::generate("store-import");
        let config = render_config(&credentials, dir.untrusted_path(), accounts);
        let owner = prepare_copy(settings, &dir, &config).map_err(|err| {
            Fault::new(
                Reason::DataDir,
                format!("failed to prepare {}: {err}", dir.untrusted_path().display()),
            )
        })?;
        let log = settings.state_dir.join("log/store-import.log");
        atomic_file::create_private_dir(&settings.state_dir.join("log"))
            .map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))?;
        let log_file = File::create(&log).map_err(|err| {
            Fault::new(Reason::StateDir, format!("failed to create {}: {err}", log.display()))
        })?;
        let binary = &settings.engine.binary;
        let mut command = Command::new(binary);
        command.arg("-c").arg(config_path(settings)).env_clear().current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log_file);
        if let Some(owner) = owner {
            command.gid(owner.gid).uid(owner.uid);
        }
        let child = command.spawn().map_err(|err| spawn_fault(binary, &err))?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut server = Self { child, log, dir, addr, credentials };
        server.addr = server.wait_until_listening().await?;
        Ok(server)
    }

    /// Connects to one of the server's accounts.
    ///
    /// # Errors
    /// Fails with `engine_store` and the last log lines if the server does not accept the connection.
    pub async fn connect(&self, account: &str) -> Result<NatsClient, Fault> {
        let credentials =
            Credentials { user: account.to_owned(), password: self.credentials.password.clone() };
        NatsClient::connect_with_password(self.addr, &credentials, CONNECT_TIMEOUT).await.map_err(|err| {
            self.fault_with_log_tail(&format!(
                "the temporary import server did not accept a connection: {err}"
            ))
        })
    }

    /// Returns the number of messages that the only stream of `account` had before the server loaded its consumers.
    /// Only the log reports it.
    pub fn stored_message_count(&self, account: &str) -> Option<u64> {
        let text = self.read_log();
        let marker = format!(" messages for stream '{account} > ");
        let (before, _) = text.lines().find_map(|line| line.split_once(&marker))?;
        before.rsplit_once("Restored ")?.1.replace(',', "").parse().ok()
    }

    fn read_log(&self) -> String {
        let mut bytes = Vec::new();
        // The lines that could be read are still useful.
        let _ = File::open(&self.log).and_then(|log| log.take(MAX_LOG_BYTES).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Reads the ports file that the temporary nats-server writes. It is found by pid, because the rest of its name
    /// depends on the executable's name.
    fn read_ports_file(&self) -> Option<Vec<u8>> {
        let suffix = format!("_{}.ports", self.child.id());
        let name = self.dir.list().ok()?.into_iter().find(|name| name.ends_with(&suffix))?;
        self.dir.read(&name).ok()
    }

    async fn wait_until_listening(&mut self) -> Result<SocketAddr, Fault> {
        #[derive(Deserialize)]
        struct NatsServerPortsFile {
            nats: Vec<String>,
        }
        let poller = Poller::new(START_TIMEOUT, POLL_INTERVAL);
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(self.fault_with_log_tail(&format!(
                    "the temporary import server exited with {}",
                    describe_exit(status)
                )));
            }
            let text = self.read_ports_file();
            let parsed: Option<NatsServerPortsFile> =
                text.and_then(|text| serde_json::from_slice(&text).ok());
            let addr = parsed.and_then(|ports| ports.nats.first()?.strip_prefix("nats://")?.parse().ok());
            if let Some(addr) = addr.filter(|addr: &SocketAddr| addr.ip().is_loopback()) {
                return Ok(addr);
            }
            if !poller.pause().await {
                return Err(self.fault_with_log_tail(&format!(
                    "the temporary import server did not start listening within {} s",
                    START_TIMEOUT.as_secs()
                )));
            }
        }
    }

    fn fault_with_log_tail(&self, problem: &str) -> Fault {
        let text = self.read_log();
        let tail: Vec<&str> = text.lines().rev().take(3).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        let message = format!("{problem}; last lines of {}: {}", self.log.display(), tail.join(" / "));
        Fault::new(Reason::EngineStore, message)
    }

    /// Stops the temporary import server and waits until it has closed its store and exited.
    ///
    /// # Errors
    /// Fails with `engine_store` if it does not exit in time.
    pub async fn stop(mut self) -> Result<(), Fault> {
        crate::engine::lame_duck::terminate(self.child.id());
        let has_exited = || ready(matches!(self.child.try_wait(), Ok(Some(_))));
        if Poller::new(STOP_TIMEOUT, POLL_INTERVAL).until_true(has_exited).await {
            return Ok(());
        }
        Err(self.fault_with_log_tail(&format!(
            "the temporary import server did not stop within {} s",
            STOP_TIMEOUT.as_secs()
        )))
    }
}

impl Drop for TempStoreImportServer {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Killing is safe, because the server was only used for reading.
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
    }
}

fn config_path(settings: &AgentSettings) -> PathBuf {
    settings.engine.data_dir.join(SNAPSHOT_DIR_NAME).join(COPY_DIR_NAME).join(CONFIG_FILE_NAME)
}

/// Writes `config` into the copy of the store. If root is importing another user's store, gives the copy to that user
/// and returns it.
fn prepare_copy(
    settings: &AgentSettings,
    copy: &EngineOwnedDir,
    config: &str,
) -> io::Result<Option<FileOwner>> {
    copy.create_file(CONFIG_FILE_NAME)?.write_all(config.as_bytes())?;
    let data_dir = EngineOwnedDir::open(&settings.engine.data_dir)?;
    let owners = [data_dir.owner()?, data_dir.subdir(STORE_SUBDIR)?.owner()?];
    let is_root = rustix::process::geteuid().is_root();
    let Some(owner) = owners.into_iter().find(|owner| is_root && owner.uid != 0) else { return Ok(None) };
    let owner = FileOwner { gid: if owner.gid == 0 { UNPRIVILEGED_GID } else { owner.gid }, ..owner };
    copy.chown_tree(owner, owner.uid)?;
    if owners[0].uid != owner.uid {
        // The operator has moved the old server's store into a directory of root.
        atomic_file::allow_traversal(&settings.engine.data_dir).map_err(|err| err.source)?;
    }
    Ok(Some(owner))
}

fn spawn_fault(binary: &Path, err: &io::Error) -> Fault {
    let missing = err.kind() == io::ErrorKind::NotFound;
    let reason = if missing { Reason::EngineMissing } else { Reason::EngineNotExecutable };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("code {code}"))
}

fn render_config(credentials: &Credentials, store: &Path, accounts: &[&str]) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    let user = quote(credentials.user.as_bytes());
    let password = quote(credentials.password.expose().as_bytes());
    let render_account = |account: &&str| {
        let name = quote(account.as_bytes());
        format!("  {name}: {{ jetstream: enabled, users: [{{ user: {name}, password: {password} }}] }}\n")
    };
    let accounts: String = accounts.iter().map(render_account).collect();
    format!(
        "# written by forest-agent import-store\nserver_name: \"store-import\"\n\
         listen: \"{listen}:-1\"\n\
         ports_file_dir: {store}\nauthorization {{ users: [{{ user: {user}, password: {password} }}] }}\n\
         accounts {{\n{accounts}}}\njetstream {{ store_dir: {store}, \
         max_memory_store: {UNLIMITED_STORAGE_BYTES}, max_file_store: {UNLIMITED_STORAGE_BYTES} }}\n",
        listen = Ipv4Addr::LOCALHOST,
        store = quote(store.as_os_str().as_bytes()),
    )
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
            crate::engine::lame_duck::terminate(process.pid);
        }
        let message =
            format!("leftover import server {} ({}) did not stop", leftovers[0].pid, leftovers[0].command);
        poller.pause_or(Fault::new(Reason::EngineStore, message)).await?;
    }
}
