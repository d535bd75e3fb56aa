//! Says when a stream that may just have been restored can be deleted. Until then, a cluster would put its consumers on the
//! next stream of that name (`findings/nats-server-puts-restored-consumers-on-the-next-stream-of-that-name.sh`).

use std::time::Duration;

use forest_core::nats::monitor::StreamConfig;
use forest_core::streams::InventoryStream;
use jiff::Timestamp;

use crate::snapshot::restore_marker::is_being_restored;

/// Time after a restore in which the server may propose the stream's consumers again.
pub(super) const PROPOSAL_PERIOD: Duration = Duration::from_millis(5500);

/// Returns the time for which the server may still propose consumers of `stream`, which has `config`.
///
/// Our snapshots carry no creation times, so a restored consumer is as old as the end of its restore.
pub(super) fn remaining_period(
    stream: Option<&InventoryStream>,
    config: Option<&StreamConfig>,
    now: Timestamp,
) -> Duration {
    // The consumers of an unfinished stream may not be listed yet.
    let Some(stream) = stream.filter(|_| !config.is_some_and(is_being_restored)) else {
        return PROPOSAL_PERIOD;
    };

    let creation_times = stream.consumers.iter().map(|consumer| consumer.replication.created.unwrap_or(now));
    creation_times.max().map_or(Duration::ZERO, |created| period_after(created, now))
}

/// Returns the rest of the period that began at `created`. A server whose clock is ahead does not prolong it.
fn period_after(created: Timestamp, now: Timestamp) -> Duration {
    PROPOSAL_PERIOD.saturating_sub(now.duration_since(created).try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_young_consumer_delays_the_deletion_of_its_stream() {
        let at = |second| Timestamp::from_second(second).unwrap();

        for (created, millis) in [(900, 0), (996, 1500), (2000, 5500)] {
            assert_eq!(period_after(at(created), at(1000)), Duration::from_millis(millis));
        }
    }
}
