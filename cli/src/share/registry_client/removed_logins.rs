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

/// Fails if the change from `before` to `after` takes a login away, and this machine has no place to remember that.
pub(crate) fn require_storage(
    before: &ForestDocument,
    after: &ForestDocument,
    env: &EnvironmentVariables,
) -> Result<(), CliError> {
    let Err(error) = env.state_dir() else { return Ok(()) };
    let remaining = after.clients().users;
    if before.clients().users.iter().all(|user| remaining.contains(user)) {
        return Ok(());
    }
    Err(error.context("a restore could bring back the login that this command changes"))
}

/// Returns the remembered fingerprints of the forests called `forest`.
pub(crate) fn read(forest: &ForestId, env: &EnvironmentVariables) -> Result<BTreeSet<String>, CliError> {
    let Some(path) = file_path(forest, env) else { return Ok(BTreeSet::new()) };
    let text = atomic_file::read_if_exists(&path)?.unwrap_or_default();
    Ok(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;
    use forest_basics::testing::sample_path;

    use super::*;
    use crate::plan::tests::model::{ModelForest, spec};

    #[test]
    fn login_is_not_removed_on_a_machine_that_could_not_remember_it() {
        let without_user = ModelForest::of(1).observe().document;
        let mut with_user = without_user.clone();
        with_user.set_spec(spec("users: { intern: { password: '${INTERN}' } }"));
        let homeless = EnvironmentVariables::from([("USER", "ci")]);

        let error = require_storage(&with_user, &without_user, &homeless).unwrap_err();

        assert_eq!(error.reason, Reason::LocalState);
        require_storage(&with_user, &with_user, &homeless).unwrap();
        require_storage(&with_user, &without_user, &EnvironmentVariables::from([("HOME", "/home/ci")]))
            .unwrap();
    }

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
