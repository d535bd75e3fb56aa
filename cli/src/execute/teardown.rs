//! Tears a forest down. It signs the status `removing`, after which no node writes to the share, and then removes
//! machines, secrets and binaries. The registry goes last, so that an interrupted teardown can be found and run again.
//!
//! Machines cost money, so a teardown needs no operator key, no verifiable document and no room on the share. That is
//! why its status, and not an operation record, says that it is unfinished.

use forest_basics::reason::Reason;
use forest_core::registry::{Registry, remove_forest};
use forest_core::signed_document::ForestLifecycleStatus;
use jiff::Timestamp;

use crate::error::CliError;
use crate::record::{self, ForestRecord, deployment};
use crate::share::registry_client::{RegistryClient, is_built_in_outage};

/// Tears down the forest of `record`, with callbacks that destroy its machines and delete the named files.
///
/// # Errors
/// Fails if a step or a node does. The forest then stays in the registry.
pub async fn teardown(
    share: &RegistryClient,
    record: &ForestRecord,
    destroy_all: impl AsyncFnOnce(&Registry) -> Result<(), CliError>,
    delete_unused_artifacts: impl Fn(&Registry, &[String]),
) -> Result<(), CliError> {
    let forest = &record.id;
    let signed = share.documents().update_signed(forest, |document| {
        document.membership.status = ForestLifecycleStatus::Removing;
        deployment::require_same_forest(document, record)
    });
    if let Err(error) = &signed {
        tracing::info!(%error, "failed to sign the start of the teardown");
    }

    let marked = share.update(|registry| Ok(record::mark_removing(registry, forest, Timestamp::now())));
    if !marked.as_ref().is_err_and(|error| error.reason == Reason::RegistryFull || is_built_in_outage(error))
    {
        marked?;
    }

    // Without a document, only the entries tell which machines would be left running.
    destroy_all(&if signed.is_ok() { share.read(forest)? } else { share.read_unverified()? }).await?;

    share.delete_secrets(forest)?;
    share.update(|registry| {
        let next = remove_forest(registry, forest, Timestamp::now());
        let files = record::listed_artifacts(registry, forest);
        delete_unused_artifacts(next.as_ref().unwrap_or(registry), &files);
        Ok(next)
    })
}
