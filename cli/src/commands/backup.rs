//! `morpheus backup`: creates, lists, verifies, restores and deletes backups. Only `create` needs the forest to exist.

pub(super) mod create;
pub(super) mod delete;
pub(super) mod key;
pub(super) mod list;
pub(super) mod restore;
pub(super) mod verify;

use clap::Subcommand;
use forest_core::backup::BackupSummary;
use forest_core::diagnosis::suggested_command::fill_placeholder;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::machines::context::{CliCommandContext, ForestAccess};
use crate::machines::new_operators::follow_new_operators;
use crate::machines::shares::share_of;
use crate::sanitize;
use crate::ui::table::shorten;
use crate::ui::{CommandResult, Text};

/// The subcommands of `morpheus backup`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus backup create grove
  morpheus backup restore grove --from latest")]
pub enum BackupCommand {
    /// Back up the streams, consumers and spec of a forest, while it keeps serving
    Create(create::CreateBackupArgs),
    /// List the backups of a forest
    List(list::ListBackupsArgs),
    /// Check a backup's digests, restore it into a temporary server on this machine, and compare the result
    Verify(verify::VerifyBackupArgs),
    /// Restore streams and consumers from a backup, and recreate the forest first if it no longer exists
    Restore(Box<restore::RestoreBackupArgs>),
    /// Delete backups, and the data that no other backup needs
    Delete(delete::DeleteBackupsArgs),
    /// Write your key to a file, with which the age tool can decrypt backups
    Key(key::ExportBackupKeyArgs),
}

pub(super) async fn run(command: &BackupCommand, cx: &CliCommandContext<'_>) -> CommandResult {
    // These commands judge backups by the members and operators in this machine's document, before they open any forest.
    let owner = match command {
        BackupCommand::List(args) => Some(&args.forest.id),
        BackupCommand::Verify(args) => Some(&args.forest.id),
        BackupCommand::Restore(args) => Some(&args.forest.id),
        BackupCommand::Delete(args) => Some(&args.forest.id),
        BackupCommand::Create(_) | BackupCommand::Key(_) => None,
    };
    if let Some(forest) = owner
        && let Ok(Some(share)) = share_of(forest, cx)
    {
        follow_new_operators(&share, forest, cx).await?;
    }

    let (forest, result) = match command {
        BackupCommand::Create(args) => (
            &args.forest,
            cx.with_forest(args.forest.as_str(), ForestAccess::Manage, |forest| args.run(forest, cx)).await,
        ),
        BackupCommand::List(args) => (&args.forest.id, list::run(args, cx)),
        BackupCommand::Verify(args) => (&args.forest.id, verify::run(args, cx).await),
        BackupCommand::Restore(args) => (&args.forest.id, restore::run(args, cx).await),
        BackupCommand::Delete(args) => (&args.forest.id, delete::run(args, cx).await),
        BackupCommand::Key(args) => return key::run(args, cx),
    };

    // Remedies name the forest with a placeholder.
    let name_forest = |err: CliError| err.map_text(|text| fill_placeholder(text, "FOREST", forest.as_str()));
    let mut output = result.map_err(name_forest)?;
    output.error = output.error.map(name_forest);
    Ok(output)
}

/// Returns the lines about the streams that the backup lacks, and one if it may lack others.
fn omission_lines(backup: &BackupSummary) -> Text {
    let omitted =
        backup.failed.iter().chain(&backup.skipped).map(|stream| sanitize::line(&stream.to_string()));
    let mut lines = shorten(omitted.map(|stream| Text::warning(format!("not in the backup: {stream}"))));
    if backup.during_restore {
        lines.push(Text::warning("the backup was taken while the forest was partly restored"));
    }
    Text::from_iter(lines)
}

/// Returns a command that backs up the forest. A built-in share holds no backups, so it may need a directory.
pub(super) fn create_command(document: &ForestDocument) -> String {
    let has_target = document.share.is_none() || document.bucket_credentials.is_some();
    let to = if has_target { "" } else { " --to DIRECTORY" };
    format!("morpheus backup create {}{to}", document.forest)
}
