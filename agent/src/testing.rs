//! Internals exported only for the tests of other crates and for generating the manual.

/// Returns the clap definition of the command line.
pub fn command_line() -> clap::Command {
    <crate::cli::Cli as clap::CommandFactory>::command()
}

pub mod child {
    pub use crate::child::{
        ChildPhase, ChildStatus, Children, Command, Gifts, Limits, SpawnErrorKind, SupervisorHandle, Want,
    };
}
pub mod engine {
    pub mod diagnose {
        pub use crate::engine::diagnose::{Evidence, diagnose, taken_port};
    }
    pub mod lame_duck {
        pub use crate::engine::lame_duck::retire;
    }
    pub mod nats_config {
        pub use crate::engine::nats_config::{NatsConfig, Role};
    }
    pub mod nats_server {
        pub use crate::engine::nats_server::{FILE_NAME, check_config, command};
    }
    pub mod nimsforest {
        pub use crate::engine::nimsforest::{Lone, Paths, command, own_ipv6, view};
    }
    pub mod ports {
        pub use crate::engine::ports::{Holder, holder};
    }
    pub mod probe {
        pub use crate::engine::probe::{Probe, Target};
    }
}
pub mod fault {
    pub use crate::fault::Fault;
}
pub mod jetstream {
    pub mod client {
        pub use crate::jetstream::client::{Api, Link};
    }
    pub mod monitor {
        pub use crate::jetstream::monitor::{all_have_caught_up, install_crypto};
    }
    pub mod removal {
        pub use crate::jetstream::removal::Remover;
    }
    pub mod streams {
        pub use crate::jetstream::streams::Stream;
    }
    pub mod sys {
        pub use crate::jetstream::sys::step_down_for;
    }
}
pub mod nimsforest {
    pub mod claim {
        pub use crate::nimsforest::claim::{Claim, Standing, Tenure};
        pub mod ledger {
            pub use crate::nimsforest::claim::ledger::{Ledger, STREAM};
        }
    }
    pub mod streams {
        pub use crate::nimsforest::streams::{
            ALL, Change, Contents, DECOMPOSER, HUMUS, RIVER, SOIL, change, is_current_on, lead_decomposer,
            lead_meta, look, make, stream, sweep,
        };
    }
}
pub mod node {
    pub use crate::node::{EngineObservation, Limits};
    pub mod verdict {
        pub use crate::node::verdict::{jetstream_check, nats_check};
    }
}
pub mod settings {
    pub use crate::settings::{AddressChoice, ConfigError, EngineKind, Settings, Share, Sources};
}
pub mod share {
    pub use crate::share::{Limits, Look, ShareStep};
    pub mod dir {
        pub use crate::share::dir::ShareDir;
    }
    pub mod mounter {
        pub use crate::share::mounter::{Kernel, Mounter};
    }
    pub mod resolve {
        pub use crate::share::resolve::Resolver;
    }
}
pub mod steps {
    pub use crate::steps::queue_of;
}
