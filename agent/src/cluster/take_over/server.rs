//! The temporary server that the import runs on a standalone store to read its streams. It listens only on loopback, on
//! a port chosen by the kernel, and requires a random password.
//!
//! It keeps running if the command is killed. The next run finds it by its configuration path and stops it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::secrets::Credentials;
use serde::Deserialize;
use tokio::time::sleep;

use crate::cluster::take_over::others::{self, Other};
use crate::engine::nats_config::quote;
use crate::fault::{Fault, chain};
use crate::files;
use crate::jetstream::client::Api;
use crate::settings::Settings;

const CONFIG: &str = "store-import.conf";
/// Startup timeout. A large store takes a long time to load.
const START: Duration = Duration::from_secs(600);
const STOP: Duration = Duration::from_secs(120);
const CONNECT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);
/// An effectively unlimited storage limit. Reservations are checked later against the limit of the importing engine.
const ANY_AMOUNT: u64 = 1 << 60;

#[derive(Debug)]
pub struct StoreServer {
    child: Child,
    log: PathBuf,
    /// Directory for the server's configuration and ports file.
    dir: PathBuf,
}

impl StoreServer {
    /// Starts `binary` on the store in `dir` and connects to it.
    ///
    /// # Errors
    /// Fails with `engine_missing` or `engine_not_executable` if the binary cannot be run, and with `state_dir` if the
    /// configuration cannot be written. Fails with `engine_store` and the last log lines if the server does not accept
    /// clients.
    pub async fn start(settings: &Settings, binary: &Path, dir: &Path) -> Result<(Self, Api), Fault> {
        let config = path(settings);
        let login = Credentials::generate("store-import");
        let log = settings.state_dir.join("log/store-import.log");
        let unwritable = |err: files::FileError| Fault::new(Reason::StateDir, chain(&err));
        files::parent_dir(&log).map_err(unwritable)?;
        let text = render(settings, &login, &log, dir);
        files::put(&config, text.as_bytes(), 0o600).map_err(unwritable)?;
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
            .map_err(|err| cannot_run(binary, &err))?;
        let mut server = Self { child, log, dir: settings.runtime_dir.clone() };
        let at = server.until_it_listens().await?;
        let api = Api::connect_as(at, Some(&login), CONNECT).await;
        let api = api.map_err(|err| server.ill(&format!("did not accept a connection: {err}")))?;
        Ok((server, api))
    }

    /// Returns the server's ports file. It is found by pid, because the rest of its name depends on the executable's
    /// name.
    fn ports(&self) -> Option<PathBuf> {
        let end = format!("_{}.ports", self.child.id());
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        files.into_iter().find(|path| path.to_string_lossy().ends_with(&end))
    }

    async fn until_it_listens(&mut self) -> Result<SocketAddr, Fault> {
        #[derive(Deserialize)]
        struct Ports {
            nats: Vec<String>,
        }
        let until = Instant::now() + START;
        while Instant::now() < until {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(self.ill(&format!("exited with {}", how(status))));
            }
            let text = self.ports().and_then(|path| fs::read(path).ok());
            let told: Option<Ports> = text.and_then(|text| serde_json::from_slice(&text).ok());
            let at = told.and_then(|ports| ports.nats.first()?.strip_prefix("nats://")?.parse().ok());
            if let Some(at) = at {
                return Ok(at);
            }
            sleep(PAUSE).await;
        }
        Err(self.ill(&format!("did not start listening within {} s", START.as_secs())))
    }

    fn ill(&self, what: &str) -> Fault {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let last: Vec<&str> = text.lines().rev().take(3).collect();
        let last: Vec<&str> = last.into_iter().rev().collect();
        let message = format!(
            "the temporary server for the store import {what}; last lines of {}: {}",
            self.log.display(),
            last.join(" / ")
        );
        Fault::new(Reason::EngineStore, message)
    }

    /// Stops the server and waits until it has closed its store and exited.
    ///
    /// # Errors
    /// Fails with `engine_store` if it does not exit in time.
    pub async fn stop(mut self) -> Result<(), Fault> {
        crate::engine::lame_duck::end(self.child.id());
        let until = Instant::now() + STOP;
        while Instant::now() < until {
            if let Ok(Some(_)) = self.child.try_wait() {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        Err(self.ill(&format!("did not stop within {} s", STOP.as_secs())))
    }
}

impl Drop for StoreServer {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Killing is safe, because the server was only used for reading.
            let _ = self.child.kill().and_then(|()| self.child.wait());
        }
        let config = Some(self.dir.join(CONFIG));
        for file in config.into_iter().chain(self.ports()) {
            let _ = fs::remove_file(file);
        }
    }
}

fn path(settings: &Settings) -> PathBuf {
    settings.runtime_dir.join(CONFIG)
}

fn cannot_run(binary: &Path, err: &std::io::Error) -> Fault {
    let missing = err.kind() == std::io::ErrorKind::NotFound;
    let reason = if missing { Reason::EngineMissing } else { Reason::EngineNotExecutable };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

fn how(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("code {code}"))
}

fn render(settings: &Settings, login: &Credentials, log: &Path, store: &Path) -> String {
    use std::os::unix::ffi::OsStrExt as _;
    let quoted = |path: &Path| quote(path.as_os_str().as_bytes());
    let (user, password) = (quote(login.user.as_bytes()), quote(login.password.expose().as_bytes()));
    format!(
        "# written by forest-agent import-store\nserver_name: \"store-import\"\n\
         listen: \"{listen}:-1\"\nlog_file: {log}\n\
         ports_file_dir: {dir}\nauthorization {{ user: {user}, password: {password} }}\njetstream {{ store_dir: {store}, \
         max_memory_store: {ANY_AMOUNT}, max_file_store: {ANY_AMOUNT} }}\n",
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
pub async fn others(settings: &Settings) -> Result<Vec<Other>, Fault> {
    let config = path(settings);
    let until = Instant::now() + STOP;
    loop {
        let found = others::on(&settings.engine.data_dir);
        let ours = |other: &Other| other.command.ends_with(&format!("-c {}", config.display()));
        let (left, foreign): (Vec<Other>, Vec<Other>) = found.into_iter().partition(ours);
        if left.is_empty() {
            return Ok(foreign);
        }
        if Instant::now() >= until {
            let message = format!("leftover import server {} ({}) did not stop", left[0].pid, left[0].command);
            return Err(Fault::new(Reason::EngineStore, message));
        }
        for other in left {
            crate::engine::lame_duck::end(other.pid);
        }
        sleep(PAUSE).await;
    }
}
