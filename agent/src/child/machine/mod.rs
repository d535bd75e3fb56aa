//! The state machine that decides when a child is started, stopped and restarted: the pure function [`step`]. It has no
//! access to processes or clocks. Time and jitter are passed in with each event, and the supervisor task applies the
//! actions.
//!
//! ```text
//!            want run                 spawned
//!   Idle ───────────────► Starting ────────────► Running ──┐ exited
//!                          ▲   │ spawn failed       │      ▼
//!                  waited  │   └────────────► Backoff ◄────┘
//!                          └──────────────────────┘ │
//!                                     want stop     │ want stop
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

use super::limits::Limits;

/// Desired state of the child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Goal {
    Run,
    /// The child should not run, for this human-readable reason.
    Stop(String),
}

/// Lifecycle phase of the child. Times are measured from the start of the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No desired state has been set, and no running child was found.
    Idle,
    Starting,
    Running {
        /// Time at which the child was started or adopted.
        since: Duration,
    },
    /// The child exited or failed to start, and will be retried.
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

/// Complete state of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct State {
    /// Desired state. It is `None` until one is set, and an adopted child is left alone until then.
    pub(super) goal: Option<Goal>,
    pub(super) phase: Phase,
    /// Number of restarts.
    pub(super) restarts: u64,
    /// Number of consecutive failures, counting exits and failed spawns.
    pub(super) attempt: u32,
    /// Set by too many exits within the crash window. Cleared by a long healthy run.
    pub(super) crash_loop: bool,
    /// Set when the child does not exit in time on SIGTERM. Cleared at the next start.
    pub(super) ignores_term: bool,
    /// Whether the process was stopped in order to be replaced. The normal backoff applies to its replacement.
    replaced: bool,
    /// Whether the coming exit is planned, even if another process causes it. The replacement starts immediately.
    pub(super) excused: bool,
    /// Whether the next start follows a planned change of command, and so does not count as a restart.
    no_restart: bool,
    exits: VecDeque<Duration>,
    healthy_since: Option<Duration>,
    has_started: bool,
}

impl Default for State {
    fn default() -> Self {
        Self {
            goal: None,
            phase: Phase::Idle,
            restarts: 0,
            attempt: 0,
            crash_loop: false,
            ignores_term: false,
            replaced: false,
            excused: false,
            no_restart: false,
            exits: VecDeque::new(),
            healthy_since: None,
            has_started: false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    Want(Goal),
    /// A running child of a previous agent was found. This can only be the first event.
    Adopted,
    Spawned,
    SpawnFailed,
    /// The process has exited and its leftovers have been killed.
    Exited,
    /// The process has exited and a different command runs next. There is no backoff, because that command has not
    /// failed.
    MadeWay {
        /// Whether the process was stopped for that command. If so, the start does not count as a restart.
        on_purpose: bool,
    },
    Healthy,
    Unhealthy,
    /// The cause of the failure is gone, so the backoff ends now.
    Retry,
    /// The running process must be stopped and replaced.
    Replace,
    /// The running process is about to be stopped externally for a planned restart, which is not a failure.
    Excused,
    Tick,
}

/// The time and randomness that accompany an event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Now {
    /// Monotonic time since the start of the supervisor.
    pub(super) at: Duration,
    /// A random number from 0 to 1.
    pub(super) jitter: f64,
}

/// An action for the supervisor task to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Start a process. The result is [`Event::Spawned`] or [`Event::SpawnFailed`].
    Spawn,
    Term,
    /// Kill the process and its process group.
    Kill,
}

/// Applies `event` at `now`, and returns the new state and the actions to take. An event that does not apply to the
/// current phase is ignored.
pub(super) fn step(mut state: State, event: Event, now: Now, limits: &Limits) -> (State, Vec<Action>) {
    state.forgive(now.at, limits);
    let mut actions = Vec::new();
    actions.extend(state.apply(event, now, limits));
    actions.extend(state.due(now.at, limits));
    (state, actions)
}

impl State {
    /// Returns the time of the next [`Event::Tick`], or `None` if no timer is pending.
    pub(super) fn deadline(&self, limits: &Limits) -> Option<Duration> {
        match self.phase {
            Phase::Backoff { until } => Some(until),
            Phase::Stopping { killed: true, .. } => None,
            Phase::Stopping { since, .. } if self.ignores_term => Some(since + limits.grace),
            Phase::Stopping { since, .. } => Some(since + limits.grace.min(limits.term_patience)),
            Phase::Running { .. } if self.attempt > 0 => {
                self.healthy_since.map(|since| since + limits.healthy_reset)
            }
            _ => None,
        }
    }

    fn apply(&mut self, event: Event, now: Now, limits: &Limits) -> Option<Action> {
        match (event, self.phase) {
            (Event::Want(goal), _) => {
                self.goal = Some(goal);
                self.pursue(now.at)
            }
            (Event::Adopted, Phase::Idle) | (Event::Spawned, Phase::Starting) => {
                self.started(now.at);
                self.pursue(now.at)
            }
            (Event::SpawnFailed, Phase::Starting) => {
                self.back_off(now, limits);
                self.pursue(now.at)
            }
            (Event::Excused, Phase::Running { .. }) => {
                self.excused = true;
                None
            }
            (Event::Exited, Phase::Running { .. } | Phase::Stopping { .. })
                if self.excused && self.goal == Some(Goal::Run) =>
            {
                self.healthy_since = None;
                self.phase = Phase::Stopped;
                self.pursue(now.at)
            }
            (Event::Exited, Phase::Running { .. }) => {
                self.died(now, limits);
                self.pursue(now.at)
            }
            (Event::MadeWay { .. }, Phase::Running { .. }) => {
                self.note_exit(now.at, limits);
                self.phase = Phase::Stopped;
                self.pursue(now.at)
            }
            (Event::MadeWay { on_purpose }, Phase::Stopping { .. }) => {
                (self.no_restart, self.healthy_since) = (on_purpose, None);
                self.phase = Phase::Stopped;
                self.pursue(now.at)
            }
            (Event::Replace, Phase::Running { .. }) => {
                self.replaced = true;
                self.phase = Phase::Stopping { since: now.at, killed: false };
                Some(Action::Term)
            }
            (Event::Exited, Phase::Stopping { .. }) if self.replaced && self.goal == Some(Goal::Run) => {
                self.note_exit(now.at, limits);
                self.back_off(now, limits);
                None
            }
            (Event::Exited, Phase::Stopping { .. }) => {
                self.healthy_since = None;
                self.phase = Phase::Stopped;
                self.pursue(now.at)
            }
            (Event::Healthy, Phase::Running { .. }) => {
                self.healthy_since.get_or_insert(now.at);
                None
            }
            (Event::Retry, Phase::Backoff { .. }) => {
                self.phase = Phase::Starting;
                Some(Action::Spawn)
            }
            (Event::Unhealthy, _) => {
                self.healthy_since = None;
                None
            }
            _ => None,
        }
    }

    /// Moves the phase towards the desired state.
    fn pursue(&mut self, at: Duration) -> Option<Action> {
        match (&self.goal, self.phase) {
            (Some(Goal::Run), Phase::Idle | Phase::Stopped) => {
                self.phase = Phase::Starting;
                Some(Action::Spawn)
            }
            (Some(Goal::Stop(_)), Phase::Running { .. }) => {
                self.phase = Phase::Stopping { since: at, killed: false };
                Some(Action::Term)
            }
            (Some(Goal::Stop(_)), Phase::Idle | Phase::Backoff { .. }) => {
                self.phase = Phase::Stopped;
                None
            }
            _ => None,
        }
    }

    /// Handles expired timers.
    fn due(&mut self, at: Duration, limits: &Limits) -> Option<Action> {
        match self.phase {
            Phase::Backoff { until } if at >= until => {
                self.phase = Phase::Starting;
                Some(Action::Spawn)
            }
            Phase::Stopping { since, killed: false } => {
                self.ignores_term |= at >= since + limits.term_patience.min(limits.grace);
                if at < since + limits.grace {
                    return None;
                }
                self.phase = Phase::Stopping { since, killed: true };
                Some(Action::Kill)
            }
            _ => None,
        }
    }

    fn started(&mut self, at: Duration) {
        self.restarts += u64::from(self.has_started && !self.no_restart);
        self.has_started = true;
        self.ignores_term = false;
        (self.replaced, self.excused, self.no_restart) = (false, false, false);
        self.healthy_since = None;
        self.phase = Phase::Running { since: at };
    }

    /// Handles an unexpected exit. A child that was healthy for a long time gets a minimal backoff, because the exit
    /// was probably a one-off and its streams are unavailable until it is back.
    fn died(&mut self, now: Now, limits: &Limits) {
        let was_proven = self.is_proven(now.at, limits);
        self.note_exit(now.at, limits);
        self.back_off(now, limits);
        if was_proven {
            self.phase = Phase::Backoff { until: now.at + limits.backoff_proven() };
        }
    }

    fn is_proven(&self, at: Duration, limits: &Limits) -> bool {
        self.healthy_since.is_some_and(|since| at >= since + limits.healthy_reset)
    }

    fn note_exit(&mut self, at: Duration, limits: &Limits) {
        self.healthy_since = None;
        self.exits.push_back(at);
        self.exits.retain(|exit| at - *exit <= limits.crash_window);
        self.crash_loop |= self.exits.len() >= limits.crash_exits;
    }

    fn back_off(&mut self, now: Now, limits: &Limits) {
        let wait = backoff(self.attempt, self.crash_loop, now.jitter, limits);
        self.attempt = self.attempt.saturating_add(1);
        self.phase = Phase::Backoff { until: now.at + wait };
    }

    /// Resets the failure history after a long healthy run.
    fn forgive(&mut self, at: Duration, limits: &Limits) {
        if self.is_proven(at, limits) {
            self.attempt = 0;
            self.exits.clear();
            self.crash_loop = false;
        }
    }
}

/// Returns the delay before the next start. It doubles with each failure and is jittered by a factor of 0.5 to 1.5, so
/// that the nodes of a forest do not restart in lockstep. A crash loop goes straight to the maximum, with jitter.
fn backoff(attempt: u32, crash_loop: bool, jitter: f64, limits: &Limits) -> Duration {
    let doubled = 2u32.saturating_pow(attempt);
    let base = limits.backoff_first.saturating_mul(doubled).min(limits.backoff_max);
    let base = if crash_loop { limits.backoff_max } else { base };
    base.mul_f64(0.5 + jitter.clamp(0.0, 1.0)).clamp(limits.backoff_first, limits.backoff_max)
}
