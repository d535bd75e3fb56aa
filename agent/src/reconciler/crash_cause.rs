//! Remembers the most specific cause of a crash loop, because later exits may be less informative or mere consequences
//! of it. This module does no I/O.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

/// Time for which the diagnosed cause of an engine crash stays valid without another exit. It exceeds the delay between
/// restarts in a crash loop.
const CAUSE_TTL: Duration = Duration::from_secs(180);

/// The most recent specific cause of an engine exit, and when it last applied.
#[derive(Debug, Default)]
pub(super) struct LastEngineCrashCause(Option<(Fault, Instant)>);

impl LastEngineCrashCause {
    /// Returns the fault to report for an engine exit that was diagnosed as `fault`. In a crash loop, a recent specific
    /// cause replaces a generic one.
    pub(super) fn resolve(&mut self, fault: Fault, is_crash_loop: bool, now: Instant) -> Fault {
        let is_generic = matches!(
            fault.reason,
            Reason::EngineExited
                | Reason::EngineCrashLoop
                | Reason::EngineIgnoresTerm
                | Reason::NimsforestNoRoute
        );
        if !is_generic {
            self.0 = Some((fault.clone(), now));
            return fault;
        }

        if is_crash_loop
            && let Some((cause, last_applied)) = &mut self.0
            && now.saturating_duration_since(*last_applied) < CAUSE_TTL
        {
            *last_applied = now;
            return cause.clone();
        }
        fault
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_keeps_reporting_its_specific_cause_after_a_later_generic_process_exit() {
        let mut cause = LastEngineCrashCause::default();
        let now = Instant::now();
        let queue = Reason::NimsforestWorkQueue;
        let killed = Reason::EngineExited;
        let mut resolve = |reason, is_crash_loop, seconds| {
            cause.resolve(Fault::new(reason, ""), is_crash_loop, now + Duration::from_secs(seconds)).reason
        };
        assert_eq!(resolve(killed, true, 0), killed);
        assert_eq!(resolve(queue, false, 1), queue);
        assert_eq!(resolve(killed, false, 2), killed, "not in a crash loop yet");
        assert_eq!([resolve(killed, true, 100), resolve(killed, true, 250)], [queue; 2]);
        assert_eq!(resolve(Reason::EngineStore, true, 260), Reason::EngineStore);
        assert_eq!(resolve(killed, true, 1000), killed, "the specific cause has expired");
    }
}
