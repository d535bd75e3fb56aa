//! Timeouts of the update algorithm.

use std::time::Duration;

/// Timeouts of the update algorithm. The programs use the defaults, and tests use shorter values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryTimeouts {
    /// Maximum wait in the queue before proceeding without it.
    pub queue_wait: Duration,
    /// Time for which the queue is bypassed after a timeout.
    pub queue_bypass: Duration,
    /// Time after acquiring the lease during which the holder may commit.
    pub lease_hold: Duration,
    /// Time for which a lease or a corrupt file must stay unchanged before it counts as abandoned. Must be well above
    /// `lease_hold`.
    pub stale_after: Duration,
    /// Overall timeout of an update. Must be above `stale_after`.
    pub overall: Duration,
    /// Time for which invalid content is treated as a possible torn read.
    pub torn_read: Duration,
    /// Initial retry delay.
    pub retry_min: Duration,
    /// Maximum retry delay.
    pub retry_max: Duration,
    /// Age at which the leftover files of a dead holder are removed.
    pub leftover_ttl: Duration,
}

impl Default for RegistryTimeouts {
    fn default() -> Self {
        Self {
            queue_wait: Duration::from_secs(5),
            queue_bypass: Duration::from_secs(300),
            lease_hold: Duration::from_secs(10),
            stale_after: Duration::from_secs(60),
            overall: Duration::from_secs(120),
            torn_read: Duration::from_secs(2),
            retry_min: Duration::from_millis(10),
            retry_max: Duration::from_millis(500),
            leftover_ttl: Duration::from_secs(24 * 3600),
        }
    }
}
