//! Behaviour that differs between supported nats-server versions.

use forest_basics::version::NatsVersion;

/// Returns whether a server of this version accepts higher store limits in a reload (`jetStreamLimitsOption` in its
/// `reload.go`). No version accepts lower ones.
#[must_use]
pub fn reloads_higher_store_limits(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 12, 7)
}

/// The JetStream API level of 2.14 (`JSApiLevel` in the server's source).
const API_LEVEL_OF_2_14: u32 = 4;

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
