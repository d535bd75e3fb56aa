//! Reminds the operator to copy the only key that can read a forest's backups.
//!
//! One key serves all forests of a machine, so the acknowledgement is an empty file on that machine.

use std::path::PathBuf;

use forest_core::signed_document::ForestDocument;

use crate::config::operator_key;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::OPERATOR_KEY_VARIABLE;
use crate::machines::context::CliCommandContext;

/// The directory of the files, relative to the state directory.
const DIR: &str = "copied-keys";

/// Returns the note for the forest of `document`, if it needs one.
pub(super) fn reminder(document: &ForestDocument, cx: &CliCommandContext<'_>) -> Option<String> {
    missing_acknowledgement(document, cx)?;
    let notice = operator_key::backup_key_notice(cx.config_path, cx.env);
    Some(format!("{notice}, and then run `morpheus doctor {} --acknowledge`", document.forest))
}

/// Ends the reminder, and returns whether there was one.
pub(super) fn acknowledge(document: &ForestDocument, cx: &CliCommandContext<'_>) -> Result<bool, CliError> {
    let Some(path) = missing_acknowledgement(document, cx) else { return Ok(false) };
    atomic_file::replace_in_private_dir(&path, "")?;
    Ok(true)
}

/// Returns the path of the acknowledgement, if it does not exist and the backups would be lost with this machine's key.
fn missing_acknowledgement(document: &ForestDocument, cx: &CliCommandContext<'_>) -> Option<PathBuf> {
    let has_recovery_key = document.spec.backup.iter().any(|backup| !backup.recipients.is_empty());
    // The value of a variable comes from a store of the operator's own.
    if !document.spec.keeps_backups() || has_recovery_key || cx.env.get(OPERATOR_KEY_VARIABLE).is_some() {
        return None;
    }

    let key = operator_key::load(cx.config_path, cx.env).ok()??;
    let path = cx.env.state_dir().ok()?.join(DIR).join(key.public_key().to_string());
    if document.operators != [key.public_key().clone()] || path.exists() {
        return None;
    }
    Some(path)
}
