//! Chooses the log level for changes in the health checks. This module does no I/O.
//!
//! Warnings may page an operator. Conditions that occur in every start, such as no leader yet or a peer that is still
//! booting, are logged at info level first and become a warning after [`WARNING_DELAY`]. `/health` and `/events` report
//! them immediately.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_core::health::HealthCheckName;
use forest_core::reason::Reason;

use crate::node::HealthCheckResult;

/// Time within which a transient health check problem is expected to clear, after which a warning is logged.
const WARNING_DELAY: Duration = Duration::from_secs(20);

/// The kind of message to log when a health check's result changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealthChangeLogAction {
    /// The health check passes again.
    Recovered,
    /// The health check does not pass, but the condition is expected to be transient. Logged at info level.
    Info(Reason),
    /// The health check needs an operator's attention.
    Warning(Reason),
}

/// The health checks whose problem was logged at info level only, each with the time at which the problem began.
#[derive(Debug, Default)]
pub(super) struct HealthChangeLogPolicy(BTreeMap<HealthCheckName, Instant>);

impl HealthChangeLogPolicy {
    /// Returns the message to log for a health check whose result went from `old` to `new`, if any.
    pub(super) fn decide(
        &mut self,
        key: HealthCheckName,
        old: &HealthCheckResult,
        new: &HealthCheckResult,
        now: Instant,
    ) -> Option<HealthChangeLogAction> {
        let since = self.0.get(&key).copied();
        let Some(reason) = new.reason else {
            self.0.remove(&key);
            return (old.reason.is_some() || old.status != new.status)
                .then_some(HealthChangeLogAction::Recovered);
        };
        let is_transient = new.in_progress || is_expected_during_startup(reason);
        if !is_transient {
            self.0.remove(&key);
            // Also warn if the same reason was previously logged at info level only.
            let changed = (old.status, old.reason) != (new.status, new.reason);
            return (changed || since.is_some()).then_some(HealthChangeLogAction::Warning(reason));
        }
        let changed = (old.status, old.reason) != (new.status, new.reason);
        match since {
            // Successive transient reasons share one timer.
            Some(since) if now.saturating_duration_since(since) >= WARNING_DELAY => {
                self.0.remove(&key);
                Some(HealthChangeLogAction::Warning(reason))
            }
            None if changed => {
                self.0.insert(key, now);
                Some(HealthChangeLogAction::Info(reason))
            }
            _ => changed.then_some(HealthChangeLogAction::Info(reason)),
        }
    }
}

/// Returns whether `reason` occurs in a normal node start or while a forest grows.
fn is_expected_during_startup(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Starting
            | Reason::EngineStarting
            | Reason::EntryMissing
            | Reason::EntryDrifted
            | Reason::SecretsMissing
            | Reason::WaitsForFounder
            | Reason::EngineWaitsForRegistry
            | Reason::NotMember
            | Reason::NimsforestPreparingStore
            | Reason::NimsforestNotReady
            | Reason::WitnessDown
            | Reason::NatsUnreachable
            | Reason::NatsUnhealthy
            | Reason::NatsNoRoundTrip
            | Reason::JetstreamNoLeader
            | Reason::JetstreamApiUnreachable
            | Reason::MemberNotCurrent
            | Reason::PeerUnreachable
            | Reason::PeerNoRoute
            | Reason::FirewallDrifted
            | Reason::Leaving
    )
}

#[cfg(test)]
mod tests {
    use forest_core::health::HealthStatus;

    use super::*;
    use crate::fault::Fault;
    use crate::node::HealthCheckMeasurement;

    const SECOND: Duration = Duration::from_secs(1);

    fn check_result(reason: Option<Reason>) -> HealthCheckResult {
        let now = Instant::now();
        match reason {
            None => HealthCheckResult::pass(HealthCheckMeasurement::Absent, "healthy", now),
            Some(reason) => HealthCheckResult::from_fault(
                HealthStatus::Warn,
                &Fault::new(reason, "unhealthy"),
                HealthCheckMeasurement::Absent,
                now,
            ),
        }
    }

    /// Feeds in each health check reason once a second for the given number of seconds, and returns the logged
    /// messages.
    fn logged_actions(timeline: &[(Option<Reason>, u32)]) -> Vec<HealthChangeLogAction> {
        let mut policy = HealthChangeLogPolicy::default();
        let mut now = Instant::now();
        let mut old = check_result(None);
        let mut actions = Vec::new();
        for (reason, seconds) in timeline {
            for _ in 0..*seconds {
                let new = check_result(*reason);
                actions.extend(policy.decide(HealthCheckName::NatsServer, &old, &new, now));
                old = new;
                now += SECOND;
            }
        }
        actions
    }

    #[test]
    fn transient_health_failures_during_a_normal_startup_log_no_warning() {
        let unreachable = Reason::NatsUnreachable;
        let leaderless = Reason::JetstreamNoLeader;
        let timeline = [(Some(unreachable), 5), (Some(leaderless), 10), (None, 60)];
        assert_eq!(
            logged_actions(&timeline),
            [
                HealthChangeLogAction::Info(unreachable),
                HealthChangeLogAction::Info(leaderless),
                HealthChangeLogAction::Recovered
            ]
        );
    }

    #[test]
    fn health_failure_that_is_normal_at_startup_logs_one_warning_if_it_persists() {
        let unreachable = Reason::PeerUnreachable;
        let leaderless = Reason::JetstreamNoLeader;
        assert_eq!(
            logged_actions(&[(Some(unreachable), 100)]),
            [HealthChangeLogAction::Info(unreachable), HealthChangeLogAction::Warning(unreachable)]
        );
        let chain = logged_actions(&[(Some(unreachable), 15), (Some(leaderless), 15)]);
        assert_eq!(
            chain,
            [
                HealthChangeLogAction::Info(unreachable),
                HealthChangeLogAction::Info(leaderless),
                HealthChangeLogAction::Warning(leaderless)
            ]
        );
    }

    #[test]
    fn non_transient_health_failure_logs_a_warning_immediately() {
        let refused = Reason::ShareWrongPassword;
        let starting = Reason::EngineStarting;
        assert_eq!(logged_actions(&[(Some(refused), 50)]), [HealthChangeLogAction::Warning(refused)]);
        let after = logged_actions(&[(Some(starting), 2), (Some(refused), 50), (None, 2)]);
        assert_eq!(
            after,
            [
                HealthChangeLogAction::Info(starting),
                HealthChangeLogAction::Warning(refused),
                HealthChangeLogAction::Recovered
            ]
        );
    }
}
