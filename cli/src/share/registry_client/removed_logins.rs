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

#[cfg(test)]
mod tests {
    use forest_basics::testing::sample_path;

    use super::*;

    #[test]
    fn sample_file_has_a_removed_key_and_a_removed_password() {
        let state = sample_path("0.2/operator/state-home").canonicalize().unwrap();
        let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.to_str().unwrap())]);

        let known = read(&"grove".parse().unwrap(), &env).unwrap();

        assert_eq!(
            Vec::from_iter(known),
            ["nkey:f91984bafdf75f3985180b73", "password:10962f360b6a1759de9ddb0d"]
        );
    }
}
