//! Keeps an outdated spec file from giving a user an NKey that was removed.

use forest_core::signed_document::{ExternalNatsUser, ForestDocument};

use crate::error::CliError;

/// Checks that `target` lists no NKey that the `current` document has retired.
///
/// # Errors
/// Fails with `usage`, and names the key. `add_command` returns the command that creates a user with its keys.
pub(crate) fn require_none_retired(
    current: &ForestDocument,
    target: &ForestDocument,
    add_command: impl Fn(&ExternalNatsUser) -> String,
) -> Result<(), CliError> {
    for user in target.clients().users {
        let Some(key) = user.spec.keys.iter().find(|key| current.has_retired_nkey(key)) else { continue };

        let message = format!(
            "the key {key} of user {} was removed from the forest, and may have leaked; nothing was changed",
            user.name
        );
        let next = format!(
            "if the file is outdated, copy the users from `morpheus export {}`; to reinstate the key, {}",
            current.forest,
            describe_addition(current, &user, &add_command(&user))
        );
        return Err(CliError::usage(message).with_next(next));
    }
    Ok(())
}

/// Returns the steps that give the forest of `current` this `user`, whom `command` creates.
pub(super) fn describe_addition(current: &ForestDocument, user: &ExternalNatsUser, command: &str) -> String {
    if current.spec.account(&user.account).is_some() {
        return format!("run `{command}`");
    }
    format!("create the account by applying the spec without {}, and run `{command}`", user.name)
}
