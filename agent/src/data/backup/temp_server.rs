//! A temporary standalone nats-server, into which a backup is restored to verify it. It listens only on loopback, on a
//! port chosen by the kernel, and requires a random password.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::wait::Poller;
use forest_jetstream::client::NatsClient;
use serde::Deserialize;

use crate::fault::Fault;
use crate::host::engine_dir::EngineOwnedDir;
use crate::servers::engine::nats_config::quote;

const CONFIG_FILE_NAME: &str = "backup-verify.conf";
/// The name of the only account, and of its user.
const ACCOUNT: &str = "verify";
/// Number of bytes of the server's log that are read.
const MAX_LOG_BYTES: u64 = 64 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An effectively unlimited storage limit, so that the server accepts the reservation of any stream.
const UNLIMITED_STORAGE_BYTES: u64 = 1 << 60;

/// A running temporary server. Dropping it kills the server.
#[derive(Debug)]
pub struct TempNatsServer {
    child: Child,
    log: PathBuf,
    /// The server's `store_dir`, which also holds its configuration and its ports file.
    dir: EngineOwnedDir,
    addr: SocketAddr,
    password: Secret,
}

impl TempNatsServer {
    /// Starts `binary` in the empty directory `dir`, which only the caller's user can write, and waits until it listens.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, with `data_dir` if the
    /// directory cannot be prepared, and with `state_dir` if the log cannot be created. Fails with `engine_store` and the
    /// last log lines if the server does not start listening.
    pub async fn start(binary: &Path, dir: EngineOwnedDir) -> Result<Self, Fault> {
        let password = Secret::generate();
        let config = render_config(&password, dir.untrusted_path());
        dir.create_file(CONFIG_FILE_NAME).and_then(|mut file| file.write_all(config.as_bytes())).map_err(
            |err| {
                Fault::new(
                    Reason::DataDir,
                    format!("failed to prepare {}: {err}", dir.untrusted_path().display()),
                )
            },
        )?;
        let log = dir.untrusted_path().join("server.log");
        let log_file = File::create(&log).map_err(|err| {
            Fault::new(Reason::StateDir, format!("failed to create {}: {err}", log.display()))
        })?;
        let mut command = Command::new(binary);
        command.arg("-c").arg(dir.untrusted_path().join(CONFIG_FILE_NAME)).env_clear().current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log_file);
        let child = command.spawn().map_err(|err| spawn_fault(binary, &err))?;
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut server = Self { child, log, dir, addr, password };
        server.addr = server.wait_until_listening().await?;
        Ok(server)
    }

    /// Connects to the server.
    ///
    /// # Errors
    /// Fails with `engine_store` and the last log lines if the server does not accept the connection.
    pub async fn connect(&self) -> Result<NatsClient, Fault> {
        NatsClient::connect_with_password(self.addr, ACCOUNT, &self.password, CONNECT_TIMEOUT).await.map_err(
            |err| {
                self.fault_with_log_tail(&format!("the temporary server did not accept a connection: {err}"))
            },
        )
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
}

impl Drop for TempNatsServer {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Killing is safe, because the store is disposable.
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
    }
}

fn spawn_fault(binary: &Path, err: &io::Error) -> Fault {
    let missing = err.kind() == io::ErrorKind::NotFound;
    let reason = if missing { Reason::EngineMissing } else { Reason::EngineNotExecutable };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("code {code}"))
}

fn render_config(password: &Secret, store: &Path) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    let password = quote(password.expose().as_bytes());
    format!(
        "# written by forest-agent\nserver_name: backup-verify\nmax_payload: 64MB\n\
         listen: \"{listen}:-1\"\nports_file_dir: {store}\n\
         accounts {{ {ACCOUNT}: {{ jetstream: enabled, users: [{{ user: {ACCOUNT}, password: {password} }}] }} }}\n\
         jetstream {{ store_dir: {store}, \
         max_memory_store: {UNLIMITED_STORAGE_BYTES}, max_file_store: {UNLIMITED_STORAGE_BYTES} }}\n",
        listen = Ipv4Addr::LOCALHOST,
        store = quote(store.as_os_str().as_bytes()),
    )
}
