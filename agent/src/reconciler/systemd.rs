//! Notifications to systemd: ready, watchdog, reloading, stopping and the status line.

use std::time::Duration;

use forest_core::health::AgentStep;
use sd_notify::NotifyState;

use crate::node::CheckResults;

/// Sends notifications to systemd through `NOTIFY_SOCKET`. It does nothing if that variable is not set.
#[derive(Debug, Clone, Copy)]
pub struct SystemdNotifier {
    /// The time within which systemd expects a ping, if its watchdog is enabled.
    pub watchdog_timeout: Option<Duration>,
}

impl SystemdNotifier {
    /// Creates a notifier, reading from the environment whether systemd's watchdog is enabled.
    pub fn from_env() -> Self {
        Self { watchdog_timeout: sd_notify::watchdog_enabled() }
    }

    /// Reports to systemd that the reconciler and `/health` are running.
    pub fn notify_ready(self) {
        send(&[NotifyState::Ready, NotifyState::Status("reconciling")]);
    }

    /// Pings systemd's watchdog, if it is enabled, to show that the reconciler is making progress.
    pub fn ping_watchdog(self) {
        if self.watchdog_timeout.is_some() {
            send(&[NotifyState::Watchdog]);
        }
    }

    /// Sets the line that `systemctl status` shows. [`status_text`] builds the text.
    pub fn set_status(self, text: &str) {
        send(&[NotifyState::Status(text)]);
    }

    /// Reports to systemd that a new agent binary is replacing this process.
    pub fn notify_reloading(self) {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => send(&[NotifyState::Reloading, now]),
            Err(_) => send(&[NotifyState::Reloading]),
        }
    }

    /// Reports to systemd that the agent is stopping its child processes.
    pub fn notify_stopping(self) {
        send(&[NotifyState::Stopping]);
    }
}

/// Returns the status line for systemd: the current reconcile step, followed by the first check that does not pass.
pub fn status_text(step: &AgentStep, checks: &CheckResults) -> String {
    let first_problem = checks.iter().into_iter().find(|(_, check)| check.reason.is_some());
    match first_problem {
        None => step.to_string(),
        Some((key, check)) => format!("{step}; {key}: {}", check.output),
    }
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(err) = sd_notify::notify(states) {
        tracing::debug!("failed to notify systemd: {err}");
    }
}
