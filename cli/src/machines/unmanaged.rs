//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such a forest has no operator, and morpheus has no access to its machines. It can only be observed.

use forest_basics::reason::Reason;
use forest_core::registry::Registry;

use super::context::{ForestAccess, OpenedForest};
use super::services::ProviderServices;
use super::{Provider, unmanaged_forest_error};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeHttpClient;

/// Opens a forest that morpheus did not plant.
///
/// # Errors
/// Fails with `not_supported` unless `access` only observes the forest.
pub(super) fn open(
    registry_client: RegistryClient,
    registry: Registry,
    record: ForestRecord,
    access: ForestAccess,
    env: &EnvironmentVariables,
) -> Result<OpenedForest, CliError> {
    if access == ForestAccess::Manage {
        return Err(match registry_client.documents().read_signed(&record.id) {
            // This may be another operator's forest, whose record a client of the share has deleted.
            Err(error) if error.reason != Reason::DocumentMissing => error,
            _ => unmanaged_forest_error(&record.id),
        });
    }
    let provider = Provider {
        machines: None,
        services: ProviderServices::default(),
        env: env.clone(),
        kind: None,
        registry_client,
        http: NodeProbeHttpClient::new()?,
    };
    Ok(OpenedForest { provider, registry, record })
}
