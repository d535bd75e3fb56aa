//! Turns health checks into events. A fault is reported at once, a state that also occurs in normal operation only if it
//! lasts or recurs, and a recovery only if its problem was reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{HealthCheckName, ReconcileStepName};
use forest_core::output::{EventStatus, EventSubject};
use forest_host::supervisor::ChildProcessStatus;

use super::activity::ForestActivityTracker;
use super::{NodeEvent, NodeEventInputs};
use crate::node::{CheckResults, HealthCheckResult};

/// Time for which a transient state may last in a forest that is not changing. It covers a leader election.
const STEADY_REPORT_DELAY: Duration = Duration::from_secs(10);
/// Time for which a transient state may last while a change of the forest makes no progress.
const CHANGING_REPORT_DELAY: Duration = Duration::from_secs(60);
/// Number of short episodes of the same problem within [`FLAP_WINDOW`] at which it is reported.
const FLAP_EPISODES: usize = 3;
const FLAP_WINDOW: Duration = Duration::from_secs(300);
/// Time for which a problem must last to count as an episode.
const MIN_EPISODE_DURATION: Duration = Duration::from_secs(2);

/// Counts the recent short episodes of problems.
#[derive(Debug, Default)]
struct FlapDetector {
    episodes: Vec<Episode>,
}

#[derive(Debug)]
struct Episode {
    check: HealthCheckName,
    /// It names the affected peers, so the episodes of a rolling restart differ from each other.
    message: String,
    began_at: Instant,
}

impl FlapDetector {
    /// Records a problem that began at `since`. Returns whether it has recurred too often, and then counts from zero.
    fn record(&mut self, check: HealthCheckName, message: &str, since: Instant, now: Instant) -> bool {
        self.episodes.retain(|episode| now.saturating_duration_since(episode.began_at) < FLAP_WINDOW);

        let is_counted =
            self.episodes.iter().any(|episode| episode.check == check && episode.began_at == since);
        if is_counted || now.saturating_duration_since(since) < MIN_EPISODE_DURATION {
            return false;
        }
        self.episodes.push(Episode { check, message: message.to_owned(), began_at: since });

        let same =
            self.episodes.iter().filter(|episode| episode.check == check && episode.message == message);
        if same.count() < FLAP_EPISODES {
            return false;
        }
        self.episodes.retain(|episode| episode.check != check);
        true
    }
}

/// A problem that has no event yet.
struct UnreportedProblem<'a> {
    name: HealthCheckName,
    check: &'a HealthCheckResult,
    reason: Reason,
    since: Instant,
    is_new_peer_loss: bool,
}

impl UnreportedProblem<'_> {
    /// Returns the message of the problem's event, or `None` if it may still pass by itself. In a forest that is not
    /// changing, it then counts towards the `flaps`.
    fn message_if_due(
        &self,
        activity: &ForestActivityTracker,
        is_changing: bool,
        flaps: &mut FlapDetector,
        now: Instant,
    ) -> Option<String> {
        let Self { name, check, reason, since, is_new_peer_loss } = *self;
        if !may_be_normal(check, reason, activity, is_changing) {
            return Some(check.cause().to_owned());
        }
        if is_new_peer_loss {
            return Some(with_duration(check, STEADY_REPORT_DELAY));
        }

        let deadline = if is_changing {
            since.max(activity.last_progress.unwrap_or(since)) + CHANGING_REPORT_DELAY
        } else {
            since + STEADY_REPORT_DELAY
        };
        if now >= deadline {
            return Some(with_duration(check, now.saturating_duration_since(since)));
        }
        if is_changing {
            return None;
        }

        let is_flapping = flaps.record(name, &check.output, since, now);
        let minutes = FLAP_WINDOW.as_secs() / 60;
        is_flapping.then(|| format!("{} ({FLAP_EPISODES} times in {minutes} minutes)", check.cause()))
    }
}

/// The problem of one health check.
#[derive(Debug, Default)]
struct TrackedProblem {
    /// The result in the check's last event, unless that was a recovery.
    reported: Option<(HealthStatus, Reason)>,
    /// The time since which the check has had other problems than the reported one. Successive ones share this timer.
    unreported_since: Option<Instant>,
}

/// The problems of a node, and which of them have been reported.
#[derive(Debug, Default)]
pub(super) struct ProblemTracker {
    problems: BTreeMap<HealthCheckName, TrackedProblem>,
    flaps: FlapDetector,
    reported_lost_peers: BTreeSet<String>,
    /// The last crash of each server, by the name of the step that manages it.
    known_crashes: BTreeMap<&'static str, LastEngineExit>,
}

impl ProblemTracker {
    pub(super) fn observe(
        &mut self,
        inputs: &NodeEventInputs<'_>,
        checks: &CheckResults,
        activity: &ForestActivityTracker,
        now: Instant,
    ) -> Vec<NodeEvent> {
        // Each peer that stays lost gets an event, even while the forest changes, and although the check's reason stays the same.
        let lost_peers = activity.peers_lost_for(STEADY_REPORT_DELAY, now);
        let has_newly_lost_peer = !lost_peers.is_subset(&self.reported_lost_peers);
        self.reported_lost_peers = lost_peers;

        let is_changing = activity.is_changing(inputs, now);
        let mut events = Vec::new();
        for (name, check) in checks.iter() {
            let event = |message| NodeEvent {
                subject: EventSubject::Check(name),
                status: check.status.into(),
                reason: check.reason,
                message,
            };
            let problem = self.problems.entry(name).or_default();
            let Some(reason) = check.reason else {
                if std::mem::take(problem).reported.is_some() {
                    events.push(event(check.output.clone()));
                }
                continue;
            };

            let is_new_peer_loss = has_newly_lost_peer && name == HealthCheckName::PeersReachable;
            let is_known = problem.reported == Some((check.status, reason)) && !is_new_peer_loss;
            if is_known || is_explained(name, reason, inputs, activity) {
                problem.unreported_since = None;
                continue;
            }

            let since = *problem.unreported_since.get_or_insert(now);
            let unreported = UnreportedProblem { name, check, reason, since, is_new_peer_loss };
            let Some(message) = unreported.message_if_due(activity, is_changing, &mut self.flaps, now) else {
                continue;
            };

            events.push(event(message));
            *problem = TrackedProblem { reported: Some((check.status, reason)), unreported_since: None };
        }
        events
    }

    pub(super) fn observe_server(
        &mut self,
        step: ReconcileStepName,
        status: &ChildProcessStatus,
    ) -> Option<NodeEvent> {
        let (Some(crash), Some(_)) = (&status.last_crash, status.pid()) else { return None };

        let is_known = self.known_crashes.insert(step.as_str(), crash.clone()).as_ref() == Some(crash);
        let engine_problem =
            self.problems.get(&HealthCheckName::EngineProcess).and_then(|problem| problem.reported);
        let is_covered =
            step == ReconcileStepName::Engine && matches!(engine_problem, Some((HealthStatus::Fail, _)));
        if is_known || is_covered {
            return None;
        }

        let cause = match (crash.signal, crash.code) {
            (Some(signal), _) => format!(" on signal {signal}"),
            (None, Some(code)) => format!(" with code {code}"),
            (None, None) => String::new(),
        };
        let (subject, reason) = match step {
            ReconcileStepName::Witness => (EventSubject::Step(step), Reason::WitnessDown),
            ReconcileStepName::Ingress => (EventSubject::Step(step), Reason::IngressUnavailable),
            _ => (EventSubject::Check(HealthCheckName::EngineProcess), Reason::EngineExited),
        };
        Some(NodeEvent {
            subject,
            status: EventStatus::Warn,
            reason: Some(reason),
            message: format!("the process was restarted after an unexpected exit{cause}"),
        })
    }
}

fn with_duration(check: &HealthCheckResult, duration: Duration) -> String {
    format!("{} (for {} s)", check.cause(), duration.as_secs())
}

/// Returns whether a problem needs no event however long it lasts, because it was requested or follows from another.
fn is_explained(
    name: HealthCheckName,
    reason: Reason,
    inputs: &NodeEventInputs<'_>,
    activity: &ForestActivityTracker,
) -> bool {
    if inputs.is_removed {
        return activity.expects_removal
            || (name, reason) != (HealthCheckName::EngineProcess, Reason::Removed);
    }
    match reason {
        // `engine:process` reports why the engine is not running.
        Reason::NatsUnreachable | Reason::PeerNoRoute => inputs.engine_pid.is_none(),
        // An evacuation takes as long as the streams are large.
        Reason::Leaving => inputs.is_leave_advancing,
        _ => false,
    }
}

/// Returns whether the problem also occurs when nothing is wrong.
fn may_be_normal(
    check: &HealthCheckResult,
    reason: Reason,
    activity: &ForestActivityTracker,
    is_changing: bool,
) -> bool {
    match reason {
        // Without a change of the forest, something else has removed them. The repair is too quick to wait for.
        Reason::FirewallDrifted | Reason::EntryMissing => is_changing,
        // The first node of a forest that is set up by hand creates the registry.
        Reason::RegistryMissing => !activity.has_been_ready,
        _ => reason.is_transient() || (check.in_progress && reason.may_await_setup()),
    }
}
