//! Behaviour that differs between supported nats-server versions.

use forest_basics::version::{MIN_SUPPORTED_VERSION, NatsVersion};
use forest_core::streams::StreamInventory;

/// First nats-server version in which a restarted server does not acknowledge messages that are then lost.
const FIRST_RESTART_SAFE_VERSION: NatsVersion = NatsVersion::new(2, 15, 0);

/// Returns whether a server of this version must catch up with its peers before it accepts clients.
/// See `membership::client_gate` in the agent.
pub fn needs_client_gate(version: NatsVersion) -> bool {
    (MIN_SUPPORTED_VERSION..FIRST_RESTART_SAFE_VERSION).contains(&version)
}

/// Returns whether a server of this version treats a restored stream as a new one, so that a stream that sources from
/// it reads all of it again.
pub fn restarts_sourcing_after_restore(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 15, 0)
}

/// Returns whether a server with this JetStream API level can keep counting a former replica as a voter, which only
/// `/raftz` shows. See `findings/nats-server-counts-a-removed-replica-as-a-voter.sh`.
#[must_use]
pub fn keeps_stale_voters(api_level: u32) -> bool {
    api_level < ReplicaProtocol::FIRST_MIGRATING_API_LEVEL
}

/// The reason for refusing a change of replicas under [`ReplicaProtocol::Mixed`].
pub(crate) const MIXED_VERSIONS_OBSTACLE: &str =
    "only some servers run nats-server 2.15 or newer; finish the upgrade with `morpheus upgrade FOREST`";

/// The way in which the servers of a cluster change the replicas of a stream. The mover's planner documents each
/// consequence next to the rule that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaProtocol {
    /// Before 2.15, the meta leader replaces a replica set at once, without regard for what the new replicas hold.
    Reassigning,
    /// Since 2.15, a group's leader migrates it, and consumers move with their state. Peers can be evacuated.
    Migrating,
    /// Both kinds run, as during an upgrade. With a meta leader of the older kind, they can scale from or to one replica.
    Mixed,
}

impl ReplicaProtocol {
    /// The JetStream API level of 2.15. It is 3 in 2.12.8 and 4 in 2.14 (`JSApiLevel` in the server's source).
    const FIRST_MIGRATING_API_LEVEL: u32 = 5;

    /// Returns the protocol of the servers that responded for `inventory`.
    #[must_use]
    pub fn of(inventory: &StreamInventory) -> Self {
        let migrates = |level| level >= Some(Self::FIRST_MIGRATING_API_LEVEL);
        match (migrates(inventory.api_level), migrates(inventory.highest_api_level)) {
            (true, _) => Self::Migrating,
            (false, true) => Self::Mixed,
            (false, false) => Self::Reassigning,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_servers_before_2_15_need_clients_kept_out_until_caught_up_after_a_restart() {
        let needs = |text: &str| needs_client_gate(text.parse().unwrap());
        assert!(["2.12.0", "2.12.8", "2.14.6"].into_iter().all(needs));
        assert!(!["2.15.1", "3.0.0"].into_iter().any(needs));
    }
}
