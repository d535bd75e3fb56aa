//! Keeps the failover controller from repeating the transfer of a stream's leadership so soon that it can never succeed.
//! This module does no I/O.
//!
//! A replica that must copy messages from the leader ignores a transfer, and cannot win the election that follows. It asks
//! for the copy every five seconds, and a new leader reports it as current until such a request arrives (`processSnapshot`
//! and `checkClusterInfo` in nats-server 2.12.8). A leader that steps down as soon as it is elected misses every request.

use std::time::Duration;

use super::plan::{FailoverWaitReason, NimsforestFailoverAction, RaftGroupId};

/// Time for which a leader stays after a failed transfer. It exceeds the interval between two requests for a copy.
const FAILED_TRANSFER_PAUSE: Duration = Duration::from_secs(7);

/// Remembers the last step-down of a stream's leader, until the plan moves on to another action.
#[derive(Debug, Default)]
pub(super) struct StreamTransferPacer {
    last_step_down: Option<StepDown>,
}

#[derive(Debug)]
struct StepDown {
    stream: String,
    /// Time at which the plan first asked for the transfer again, which it does once the stream has a leader.
    failed_at: Option<Duration>,
}

impl StreamTransferPacer {
    /// Notes that the leader of `stream` has agreed to step down.
    pub(super) fn note_step_down(&mut self, stream: &str) {
        self.last_step_down = Some(StepDown { stream: stream.to_owned(), failed_at: None });
    }

    /// Turns `action` into a wait if it repeats a transfer that has just failed. `now` is the time since boot.
    pub(super) fn defer_repeated_transfer(
        &mut self,
        action: NimsforestFailoverAction,
        now: Duration,
    ) -> NimsforestFailoverAction {
        let Some(step_down) = &mut self.last_step_down else { return action };

        match &action {
            NimsforestFailoverAction::TransferLeader(RaftGroupId::Stream(stream), _)
                if *stream == step_down.stream =>
            {
                let failed_at = *step_down.failed_at.get_or_insert(now);
                if now.saturating_sub(failed_at) < FAILED_TRANSFER_PAUSE {
                    return NimsforestFailoverAction::Wait(FailoverWaitReason::StreamUnsettled(
                        stream.clone(),
                    ));
                }
            }
            // The plan waits during the election.
            NimsforestFailoverAction::Wait(_) => {}
            _ => self.last_step_down = None,
        }
        action
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nimsforest::streams::{HUMUS, SOIL};

    fn transfer(stream: &str) -> NimsforestFailoverAction {
        NimsforestFailoverAction::TransferLeader(RaftGroupId::Stream(stream.to_owned()), "n2".to_owned())
    }

    #[test]
    fn failed_transfer_is_repeated_only_after_a_pause_that_begins_with_the_new_leader() {
        let wait = NimsforestFailoverAction::Wait(FailoverWaitReason::StreamUnsettled(SOIL.to_owned()));
        let mut pacer = StreamTransferPacer::default();

        for start in [0, 20].map(Duration::from_secs) {
            pacer.note_step_down(SOIL);
            let elected_at = start + Duration::from_secs(9);

            assert_eq!(pacer.defer_repeated_transfer(wait.clone(), start), wait);
            assert_eq!(pacer.defer_repeated_transfer(transfer(SOIL), elected_at), wait);
            assert_eq!(
                pacer.defer_repeated_transfer(transfer(SOIL), elected_at + Duration::from_secs(6)),
                wait
            );
            assert_eq!(
                pacer.defer_repeated_transfer(transfer(SOIL), elected_at + FAILED_TRANSFER_PAUSE),
                transfer(SOIL)
            );
        }
    }

    #[test]
    fn successful_transfer_delays_no_later_one() {
        for next_action in [transfer(HUMUS), NimsforestFailoverAction::Start] {
            let mut pacer = StreamTransferPacer::default();
            pacer.note_step_down(SOIL);

            assert_eq!(pacer.defer_repeated_transfer(next_action.clone(), Duration::ZERO), next_action);
            assert_eq!(pacer.defer_repeated_transfer(transfer(SOIL), Duration::ZERO), transfer(SOIL));
        }
    }
}
