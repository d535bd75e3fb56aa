//! Behaviour that differs between supported nats-server versions.
//!
//! Code that depends on a version asks one of these questions, and compares no version itself. The workaround stays beside
//! its subject. A question takes the JetStream API level if its caller has only `/jsz`, which reports no version.

use forest_basics::version::{MIN_SUPPORTED_VERSION, NatsVersion, UPGRADE_STEPS};

const VERSION_2_15: NatsVersion = NatsVersion::new(2, 15, 0);

/// The JetStream API levels of 2.14 and 2.15 (`JSApiLevel` in the server's source).
const API_LEVEL_OF_2_14: u32 = 4;
const API_LEVEL_OF_2_15: u32 = 5;

/// Returns whether a server of this version accepts higher store limits in a reload (`jetStreamLimitsOption` in its
/// `reload.go`). No version accepts lower ones.
#[must_use]
pub fn reloads_higher_store_limits(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 12, 7)
}

/// Returns whether a server of this version finds the leader of a consumer only by its durable name when it changes the
/// consumer's replica count. See `findings/nats-server-scales-a-consumer-without-its-leader.sh`.
#[must_use]
pub fn needs_durable_name_to_scale(version: NatsVersion) -> bool {
    version < NatsVersion::new(2, 12, 5)
}

/// Returns whether a restarted server of this version can acknowledge messages that are then lost, so that it must catch up
/// with its peers before it accepts clients. See `findings/nats-server-acknowledges-for-a-stream-it-lost.sh`.
#[must_use]
pub fn needs_client_gate(version: NatsVersion) -> bool {
    (MIN_SUPPORTED_VERSION..VERSION_2_15).contains(&version)
}

/// Returns whether a server of this version can lose data in ways that 2.15 does not, so that an operator must ask for it.
/// docs/reference/limits.md lists them.
#[must_use]
pub fn has_known_data_losses(version: NatsVersion) -> bool {
    version < VERSION_2_15
}

/// Returns the release to install next if a server of this version lacks fixes for lost messages or consumers, which
/// docs/reference/limits.md lists. The way from 2.14 leads through its last patches, because a server before 2.14.7 mishandles
/// the replica changes of 2.15.
#[must_use]
pub fn next_upgrade_against_data_loss(version: NatsVersion) -> Option<NatsVersion> {
    UPGRADE_STEPS.into_iter().find(|step| *step > version)
}

/// Returns whether a server of this version omits `leafnode_urls` from its greeting if it has `no_advertise`. A leaf node before
/// 2.15 then hangs up with "wrong port" (fixed by commit 325099d41 of nats-server).
#[must_use]
pub fn must_advertise_to_old_leaf_nodes(version: NatsVersion) -> bool {
    (VERSION_2_15..NatsVersion::new(2, 15, 4)).contains(&version)
}

/// Returns whether a server of this version refuses a configuration with an nkey of small order, such as that of 32 zero bytes
/// (nkeys 0.5).
#[must_use]
pub fn refuses_small_order_nkeys(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 15, 4)
}

/// Returns whether a server of this version treats a restored stream as a new one, so that a stream that sources from
/// it reads all of it again.
#[must_use]
pub fn restarts_sourcing_after_restore(version: NatsVersion) -> bool {
    version >= VERSION_2_15
}

/// Returns whether a server of this version writes a snapshot as an archive of messages, and not as its store's files.
#[must_use]
pub fn writes_snapshot_archives(version: NatsVersion) -> bool {
    version >= VERSION_2_15
}

/// Returns whether a server of this version has `$JS.API.META.RESCUE`. See
/// `findings/nats-server-accepts-a-rescue-that-it-cannot-finish.sh` for its limits.
#[must_use]
pub fn rescues_meta_group(version: NatsVersion) -> bool {
    version >= VERSION_2_15
}

/// Returns whether a clustered server with this JetStream API level deletes the failed jobs of a work queue when a
/// consumer gets a new leader or its server starts. See `findings/nats-server-deletes-failed-jobs-at-a-leader-change.sh`.
#[must_use]
pub fn deletes_failed_jobs(api_level: u32) -> bool {
    api_level < API_LEVEL_OF_2_14
}

/// Returns whether a server with this JetStream API level can reset a consumer to a sequence.
#[must_use]
pub fn resets_consumers(api_level: u32) -> bool {
    api_level >= API_LEVEL_OF_2_14
}

/// Returns whether a server with this JetStream API level can keep counting a former replica as a voter, which only
/// `/raftz` shows. See `findings/nats-server-counts-a-removed-replica-as-a-voter.sh`.
#[must_use]
pub fn keeps_stale_voters(api_level: u32) -> bool {
    api_level < API_LEVEL_OF_2_15
}

/// Returns whether a peer-remove by a server with this JetStream API level keeps a consumer without a durable name that has
/// a replica elsewhere.
#[must_use]
pub fn keeps_consumers_in_peer_remove(api_level: u32) -> bool {
    api_level >= API_LEVEL_OF_2_15
}

/// Returns whether a server with this JetStream API level is known to report the `seq` of a source, unless that is 0.
#[must_use]
pub fn reports_source_sequences(api_level: u32) -> bool {
    api_level >= API_LEVEL_OF_2_15
}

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
    /// Returns the protocol of servers with JetStream API levels from `lowest` to `highest`. Both are `None` if no server
    /// has responded.
    #[must_use]
    pub fn of_api_levels(lowest: Option<u32>, highest: Option<u32>) -> Self {
        let migrates = |level| level >= Some(API_LEVEL_OF_2_15);
        match (migrates(lowest), migrates(highest)) {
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
