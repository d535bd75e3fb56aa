//! Tells the operator when another backup may serve better than the selected one.

use std::collections::BTreeSet;

use forest_basics::reason::Reason;
use forest_core::backup::BackupAuthor;
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::format_name_list;

use super::RestoreOperation;
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::context::CliCommandContext;
use crate::observe::backup::{BackupContentArgs, OpenedBackup, SkippedBackup, describe_choices};
use crate::sanitize;
use crate::ui::table::shorten;

impl RestoreOperation<'_> {
    /// Fails if `latest` has passed over a newer backup, or has selected one from after a stream lost its messages. Only
    /// the operator can decide how far to go back.
    pub(super) fn require_newest(&self, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
        let OpenedBackup { skipped, lost, .. } = &*self.backup;
        if (skipped.is_empty() && lost.is_empty()) || self.is_resuming(cx) {
            return Ok(());
        }

        match skipped.iter().find(|newer| newer.is_usable()).or(skipped.first()) {
            Some(newer) => Err(self.skipped_backup_error(newer, cx)),
            None => Err(self.lost_messages_error(cx)),
        }
    }

    /// Returns whether an earlier command has begun to restore this backup, so that the operator has chosen already.
    fn is_resuming(&self, cx: &CliCommandContext<'_>) -> bool {
        let forest = &self.args.forest.id;
        let Ok(document) =
            find_backup_share(forest, None, cx).and_then(|share| share.documents().read_signed(forest))
        else {
            return false;
        };
        document.unfinished_restore().is_some_and(|begun| begun.backup == self.backup.manifest.backup.id)
    }

    fn lost_messages_error(&self, cx: &CliCommandContext<'_>) -> CliError {
        let id = &self.backup.manifest.backup.id;
        let message = format!(
            "the latest backup {id} lacks messages that an earlier backup contains; nothing was changed"
        );

        let mut choices = self.choices_before_losses(cx);
        choices.push(format!("to do without those messages, run `{}`", self.command_for(id, None, cx)));
        choices.push("with --stream, you can choose for each stream".to_owned());
        CliError::usage(message).with_next(describe_choices(&choices))
    }

    fn skipped_backup_error(&self, newer: &SkippedBackup, cx: &CliCommandContext<'_>) -> CliError {
        let id = &self.backup.manifest.backup.id;
        let message = format!("{}; nothing was changed", sanitize::line(&newer.cause.message));

        let mut choices = Vec::new();
        if newer.signer.as_ref().is_some_and(|key| !self.backup.trust.is_former_operator(key)) {
            let advice =
                "to trust that key, list it under `operators` in a spec file that you pass as the forest";
            choices.push(advice.to_owned());
        }
        if newer.is_usable() {
            let command = self.command_for(&newer.id, newer.signer.as_ref(), cx);
            choices.push(format!("if you trust that backup, run `{command}`"));
        }
        choices.push(format!("to restore backup {id} instead, run `{}`", self.command_for(id, None, cx)));
        choices.extend(self.choices_before_losses(cx));
        CliError::new(newer.cause.reason, message).with_next(describe_choices(&choices))
    }

    /// Returns one choice for each earlier backup that has messages which a stream has since lost.
    fn choices_before_losses(&self, cx: &CliCommandContext<'_>) -> Vec<String> {
        let lost = &self.backup.lost;
        let mut choices = Vec::new();
        for earlier in lost.values().collect::<BTreeSet<_>>() {
            let names: Vec<_> = lost.keys().filter(|name| lost[*name] == *earlier).cloned().collect();
            let names = sanitize::line(&format_name_list(&names));
            let command = self.command_for(earlier, None, cx);
            choices.push(format!("to go back to before the loss in {names}, run `{command}`"));
        }
        choices
    }

    /// Returns the present command line with the backup `id` in place of the selected one.
    fn command_for(
        &self,
        id: &BackupId,
        signer: Option<&OperatorPublicKey>,
        cx: &CliCommandContext<'_>,
    ) -> String {
        let mut options = vec![("--from", self.backup.reference_to(id))];
        options.extend(signer.map(|key| ("--signer", key.to_string())));
        cx.ui.command_with(&options)
    }

    /// Returns the trusted key that has signed the backup's spec, unless it is an operator of `target`. Without it,
    /// another device could not resume the restore.
    pub(super) fn other_signer(&self, target: &ForestDocument) -> Option<OperatorPublicKey> {
        let OpenedBackup { repository, manifest, trust, .. } = &*self.backup;
        let signer = repository.document_signer(&manifest.backup.id);
        signer.filter(|key| trust.operators.contains(key) && !target.operators.contains(key))
    }

    /// Names the interim backup that has newer copies of some streams than the latest full one, if that is restored.
    pub(super) fn newer_interim_warning(&self) -> Option<String> {
        let selected = &self.backup.manifest.backup;
        if !self.args.content.stream.is_empty() {
            return None;
        }

        let backups = self.backup.catalog.backups.iter();
        let newer: Vec<_> = backups
            .filter(|other| other.summary.id > selected.id && other.summary.instance == selected.instance)
            .filter(|other| other.summary.scheduled && other.author != BackupAuthor::Revoked)
            .collect();
        let newest = newer.first().filter(|_| newer.iter().all(|other| other.summary.filtered))?;

        let names: Vec<_> = newest.streams.iter().map(|stream| stream.name.clone()).collect();
        Some(format!(
            "backup {} has newer copies of {}; to get them, afterwards run `morpheus backup restore {} --from {} \
             --overwrite`",
            newest.summary.id,
            sanitize::line(&format_name_list(&names)),
            self.args.forest.id,
            quote_if_needed(&self.backup.reference_to(&newest.summary.id))
        ))
    }

    /// Says what the backup lacks, and where to find it. Returns `None` if it has all that was asked for.
    pub(super) fn gaps_error(&self) -> Option<CliError> {
        let OpenedBackup { repository, manifest, trust, .. } = &*self.backup;
        if !self.args.content.stream.is_empty() {
            return None;
        }
        let gaps = manifest.backup.incompleteness()?;

        let earlier = self.backup.catalog.last_with_failed_streams(&manifest.backup);
        let mut parts = Vec::new();
        for (stream, id) in &earlier {
            let stream = quote_if_needed(&sanitize::line(stream));
            let from = quote_if_needed(&self.backup.reference_to(id));
            let forest = &self.args.forest.id;
            let mut words = vec![format!("morpheus backup restore {forest} --from {from} --stream {stream}")];

            // A recreated forest does not trust the signer that this command was given.
            let BackupContentArgs { signer, identity, .. } = &self.args.content;
            let is_given = |key: &OperatorPublicKey| {
                signer.key.as_ref() == Some(key) || self.args.forest.operators.contains(key)
            };
            if let Some(key) = repository.document_signer(id)
                && is_given(&key)
                && trust.operators.contains(&key)
            {
                words.push(format!("--signer {key}"));
            }
            if let Some(path) = identity {
                words.push(format!("--identity {}", quote_if_needed(&path.to_string_lossy())));
            }
            parts.push(format!("for the last copy of {stream}, run `{}`", words.join(" ")));
        }

        let mut parts = shorten(parts.into_iter());
        if earlier.len() < manifest.backup.failed.len() {
            parts.push(
                "create the missing consumers again, and the streams that no earlier backup has".to_owned(),
            );
        }

        let error = CliError::new(Reason::BackupIncomplete, sanitize::line(&gaps.message));
        if parts.is_empty() {
            return Some(error);
        }
        Some(error.with_next(parts.join("; ")))
    }
}
