//! Remembers the fingerprints of the keys and passwords that this machine has seen removed, for each name of a forest. A
//! backup from before a removal outlives the forest and its signed document, so the removal must too.

use std::collections::BTreeSet;
use std::path::PathBuf;

use forest_basics::id::ForestId;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

/// The directory of the files, relative to the state directory.
const DIR: &str = "removed-logins";

fn file_path(forest: &ForestId, env: &EnvironmentVariables) -> Option<PathBuf> {
    Some(env.state_dir().ok()?.join(DIR).join(forest.as_str()))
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

/// Fails if the change from `before` to `after` takes a login away, and this machine cannot remember that. It writes a
/// file to find out, so a dry run must not call it.
pub(crate) fn require_storage(
    before: &ForestDocument,
    after: &ForestDocument,
    env: &EnvironmentVariables,
) -> Result<(), CliError> {
    let remaining = after.clients().users;
    if before.clients().users.iter().all(|user| remaining.contains(user)) {
        return Ok(());
    }
    check_storage(after, env).map_err(|error| {
        error
            .context("a restore could bring back the login that this command changes")
            .or_next("make that path usable, or set XDG_STATE_HOME to a writable directory")
    })
}

/// Tries what [`remember`] will do with `document`. It writes another file, because a concurrent command may be
/// updating the real one.
fn check_storage(document: &ForestDocument, env: &EnvironmentVariables) -> Result<(), CliError> {
    let probe = env.state_dir()?.join(DIR).join(".probe");
    if document.open_key.is_some() {
        return Ok(());
    }

    read(&document.forest, env)?;
    // An empty file would fit on a full disk.
    atomic_file::replace_in_private_dir(&probe, "probe")?;
    atomic_file::remove_file_if_exists(&probe)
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

    /// Returns a document before and after the removal of a user.
    fn removal() -> (ForestDocument, ForestDocument) {
        let mut without_user = ModelForest::of(1).observe().document;
        without_user.open_key = None;
        let mut with_user = without_user.clone();
        with_user.set_spec(spec("users: { intern: { password: '${INTERN}' } }"));
        (with_user, without_user)
    }

    #[test]
    fn login_is_not_removed_on_a_machine_that_could_not_remember_it() {
        let (with_user, without_user) = removal();
        let homeless = EnvironmentVariables::from([("USER", "ci")]);

        let error = require_storage(&with_user, &without_user, &homeless).unwrap_err();

        assert_eq!(error.reason, Reason::LocalState);
        require_storage(&with_user, &with_user, &homeless).unwrap();
    }

    #[test]
    fn login_is_not_removed_if_something_is_in_the_way_of_its_record() {
        let (with_user, without_user) = removal();
        let below_record = format!("morpheus/{DIR}/{}/file", with_user.forest);
        for obstacle in ["morpheus", "morpheus/removed-logins", below_record.as_str()] {
            let state = tempfile::tempdir().unwrap();
            atomic_file::replace_in_private_dir(&state.path().join(obstacle), "").unwrap();
            let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.path().to_str().unwrap())]);

            let error = require_storage(&with_user, &without_user, &env).unwrap_err();

            assert_eq!(error.reason, Reason::LocalState, "{obstacle}");
            require_storage(&with_user, &with_user, &env).unwrap();
        }
    }

    #[test]
    fn check_of_a_usable_state_directory_leaves_no_file() {
        let (with_user, without_user) = removal();
        let state = tempfile::tempdir().unwrap();
        let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.path().to_str().unwrap())]);

        require_storage(&with_user, &without_user, &env).unwrap();

        assert_eq!(env.state_dir().unwrap().join(DIR).read_dir().unwrap().count(), 0);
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
