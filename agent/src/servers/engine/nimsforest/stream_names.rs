//! Names and subjects of the JetStream streams that a NimsForest forest depends on.

pub use forest_core::streams::{DECOMPOSER, HELD, HISTORY_STREAM, HUMUS, RIVER, SOIL};

/// Name of the JetStream stream that stores NimsForest's leader lease.
pub const LEASE_STREAM: &str = "FOREST_AGENTS";
/// Name of the stream of the webhooks that arrived while no NimsForest was operational. NimsForest does not need it, and
/// it exists only once the forest has had three nodes.
pub const WEBHOOK_STREAM: &str = "FOREST_WEBHOOKS";
/// The streams whose replicas only the holder of NimsForest's leader lease may move.
pub const HOLDER_MANAGED_STREAMS: [&str; 7] =
    [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD, WEBHOOK_STREAM, HISTORY_STREAM];

/// The subjects of the leader lease, the relayed webhooks and the agent's part of [`HELD`], followed by the JetStream API
/// requests that name [`LEASE_STREAM`], [`WEBHOOK_STREAM`] or [`HISTORY_STREAM`].
pub const INTERNAL_SUBJECTS: [&str; 16] = [
    "FOREST_AGENTS.>",
    "_FOREST_AGENT.>",
    "_HELD.>",
    "held.old.>",
    "$JS.API.*.*.FOREST_AGENTS",
    "$JS.API.*.*.FOREST_AGENTS.>",
    "$JS.API.*.*.*.FOREST_AGENTS",
    "$JS.API.*.*.*.FOREST_AGENTS.>",
    "$JS.API.*.*.FOREST_WEBHOOKS",
    "$JS.API.*.*.FOREST_WEBHOOKS.>",
    "$JS.API.*.*.*.FOREST_WEBHOOKS",
    "$JS.API.*.*.*.FOREST_WEBHOOKS.>",
    "$JS.API.*.*.FOREST_EVENTS",
    "$JS.API.*.*.FOREST_EVENTS.>",
    "$JS.API.*.*.*.FOREST_EVENTS",
    "$JS.API.*.*.*.FOREST_EVENTS.>",
];
