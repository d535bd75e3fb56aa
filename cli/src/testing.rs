//! Internals that are exposed only for the tests of other crates and for the manual generator.

/// Returns the complete command-line definition.
pub fn command_line() -> clap::Command {
    <crate::commands::Cli as clap::CommandFactory>::command()
}

pub use crate::commands::schema::find_schema;

pub mod config {
    pub use crate::config::{CliConfig, CloudMachineConfig, ConfigYaml, RegistryConfig};
}
pub mod environment {
    pub use crate::host::environment::EnvironmentVariables;
}
pub mod error {
    pub use crate::error::CliError;
}
pub mod forest {
    pub mod record {
        pub use crate::record::{ForestRecord, publish_status};
    }
    pub mod teardown {
        pub use crate::execute::teardown::teardown;
    }
}
pub mod provider {
    pub mod hetzner {
        pub mod api {
            pub use crate::machines::hetzner::api::{
                HetznerApiCredentials, HetznerApiError, HetznerApiTiming, HetznerClient, HetznerErrorCode,
            };
            pub mod types {
                pub use crate::machines::hetzner::api::types::{
                    CloudFirewallRef, CloudServerStatus, CreateServerRequest, FirewallRule, HetznerAction,
                    NewServerIpFamilies, ResourceLabels,
                };
            }
        }
        pub mod destroy {
            pub use crate::machines::hetzner::destroy::{
                delete_unused_ssh_keys, destroy_forest, destroy_resources,
            };
        }
        pub mod servers {
            pub use crate::machines::hetzner::servers::{CloudServerProvisioner, CloudServerTemplate};
        }
        pub mod labels {
            pub use crate::machines::hetzner::labels::ForestCloudLabels;
        }
        pub mod firewall {
            pub use crate::machines::hetzner::firewall::CloudFirewallPolicy;
        }
        pub mod offers {
            pub use crate::machines::hetzner::offers::{
                HetznerServerCatalogue, HetznerServerOffer, rank_offers,
            };
        }
        pub mod create {
            pub mod plan {
                pub use crate::machines::hetzner::create::plan::{DesiredCloudResources, SshPublicKey};
            }
            pub use crate::machines::hetzner::create::CloudServerCreation;
        }
        pub mod record {
            pub use crate::machines::hetzner::record::NewNodesConcurrentRemovalStatus;
        }
    }
}
pub mod registry_client {
    pub use crate::share::registry_client::RegistryClient;
}
pub mod ui {
    pub mod progress {
        pub use crate::ui::progress::ProgressReporter;
    }
}
pub mod webdav {
    pub use crate::webdav::{
        HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavBackend, WebDavClient,
        WebDavCredentials, WebDavRegistryUrl, dirs,
    };
    pub mod propfind {
        pub use crate::webdav::propfind::{parse_modified, parse_names};
    }
}
