//! Deletes the binaries that no forest uses from the share and from this machine's cache.
//!
//! The files are deleted during an update of the registry, whose lease keeps another command from listing one of them in
//! the meantime. That update may repeat or fail afterwards, which is harmless: the forest's signed binaries are kept.

use forest_core::registry::Registry;
use jiff::Timestamp;

use crate::binaries::cache::ArtifactCache;
use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::record;
use crate::record::artifacts::NodeBinaries;

/// Deletes the binaries that the forest ran before a finished upgrade, unless another forest uses them.
///
/// # Errors
/// Fails if the registry cannot be written.
pub(crate) fn delete_unused(forest: &LocatedForest<'_>) -> Result<(), CliError> {
    forest.provider.registry_client().update(|registry| {
        let files = record::listed_artifacts(registry, &forest.record.id);
        let next = record::release_old_artifacts(registry, &forest.record, Timestamp::now());
        delete_files(forest, next.as_ref().unwrap_or(registry), &files)?;
        Ok(next)
    })
}

/// Deletes those `binaries` of a refused upgrade that no forest uses.
pub(super) fn discard_refused(forest: &LocatedForest<'_>, binaries: &NodeBinaries) {
    let files: Vec<String> = binaries.all().map(|binary| binary.file.clone()).collect();
    // The update changes nothing, and only holds the lease.
    let discard = |registry: &Registry| delete_files(forest, registry, &files).map(|()| None);
    if let Err(err) = forest.provider.registry_client().update(discard) {
        tracing::warn!(%err, "failed to remove the binaries of a refused upgrade");
    }
}

/// Deletes those `files` from the share, and all files from the cache, that are neither signed nor listed in `registry`.
fn delete_files(forest: &LocatedForest<'_>, registry: &Registry, files: &[String]) -> Result<(), CliError> {
    let LocatedForest { provider, record, .. } = forest;
    let mut kept = record::listed_artifacts(registry, &record.id);
    kept.extend(record.artifacts().map(|artifact| artifact.file.clone()));
    let unused: Vec<String> = files.iter().filter(|file| !kept.contains(file)).cloned().collect();
    provider.machines(&record.id)?.delete_unused_artifacts(registry, &unused);
    ArtifactCache::of(record, &provider.env)?.retain(&kept);
    Ok(())
}
