//! Decides from the most recent backups when the next one is due, and which one holds a missing stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::{
    BackupAuthor, BackupId, BackupRepository, BackupStorage, BackupSummary, BackupTrust, VerifiedBackup,
};
use crate::fault::Fault;

/// Delay before the first retry after a backup that lacks streams.
const MIN_RETRY_DELAY: Duration = Duration::from_mins(1);
/// Maximum number of manifests that are searched for a stream that may never have been backed up.
const MAX_SEARCHED_BACKUPS: usize = 50;

/// The start times of a forest's most recent backups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatestBackups {
    /// The last backup that holds every stream.
    pub good: Option<Timestamp>,
    /// The last backup that was meant to, even if it failed to copy some.
    pub attempted: Option<Timestamp>,
    /// Whether a later backup was passed over, because it is unreadable, its time is in the future or its node has left.
    pub is_uncertain: bool,
}

impl LatestBackups {
    /// Returns the time from `now` until a backup is due if one is taken `every` so often, or zero if it is due.
    /// A backup that lacks streams is repeated sooner.
    #[must_use]
    pub fn time_until_due(&self, every: Duration, now: Timestamp) -> Duration {
        let Some(attempted) = self.attempted else { return Duration::ZERO };
        let between =
            |start: Timestamp, end| Duration::try_from(start.duration_until(end)).unwrap_or_default();
        let delay = match self.good {
            Some(good) if good == attempted => every,
            // Waiting for as long as a good backup has been due doubles the delay with each retry.
            Some(good) => between(good, attempted).saturating_sub(every).max(MIN_RETRY_DELAY).min(every),
            None => every / 4,
        };
        delay.saturating_sub(between(attempted, now))
    }
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Returns the newest usable backup of each of `streams` that has a recent one. What cannot be read is passed over.
    #[must_use]
    pub fn newest_holding(
        &self,
        streams: BTreeSet<String>,
        trust: &BackupTrust,
    ) -> BTreeMap<String, BackupId> {
        self.first_holding(self.ids().unwrap_or_default().iter().take(MAX_SEARCHED_BACKUPS), streams, trust)
    }

    /// Returns the last earlier backup of each stream that `backup` has failed to copy, however old that is.
    ///
    /// # Errors
    /// Fails like [`Self::ids`].
    pub fn last_with_failed_streams(
        &self,
        backup: &BackupSummary,
        trust: &BackupTrust,
    ) -> Result<BTreeMap<String, BackupId>, Fault> {
        if backup.failed.is_empty() {
            return Ok(BTreeMap::new());
        }
        let streams = backup.failed.iter().map(|stream| stream.name.clone()).collect();
        Ok(self.first_holding(self.ids()?.iter().filter(|id| **id < backup.id), streams, trust))
    }

    /// Returns the last backup with the lost messages of each stream whose sequence had gone back by the time of `backup`,
    /// as it does when the stream is created again. What a restore has replaced does not count as lost.
    ///
    /// # Errors
    /// Fails like [`Self::ids`].
    pub fn last_before_loss(
        &self,
        backup: &BackupSummary,
        trust: &BackupTrust,
    ) -> Result<BTreeMap<String, BackupId>, Fault> {
        let mut newest_seqs = BTreeMap::new();
        let mut restored_from = BTreeMap::<String, BackupId>::new();
        let mut found = BTreeMap::new();
        for id in self.ids()?.iter().filter(|id| **id <= backup.id) {
            let Ok(VerifiedBackup { manifest, author }) = self.existing(id, trust) else { continue };
            let older = manifest.backup;
            if author == BackupAuthor::Revoked || older.during_restore || older.instance != backup.instance {
                continue;
            }
            for stream in manifest.streams {
                if restored_from.get(&stream.name).is_some_and(|restored| id > restored) {
                    continue;
                }
                if let Some(restored) = &older.before_restore_of {
                    restored_from.insert(stream.name, restored.clone());
                } else if stream.last_seq > *newest_seqs.entry(stream.name.clone()).or_insert(stream.last_seq)
                {
                    // A stream that was empty anyway has lost nothing.
                    found.entry(stream.name).or_insert_with(|| (stream.messages > 0).then(|| id.clone()));
                }
            }
        }
        Ok(found.into_iter().filter_map(|(stream, id)| Some((stream, id?))).collect())
    }

    fn first_holding<'a>(
        &self,
        ids: impl Iterator<Item = &'a BackupId>,
        mut streams: BTreeSet<String>,
        trust: &BackupTrust,
    ) -> BTreeMap<String, BackupId> {
        let mut found = BTreeMap::new();
        for id in ids {
            if !streams.is_empty()
                && let Ok(VerifiedBackup { manifest, author }) = self.existing(id, trust)
                && author != BackupAuthor::Revoked
                && !manifest.backup.during_restore
                // A safety backup holds what the operator wanted to replace.
                && manifest.backup.before_restore_of.is_none()
            {
                found.extend(
                    manifest
                        .streams
                        .iter()
                        .filter_map(|stream| Some((streams.take(&stream.name)?, id.clone()))),
                );
            }
        }
        found
    }

    /// Finds the most recent backups of this `instance` of the forest. Only those of current members count.
    ///
    /// # Errors
    /// Fails like [`Self::ids`].
    pub fn latest(
        &self,
        trust: &BackupTrust,
        instance: &str,
        now: Timestamp,
    ) -> Result<LatestBackups, Fault> {
        let mut latest = LatestBackups::default();
        for id in self.ids()? {
            let (backup, author) = match self.existing(&id, trust) {
                Ok(VerifiedBackup { manifest, author }) => (manifest.backup, author),
                Err(err) => {
                    latest.is_uncertain |= !err.is_backup_rejection();
                    continue;
                }
            };
            if backup.instance != instance || backup.filtered {
                continue;
            }
            if author != BackupAuthor::Member || backup.is_in_future(now) {
                latest.is_uncertain = true;
                continue;
            }
            latest.attempted.get_or_insert(backup.started_at);
            if backup.is_good() {
                latest.good = Some(backup.started_at);
                break;
            }
        }
        Ok(latest)
    }
}
