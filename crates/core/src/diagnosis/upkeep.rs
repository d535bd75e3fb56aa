//! Finds the problems that show only when the nodes are compared: backups, monitoring, clocks, versions and the root CA.

use std::collections::BTreeSet;

use forest_basics::binary::EngineKind;
use forest_basics::clock_skew::ClockSkew;
use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_basics::time::{format_duration, round_to_seconds};
use forest_basics::version::NatsVersion;
use jiff::SignedDuration;

use super::{ForestState, Problem, ProblemSubject, RemedyAction};
use crate::health::{BackupHealthReport, HealthCheckName, HealthReport, ScheduledVerificationReport};

/// Tolerated lag of a node's clock in seconds. It is measured by the timestamps of the health checks, which are always
/// slightly old.
const MAX_CLOCK_BEHIND_SECS: i64 = 60;

pub(super) fn find(state: &ForestState<'_>) -> Vec<Problem> {
    let backup = BackupHealthReport::combine(state.reports());
    let usual = |subject, reason, message: Option<String>, effect| {
        Some(state.problem(subject, reason, &message?, effect))
    };

    let lost = backup
        .as_ref()
        .and_then(|backup| Some(format!("the backup of {} has disappeared", backup.lost.as_ref()?)));
    let undelivered = state.reports().find_map(|report| {
        Some(format!("{}: {}", report.node_id, report.notifications.as_ref()?.last_error.as_ref()?))
    });
    let unverified = ScheduledVerificationReport::newest(state.reports())
        .and_then(ScheduledVerificationReport::describe_error);

    let problems = [
        backup.as_ref().and_then(|backup| find_failing_backups(state, backup)),
        usual(ProblemSubject::Backups, Reason::BackupLost, lost, Problem::BACKUP_EFFECT),
        usual(
            ProblemSubject::Forest,
            Reason::NotificationFailed,
            undelivered,
            "other problems may go unnoticed",
        ),
        usual(
            ProblemSubject::Forest,
            Reason::ScheduledVerificationFailed,
            unverified,
            "replicas that differ may go unnoticed",
        ),
        find_skew(
            state,
            "versions of forest-agent",
            "run `morpheus upgrade FOREST --bundled-agent`",
            |report| report.release_id.clone(),
        ),
        find_engine_skew(state),
        find_early_root(state),
    ];
    problems.into_iter().flatten().collect()
}

fn find_failing_backups(state: &ForestState<'_>, backup: &BackupHealthReport) -> Option<Problem> {
    let create = state.run(RemedyAction::CreateBackup);
    let (reason, message, remedy) = match &backup.last_error {
        Some(error) => {
            let reason = error.reason.known().unwrap_or(Reason::BackupStorage);
            // A node withholds the message from callers that it does not trust.
            let cause = if error.message.is_empty() { reason.code() } else { &error.message };
            let remedy = match reason {
                Reason::BackupTargetFull | Reason::BackupDenied | Reason::BackupStorage => {
                    let advice = sanitize::line(error.next.as_deref().unwrap_or(reason.remedy()));
                    create.after(&state.instruct(&advice).next)
                }
                _ => create,
            };
            (reason, format!("scheduled backups fail: {cause}"), remedy)
        }
        None if backup.overdue => {
            let message =
                format!("a backup is due every {}, but is overdue", format_duration(backup.interval_seconds));
            (Reason::BackupOverdue, message, create)
        }
        None => return None,
    };

    let late = backup
        .last_good_age_seconds
        .and_then(|age| age.checked_sub(backup.interval_seconds)?.try_into().ok());
    let effect = format!("{}, because {}", Problem::BACKUP_EFFECT, backup.describe_age());
    Some(Problem {
        since: late
            .and_then(|late| state.now.checked_sub(SignedDuration::from_secs(late)).ok())
            .map(round_to_seconds),
        ..Problem::new(ProblemSubject::Backups, reason, &message, &effect, remedy)
    })
}

/// Reports the nodes whose clocks differ from the observer's. If all nodes agree with each other, it blames the observer.
pub(super) fn find_clock_skew(state: &ForestState<'_>) -> Vec<Problem> {
    let measure = |report: &HealthReport| {
        let latest = report.checks.iter().into_iter().map(|(_, check)| check.time.as_str()).max()?;
        let skew = ClockSkew::between(latest.parse().ok()?, state.now)?;
        // The checks of an agent that is stuck are old by its own clock too.
        let is_stale = report.checks[HealthCheckName::EngineProcess].has_reason(Reason::Stale);
        if is_stale || (-MAX_CLOCK_BEHIND_SECS..0).contains(&skew.0.as_secs()) {
            return None;
        }
        Some((report.node_id.to_string(), skew))
    };
    let (nodes, skews): (Vec<_>, Vec<_>) = state.reports().filter_map(measure).unzip();
    let Some(&skew) = skews.first() else { return Vec::new() };

    let observer = state.observer;
    let is_observer_wrong = skews.len() > 1
        && skews.len() == state.reports().filter(|report| report.node_id.as_str() != observer).count()
        && skews.iter().all(|other| (other.0 - skew.0).as_secs().abs() <= MAX_CLOCK_BEHIND_SECS);
    let (nodes, message) = if is_observer_wrong {
        (Vec::new(), format!("{observer}'s clock is {} the clocks of all nodes", ClockSkew(-skew.0)))
    } else {
        (nodes, format!("the clock is {skew} {observer}'s"))
    };

    let breaks_tls = state
        .reports()
        .any(|report| report.checks[HealthCheckName::PeersReachable].has_reason(Reason::ClockSkew));
    let effect = if breaks_tls {
        "the nodes reject each other's TLS certificates, and messages can expire early or late"
    } else {
        "messages can expire early or late, and TLS certificates may be rejected"
    };

    let problem =
        Problem { nodes, ..state.problem(ProblemSubject::NodeCheck, Reason::ClockSkew, &message, effect) };
    vec![if breaks_tls { problem.failing() } else { problem }]
}

fn find_engine_skew(state: &ForestState<'_>) -> Option<Problem> {
    let next = "set engine.kind and engine.binary in agent.yaml on each node that runs the wrong engine";
    if let Some(problem) = find_skew(state, "engines", next, |report| Some(report.engine.kind.clone())) {
        return Some(problem);
    }
    let version = |report: &HealthReport| report.engine.version.as_ref()?.parse::<NatsVersion>().ok();
    if state.reports().any(|report| report.engine.kind == EngineKind::Nimsforest.as_str()) {
        let next = "run `morpheus upgrade FOREST --engine-binary FILE` with the NimsForest that all nodes should run";
        return find_skew(state, "minor versions of nats-server", next, |report| {
            Some(version(report)?.minor())
        });
    }
    let newest_version = state.reports().filter_map(version).max()?;
    let next = format!("run `morpheus upgrade FOREST --engine-version {newest_version}`");
    find_skew(state, "versions of nats-server", &next, |report| report.engine.version.clone())
}

/// Returns a problem if the nodes report different values. `subject` is the plural name of those values.
fn find_skew(
    state: &ForestState<'_>,
    subject: &str,
    next: &str,
    value: impl Fn(&HealthReport) -> Option<String>,
) -> Option<Problem> {
    let values = Vec::from_iter(state.reports().filter_map(value).collect::<BTreeSet<_>>());
    if values.len() <= 1 {
        return None;
    }

    let message = format!("the nodes run different {subject}: {}", values.join(", "));
    let effect = "features of the newer version may work on only some nodes";
    Some(Problem::new(ProblemSubject::Forest, Reason::VersionSkew, &message, effect, state.instruct(next)))
}

/// Reports the members that present the prepared root, because they joined after the key of the current one was lost.
fn find_early_root(state: &ForestState<'_>) -> Option<Problem> {
    let document = state.document.filter(|document| document.is_ca_used_by_clients())?;
    let uses_next_root =
        |node: &&_| document.intermediate_of(node).is_some_and(|(_, root)| *root != document.root);
    let nodes: Vec<_> = document.admitted_nodes().filter(uses_next_root).map(ToString::to_string).collect();
    if nodes.is_empty() {
        return None;
    }

    let message = "the node already uses the prepared root CA";
    let effect = "clients without the new ca.pem reject the node";
    Some(Problem {
        nodes,
        ..state.problem(ProblemSubject::Forest, Reason::RotationUnfinished, message, effect)
    })
}
