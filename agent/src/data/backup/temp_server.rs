//! A temporary standalone nats-server, which reads a store for an import or restores a backup to verify it. It listens
//! only on loopback, on a port chosen by the kernel, and requires a random password.

use std::fs::File;
use std::future::ready;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::wait::Poller;
use forest_jetstream::client::NatsClient;
use serde::Deserialize;

use crate::fault::Fault;
use crate::host::engine_dir::{EngineOwnedDir, FileOwner};
use crate::servers::engine::nats_config::quote;

/// Number of bytes of the server's log that are read.
const MAX_LOG_BYTES: u64 = 64 << 20;
/// Startup timeout of the temporary nats-server. A large store takes a long time to load.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An effectively unlimited storage limit for the temporary server. Reservations are checked later against the
/// limit of the forest.
const UNLIMITED_STORAGE_BYTES: u64 = 1 << 60;

/// The settings of a [`TempNatsServer`].
#[derive(Debug)]
pub struct TempServerOptions<'a> {
    /// The server's name, which also names its configuration file.
    pub name: &'a str,
    pub binary: &'a Path,
    /// The directory for the store, the configuration and the ports file.
    pub dir: Arc<EngineOwnedDir>,
    /// The log file, in a directory that only the caller's user can write.
    pub log: PathBuf,
    /// The accounts that have JetStream.
    pub accounts: &'a [&'a str],
    /// The user who gets `dir` and runs the server, if that is not the caller's.
    pub user: Option<FileOwner>,
}

/// A running temporary server. Dropping it kills the server.
#[derive(Debug)]
pub struct TempNatsServer {
    child: Child,
    log: PathBuf,
    /// The server's `store_dir`, which also holds its configuration and its ports file.
    dir: Arc<EngineOwnedDir>,
    addr: SocketAddr,
    /// The password of the global account. Each other account has a user of its own name with the same password.
    password: Secret,
}

impl TempNatsServer {
    /// Starts a server, and waits until it has loaded its store.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, with `data_dir` if the
    /// directory cannot be prepared, and with `state_dir` if the log cannot be created. Fails with `engine_store` and the
    /// last log lines if the server does not start listening.
    pub async fn start(options: TempServerOptions<'_>) -> Result<Self, Fault> {
        let TempServerOptions { name, binary, dir, log, accounts, user } = options;
        let password = Secret::generate();
        let config = render_config(name, &password, dir.untrusted_path(), accounts);
        let config_name = config_file_name(name);
        let prepare_dir = || {
            dir.create_file(&config_name)?.write_all(config.as_bytes())?;
            user.map_or(Ok(()), |user| dir.chown_tree(user, user.uid))
        };
        prepare_dir().map_err(|err| {
            Fault::new(
                Reason::DataDir,
                format!("failed to prepare {}: {err}", dir.untrusted_path().display()),
            )
        })?;
        let log_file = File::create(&log).map_err(|err| {
            Fault::new(Reason::StateDir, format!("failed to create {}: {err}", log.display()))
        })?;
        let mut command = Command::new(binary);
        command.arg("-c").arg(dir.untrusted_path().join(&config_name)).env_clear().current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log_file);
        if let Some(owner) = user {
            command.gid(owner.gid).uid(owner.uid);
        }
        let child = command.spawn().map_err(|err| spawn_fault(binary, &err))?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut server = Self { child, log, dir, addr, password };
        server.addr = server.wait_until_listening().await?;
        Ok(server)
    }

    /// Connects to one of the server's accounts.
    ///
    /// # Errors
    /// Fails with `engine_store` and the last log lines if the server does not accept the connection.
    pub async fn connect(&self, account: &str) -> Result<NatsClient, Fault> {
        NatsClient::connect_with_password(self.addr, account, &self.password, CONNECT_TIMEOUT).await.map_err(
            |err| {
                self.fault_with_log_tail(&format!("the temporary server did not accept a connection: {err}"))
            },
        )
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
                    "the temporary server exited with {}",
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
                    "the temporary server did not start listening within {} s",
                    START_TIMEOUT.as_secs()
                )));
            }
        }
    }

    /// Returns an `engine_store` fault that describes `problem` and quotes the end of the server's log.
    pub fn fault_with_log_tail(&self, problem: &str) -> Fault {
        let text = self.read_log();
        let tail: Vec<&str> = text.lines().rev().take(3).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        let message = format!("{problem}; last lines of {}: {}", self.log.display(), tail.join(" / "));
        Fault::new(Reason::EngineStore, message)
    }

    /// Stops the temporary server and waits until it has closed its store and exited.
    ///
    /// # Errors
    /// Fails with `engine_store` if it does not exit in time.
    pub async fn stop(mut self) -> Result<(), Fault> {
        crate::servers::engine::lame_duck::terminate(self.child.id());
        let has_exited = || ready(matches!(self.child.try_wait(), Ok(Some(_))));
        if Poller::new(STOP_TIMEOUT, POLL_INTERVAL).until_true(has_exited).await {
            return Ok(());
        }
        Err(self.fault_with_log_tail(&format!(
            "the temporary server did not stop within {} s",
            STOP_TIMEOUT.as_secs()
        )))
    }
}

impl Drop for TempNatsServer {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Killing is safe, because the store is disposable.
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
    }
}

/// Returns the name of the configuration file of the server `name`, which is in its directory.
pub fn config_file_name(name: &str) -> String {
    format!("{name}.conf")
}

fn spawn_fault(binary: &Path, err: &io::Error) -> Fault {
    let missing = err.kind() == io::ErrorKind::NotFound;
    let reason = if missing { Reason::EngineMissing } else { Reason::EngineNotExecutable };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("code {code}"))
}

fn render_config(user: &str, password: &Secret, store: &Path, accounts: &[&str]) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    let user = quote(user.as_bytes());
    let password = quote(password.expose().as_bytes());
    let render_account = |account: &&str| {
        let name = quote(account.as_bytes());
        format!("  {name}: {{ jetstream: enabled, users: [{{ user: {name}, password: {password} }}] }}\n")
    };
    let accounts: String = accounts.iter().map(render_account).collect();
    format!(
        "# written by forest-agent\nserver_name: {user}\nmax_payload: 64MB\n\
         listen: \"{listen}:-1\"\n\
         ports_file_dir: {store}\nauthorization {{ users: [{{ user: {user}, password: {password} }}] }}\n\
         accounts {{\n{accounts}}}\njetstream {{ store_dir: {store}, \
         max_memory_store: {UNLIMITED_STORAGE_BYTES}, max_file_store: {UNLIMITED_STORAGE_BYTES} }}\n",
        listen = Ipv4Addr::LOCALHOST,
        store = quote(store.as_os_str().as_bytes()),
    )
}
