//! Remembers the fingerprints of the keys and passwords that this machine has seen removed, for each name of a forest. A
//! backup from before a removal outlives the forest and its signed document, so the removal must too.

use std::collections::BTreeSet;
use std::path::PathBuf;

use forest_basics::id::ForestId;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

fn file_path(forest: &ForestId, env: &EnvironmentVariables) -> Option<PathBuf> {
    Some(env.state_dir().ok()?.join("removed-logins").join(forest.as_str()))
}

/// Follows `document`, which must be verified and the newest that this machine knows. An open one could be anyone's.
pub(super) fn remember(document: &ForestDocument, env: &EnvironmentVariables) -> Result<(), CliError> {
    let (Some(path), None) = (file_path(&document.forest, env), &document.open_key) else { return Ok(()) };
    let stored = read(&document.forest, env)?;
    let mut known = stored.clone();
    document.update_retired_fingerprints(&mut known);
    if known == stored {
        return Ok(());
    }
    atomic_file::replace_in_private_dir(&path, &Vec::from_iter(known).join("\n"))
}

/// Returns the remembered fingerprints of the forests called `forest`.
pub(crate) fn read(forest: &ForestId, env: &EnvironmentVariables) -> Result<BTreeSet<String>, CliError> {
    let Some(path) = file_path(forest, env) else { return Ok(BTreeSet::new()) };
    let text = atomic_file::read_if_exists(&path)?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}
