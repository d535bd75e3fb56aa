//! The temporary server that the import runs on a standalone store to read its streams. It listens only on loopback, on
//! a port chosen by the kernel, and requires a random password.
//!
//! It keeps running if the command is killed. The next run finds it by its configuration path and stops it.

use std::fs;
use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use forest_core::cluster_record::Credentials;
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use serde::Deserialize;

use crate::atomic_file;
use crate::config::AgentSettings;
use crate::engine::nats_config::quote;
use crate::fault::{Fault, format_chain};
use crate::nats::client::NatsClient;
use crate::store_import::running_servers::{self, ProcessUsingStore};

const CONFIG_FILE_NAME: &str = "store-import.conf";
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
    /// Directory for the temporary import server's configuration and ports file.
    dir: PathBuf,
    addr: SocketAddr,
    /// The credentials of the global account. Each other account has a user of its own name with the same password.
    credentials: Credentials,
}

impl TempStoreImportServer {
    /// Starts `binary` as a temporary nats-server on the store in `dir`, with JetStream for each of `accounts`.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, and with `state_dir` if the
    /// configuration cannot be written. Fails with `engine_store` and the last log lines if the server does not start
    /// listening.
    pub async fn start(
        settings: &AgentSettings,
        binary: &Path,
        dir: &Path,
        accounts: &[&str],
    ) -> Result<Self, Fault> {
        let config = config_path(settings);
        let credentials = Credentials::generate("store-import");
        let log = settings.state_dir.join("log/store-import.log");
        let write_fault = |err: atomic_file::FileError| Fault::new(Reason::StateDir, format_chain(&err));
        atomic_file::create_parent_dirs(&log).map_err(write_fault)?;
        let text = render_config(settings, &credentials, &log, dir, accounts);
        atomic_file::write_atomic(&config, text.as_bytes(), 0o600).map_err(write_fault)?;
        // Remove the log of a previous run.
        let _ = fs::remove_file(&log);
        let child = Command::new(binary)
            .arg("-c")
            .arg(&config)
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|err| spawn_fault(binary, &err))?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut server = Self { child, log, dir: settings.runtime_dir.clone(), addr, credentials };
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
        NatsClient::connect_as(self.addr, Some(&credentials), CONNECT_TIMEOUT).await.map_err(|err| {
            self.fault_with_log_tail(&format!(
                "the temporary import server did not accept a connection: {err}"
            ))
        })
    }

    /// Returns the number of messages that the only stream of `account` had before the server loaded its consumers.
    /// Only the log reports it.
    pub fn stored_message_count(&self, account: &str) -> Option<u64> {
        let text = fs::read_to_string(&self.log).ok()?;
        let marker = format!(" messages for stream '{account} > ");
        let (before, _) = text.lines().find_map(|line| line.split_once(&marker))?;
        before.rsplit_once("Restored ")?.1.replace(',', "").parse().ok()
    }

    /// Returns the ports file that the temporary nats-server writes. It is found by pid, because the rest of its name
    /// depends on the executable's name.
    fn ports_file(&self) -> Option<PathBuf> {
        let suffix = format!("_{}.ports", self.child.id());
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        files.into_iter().find(|path| path.to_string_lossy().ends_with(&suffix))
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
            let text = self.ports_file().and_then(|path| fs::read(path).ok());
            let parsed: Option<NatsServerPortsFile> =
                text.and_then(|text| serde_json::from_slice(&text).ok());
            let addr = parsed.and_then(|ports| ports.nats.first()?.strip_prefix("nats://")?.parse().ok());
            if let Some(addr) = addr {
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
        let text = fs::read_to_string(&self.log).unwrap_or_default();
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
        let config = Some(self.dir.join(CONFIG_FILE_NAME));
        for file in config.into_iter().chain(self.ports_file()) {
            let _ = fs::remove_file(file);
        }
    }
}

fn config_path(settings: &AgentSettings) -> PathBuf {
    settings.runtime_dir.join(CONFIG_FILE_NAME)
}

fn spawn_fault(binary: &Path, err: &std::io::Error) -> Fault {
    let missing = err.kind() == std::io::ErrorKind::NotFound;
    let reason = if missing { Reason::EngineMissing } else { Reason::EngineNotExecutable };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("code {code}"))
}

fn render_config(
    settings: &AgentSettings,
    credentials: &Credentials,
    log: &Path,
    store: &Path,
    accounts: &[&str],
) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    let quoted = |path: &Path| quote(path.as_os_str().as_bytes());
    let user = quote(credentials.user.as_bytes());
    let password = quote(credentials.password.expose().as_bytes());
    let render_account = |account: &&str| {
        let name = quote(account.as_bytes());
        format!("  {name}: {{ jetstream: enabled, users: [{{ user: {name}, password: {password} }}] }}\n")
    };
    let accounts: String = accounts.iter().map(render_account).collect();
    format!(
        "# written by forest-agent import-store\nserver_name: \"store-import\"\n\
         listen: \"{listen}:-1\"\nlog_file: {log}\n\
         ports_file_dir: {dir}\nauthorization {{ users: [{{ user: {user}, password: {password} }}] }}\n\
         accounts {{\n{accounts}}}\njetstream {{ store_dir: {store}, \
         max_memory_store: {UNLIMITED_STORAGE_BYTES}, max_file_store: {UNLIMITED_STORAGE_BYTES} }}\n",
        listen = Ipv4Addr::LOCALHOST,
        log = quoted(log),
        dir = quoted(&settings.runtime_dir),
        store = quoted(store),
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
