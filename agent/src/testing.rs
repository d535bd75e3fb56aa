//! Internals exported only for the tests of other crates and for generating the manual.

/// Returns the clap definition of the command line.
pub fn command_line() -> clap::Command {
    <crate::cli::AgentCli as clap::CommandFactory>::command()
}

pub use crate::share::queue_lock_path;

pub mod engine {
    pub use crate::reconciler::probe::engine::{EngineHealthProber, EngineProbeAddresses};
    pub use crate::servers::engine::Engine;
    pub use crate::servers::engine::config_files::CONFIG_FILE_NAME;
    pub use crate::servers::engine::diagnose::{EngineExitEvidence, explain_exit, find_address_in_use};
    pub use crate::servers::engine::lame_duck::shut_down;
    pub use crate::servers::engine::nats_config::{
        NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
    };
    pub use crate::servers::engine::nats_server::{NatsServerEngine, check_config, command};
    pub use crate::servers::engine::ports::{PortOwner, find_owner};
    pub use crate::servers::engine::store::options::JetStreamStoreOptions;
}
pub mod nimsforest {
    pub use crate::nimsforest::failover::lease::stream::{LEASE_STREAM, LeaderLeaseStreamClient};
    pub use crate::nimsforest::failover::lease::{
        LeaderLease, LeaderLeaseState, LeaderLeaseTracker, LeaseWrite,
    };
    pub use crate::nimsforest::queue::upkeep::expire_at;
    pub use crate::nimsforest::streams::{
        HUMUS, NIMSFOREST_STREAMS, NimsforestStreamAndConsumerState, RIVER, SOIL, create_streams,
        fetch_state, fetch_stream,
    };
    pub use crate::placement::stream_status::StreamStatus;
    pub use crate::servers::engine::nimsforest::stream_names::WEBHOOK_STREAM;
    pub use crate::servers::engine::nimsforest::{
        NimsforestEngine, NimsforestPaths, command, own_ipv6, render_registry_view,
    };
}
pub mod node {
    pub use crate::node::nats_checks::{check_jetstream, check_server};
    pub use crate::node::{EngineProbeResult, HealthCheckMeasurement};
}

pub mod config {
    pub use crate::config::{AgentSettings, ConfigError, FirewallAllowedSources, NodeAddressSetting};
}
