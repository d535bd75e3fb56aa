//! `forest-agent upgrade`: downloads, tests and installs new binaries, then switches to them. The agent execs its
//! successor, and the engine drains its clients and restarts. Running the command again skips what is already done.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::{CheckName, HealthReport, Role};
use forest_core::program::printable;
use forest_core::reason::Reason;
use forest_core::registry::beneath::open_named;
use forest_core::registry::{InstanceError, InstanceLock};
use jiff::{SignedDuration, Timestamp};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::output::{explain, print, print_json};
use super::{CommandResult, Environment, Failure, block_on, restart, status};
use crate::cli::{Common, Newer};
use crate::engine::binary::{Inspector, State};
use crate::engine::download::{Bounds, copy, fetch_http, file_path};
use crate::engine::program::Versions;
use crate::engine::writer::Written;
use crate::fault::{Fault, SUDO, chain};
use crate::files;
use crate::health::client;
use crate::node::{EventRecord, NO_RELOAD};
use crate::settings::{Download, Settings};
use crate::state::format;

const PAUSE: Duration = Duration::from_millis(250);
/// Timeout for a binary to print its version, and for a new agent to find its engine.
const ANSWER: Duration = Duration::from_secs(10);
/// Timeout for the new agent to come up. It includes the minute that the old agent allows for the version check.
const AGENT: Duration = Duration::from_secs(90);

pub(super) fn run(
    settings: &Settings,
    common: &Common,
    environment: &Environment,
    newer: &Newer,
) -> CommandResult {
    let upgrade = Upgrade { settings, config: &common.config, executable: environment.executable.as_deref() };
    let report = block_on(async {
        let _lock = lock(settings, newer.wait).await?;
        upgrade.run(newer).await
    })??;
    let (version, pid) = (&report.engine.version, report.engine.pid);
    if common.json {
        print_json(&json!({
            "node_id": report.node_id, "agent": report.release_id, "version": version, "pid": pid, "error": null,
        }));
    } else if newer.dry_run {
        print(&format!("{} accepts the upgrade; nothing was changed", report.node_id));
    } else {
        let version = version.as_deref().unwrap_or("(unknown version)");
        print(&format!(
            "{} is running forest-agent {} and {} {version}",
            report.node_id, report.release_id, report.engine.kind
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Takes the lock that serializes upgrades and remounts. Waits for it, because an upgrade started by a CLI that has
/// since disconnected still runs to completion.
pub(super) async fn lock(settings: &Settings, limit: Duration) -> Result<InstanceLock, Failure> {
    let until = Instant::now() + limit;
    loop {
        match InstanceLock::acquire(&settings.state_dir.join("upgrade.lock")) {
            Ok(lock) => return Ok(lock),
            Err(InstanceError::Held { .. }) if Instant::now() < until => sleep(PAUSE).await,
            Err(err @ InstanceError::Held { .. }) => {
                let error = anyhow!("another forest-agent upgrade or remount is in progress: {err}");
                return Err(Failure::new(Reason::Busy.code(), error));
            }
            Err(err @ InstanceError::Io { .. }) => {
                return Err(Fault::new(Reason::StateDir, chain(&err)).into());
            }
        }
    }
}

struct Upgrade<'a> {
    settings: &'a Settings,
    config: &'a Path,
    executable: Option<&'a Path>,
}

impl Upgrade<'_> {
    async fn run(&self, newer: &Newer) -> Result<HealthReport, Failure> {
        let (agent, engine) = (newer.agent(), newer.engine());
        if agent.is_none() && engine.is_none() {
            let error = anyhow!(
                "nothing to upgrade; pass --agent URL --agent-sha256 HEX, --engine URL --engine-sha256 HEX, \
                 or both"
            );
            return Err(Failure::new(Reason::Usage.code(), error).exiting(2));
        }
        let report = status::ask(self.settings).await?;
        if let Some(engine) = &engine {
            self.compare(engine, newer).await?;
        }
        if newer.dry_run {
            if let Some(engine) = &engine {
                self.config_with(engine)?;
            }
            if let Some(agent) = &agent {
                self.check_agent(agent).await?;
            }
            return Ok(report);
        }
        let mut replaced = None;
        if let Some(agent) = &agent {
            replaced = self.replace_agent(agent).await?;
        }
        let mut behind = agent.is_some() && self.runs()? != self.target()?;
        if let Some(engine) = &engine {
            self.point_at(engine)?;
            behind |= !is_that(&self.settings.engine.binary, engine).await?;
        }
        if behind {
            self.come_anew(replaced.as_ref()).await?;
        }
        match &engine {
            Some(engine) => self.go_over_to(engine, newer).await,
            None => self.found().await,
        }
    }

    /// Returns the health report once the agent has found its engine, or after a timeout. A newly started agent has not
    /// found it yet.
    async fn found(&self) -> Result<HealthReport, Failure> {
        let begun = Instant::now();
        loop {
            let report = status::ask(self.settings).await?;
            let engine = &report.checks[CheckName::EngineProcess];
            let is_known = !engine.is(Reason::Starting) && !engine.is(Reason::EngineStarting);
            if is_known || begun.elapsed() >= ANSWER {
                return Ok(report);
            }
            sleep(PAUSE).await;
        }
    }

    /// Checks that the new engine may run on this store. The binary is downloaded to a temporary path and queried
    /// before anything is replaced.
    async fn compare(&self, engine: &Download, newer: &Newer) -> Result<(), Failure> {
        let Newer { downgrade, dry_run, .. } = *newer;
        let binary = &self.settings.engine.binary;
        let written = Written::by_engine(self.settings, &Versions::default());
        let called = printable(&engine.url);
        let there = is_that(binary, engine).await?;
        let path = if there { binary.clone() } else { beside(binary, "tried") };
        if !there {
            explain(&format!("fetching {called}"));
            fetch(engine, &path).await?;
        }
        let tried = path.clone();
        let compare = move || {
            if downgrade && dry_run {
                return written.would_accept(&tried);
            }
            if downgrade {
                written.accept(&tried)?;
            }
            written.would_admit(&tried, &called)
        };
        let compared = spawn_blocking(compare).await;
        if !there {
            // The next upgrade overwrites a file that cannot be removed.
            let _ = fs::remove_file(&path);
        }
        Ok(compared.map_err(|err| refused(&err.to_string()))??)
    }

    /// Returns the canonical path of this executable.
    fn target(&self) -> Result<PathBuf, Failure> {
        let target = self.executable.ok_or_else(|| refused("failed to determine the path of this executable"))?;
        target.canonicalize().map_err(|err| unwritable("resolve", target, &err))
    }

    /// Returns the path of the daemon's executable. The kernel appends ` (deleted)` if the file has been replaced.
    fn runs(&self) -> Result<PathBuf, Failure> {
        let pid = daemon(self.settings)?.as_raw_nonzero();
        Ok(fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default())
    }

    /// Tests a new agent binary and installs it in place of this one. The old binary is kept next to it, at the path in
    /// the result. Returns `None` if the new binary is already installed and there is nothing to roll back.
    async fn replace_agent(&self, download: &Download) -> Result<Option<Replaced>, Failure> {
        let target = self.target()?;
        let old = beside(&target, "before");
        if is_that(&target, download).await? {
            // An interrupted upgrade may have installed it.
            let cut_short = self.runs()? != target && old.exists();
            return Ok(cut_short.then_some(Replaced { target, old }));
        }
        let new = self.stage_agent(download, &target).await?;
        let moved = match fs::remove_file(&old) {
            Err(err) if err.kind() != std::io::ErrorKind::NotFound => Err(err),
            _ => fs::hard_link(&target, &old).and_then(|()| fs::rename(&new, &target)),
        };
        moved.map_err(|err| unwritable("replace", &target, &err))?;
        Ok(Some(Replaced { target, old }))
    }

    /// Runs the checks of [`Self::replace_agent`] without replacing the agent.
    async fn check_agent(&self, download: &Download) -> Result<(), Failure> {
        let target = self.target()?;
        if !is_that(&target, download).await? {
            // The next upgrade overwrites a file that cannot be removed.
            let _ = fs::remove_file(self.stage_agent(download, &target).await?);
        }
        Ok(())
    }

    /// Fetches a new agent next to `target`, checks that it can take over this node, and returns its path.
    async fn stage_agent(&self, download: &Download, target: &Path) -> Result<PathBuf, Failure> {
        let runs = self.runs()?;
        let runs = PathBuf::from(runs.to_string_lossy().trim_end_matches(" (deleted)"));
        if runs != target {
            let message =
                format!("the daemon runs from {}, but this command runs from {}", runs.display(), target.display());
            let advice = format!("run `{} upgrade …` instead", runs.display());
            return Err(Fault::new(Reason::AgentStart, message).advise(advice).into());
        }
        explain(&format!("fetching {}", printable(&download.url)));
        let new = beside(target, "new");
        fetch(download, &new).await?;
        try_out(&new).await?;
        if let Err(fault) = format::check_with(&new, &self.settings.state_dir).await {
            // The next upgrade overwrites a file that cannot be removed.
            let _ = fs::remove_file(&new);
            return Err(fault.into());
        }
        Ok(new)
    }

    /// Sets `engine.download` in `agent.yaml` to `download`.
    fn point_at(&self, download: &Download) -> Result<(), Failure> {
        let Some(text) = self.config_with(download)? else { return Ok(()) };
        let mode = fs::metadata(self.config).map_or(0o600, |meta| meta.permissions().mode() & 0o7777);
        Ok(files::put(self.config, text.as_bytes(), mode)?)
    }

    /// Returns the text of agent.yaml with `download` as `engine.download`, or `None` if it already has that value.
    fn config_with(&self, download: &Download) -> Result<Option<String>, Failure> {
        let path = self.config;
        let by_hand = || {
            let message = format!(
                "failed to update engine.download in {}: it is missing, or cannot be edited automatically",
                path.display()
            );
            let advice = "set engine.download manually, or omit it and install the new binary at \
                 engine.binary; then run `forest-agent restart`";
            Failure::from(Fault::new(Reason::NotSupported, message).advise(advice))
        };
        let known = self.settings.engine.download.as_ref().ok_or_else(by_hand)?;
        if known == download {
            return Ok(None);
        }
        let text = fs::read_to_string(path).map_err(|err| unwritable("read", path, &err))?;
        let next = text
            .replace(known.url.as_str(), download.url.as_str())
            .replace(&known.sha256.to_string(), &download.sha256.to_string());
        let mut wanted = self.settings.clone();
        wanted.engine.download = Some(download.clone());
        // The text replacement must not change any other setting.
        if Settings::parse(&next, path).ok().as_ref() != Some(&wanted) {
            return Err(by_hand());
        }
        Ok(Some(next))
    }

    /// Makes the daemon reload its settings and exec the installed binary. Restores the old binary if the new agent
    /// does not come up.
    async fn come_anew(&self, replaced: Option<&Replaced>) -> Result<(), Failure> {
        explain("reloading the agent to apply the upgrade");
        if come_again(self.settings).await? {
            return Ok(());
        }
        let kept = match replaced {
            Some(Replaced { target, old }) => match fs::rename(old, target) {
                Ok(()) => "; the previous binary was restored".to_owned(),
                Err(err) => format!("; failed to restore the previous binary from {}: {err}", old.display()),
            },
            None => String::new(),
        };
        Err(refused(&format!("the upgraded agent did not start{kept}; see the agent's log for the cause")))
    }

    /// Waits until the daemon has installed the new engine binary, then restarts the engine unless it already runs that
    /// binary.
    async fn go_over_to(&self, engine: &Download, newer: &Newer) -> Result<HealthReport, Failure> {
        let limit = newer.wait;
        let binary = &self.settings.engine.binary;
        let until = Instant::now() + limit;
        while !is_that(binary, engine).await? {
            if Instant::now() >= until {
                let report = status::ask(self.settings).await?;
                let said = &report.checks[CheckName::EngineProcess].output;
                let message =
                    format!("the agent did not install {} within {} s: {said}", binary.display(), limit.as_secs());
                return Err(Fault::new(Reason::DownloadFailed, message).into());
            }
            sleep(PAUSE).await;
        }
        let report = status::ask(self.settings).await?;
        let running = report.engine.pid.and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        let runs = running.is_some() && running == binary.canonicalize().ok();
        // A standby node does not run the NimsForest binary until it becomes active.
        if runs || report.role == Role::Standby {
            return restart::until_well(self.settings, &report, until, || true).await;
        }
        restart::restart(self.settings, limit, newer.downgrade).await
    }
}

/// Returns the pid of the daemon.
fn daemon(settings: &Settings) -> Result<Pid, Failure> {
    let lock = settings.state_dir.join("agent.lock");
    let pid = match InstanceLock::acquire(&lock) {
        Err(InstanceError::Held { pid, .. }) => pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)),
        Err(err @ InstanceError::Io { .. }) => return Err(refused(&chain(&err))),
        Ok(_) => None,
    };
    pid.ok_or_else(|| Fault::new(Reason::NoAgent, "no agent is running on this node").into())
}

/// Makes the daemon re-exec itself and reload its settings.
///
/// # Errors
/// Fails if no daemon is running or it does not come back in time.
pub(super) async fn reload(settings: &Settings) -> Result<(), Failure> {
    match come_again(settings).await? {
        true => Ok(()),
        false => {
            Err(refused(&format!("the agent did not restart within {} s; see its log for the cause", AGENT.as_secs())))
        }
    }
}

/// Sends SIGHUP to make the daemon re-exec itself, and returns whether it came back in time.
async fn come_again(settings: &Settings) -> Result<bool, Failure> {
    // Event timestamps have a resolution of one second.
    let (asked, since) = (Instant::now(), Timestamp::now() - SignedDuration::from_secs(1));
    kill_process(daemon(settings)?, Signal::HUP)
        .map_err(|err| refused(&format!("failed to send SIGHUP to the agent: {err}")))?;
    while asked.elapsed() < AGENT {
        sleep(PAUSE).await;
        let report = status::look(settings).await;
        if report.is_ok_and(|report| report.uptime_seconds <= asked.elapsed().as_secs()) {
            return Ok(true);
        }
        if has_refused(settings, since).await {
            return Ok(false);
        }
    }
    Ok(false)
}

/// Returns whether the daemon has reported a refused reload at or after `since`.
async fn has_refused(settings: &Settings, since: Timestamp) -> bool {
    let events = client::events(client::local(settings.listen.health)).await.unwrap_or_default();
    let is_new = |event: &EventRecord| event.time.parse::<Timestamp>().is_ok_and(|time| time >= since);
    events.iter().any(|event| event.message.starts_with(NO_RELOAD) && is_new(event))
}

/// The path of a replaced binary and the path of its backup.
struct Replaced {
    target: PathBuf,
    old: PathBuf,
}

fn beside(path: &Path, end: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(end);
    name.into()
}

/// Returns whether `path` is a binary with the digest of `download`.
async fn is_that(path: &Path, download: &Download) -> Result<bool, Failure> {
    let (path, sha256) = (path.to_owned(), download.sha256);
    let looked = spawn_blocking(move || Inspector::default().look(&path, Some(sha256)) == State::Present);
    looked.await.map_err(|err| refused(&err.to_string()))
}

async fn fetch(download: &Download, target: &Path) -> Result<(), Failure> {
    let Some(source) = file_path(&download.url) else {
        return Ok(fetch_http(download, target, Bounds::default()).await?);
    };
    let bounds = Bounds::default();
    let (wanted, target, total) = (download.clone(), target.to_owned(), bounds.total);
    let named = source.display().to_string();
    let failed = move |why: String| Fault::new(Reason::DownloadFailed, format!("failed to copy {named}: {why}"));
    let opened = failed.clone();
    let copied = spawn_blocking(move || {
        let mut file = open_named(&source).map_err(|err| opened(err.to_string()))?;
        copy(&mut file, &wanted, &target, bounds)
    });
    // Give up on a hung share. The blocked thread exits with this process.
    let copied = timeout(total, copied).await.map_err(|_| failed("timed out".to_owned()))?;
    Ok(copied.map_err(|err| failed(err.to_string()))??)
}

/// Checks that the binary runs on this machine and is a `forest-agent`. Deletes it otherwise.
async fn try_out(path: &Path) -> Result<(), Failure> {
    let asked = Command::new(path).arg("--version").stdin(Stdio::null()).kill_on_drop(true).output();
    let why = match timeout(ANSWER, asked).await {
        Ok(Ok(output)) if output.status.success() && output.stdout.starts_with(b"forest-agent ") => {
            return Ok(());
        }
        Ok(Ok(output)) => {
            format!("--version printed {}", String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or("nothing"))
        }
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("--version timed out after {} s", ANSWER.as_secs()),
    };
    let _ = fs::remove_file(path);
    Err(refused(&format!("the downloaded file is not a forest-agent binary that runs on this machine \
         ({why}); nothing was replaced")))
}

fn refused(why: &str) -> Failure {
    Fault::new(Reason::AgentStart, format!("failed to update the local agent: {why}")).into()
}

fn unwritable(what: &str, path: &Path, err: &std::io::Error) -> Failure {
    let fault = Fault::new(Reason::StateDir, format!("failed to {what} {}: {err}", path.display()));
    let denied = err.kind() == std::io::ErrorKind::PermissionDenied;
    if denied { fault.advise(SUDO).into() } else { fault.into() }
}
