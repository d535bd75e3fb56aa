//! A temporary standalone nats-server, on which a backup is verified or a change to the streams is rehearsed. It listens only
//! on loopback, on a port chosen by the kernel, and requires a random password. It has no routes and no leaf nodes, so a
//! stream on it cannot reach a real one.

use std::fs::Permissions;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_core::spec::server_config::render_entry;
use forest_host::engine_dir::{EngineOwnedDir, FileOwner};
use forest_jetstream::client::NatsClient;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::servers::engine::nats_config::UNLIMITED_CONSUMERS;
use crate::servers::engine::nats_server::spawn_fault;

const CONFIG_FILE_NAME: &str = "temporary.conf";
const LOG_FILE_NAME: &str = "server.log";
/// Number of bytes of the server's log that are read.
const MAX_LOG_BYTES: u64 = 64 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An effectively unlimited storage limit, so that the server accepts the reservation of any stream.
const UNLIMITED_STORAGE_BYTES: u64 = 1 << 60;

/// All that a caller can configure.
#[derive(Debug, Default)]
pub struct TempServerOptions {
    /// The `jetstream` option of each account, by name.
    pub accounts: Map<String, Value>,
    /// The server's `jetstream.limits`.
    pub limits: Map<String, Value>,
    /// The user that runs the server, or `None` for the caller's own.
    pub user: Option<FileOwner>,
}

/// A running temporary server. Dropping it kills the server and removes its directory.
#[derive(Debug)]
pub struct TempNatsServer {
    child: Child,
    /// The server's `store_dir`, which also holds its configuration and its ports file.
    dir: EngineOwnedDir,
    addr: SocketAddr,
    password: Secret,
    temp_dir: TempDir,
}

impl TempNatsServer {
    /// Starts `binary` in a new private directory within `parent`, and waits until it listens.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, and with `data_dir` if the
    /// directory cannot be prepared. Fails with `engine_store` and the last log lines if the server does not start listening.
    pub async fn start(binary: &Path, parent: &Path, options: TempServerOptions) -> Result<Self, Fault> {
        let password = Secret::generate();
        let prepare = || -> io::Result<_> {
            let temp_dir = tempfile::Builder::new()
                .prefix("forest-server-")
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(parent)?;
            let dir = EngineOwnedDir::open(temp_dir.path())?;
            dir.create_file(CONFIG_FILE_NAME)?.write_all(render_config(&options, &password).as_bytes())?;
            let log = dir.create_file(LOG_FILE_NAME)?;
            if let Some(user) = options.user {
                dir.chown_tree(user, 0)?;
            }
            Ok((temp_dir, dir, log))
        };
        let (temp_dir, dir, log) = prepare().map_err(|err| {
            Fault::new(
                Reason::DataDir,
                format!("failed to prepare a directory in {}: {err}", parent.display()),
            )
        })?;

        let mut command = Command::new(binary);
        command
            .arg("-c")
            .arg(temp_dir.path().join(CONFIG_FILE_NAME))
            .env_clear()
            .current_dir(temp_dir.path());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        if let Some(user) = options.user {
            command.gid(user.gid).uid(user.uid);
        }
        let child = command.spawn().map_err(|err| spawn_fault(binary, &err))?;

        // The guard exists before the port is known, so that a failed wait also stops the process.
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut server = Self { child, dir, addr, password, temp_dir };
        server.addr = server.wait_until_listening().await?;
        Ok(server)
    }

    /// Returns the server's `store_dir`.
    pub fn store_dir(&self) -> &Path {
        self.temp_dir.path()
    }

    /// Connects to an `account` of the server.
    ///
    /// # Errors
    /// Fails with `engine_store` and the last log lines if the server does not accept the connection.
    pub async fn connect(&self, account: &str) -> Result<NatsClient, Fault> {
        let nats =
            NatsClient::connect_with_password(self.addr, account, &self.password, CONNECT_TIMEOUT).await;
        nats.map_err(|err| {
            self.fault_with_log_tail(&format!("the temporary server did not accept a connection: {err}"))
        })
    }

    fn read_log(&self) -> String {
        let mut bytes = Vec::new();
        // The lines that could be read are still useful.
        let _ =
            self.dir.open_file(LOG_FILE_NAME).and_then(|log| log.take(MAX_LOG_BYTES).read_to_end(&mut bytes));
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
                return Err(self.fault_with_log_tail(&format!("the temporary server ended ({status})")));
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
        let message = format!("{problem}; quoted from the log: {:?}", tail.join(" / "));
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

/// The paths are relative to the server's working directory.
fn render_config(options: &TempServerOptions, password: &Secret) -> String {
    let accounts = options.accounts.iter().map(|(name, jetstream)| {
        (name, json!({"jetstream": jetstream, "users": [{"user": name, "password": password.expose()}]}))
    });
    let limits = options.limits.iter().map(|(key, value)| render_entry(&key.to_lowercase(), value));
    format!(
        "max_payload: 64MB\nlisten: \"127.0.0.1:-1\"\nports_file_dir: \".\"\n{}\n\
         jetstream {{ store_dir: \".\", max_memory_store: {UNLIMITED_STORAGE_BYTES}, \
         max_file_store: {UNLIMITED_STORAGE_BYTES}, limits {{ {UNLIMITED_CONSUMERS}\n{}\n}} }}\n",
        render_entry("accounts", &accounts.collect()),
        Vec::from_iter(limits).join("\n"),
    )
}
