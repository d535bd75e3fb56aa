//! Finds the backups of the streams that a command gives up, whether or not the spec declares them.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::backup::{BackupAuthor, VerifiedBackup};
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::{InventoryStream, StreamInventory, format_name_list};
use jiff::Timestamp;

use crate::error::CliError;
use crate::observe::backup::location::BackupLocation;
use crate::sanitize;
use crate::share::registry_client::RegistryClient;

/// Limits the delay of a repair for a stream that has never been backed up.
const MAX_SEARCHED_BACKUPS: usize = 50;

/// What the backups have of the lost streams.
#[derive(Debug, Default)]
pub(crate) struct LostStreamBackups {
    /// The last backup from before the loss, by stream.
    copies: BTreeMap<String, StreamCopy>,
    /// The reason why the backups could not be searched.
    failure: Option<String>,
}

/// One stream in one backup.
#[derive(Debug)]
struct StreamCopy {
    backup: BackupId,
    taken_at: Timestamp,
    last_seq: Option<u64>,
}

impl StreamCopy {
    /// Returns whether `live` is offline, or has begun its sequence again since this copy.
    fn is_lost_from(&self, live: &InventoryStream) -> bool {
        let Some(contents) = live.contents else { return true };
        let has_later_start = live.message_times.first.is_some_and(|first| first > self.taken_at);
        self.last_seq.is_some_and(|copied| contents.last_seq < copied)
            || (contents.first_seq == 1 && has_later_start)
    }
}

impl LostStreamBackups {
    /// Searches the forest's share or bucket for `streams`, for a command that began at `began_at` with `document`.
    /// If the backups cannot be read, the result says so. That is no error, because it must not prevent a repair.
    pub(crate) fn find(
        share: &RegistryClient,
        document: &ForestDocument,
        streams: BTreeSet<String>,
        began_at: Timestamp,
    ) -> Self {
        if streams.is_empty() {
            return Self::default();
        }

        // An interrupted command may have emptied the streams already.
        let interrupted = document.unfinished_operations().filter(|record| record.accepts_data_loss);
        let lost_at = interrupted.map(|record| record.started_at).fold(began_at, Timestamp::min);
        Self::search(share, document, streams, lost_at).unwrap_or_else(|error| Self::unknown(&error))
    }

    fn unknown(cause: &CliError) -> Self {
        Self { copies: BTreeMap::new(), failure: Some(sanitize::line(&cause.message)) }
    }

    fn search(
        share: &RegistryClient,
        document: &ForestDocument,
        mut streams: BTreeSet<String>,
        lost_at: Timestamp,
    ) -> Result<Self, CliError> {
        let BackupLocation { repository, bucket, .. } = BackupLocation::target(share, &document.forest)?;
        // A built-in share holds no backups.
        if bucket.is_none() && share.storage.is_built_in() {
            return Ok(Self::default());
        }
        let trust = share.own_copies.backup_trust(document)?;

        let mut found = BTreeMap::new();
        for id in repository.ids()?.iter().take(MAX_SEARCHED_BACKUPS) {
            if streams.is_empty() {
                break;
            }
            let Some(VerifiedBackup { manifest, author }) = repository.verified_if_valid(id, &trust)? else {
                continue;
            };
            let backup = &manifest.backup;
            let belongs_to_restore = backup.during_restore || backup.before_restore_of.is_some();
            if author == BackupAuthor::Revoked || belongs_to_restore || backup.started_at > lost_at {
                continue;
            }

            for stream in &manifest.streams {
                // A scheduled backup may have copied the empty stream that took the place of the lost one.
                if !streams.contains(&stream.name) || stream.last_seq == Some(0) {
                    continue;
                }
                let copy =
                    StreamCopy { backup: id.clone(), taken_at: backup.started_at, last_seq: stream.last_seq };
                if backup.instance == document.instance {
                    streams.remove(&stream.name);
                    found.insert(stream.name.clone(), copy);
                } else {
                    // A recreated forest may have no backup of its own yet.
                    found.entry(stream.name.clone()).or_insert(copy);
                }
            }
        }
        Ok(Self { copies: found, failure: None })
    }

    /// Returns whether there is nothing to report.
    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty() && self.failure.is_none()
    }

    /// Forgets the streams that still have their messages. A plan also lists possible and partial losses, after which a
    /// restore would roll a working stream back.
    pub(crate) fn retain_emptied(&mut self, inventory: &StreamInventory) {
        self.copies.retain(|name, copy| inventory.stream(name).is_none_or(|live| copy.is_lost_from(live)));
    }

    /// Returns a sentence for each backup, for the plan that announces the loss.
    pub(crate) fn describe(&self) -> Vec<String> {
        if let Some(cause) = &self.failure {
            return vec![describe_failure(cause)];
        }
        self.by_backup().iter().map(|(backup, streams)| describe_copy(backup, streams)).collect()
    }

    /// Returns a sentence for each backup, with the command that restores its streams into `forest`.
    pub(crate) fn advise(&self, forest: &str) -> Vec<String> {
        if let Some(cause) = &self.failure {
            let failure = describe_failure(cause);
            return vec![format!("{failure}; once they can be read, see `morpheus backup list {forest}`")];
        }

        let mut sentences = Vec::new();
        for (backup, streams) in self.by_backup() {
            let mut words = vec![format!("morpheus backup restore {forest} --from {backup} --overwrite")];
            words.extend(streams.iter().map(|stream| format!("--stream {}", quote_if_needed(stream))));
            let copy = describe_copy(backup, &streams);
            sentences.push(format!("{copy}; to get the messages back, run `{}`", words.join(" ")));
        }
        sentences
    }

    fn by_backup(&self) -> BTreeMap<&BackupId, Vec<String>> {
        let mut streams = BTreeMap::<_, Vec<_>>::new();
        for (name, copy) in &self.copies {
            streams.entry(&copy.backup).or_default().push(sanitize::line(name));
        }
        streams
    }
}

fn describe_failure(cause: &str) -> String {
    format!("it is unknown whether the backups have any lost stream, because they cannot be read: {cause}")
}

fn describe_copy(backup: &BackupId, streams: &[String]) -> String {
    format!("backup {backup} has the last copy of {}", format_name_list(streams))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_backups_are_reported_with_their_cause() {
        let mut backups = LostStreamBackups::unknown(&CliError::usage("the bucket denies access"));

        backups.retain_emptied(&StreamInventory::default());

        assert!(!backups.is_empty());
        for sentences in [backups.describe(), backups.advise("grove")] {
            assert!(sentences.concat().contains("cannot be read: the bucket denies access"), "{sentences:?}");
        }
    }
}
