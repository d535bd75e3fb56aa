//! Gives a fresh forest the accounts that the backup of another forest needs, as in a recovery drill.
//!
//! It copies only their names, exports and imports. Users, backups, notifications and server options could all make the
//! copy pass for the original, or affect it.

use forest_core::nats::account::{DEFAULT_ACCOUNT, account_of};
use forest_core::spec::AccountSpec;

use super::recreate::read_unsealed_document;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::observe::backup::OpenedBackup;

/// Adds the accounts of the backup's forest to the target, if that is another forest and has no named accounts.
///
/// # Errors
/// Fails if the accounts are needed, and no trusted operator has signed the spec in the backup.
pub(super) fn add_accounts_of_backup(change: &mut Change<'_>, backup: &OpenedBackup) -> Result<(), CliError> {
    let target = &mut change.target;
    let needs_accounts =
        backup.snapshots.iter().any(|snapshot| account_of(&snapshot.stream.name) != DEFAULT_ACCOUNT);
    if !needs_accounts || *backup.repository.forest() == target.document.forest {
        return Ok(());
    }
    if !target.document.spec.accounts.is_empty() {
        // An interrupted attempt may have signed the accounts without seeing the servers load them.
        target.applies_settings = target.document.unfinished_restore().is_some();
        return Ok(());
    }

    let source = read_unsealed_document(backup, change.executor.cx)?;
    let mut spec = target.document.spec.clone();
    for name in source.spec.accounts.keys().chain(&source.retired_accounts) {
        spec.accounts.insert(name.clone(), AccountSpec::default());
    }

    // A stream that copies one in another account depends on these.
    for (name, original) in source.spec.all_accounts() {
        if let Some(account) = spec.account_mut(name) {
            account.exports.clone_from(&original.exports);
            account.imports.clone_from(&original.imports);
        }
    }

    target.summary.notes.push(format!(
        "{0} gets the accounts of {1} without their users and limits; for a login, run \
         `morpheus user add {0} NAME --account ACCOUNT --unrestricted`",
        spec.name, source.forest
    ));
    target.document.set_spec(spec);
    target.applies_settings = true;
    Ok(())
}
