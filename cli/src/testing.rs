//! Internals that are exposed only for the tests of other crates and for the manual generator.

/// Returns the complete command-line definition.
pub fn command_line() -> clap::Command {
    <crate::commands::Cli as clap::CommandFactory>::command()
}

pub mod args {
    pub use crate::args::MonitoringAccess;
}
pub mod config {
    pub use crate::config::{CliConfig, MachineConfig};
}
pub mod environment {
    pub use crate::environment::Environment;
}
pub mod failure {
    pub use crate::failure::CliError;
}
pub mod forest {
    pub mod gifts {
        pub use crate::forest::gifts::LaunchOptions;
    }
    pub mod probe {
        pub use crate::forest::probe::{ProbeClient, ProbeTarget};
    }
    pub mod provider {
        pub use crate::forest::provider::{RegistryEdit, RegistryAccess, update_record};
    }
    pub mod record {
        pub use crate::forest::record::{PlantRequest, RecordWriter, grow, plant};
    }
    pub mod shelf {
        pub use crate::forest::shelf::{Binaries, Artifact};
    }
    pub mod teardown {
        pub use crate::forest::teardown::teardown;
    }
}
pub mod provider {
    pub mod hetzner {
        pub mod api {
            pub use crate::provider::hetzner::api::{ApiCredentials, ApiError, ApiErrorCode, HetznerClient, ApiTiming};
            pub mod wire {
                pub use crate::provider::hetzner::api::wire::{
                    ApiAction, FirewallRef, ResourceLabels, NewPublicNet, NewServer, FirewallRule, ServerStatus,
                };
            }
        }
        pub mod fell {
            pub use crate::provider::hetzner::fell::{delete_unused_ssh_keys, destroy_resources, destroy_forest};
        }
        pub mod forest {
            pub use crate::provider::hetzner::forest::{ServerProvisioner, ServerTemplate};
        }
        pub mod labels {
            pub use crate::provider::hetzner::labels::{ForestLabels, firewall_rules};
        }
        pub mod offers {
            pub use crate::provider::hetzner::offers::{ServerCatalogue, ServerOffer, rank_offers};
        }
        pub mod plan {
            pub use crate::provider::hetzner::plan::{SshPublicKey, DesiredServers};
        }
        pub mod raise {
            pub use crate::provider::hetzner::raise::ServerCreation;
        }
        pub mod record {
            pub use crate::provider::hetzner::record::{HetznerForestPlan, MembershipStatus};
        }
    }
}
pub mod ui {
    pub mod progress {
        pub use crate::ui::progress::ProgressReporter;
    }
}
pub mod webdav {
    pub use crate::webdav::{HttpResponse, WebDavClient, HttpTransport, HttpError, WebDavCredentials, WebDavLocation, HttpRequest, WebDavBackend, dirs};
    pub mod propfind {
        pub use crate::webdav::propfind::{parse_modified, parse_names};
    }
}
