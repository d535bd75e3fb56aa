//! Internals that are exposed only for the tests of other crates and for the manual generator.

/// Returns the complete command-line definition.
pub fn command_line() -> clap::Command {
    <crate::commands::Cli as clap::CommandFactory>::command()
}

pub mod args {
    pub use crate::args::Monitoring;
}
pub mod config {
    pub use crate::config::{Config, Machine};
}
pub mod environment {
    pub use crate::environment::Environment;
}
pub mod failure {
    pub use crate::failure::Failure;
}
pub mod forest {
    pub mod gifts {
        pub use crate::forest::gifts::Gifts;
    }
    pub mod probe {
        pub use crate::forest::probe::{Http, Target};
    }
    pub mod provider {
        pub use crate::forest::provider::{Edit, Ledger, change};
    }
    pub mod record {
        pub use crate::forest::record::{Request, Worker, grow, plant};
    }
    pub mod shelf {
        pub use crate::forest::shelf::{Programs, Shelved};
    }
    pub mod teardown {
        pub use crate::forest::teardown::teardown;
    }
}
pub mod provider {
    pub mod hetzner {
        pub mod api {
            pub use crate::provider::hetzner::api::{Access, ApiError, Code, Hetzner, Timing};
            pub mod wire {
                pub use crate::provider::hetzner::api::wire::{
                    Action, FirewallRef, Labels, NewPublicNet, NewServer, Rule, ServerStatus,
                };
            }
        }
        pub mod fell {
            pub use crate::provider::hetzner::fell::{drop_keys, fell, fell_all};
        }
        pub mod forest {
            pub use crate::provider::hetzner::forest::{Cloud, Kit};
        }
        pub mod labels {
            pub use crate::provider::hetzner::labels::{Mark, rules};
        }
        pub mod offers {
            pub use crate::provider::hetzner::offers::{Catalogue, Offer, offers};
        }
        pub mod plan {
            pub use crate::provider::hetzner::plan::{PublicKey, Wish};
        }
        pub mod raise {
            pub use crate::provider::hetzner::raise::Raising;
        }
        pub mod record {
            pub use crate::provider::hetzner::record::{Plan, Standing};
        }
    }
}
pub mod ui {
    pub mod progress {
        pub use crate::ui::progress::Progress;
    }
}
pub mod webdav {
    pub use crate::webdav::{Answer, Client, Http, HttpError, Login, Place, Request, WebDav, dirs};
    pub mod propfind {
        pub use crate::webdav::propfind::{modified, names};
    }
}
