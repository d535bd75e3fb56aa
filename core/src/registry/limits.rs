//! Timeouts of the update algorithm.

use std::time::Duration;

/// Timeouts of the update algorithm. The programs use the defaults, and tests use shorter values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum wait in the queue before proceeding without it.
    pub queue_wait: Duration,
    /// Time for which the queue is bypassed after a timeout.
    pub queue_out: Duration,
    /// Time after acquiring the lease during which the holder may commit.
    pub hold: Duration,
    /// Time for which a lease or a corrupt file must stay unchanged before it counts as abandoned. Must be well above
    /// `lease_hold`.
    pub stale: Duration,
    /// Overall timeout of an update. Must be above `stale_after`.
    pub give_up: Duration,
    /// Time for which invalid content is treated as a possible torn read.
    pub torn: Duration,
    /// Initial retry delay.
    pub retry_min: Duration,
    /// Maximum retry delay.
    pub retry_max: Duration,
    /// Age at which the leftover files of a dead holder are removed.
    pub stranded: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queue_wait: Duration::from_secs(5),
            queue_out: Duration::from_secs(300),
            hold: Duration::from_secs(10),
            stale: Duration::from_secs(60),
            give_up: Duration::from_secs(120),
            torn: Duration::from_secs(2),
            retry_min: Duration::from_millis(10),
            retry_max: Duration::from_millis(500),
            stranded: Duration::from_secs(24 * 3600),
        }
    }
}
