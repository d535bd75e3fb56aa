//! Notifications to systemd: ready, watchdog, reloading, stopping and the status line.

use sd_notify::NotifyState;

use crate::node::Findings;

/// Sends notifications to systemd through `NOTIFY_SOCKET`. It does nothing if that variable is not set.
#[derive(Debug, Clone, Copy)]
pub struct Notifier {
    watchdog: bool,
}

impl Notifier {
    /// Creates a notifier, reading from the environment whether systemd's watchdog is enabled.
    pub fn of_process() -> Self {
        Self { watchdog: sd_notify::watchdog_enabled().is_some() }
    }

    /// Reports that the reconciler and `/health` are running.
    pub fn ready(self) {
        send(&[NotifyState::Ready, NotifyState::Status("reconciling")]);
    }

    /// Pings systemd's watchdog, if it is enabled, to show that the reconciler is making progress.
    pub fn alive(self) {
        if self.watchdog {
            send(&[NotifyState::Watchdog]);
        }
    }

    /// Sets the line that `systemctl status` shows. [`status_text`] builds the text.
    pub fn status(self, text: &str) {
        send(&[NotifyState::Status(text)]);
    }

    /// Reports that a new agent binary is replacing this process.
    pub fn reloading(self) {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => send(&[NotifyState::Reloading, now]),
            Err(_) => send(&[NotifyState::Reloading]),
        }
    }

    /// Reports that the agent is stopping its child processes.
    pub fn stopping(self) {
        send(&[NotifyState::Stopping]);
    }
}

/// Returns the status line: the current step, followed by the first check that does not pass.
pub fn status_text(step: &str, findings: &Findings) -> String {
    let ill = findings.iter().into_iter().find(|(_, finding)| finding.reason.is_some());
    match ill {
        None => step.to_owned(),
        Some((key, finding)) => format!("{step}; {key}: {}", finding.output),
    }
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(err) = sd_notify::notify(states) {
        tracing::debug!("failed to notify systemd: {err}");
    }
}
