//! Chooses the log level for changes in the health checks. This module does no I/O.
//!
//! Warnings may page an operator. Conditions that occur in every start, such as no leader yet or a peer that is still
//! booting, are logged at info level first and become a warning after [`PATIENCE`]. `/health` and `/events` report them
//! immediately.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_core::health::CheckName;
use forest_core::reason::Reason;

use crate::node::Finding;

/// Time within which a transient condition is expected to clear.
const PATIENCE: Duration = Duration::from_secs(20);

/// The kind of message to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Line {
    /// The check passes now.
    Passes,
    /// The check does not pass, but the condition is expected to be transient. Logged at info level.
    Quiet(Reason),
    /// The check needs an operator's attention.
    Warning(Reason),
}

/// The checks whose problem was logged at info level only, each with the time at which the problem began.
#[derive(Debug, Default)]
pub(super) struct Voice(BTreeMap<CheckName, Instant>);

impl Voice {
    /// Returns the message to log for a check whose result went from `old` to `new`, if any.
    pub(super) fn hear(
        &mut self,
        key: CheckName,
        old: &Finding,
        new: &Finding,
        now: Instant,
    ) -> Option<Line> {
        let since = self.0.get(&key).copied();
        let Some(reason) = new.reason else {
            self.0.remove(&key);
            return (old.reason.is_some() || old.status != new.status).then_some(Line::Passes);
        };
        let is_patient = new.under_way || belongs_to_a_start(reason);
        if !is_patient {
            self.0.remove(&key);
            // Also warn if the same reason was previously logged at info level only.
            let changed = (old.status, old.reason) != (new.status, new.reason);
            return (changed || since.is_some()).then_some(Line::Warning(reason));
        }
        let changed = (old.status, old.reason) != (new.status, new.reason);
        match since {
            // Successive transient reasons share one timer.
            Some(since) if now.saturating_duration_since(since) >= PATIENCE => {
                self.0.remove(&key);
                Some(Line::Warning(reason))
            }
            None if changed => {
                self.0.insert(key, now);
                Some(Line::Quiet(reason))
            }
            _ => changed.then_some(Line::Quiet(reason)),
        }
    }
}

/// Returns whether `reason` occurs in a normal node start or while a forest grows.
fn belongs_to_a_start(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::Starting
            | Reason::EngineStarting
            | Reason::EntryMissing
            | Reason::EntryDiffers
            | Reason::SecretsMissing
            | Reason::WaitsForFounder
            | Reason::EngineWaitsForRegistry
            | Reason::NotMember
            | Reason::NimsforestMending
            | Reason::NimsforestNotReady
            | Reason::WitnessDown
            | Reason::NatsUnreachable
            | Reason::NatsUnhealthy
            | Reason::NatsNoRoundTrip
            | Reason::JetstreamNoLeader
            | Reason::JetstreamNoAnswer
            | Reason::MemberNotCurrent
            | Reason::PeerUnreachable
            | Reason::PeerNoRoute
            | Reason::FirewallDiffers
            | Reason::Leaving
    )
}

#[cfg(test)]
mod tests {
    use forest_core::health::Status;

    use super::*;
    use crate::fault::Fault;
    use crate::node::Observed;

    const SECOND: Duration = Duration::from_secs(1);

    fn finding(reason: Option<Reason>) -> Finding {
        let now = Instant::now();
        match reason {
            None => Finding::pass(Observed::Nothing, "healthy", now),
            Some(reason) => Finding::of(Status::Warn, &Fault::new(reason, "unhealthy"), Observed::Nothing, now),
        }
    }

    /// Feeds in each reason once a second for the given number of seconds, and returns the logged messages.
    fn told(course: &[(Option<Reason>, u32)]) -> Vec<Line> {
        let (mut voice, mut now, mut old) = (Voice::default(), Instant::now(), finding(None));
        let mut lines = Vec::new();
        for (reason, seconds) in course {
            for _ in 0..*seconds {
                let new = finding(*reason);
                lines.extend(voice.hear(CheckName::NatsServer, &old, &new, now));
                old = new;
                now += SECOND;
            }
        }
        lines
    }

    #[test]
    fn normal_start_logs_no_warning() {
        let (unreachable, leaderless) = (Reason::NatsUnreachable, Reason::JetstreamNoLeader);
        let course = [(Some(unreachable), 5), (Some(leaderless), 10), (None, 60)];
        assert_eq!(told(&course), [Line::Quiet(unreachable), Line::Quiet(leaderless), Line::Passes]);
    }

    #[test]
    fn persistent_startup_condition_logs_one_warning() {
        let (gone, leaderless) = (Reason::PeerUnreachable, Reason::JetstreamNoLeader);
        assert_eq!(told(&[(Some(gone), 100)]), [Line::Quiet(gone), Line::Warning(gone)]);
        let chain = told(&[(Some(gone), 15), (Some(leaderless), 15)]);
        assert_eq!(chain, [Line::Quiet(gone), Line::Quiet(leaderless), Line::Warning(leaderless)]);
    }

    #[test]
    fn non_transient_fault_logs_a_warning_immediately() {
        let (refused, wait) = (Reason::ShareWrongPassword, Reason::EngineStarting);
        assert_eq!(told(&[(Some(refused), 50)]), [Line::Warning(refused)]);
        let after = told(&[(Some(wait), 2), (Some(refused), 50), (None, 2)]);
        assert_eq!(after, [Line::Quiet(wait), Line::Warning(refused), Line::Passes]);
    }
}
