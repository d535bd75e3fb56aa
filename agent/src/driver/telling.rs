//! Remembers the most specific cause of a crash loop, because later exits may be less informative or mere consequences
//! of it. This module does no I/O.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use crate::fault::Fault;

/// Time for which a cause stays valid without another exit. It exceeds the delay between restarts in a crash loop.
const HOLDS: Duration = Duration::from_secs(180);

/// The most recent specific cause of an exit, and when it last applied.
#[derive(Debug, Default)]
pub(super) struct Telling(Option<(Fault, Instant)>);

impl Telling {
    /// Returns the fault to report for an exit that was diagnosed as `fault`. In a crash loop, a recent
    /// specific cause replaces a generic one.
    pub(super) fn heed(&mut self, fault: Fault, looped: bool, now: Instant) -> Fault {
        let is_general = matches!(
            fault.reason,
            Reason::EngineExited
                | Reason::EngineCrashLoop
                | Reason::EngineIgnoresTerm
                | Reason::NimsforestNoRoute
        );
        if !is_general {
            self.0 = Some((fault.clone(), now));
            return fault;
        }
        let holds = |(_, heard): &&mut (Fault, Instant)| now.saturating_duration_since(*heard) < HOLDS;
        match self.0.as_mut().filter(holds).filter(|_| looped) {
            Some((telling, heard)) => {
                *heard = now;
                telling.clone()
            }
            None => fault,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generic_exit_does_not_replace_a_specific_cause_in_a_crash_loop() {
        let (mut telling, now) = (Telling::default(), Instant::now());
        let (queue, killed) = (Reason::NimsforestWorkQueue, Reason::EngineExited);
        let mut heed = |reason, looped, seconds| {
            telling.heed(Fault::new(reason, ""), looped, now + Duration::from_secs(seconds)).reason
        };
        assert_eq!(heed(killed, true, 0), killed);
        assert_eq!(heed(queue, false, 1), queue);
        assert_eq!(heed(killed, false, 2), killed, "not in a crash loop yet");
        assert_eq!([heed(killed, true, 100), heed(killed, true, 250)], [queue; 2]);
        assert_eq!(heed(Reason::EngineStore, true, 260), Reason::EngineStore);
        assert_eq!(heed(killed, true, 1000), killed, "the specific cause has expired");
    }
}
