//! Names and subjects of the JetStream streams that a NimsForest forest depends on.

pub use forest_core::streams::{DECOMPOSER, HELD, HUMUS, RIVER, SOIL};

/// Name of the JetStream stream that stores NimsForest's leader lease.
pub const LEASE_STREAM: &str = "FOREST_AGENTS";
/// Name of the stream of the webhooks that arrived while no NimsForest was operational. NimsForest does not need it, and
/// it exists only once the forest has had three nodes.
pub const WEBHOOK_STREAM: &str = "FOREST_WEBHOOKS";
/// The streams whose replicas only the holder of NimsForest's leader lease may move.
pub const HOLDER_MANAGED_STREAMS: [&str; 6] = [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD, WEBHOOK_STREAM];

/// The subjects of the leader lease, the relayed webhooks and the agent's part of [`HELD`], followed by the JetStream API
/// requests that name [`LEASE_STREAM`] or [`WEBHOOK_STREAM`].
pub const INTERNAL_SUBJECTS: [&str; 12] = [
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
];

/// The subjects of [`RIVER`].
pub const RIVER_SUBJECTS: &str = "river.>";
/// Prefix of the subjects in [`HELD`] of the messages that were moved out of [`RIVER`].
pub const HELD_OLD_PREFIX: &str = "held.old.";
/// Prefix of the subjects in [`HELD`] of the messages that a standby server diverted.
pub const HELD_NEW_PREFIX: &str = "held.new.";
/// The subject mapping with which standby and ingress servers divert their clients' messages to [`HELD`]. It covers every
/// subject, so that it does not depend on `forest.yaml`: nats-server 2.12.8 cannot remove a mapping in a reload.
pub const HELD_MAPPING: (&str, &str) = (RIVER_SUBJECTS, "held.new.river.>");
