//! Timeouts of the update algorithm.

use std::time::Duration;

/// Timeouts of the registry's update algorithm. The programs use the defaults, and tests use shorter values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryTimeouts {
    /// Maximum wait in the queue for the registry lease before proceeding without it.
    pub queue_wait: Duration,
    /// Time for which the queue for the registry lease is bypassed after a timeout.
    pub queue_bypass: Duration,
    /// Time after acquiring the registry lease during which the holder may commit.
    pub lease_hold: Duration,
    /// Time for which a registry lease or a corrupt file must stay unchanged before it counts as abandoned. Must be
    /// well above `lease_hold`.
    pub stale_after: Duration,
    /// Overall timeout of a registry update. Must be above `stale_after`.
    pub overall: Duration,
    /// Time for which an invalid registry file is treated as a possible torn read.
    pub torn_read: Duration,
    /// Initial retry delay of a registry update.
    pub retry_min: Duration,
    /// Maximum retry delay of a registry update.
    pub retry_max: Duration,
    /// Age at which the leftover files of a dead holder of the registry lease are removed.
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
