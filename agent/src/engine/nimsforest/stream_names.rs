//! Names of the JetStream streams that a NimsForest forest depends on.

pub use forest_core::streams::RIVER;

/// Name of the JetStream stream that stores NimsForest's leader lease.
pub const LEASE_STREAM: &str = "FOREST_AGENTS";
/// The stream that NimsForest's `decomposer` consumer reads.
pub const HUMUS: &str = "HUMUS";
/// The key-value bucket that holds NimsForest's state.
pub const SOIL: &str = "KV_SOIL";
/// The streams whose replicas only the holder of NimsForest's leader lease may move.
pub const HOLDER_MANAGED_STREAMS: [&str; 4] = [LEASE_STREAM, RIVER, HUMUS, SOIL];
