//! Turns the passwords that a spec refers to into the hashes that the signed document stores.

use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::{ExternalNatsUser, ForestDocument};

use crate::clients::retired_keys::describe_addition;
use crate::config::UploadGuard;
use crate::error::CliError;

/// The lowest cost that bcrypt allows. A higher one would let anyone keep a server busy with failed logins, and the hashes
/// are sealed to the operators and to the nodes, which see each password at its login anyway.
const HASH_COST: u32 = 4;
/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD_BYTES: usize = 72;

/// Returns a new bcrypt hash of the `password` of `user`.
///
/// # Errors
/// Fails if no randomness is available.
pub(crate) fn hash(user: &NatsUserName, password: &Secret) -> Result<String, CliError> {
    bcrypt::hash(password.expose(), HASH_COST).map_err(|err| {
        CliError::new(Reason::LocalState, format!("failed to hash the password of {user}: {err}"))
    })
}

/// Returns whether `value` is a bcrypt hash already, and not a password.
pub(crate) fn is_hash(value: &Secret) -> bool {
    value.expose().parse::<bcrypt::HashParts>().is_ok()
}

/// Returns the hash for the password of `user`, which is in the environment `variable`, or `None` if that is not set. The
/// `stored` hash is returned while it matches, because a new one would close the user's connections.
///
/// # Errors
/// Fails with `usage` if the password is too long, or if `guard` refuses the variable.
pub(crate) fn read_hash(
    user: &NatsUserName,
    variable: &str,
    stored: Option<&str>,
    guard: UploadGuard<'_>,
) -> Result<Option<String>, CliError> {
    let Some(password) = guard.read_variable(variable)? else { return Ok(None) };
    if is_hash(&password) {
        return Ok(Some(password.expose().to_owned()));
    }
    if password.expose().len() > MAX_PASSWORD_BYTES {
        let message = format!(
            "the password of user {user} in {variable} is longer than the {MAX_PASSWORD_BYTES} bytes that \
             bcrypt uses; nothing was changed"
        );
        return Err(CliError::usage(message).with_next("choose a shorter one"));
    }
    match stored.filter(|stored| bcrypt::verify(password.expose(), stored).unwrap_or_default()) {
        Some(stored) => Ok(Some(stored.to_owned())),
        None => hash(user, &password).map(Some),
    }
}

/// Checks that `target` gives no user a password that was retired from that user, or from its variable. A password that
/// the user has in the `current` document always passes, because it has been reinstated or was never taken from that user.
///
/// # Errors
/// Fails with `usage`, and names the variable. `add_command` returns the command that creates a missing user.
pub(crate) fn require_none_retired(
    current: &ForestDocument,
    target: &ForestDocument,
    guard: UploadGuard<'_>,
    add_command: impl Fn(&ExternalNatsUser) -> String,
) -> Result<(), CliError> {
    for user in target.clients().users {
        let name = &user.name;
        if target.password_hash_of(name) == current.password_hash_of(name) {
            continue;
        }
        let Some(variable) = user.spec.password_variable() else { continue };
        let Some(value) = guard.read_variable(variable)? else { continue };

        for retired in &current.retired_passwords {
            // Each comparison runs bcrypt, so the passwords of unrelated users are left out.
            let is_related = retired.user == *name || retired.variable == variable;
            if is_related && is_same_password(&value, &retired.hash) {
                let message = format!(
                    "{variable} holds a former password of user {}, which may have leaked; nothing was \
                     changed",
                    retired.user
                );
                let step = if current.spec.users().contains_key(name) {
                    format!("run `morpheus user add {} {name} --password-env {variable}`", current.forest)
                } else {
                    describe_addition(current, &user, &add_command(&user))
                };
                let next = format!(
                    "update {variable}, or remove {name} from the spec; to reinstate that password, {step}"
                );
                return Err(CliError::usage(message).with_next(next));
            }
        }
    }
    Ok(())
}

/// Returns whether `value` is `hash` itself or its password. Two hashes with different salts cannot be compared.
fn is_same_password(value: &Secret, hash: &str) -> bool {
    value.expose() == hash || bcrypt::verify(value.expose(), hash).unwrap_or_default()
}
