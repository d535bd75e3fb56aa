//! Stores and reads the files of NimsForest's earlier deployments on the share.

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{EarlierDeployment, ForestDocument, RECORD_DIR};
use forest_core::spec::engine_files::EngineFiles;
use forest_shared_file::backend::ignore_not_found;

use crate::error::CliError;
use crate::share::registry_client::ShareStorage;

/// Returns the files of the deployment that is `steps` before the current one, with its reference.
///
/// # Errors
/// Fails if the forest does not remember that deployment, or if the share no longer has its files.
pub(crate) fn read<'a>(
    storage: &ShareStorage,
    document: &'a ForestDocument,
    steps: u8,
) -> Result<(&'a EarlierDeployment, EngineFiles), CliError> {
    const WAY_OUT: &str =
        "deploy your own copy of the files with `morpheus apply -f FILE --accept-old-files`";

    let forest = &document.forest;
    let deployments = &document.file_history.deployments;
    let Some(earlier) = usize::from(steps).checked_sub(1).and_then(|index| deployments.get(index)) else {
        let message = match deployments.len() {
            0 => format!("forest {forest} has no earlier deployment of NimsForest's files"),
            count => format!("the earlier deployments of forest {forest} end at number {count}"),
        };
        return Err(CliError::usage(message).with_next(WAY_OUT));
    };

    let content = ignore_not_found(storage.backend().read(&earlier.path(forest)))?;
    let Some(files) = content.and_then(|(content, _)| earlier.unseal(&content)) else {
        let message =
            format!("the files of that deployment of {forest} are missing from the share, or damaged");
        return Err(CliError::new(Reason::DocumentMissing, message).with_next(WAY_OUT));
    };
    Ok((earlier, files))
}

/// Returns the path and the sealed content of each earlier deployment, up to the first that the share cannot deliver.
pub(crate) fn read_all(storage: &ShareStorage, document: &ForestDocument) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for earlier in &document.file_history.deployments {
        let path = earlier.path(&document.forest);
        let Ok(content) = ignore_not_found(storage.backend().read(&path)) else { break };
        files.extend(content.map(|(content, _)| (path, content)));
    }
    files
}

/// Deletes the files of the deployments of `forest` that are not `kept`.
///
/// # Errors
/// Returns the error of the share.
pub(crate) fn delete_except(
    storage: &ShareStorage,
    forest: &ForestId,
    kept: &[EarlierDeployment],
) -> Result<(), CliError> {
    let prefix = EarlierDeployment::path_prefix(forest);
    for name in ignore_not_found(storage.backend().list(RECORD_DIR))?.unwrap_or_default() {
        let path = format!("{RECORD_DIR}/{name}");
        if path.starts_with(&prefix) && !kept.iter().any(|earlier| earlier.path(forest) == path) {
            ignore_not_found(storage.backend().remove(&path))?;
        }
    }
    Ok(())
}
