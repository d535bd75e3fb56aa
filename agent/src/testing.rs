//! Internals exported only for the tests of other crates and for generating the manual.

/// Returns the clap definition of the command line.
pub fn command_line() -> clap::Command {
    <crate::cli::AgentCli as clap::CommandFactory>::command()
}

pub mod child {
    pub use crate::child::{
        ChildPhase, ChildStatus, SupervisorFactory, ChildCommand, LaunchOptions, SupervisorLimits, SpawnErrorKind, SupervisorHandle, DesiredRun,
    };
}
pub mod engine {
    pub mod diagnose {
        pub use crate::engine::diagnose::{ExitEvidence, diagnose, find_address_in_use};
    }
    pub mod lame_duck {
        pub use crate::engine::lame_duck::shut_down;
    }
    pub mod nats_config {
        pub use crate::engine::nats_config::{NatsConfig, ServerRole};
    }
    pub mod nats_server {
        pub use crate::engine::nats_server::{CONFIG_FILE_NAME, check_config, command};
    }
    pub mod nimsforest {
        pub use crate::engine::nimsforest::{SingleNodeMode, NimsforestPaths, command, own_ipv6, render_registry_view};
    }
    pub mod ports {
        pub use crate::engine::ports::{PortOwner, find_owner};
    }
    pub mod probe {
        pub use crate::engine::probe::{EngineProbe, ProbeTarget};
    }
}
pub mod fault {
    pub use crate::fault::Fault;
}
pub mod jetstream {
    pub mod client {
        pub use crate::jetstream::client::{NatsClient, CachedClient};
    }
    pub mod monitor {
        pub use crate::jetstream::monitor::{check_all_caught_up, install_crypto_provider};
    }
    pub mod removal {
        pub use crate::jetstream::removal::PeerRemover;
    }
    pub mod streams {
        pub use crate::jetstream::streams::StreamStatus;
    }
    pub mod sys {
        pub use crate::jetstream::sys::transfer_meta_leader_to_tag;
    }
}
pub mod nimsforest {
    pub mod claim {
        pub use crate::nimsforest::claim::{LeaderLease, LeaderLeaseState, LeaseTracker};
        pub mod ledger {
            pub use crate::nimsforest::claim::ledger::{LeaseStream, LEASE_STREAM};
        }
    }
    pub mod streams {
        pub use crate::nimsforest::streams::{
            NIMSFOREST_STREAMS, StreamChange, NimsforestStreams, DECOMPOSER, HUMUS, RIVER, SOIL, apply_change, has_current_replica_on, transfer_decomposer_leader,
            transfer_meta_leader, fetch_state, create_streams, fetch_stream, delete_observers,
        };
    }
}
pub mod node {
    pub use crate::node::{EngineProbeResult, JetStreamLimits};
    pub mod verdict {
        pub use crate::node::verdict::{check_jetstream, check_server};
    }
}
pub mod settings {
    pub use crate::settings::{AddressSetting, ConfigError, EngineKind, AgentSettings, ShareSettings, AllowedSources};
}
pub mod share {
    pub use crate::share::{ShareTimeouts, ShareProbe, ShareStep};
    pub mod dir {
        pub use crate::share::dir::ShareDir;
    }
    pub mod mounter {
        pub use crate::share::mounter::{KernelMounter, MountSyscalls};
    }
    pub mod resolve {
        pub use crate::share::resolve::HostResolver;
    }
}
pub mod steps {
    pub use crate::steps::queue_lock_path;
}
