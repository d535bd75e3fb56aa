//! The state machine that decides when a child is started, stopped and restarted: the pure function [`step`]. It has no
//! access to processes or clocks. Time and jitter are passed in with each event, and the supervisor task applies the
//! actions.
//!
//! ```text
//!           desired: run              spawned
//!   Idle ───────────────► Starting ────────────► Running ──┐ exited
//!                          ▲   │ spawn failed       │      ▼
//!                 elapsed  │   └────────────► Backoff ◄────┘
//!                          └──────────────────────┘ │
//!                                 desired: stop     │ desired: stop
//!          Stopped ◄─── exited ── Stopping ◄── Running      (SIGTERM, then SIGKILL after the grace period)
//!                                     │
//!                                     └ exited, to be replaced ──► Backoff
//! ```
//!
//! If a different command is to run next, or the exit was planned, an exit leads to `Starting` without backoff.
//!
//! Guarantees:
//!
//! - There is at most one process. A spawn is requested only when none is running and no spawn is pending.
//! - The backoff is between `backoff_initial` and `backoff_max`, except for a shorter one after a long healthy run.
//! - A requested stop reaches `Stopped` once the process is reported to have exited.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use super::limits::SupervisorLimits;

/// Desired state of the child process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DesiredChildState {
    Run,
    /// The child process should not run, for this human-readable reason.
    Stop(String),
}

/// Lifecycle phase of the child process. Times are measured from the start of the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum SupervisorPhase {
    /// No desired state has been set, and no child process is running.
    #[default]
    Idle,
    Starting,
    Running,
    /// The child process exited or failed to start, and will be retried.
    Backoff {
        until: Duration,
    },
    Stopping {
        /// Time at which SIGTERM was sent.
        since: Duration,
        killed: bool,
    },
    Stopped,
}

/// Complete state of the child process supervisor's state machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct SupervisorState {
    /// Desired state. It is `None` until one is set, and an adopted child process is left alone until then.
    pub(super) desired: Option<DesiredChildState>,
    pub(super) phase: SupervisorPhase,
    /// Number of restarts of the child process.
    pub(super) restarts: u64,
    /// Number of consecutive failures, counting exits and failed spawns.
    pub(super) attempt: u32,
    /// Whether the child process is crash-looping. Set by too many exits within the crash window, and cleared by a long
    /// healthy run.
    pub(super) crash_loop: bool,
    /// Set when the child process does not exit in time on SIGTERM. Cleared at the next start.
    pub(super) ignores_sigterm: bool,
    /// Whether the process was stopped in order to be replaced. The normal backoff applies to its replacement.
    replaced: bool,
    /// Whether the coming exit is planned, even if another process causes it. The replacement starts immediately.
    pub(super) exit_expected: bool,
    exits: VecDeque<Duration>,
    healthy_since: Option<Duration>,
    has_started: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SupervisorEvent {
    SetDesired(DesiredChildState),
    /// A running child process of a previous agent was found. This can only be the first event.
    Adopted,
    Spawned,
    SpawnFailed,
    /// Nothing can be spawned, because an adopted child process exited before its command was set.
    NoCommand,
    /// The process has exited and its leftover descendants have been killed.
    Exited,
    /// The process has exited and a different command runs next, or a held process follows a released one. There is no
    /// backoff, because that has not failed.
    ExitedForNewCommand,
    Healthy,
    Unhealthy,
    /// The cause of the child process's failure is gone, so the restart backoff ends now.
    Retry,
    /// The running process must be stopped and replaced.
    Replace,
    /// The running process is about to be stopped externally for a planned restart, which is not a failure.
    ExpectExit,
    Tick,
}

/// The time and randomness that accompany a supervisor event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct SupervisorEventTimeAndJitter {
    /// Monotonic time since the start of the supervisor.
    pub(super) at: Duration,
    /// A random number from 0 to 1, used to jitter the restart backoff.
    pub(super) jitter: f64,
}

/// An action for the supervisor task to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SupervisorAction {
    /// Start a process. The result is [`SupervisorEvent::Spawned`], [`SupervisorEvent::SpawnFailed`] or
    /// [`SupervisorEvent::NoCommand`].
    Spawn,
    Terminate,
    /// Kill the process and its process group.
    Kill,
}

/// Applies `event` to the supervisor's state machine at `now`, and returns the actions to take. An
/// event that does not apply to the current phase is ignored.
pub(super) fn step(
    state: &mut SupervisorState,
    event: SupervisorEvent,
    now: SupervisorEventTimeAndJitter,
    limits: &SupervisorLimits,
) -> Vec<SupervisorAction> {
    state.reset_failures_if_stable(now.at, limits);
    let mut actions = Vec::new();
    actions.extend(state.apply(event, now, limits));
    actions.extend(state.handle_timers(now.at, limits));
    actions
}

impl SupervisorState {
    /// Returns the time of the next [`SupervisorEvent::Tick`], or `None` if no timer is pending.
    pub(super) fn deadline(&self, limits: &SupervisorLimits) -> Option<Duration> {
        match self.phase {
            SupervisorPhase::Backoff { until } => Some(until),
            SupervisorPhase::Stopping { killed: true, .. } => None,
            SupervisorPhase::Stopping { since, .. } if self.ignores_sigterm => {
                Some(since + limits.stop_grace_period)
            }
            SupervisorPhase::Stopping { since, .. } => {
                Some(since + limits.stop_grace_period.min(limits.sigterm_warn_after))
            }
            SupervisorPhase::Running if self.attempt > 0 => {
                self.healthy_since.map(|since| since + limits.stable_after)
            }
            _ => None,
        }
    }

    fn apply(
        &mut self,
        event: SupervisorEvent,
        now: SupervisorEventTimeAndJitter,
        limits: &SupervisorLimits,
    ) -> Option<SupervisorAction> {
        let should_run = self.desired == Some(DesiredChildState::Run);
        let is_planned_restart = self.exit_expected && should_run;

        match (event, self.phase) {
            (SupervisorEvent::SetDesired(desired), _) => {
                self.desired = Some(desired);
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::Adopted, SupervisorPhase::Idle)
            | (SupervisorEvent::Spawned, SupervisorPhase::Starting) => {
                self.mark_started();
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::SpawnFailed, SupervisorPhase::Starting) => {
                self.back_off(now, limits);
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::NoCommand, SupervisorPhase::Starting) => {
                self.phase = SupervisorPhase::Idle;
                None
            }
            (SupervisorEvent::ExpectExit, SupervisorPhase::Running) => {
                self.exit_expected = true;
                None
            }
            (SupervisorEvent::Exited, SupervisorPhase::Running) if !is_planned_restart => {
                self.handle_unexpected_exit(now, limits);
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::ExitedForNewCommand, SupervisorPhase::Running) => {
                self.record_exit(now.at, limits);
                self.phase = SupervisorPhase::Stopped;
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::Replace, SupervisorPhase::Running) => {
                self.replaced = true;
                self.phase = SupervisorPhase::Stopping { since: now.at, killed: false };
                Some(SupervisorAction::Terminate)
            }
            (SupervisorEvent::Exited, SupervisorPhase::Stopping { .. })
                if self.replaced && should_run && !is_planned_restart =>
            {
                self.record_exit(now.at, limits);
                self.back_off(now, limits);
                None
            }
            (
                SupervisorEvent::Exited | SupervisorEvent::ExitedForNewCommand,
                SupervisorPhase::Running | SupervisorPhase::Stopping { .. },
            ) => {
                self.healthy_since = None;
                self.phase = SupervisorPhase::Stopped;
                self.move_towards_desired(now.at)
            }
            (SupervisorEvent::Healthy, SupervisorPhase::Running) => {
                self.healthy_since.get_or_insert(now.at);
                None
            }
            (SupervisorEvent::Retry, SupervisorPhase::Backoff { .. }) => {
                self.phase = SupervisorPhase::Starting;
                Some(SupervisorAction::Spawn)
            }
            (SupervisorEvent::Unhealthy, _) => {
                self.healthy_since = None;
                None
            }
            _ => None,
        }
    }

    /// Moves the child process's lifecycle phase towards the desired state.
    fn move_towards_desired(&mut self, at: Duration) -> Option<SupervisorAction> {
        match (&self.desired, self.phase) {
            (Some(DesiredChildState::Run), SupervisorPhase::Idle | SupervisorPhase::Stopped) => {
                self.phase = SupervisorPhase::Starting;
                Some(SupervisorAction::Spawn)
            }
            (Some(DesiredChildState::Stop(_)), SupervisorPhase::Running) => {
                self.phase = SupervisorPhase::Stopping { since: at, killed: false };
                Some(SupervisorAction::Terminate)
            }
            (Some(DesiredChildState::Stop(_)), SupervisorPhase::Idle | SupervisorPhase::Backoff { .. }) => {
                self.phase = SupervisorPhase::Stopped;
                None
            }
            _ => None,
        }
    }

    /// Handles the supervisor's expired timers, such as the restart backoff and the stop grace period.
    fn handle_timers(&mut self, at: Duration, limits: &SupervisorLimits) -> Option<SupervisorAction> {
        match self.phase {
            SupervisorPhase::Backoff { until } if at >= until => {
                self.phase = SupervisorPhase::Starting;
                Some(SupervisorAction::Spawn)
            }
            SupervisorPhase::Stopping { since, killed: false } => {
                self.ignores_sigterm |= at >= since + limits.sigterm_warn_after.min(limits.stop_grace_period);
                if at < since + limits.stop_grace_period {
                    return None;
                }
                self.phase = SupervisorPhase::Stopping { since, killed: true };
                Some(SupervisorAction::Kill)
            }
            _ => None,
        }
    }

    fn mark_started(&mut self) {
        self.restarts += u64::from(self.has_started);
        self.has_started = true;
        self.ignores_sigterm = false;
        self.replaced = false;
        self.exit_expected = false;
        self.healthy_since = None;
        self.phase = SupervisorPhase::Running;
    }

    /// Handles an unexpected exit. A child process that was healthy for a long time gets a minimal backoff, because the
    /// exit was probably a one-off and its streams are unavailable until it is back.
    fn handle_unexpected_exit(&mut self, now: SupervisorEventTimeAndJitter, limits: &SupervisorLimits) {
        let was_stable = self.is_stable(now.at, limits);
        self.record_exit(now.at, limits);
        self.back_off(now, limits);
        if was_stable {
            self.phase = SupervisorPhase::Backoff { until: now.at + limits.backoff_after_stable_run() };
        }
    }

    fn is_stable(&self, at: Duration, limits: &SupervisorLimits) -> bool {
        self.healthy_since.is_some_and(|since| at >= since + limits.stable_after)
    }

    fn record_exit(&mut self, at: Duration, limits: &SupervisorLimits) {
        self.healthy_since = None;
        self.exits.push_back(at);
        self.exits.retain(|exit| at - *exit <= limits.crash_loop_window);
        self.crash_loop |= self.exits.len() >= limits.crash_loop_threshold;
    }

    fn back_off(&mut self, now: SupervisorEventTimeAndJitter, limits: &SupervisorLimits) {
        let delay = limits.backoff_delay(self.attempt, self.crash_loop, now.jitter);
        self.attempt = self.attempt.saturating_add(1);
        self.phase = SupervisorPhase::Backoff { until: now.at + delay };
    }

    /// Resets the child process's failure history after a long healthy run.
    fn reset_failures_if_stable(&mut self, at: Duration, limits: &SupervisorLimits) {
        if self.is_stable(at, limits) {
            self.attempt = 0;
            self.exits.clear();
            self.crash_loop = false;
        }
    }
}
