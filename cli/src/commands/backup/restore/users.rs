//! Decides which users of a backup come back with their forest. The backup may be older than the removal of one.

use forest_basics::reason::Reason;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::ForestDocument;

use super::RestoreBackupArgs;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::share::registry_client::removed_logins;

const CHOICES: &str = "add --prune to leave them out, or --keep-undeclared to let them log in again";

/// Takes the users and keys that must not come back out of the `lost` forest's document, and says so in the plan.
///
/// # Errors
/// Fails with `confirmation_needed` if the spec file lacks further users, and no flag says what becomes of them.
pub(super) fn select_users(
    lost: &mut ForestDocument,
    args: &RestoreBackupArgs,
    change: &mut Change<'_>,
) -> Result<(), CliError> {
    let summary = &mut change.target.summary;
    let removed = lost.drop_logins(&removed_logins::read(&lost.forest, change.executor.cx.env)?);
    if !removed.is_empty() {
        summary.notes.push(format!(
            "these users are left out, because their logins were removed or replaced after the backup: {}",
            list(&removed)
        ));
    }

    let Some(file) = &args.forest.spec else { return Ok(()) };
    let declared = file.users();
    let undeclared: Vec<_> =
        lost.spec.users().into_keys().filter(|name| !declared.contains_key(name)).cloned().collect();
    if undeclared.is_empty() || args.recreate.keep_undeclared {
        return Ok(());
    }

    let names = list(&undeclared);
    if args.recreate.prune {
        lost.drop_users(&undeclared);
        summary.notes.push(format!("these users are left out, because the spec file lacks them: {names}"));
        return Ok(());
    }

    let problem = format!(
        "the backup has users that the spec file lacks, which were either removed since or made with `user add`: {names}"
    );
    if args.dry_run {
        summary.warnings.push(format!("{problem}; {CHOICES}"));
        return Ok(());
    }
    Err(CliError::new(Reason::ConfirmationNeeded, format!("{problem}; nothing was changed"))
        .with_next(CHOICES))
}

/// Names every user, because the operator must check each.
fn list(users: &[NatsUserName]) -> String {
    users.iter().map(NatsUserName::as_str).collect::<Vec<_>>().join(", ")
}
