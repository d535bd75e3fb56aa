//! Internals that are exposed only for the tests of other crates and for the manual generator.

/// Returns the complete command-line definition.
pub fn command_line() -> clap::Command {
    <crate::commands::Cli as clap::CommandFactory>::command()
}

pub use crate::commands::schema::find_schema;
pub use crate::config::{CliConfig, CloudMachineConfig, ConfigYaml, RegistryConfig};
pub use crate::error::CliError;
pub use crate::execute::teardown::teardown;
pub use crate::host::environment::EnvironmentVariables;
pub use crate::record::{ForestRecord, publish_status};
pub use crate::share::registry_client::RegistryClient;
pub use crate::ui::progress::ProgressReporter;

pub mod hetzner {
    pub use crate::machines::hetzner::create::plan::{DesiredCloudResources, SshPublicKey};
    pub use crate::machines::hetzner::create::{
        CloudInitUserDataGenerator, CloudServerCreation, NodeUserData,
    };
    pub use crate::machines::hetzner::destroy::{delete_unused_ssh_keys, destroy_forest, destroy_resources};
    pub use crate::machines::hetzner::firewall::CloudFirewallPolicy;
    pub use crate::machines::hetzner::labels::ForestCloudLabels;
    pub use crate::machines::hetzner::offers::{
        HetznerServerCatalogue, HetznerServerOffer, OfferRequest, rank_offers,
    };
    pub use crate::machines::hetzner::record::NewNodesConcurrentRemovalStatus;
}
