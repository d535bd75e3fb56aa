//! Reloads a running nats-server and confirms the result. A server with a monitoring port is asked when it last loaded
//! its configuration. Its log then only supplies the cause of a failure, which it reports nowhere else.
//!
//! A reload checks the password of every connected client again, which took over 20 seconds for 150 clients whose bcrypt
//! hash has cost 11. The new configuration is in effect meanwhile, so only a refusal puts the previous one back.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::platform::proc;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::spec::server_config::ConfiguredServer;
use forest_jetstream::monitor::MonitoringClient;
use rustix::process::Signal;
use tokio::sync::{Mutex, MutexGuard};

use crate::config::AgentSettings;
use crate::servers::engine::config_files::{self, write_for_user};
use crate::servers::engine::diagnose::quote_log_line;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::log_cursor::LogCursor;
use crate::servers::engine::tls_files::ServerTlsFiles;
use crate::servers::engine::{lame_duck, ports, staged_config};
use crate::servers::log_line::{has_message, strip_message};

const RELOAD_SUCCEEDED_LOG: &str = "[INF] Reloaded server configuration";
const RELOAD_FAILED_LOG: &str = "[ERR] Failed to reload server configuration";

/// Timeout for an idle server to confirm a reload. That normally takes milliseconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The same timeout for a server that stays busy. Two reloads fit into the timeout of a reconcile step.
const BUSY_RELOAD_TIMEOUT: Duration = Duration::from_mins(4);
/// CPU time that a busy server uses within [`RELOAD_TIMEOUT`], in ticks of 10 ms. It is low for the sake of a loaded machine.
const BUSY_CPU_TICKS: u64 = 20;
/// Pause between two checks of a reload that has already taken a second.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum wait for a server that is starting. It is short, because the next change of the pins may be waiting.
const START_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The last configuration that a process has confirmed. It is kept while the file holds a newer, unconfirmed one.
struct ConfirmedConfig {
    pid: u32,
    text: Option<String>,
}

/// Reloads one server process. Reloads of a server take turns, because a confirmation does not say which signal it answers.
///
/// A process that has exited or is slow to start is skipped without an error. Its files then still show the work as pending.
#[derive(Clone)]
pub struct ServerReloader {
    settings: Arc<AgentSettings>,
    server: ConfiguredServer,
    pid: u32,
}

impl ServerReloader {
    pub fn new(settings: &Arc<AgentSettings>, server: ConfiguredServer, pid: u32) -> Self {
        Self { settings: Arc::clone(settings), server, pid }
    }

    /// Reloads the configuration in `spec`, which must have been staged. If the server refuses it, the previous file is
    /// put back. After any failure it stays staged, so that the step tries again.
    ///
    /// # Errors
    /// Fails like [`Self::reload`].
    pub async fn load_staged_config(self, spec: ServerLaunchSpec) -> Result<(), Fault> {
        if !self.wait_until_started().await {
            return Ok(());
        }

        let mut turn = self.take_turn().await;
        let path = spec.config_path.clone();
        let user = spec.command.user.clone();
        let previous = match turn.take() {
            Some(confirmed) if confirmed.pid == self.pid => confirmed.text,
            _ => tokio::fs::read_to_string(&path).await.ok(),
        };

        let changes_accounts = spec.config.changes_accounts_of(previous.as_deref().unwrap_or_default());
        self.run_blocking(move |_| spec.write()).await?;
        let mut result = self.signal_and_record().await;
        // The service imports of a new account work only after a second reload (measured with 2.12.8 and 2.15.1).
        if changes_accounts && result.is_ok() {
            result = self.signal_and_record().await;
        }

        if result.as_ref().is_err_and(|fault| fault.reason != Reason::EngineReloadRefused) {
            *turn = Some(ConfirmedConfig { pid: self.pid, text: previous });
            return result;
        }

        self.run_blocking(move |this| {
            if result.is_ok() {
                return staged_config::commit(&this.settings, &path);
            }
            // If the staged file is gone, a new process has started with it in the meantime.
            if let Some(previous) = previous
                && config_files::staged_path(&path).exists()
            {
                write_for_user(user.as_deref(), &path, &previous)?;
            }
            result
        })
        .await
    }

    /// Reloads the server if it has not loaded its TLS files as they are now.
    ///
    /// # Errors
    /// Fails like [`Self::reload`].
    pub async fn load_tls_files(self) -> Result<(), Fault> {
        let _turn = self.take_turn().await;
        let needs_reload = |this: &Self| {
            // The server's own step replaces a lost configuration, and reloads it.
            let has_config = config_files::config_path(&this.settings, this.server).exists();
            Ok(has_config && this.tls_files().is_some_and(|tls| !tls.has_loaded(&tls.digest_on_disk())))
        };
        if self.run_blocking(needs_reload).await? && self.wait_until_started().await {
            self.signal_and_record().await?;
        }
        Ok(())
    }

    /// Makes a server that has already responded read its files again. A staged configuration stays staged.
    ///
    /// # Errors
    /// Fails with `engine_reload_refused` or `engine_reload_unconfirmed`, and with `state_dir` if a file cannot be written.
    pub async fn reload(self) -> Result<(), Fault> {
        let _turn = self.take_turn().await;
        self.signal_and_record().await
    }

    async fn take_turn(&self) -> MutexGuard<'static, Option<ConfirmedConfig>> {
        static TURNS: [Mutex<Option<ConfirmedConfig>>; 3] = [const { Mutex::const_new(None) }; 3];
        TURNS[self.server as usize].lock().await
    }

    /// Waits until the process has opened its client port or its route port, which it does last. Returns whether it has.
    async fn wait_until_started(&self) -> bool {
        let settings = &self.settings;
        let expected = match self.server {
            ConfiguredServer::Engine => [settings.listen.client, settings.listen.cluster],
            ConfiguredServer::Witness => {
                [settings.witness_listen().client, settings.witness_listen().cluster]
            }
            ConfiguredServer::Ingress => {
                [settings.ingress_listen().client, settings.ingress_listen().cluster]
            }
        };
        let expected = expected.map(|address| address.port());

        let is_listening = move |this: &Self| {
            Ok(ports::listen_addresses(this.pid).iter().any(|address| expected.contains(&address.port())))
        };
        let is_settled =
            || async { !lame_duck::is_alive(self.pid) || self.run_blocking(is_listening).await == Ok(true) };
        Poller::new(START_TIMEOUT, POLL_INTERVAL).until_true(is_settled).await
            && lame_duck::is_alive(self.pid)
    }

    async fn signal_and_record(&self) -> Result<(), Fault> {
        let (log, monitor) = match self.server {
            ConfiguredServer::Engine => ("log/engine.log", Some(self.settings.listen.monitor)),
            ConfiguredServer::Witness => ("log/witness.log", None),
            ConfiguredServer::Ingress => ("log/ingress.log", None),
        };
        let tls =
            self.run_blocking(|this| Ok(this.tls_files().map(|tls| (tls.digest_on_disk(), tls)))).await?;
        reload_server(self.pid, &self.settings.state_dir.join(log), monitor).await?;
        self.run_blocking(|_| tls.map_or(Ok(()), |(digest, tls)| tls.record_loaded(&digest))).await
    }

    fn tls_files(&self) -> Option<ServerTlsFiles> {
        ServerTlsFiles::of(&self.settings, self.server)
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let this = self.clone();
        tokio::task::spawn_blocking(move || work(&this)).await.map_err(|err| {
            Fault::new(Reason::EngineReloadUnconfirmed, format!("the reload was interrupted: {err}"))
        })?
    }
}

/// Sends SIGHUP to the server `pid` and waits until it has reloaded its configuration, according to its monitoring port
/// at `monitor` or else its log file `log`. A logged failure counts only if no success follows within the timeout. The
/// server must already have responded to a request, because the signal kills a server that is still starting.
///
/// # Errors
/// Fails with `engine_reload_refused` and the server's message if it rejects the configuration. Fails with
/// `engine_reload_unconfirmed` if it cannot be signalled or logs no result in time. The wait is prolonged only while the
/// server is busy, because the calling step is also the one that restarts a hung server.
async fn reload_server(pid: u32, log: &Path, monitor: Option<SocketAddr>) -> Result<(), Fault> {
    let client = MonitoringClient::new(RELOAD_TIMEOUT).ok();
    let load_time = || async { Some(client.as_ref()?.varz(monitor?).await.ok()?.config_load_time) };
    let previous_load_time = load_time().await;
    let mut log_cursor = LogCursor::at_end(pid, log).await;
    let unconfirmed = |message: String| Fault::new(Reason::EngineReloadUnconfirmed, message);
    lame_duck::send_signal(pid, Signal::HUP)
        .map_err(|err| unconfirmed(format!("failed to send SIGHUP to pid {pid}: {err}")))?;

    let cpu_ticks = || proc::stat(pid).map_or(0, |stat| stat.utime + stat.stime);
    let mut counted_ticks = cpu_ticks();
    let mut poller = Poller::new(RELOAD_TIMEOUT, POLL_INTERVAL);
    let mut rejection = None;
    loop {
        let lines = log_cursor.take_lines().await;
        let has_reloaded = match &previous_load_time {
            Some(previous) => load_time().await.is_some_and(|current| current != *previous),
            None => has_message(&lines, RELOAD_SUCCEEDED_LOG),
        };
        if has_reloaded {
            return Ok(());
        }
        if let Some(cause) = last_rejection_cause(&lines) {
            rejection = Some(cause.to_owned());
        }

        let ticks = cpu_ticks();
        if rejection.is_none()
            && ticks >= counted_ticks + BUSY_CPU_TICKS
            && poller.elapsed() < BUSY_RELOAD_TIMEOUT
        {
            counted_ticks = ticks;
            poller.record_progress();
        }
        let interval = (poller.elapsed() / 5).clamp(POLL_INTERVAL, SLOW_POLL_INTERVAL);
        if !poller.with_interval(interval).pause().await {
            break;
        }
    }

    let Some(cause) = rejection else {
        let seconds = poller.elapsed().as_secs();
        return Err(unconfirmed(format!(
            "nats-server (pid {pid}) did not confirm the reload within {seconds} s"
        )));
    };
    let message =
        format!("nats-server (pid {pid}) rejected the new configuration; {}", quote_log_line(&cause));
    let public = Reason::EngineReloadRefused.meaning().trim();
    Err(Fault::new(Reason::EngineReloadRefused, message).with_public_message(public))
}

/// Returns the cause of the last rejected reload in nats-server's log text.
fn last_rejection_cause(text: &str) -> Option<&str> {
    let cause = text.lines().rev().find_map(|line| strip_message(line, RELOAD_FAILED_LOG))?;
    Some(cause.trim_start_matches(':').trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_of_a_rejected_reload_is_taken_from_the_servers_own_log_lines() {
        let succeeded = "[1] 2026/11/22 20:00:00.000000 [INF] Reloaded server configuration\n";
        let failed = "[1] [ERR] Failed to reload server configuration: config reload not supported\n";
        let quoted = "[1] [ERR] cid:9 - [ERR] Failed to reload server configuration: canary\n";
        assert_eq!(last_rejection_cause(&format!("{succeeded}{quoted}")), None);
        let text = format!("{succeeded}{failed}{quoted}");
        assert_eq!(last_rejection_cause(&text), Some("config reload not supported"));
    }
}
