//! Decides from the most recent backups when the next one is due, and which one holds a missing stream.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_basics::fault::Fault;
use jiff::Timestamp;

use super::{
    BackupAuthor, BackupCatalog, BackupOutline, BackupRepository, BackupStorage, BackupSummary, BackupTrust,
    VerifiedBackup,
};
use crate::backup_location::BackupId;
use crate::signed_document::ForestDocument;

/// Delay before the first retry after a backup that lacks streams.
const MIN_RETRY_DELAY: Duration = Duration::from_mins(1);
/// Age from which the copy of a stream with one replica is renewed. With the daemon's delay, that happens hourly.
const MAX_INTERIM_AGE: Duration = Duration::from_mins(55);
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
    /// Returns the newest usable backup of each of `streams` that has a recent one.
    ///
    /// # Errors
    /// Fails if the storage does not deliver a backup that may be the answer.
    pub fn newest_holding(
        &self,
        streams: BTreeSet<String>,
        trust: &BackupTrust,
    ) -> Result<BTreeMap<String, BackupId>, Fault> {
        let ids = self.ids()?.into_iter().take(MAX_SEARCHED_BACKUPS);
        self.search(ids, trust, |backups| first_holding(backups, streams))
    }

    /// Returns the last earlier backup of each stream that `backup` has failed to copy, however old that is.
    ///
    /// # Errors
    /// Fails like [`Self::newest_holding`].
    pub fn last_with_failed_streams(
        &self,
        backup: &BackupSummary,
        trust: &BackupTrust,
    ) -> Result<BTreeMap<String, BackupId>, Fault> {
        if backup.failed.is_empty() {
            return Ok(BTreeMap::new());
        }
        let streams = backup.failed.iter().map(|stream| stream.name.clone()).collect();
        let ids = self.ids()?.into_iter().filter(|id| *id < backup.id);
        self.search(ids, trust, |backups| first_holding(backups, streams))
    }

    /// Returns the last backup with the lost messages of each stream whose sequence had gone back by the time of `backup`,
    /// as it does when the stream is created again. What a restore has replaced does not count as lost.
    ///
    /// # Errors
    /// Fails like [`Self::newest_holding`].
    pub fn last_before_loss(
        &self,
        backup: &BackupSummary,
        trust: &BackupTrust,
    ) -> Result<BTreeMap<String, BackupId>, Fault> {
        let ids = self.ids()?.into_iter().filter(|id| *id <= backup.id);
        self.search(ids, trust, |backups| last_before_loss(backups, &backup.instance))
    }

    /// Returns whether one of `streams`, which have messages on only one node, lacks a recent backup from after its first
    /// message. An interim backup is a scheduled one of just those streams.
    ///
    /// # Errors
    /// Fails like [`Self::newest_holding`].
    pub fn is_interim_backup_due(
        &self,
        document: &ForestDocument,
        streams: &[String],
        now: Timestamp,
    ) -> Result<bool, Fault> {
        let Some(schedule) = document.spec.backup_schedule() else { return Ok(false) };
        if document.unfinished_restore().is_some() {
            return Ok(false);
        }

        // An hourly schedule renews the copies itself.
        let max_age =
            if schedule.every > Duration::from_hours(1) { MAX_INTERIM_AGE } else { 2 * MAX_INTERIM_AGE };
        let oldest = BackupId::at(now.checked_sub(max_age).unwrap_or(now));
        let ids = self.ids()?.into_iter().take_while(|id| *id >= oldest);
        self.search(ids, &BackupTrust::of(document), |backups| {
            let mut uncovered: BTreeSet<_> = streams.iter().collect();
            for backup in backups {
                let summary = &backup.summary;
                if is_usable(&backup) && summary.instance == document.instance && !summary.is_in_future(now) {
                    for stream in backup.streams.iter().filter(|stream| stream.last_seq != Some(0)) {
                        uncovered.remove(&stream.name);
                    }
                }
                if uncovered.is_empty() {
                    return false;
                }
            }
            true
        })
    }

    /// Lets `decide` take the valid backups among `ids`. It has no answer if the storage fails for one that it takes.
    ///
    /// A node reads one backup at a time instead of a catalog, so that its memory does not grow with their number.
    pub(super) fn search<T>(
        &self,
        mut ids: impl Iterator<Item = BackupId>,
        trust: &BackupTrust,
        decide: impl FnOnce(&mut dyn Iterator<Item = BackupOutline>) -> T,
    ) -> Result<T, Fault> {
        let mut failure = None;
        let answer = decide(&mut std::iter::from_fn(|| {
            for id in ids.by_ref() {
                match self.existing(&id, trust) {
                    Ok(VerifiedBackup { manifest, author }) => {
                        return Some(BackupOutline::new(&manifest, author));
                    }
                    Err(err) if err.is_backup_storage_failure() => {
                        failure = Some(err);
                        break;
                    }
                    // It is forged or damaged, or has been deleted since the listing.
                    Err(_) => {}
                }
            }
            None
        }));
        failure.map_or(Ok(answer), Err)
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

impl BackupCatalog {
    /// Like [`BackupRepository::last_with_failed_streams`], but reads nothing.
    #[must_use]
    pub fn last_with_failed_streams(&self, backup: &BackupSummary) -> BTreeMap<String, BackupId> {
        let earlier = self.backups.iter().filter(|other| other.has_document && other.summary.id < backup.id);
        first_holding(earlier, backup.failed.iter().map(|stream| stream.name.clone()).collect())
    }

    /// Returns the last backup of each stream with messages that no longer existed at the time of the full `backup`.
    #[must_use]
    pub fn last_with_missing_streams(&self, backup: &BackupOutline) -> BTreeMap<String, BackupId> {
        let summary = &backup.summary;
        if summary.filtered || summary.during_restore {
            return BTreeMap::new();
        }
        let earlier =
            self.backups.iter().filter(|other| other.has_document && other.summary.id <= summary.id);
        let mut last = last_copies(earlier, &summary.instance);
        last.retain(|name, _| {
            !backup.has_stream(name)
                && summary.failed.iter().chain(&summary.skipped).all(|other| other.name != *name)
        });
        last
    }

    /// Like [`BackupRepository::last_before_loss`], but reads nothing.
    #[must_use]
    pub fn last_before_loss(&self, backup: &BackupSummary) -> BTreeMap<String, BackupId> {
        let history = self.backups.iter().filter(|other| other.has_document && other.summary.id <= backup.id);
        last_before_loss(history, &backup.instance)
    }
}

fn is_usable(backup: &BackupOutline) -> bool {
    // A safety backup holds what the operator wanted to replace.
    backup.author != BackupAuthor::Revoked
        && !backup.summary.during_restore
        && backup.summary.before_restore_of.is_none()
}

/// Returns the newest usable backup of each stream of `instance`, unless the stream was empty then. The `history` is
/// ordered newest first.
pub(super) fn last_copies(
    history: impl Iterator<Item = impl Borrow<BackupOutline>>,
    instance: &str,
) -> BTreeMap<String, BackupId> {
    let mut found = BTreeMap::new();
    for backup in history {
        let backup: &BackupOutline = backup.borrow();
        if !is_usable(backup) || backup.summary.instance != instance {
            continue;
        }
        for stream in &backup.streams {
            let copy = if stream.messages > 0 { Some(backup.summary.id.clone()) } else { None };
            found.entry(stream.name.clone()).or_insert(copy);
        }
    }
    found.into_iter().filter_map(|(stream, id)| Some((stream, id?))).collect()
}

/// Returns the first usable one of `backups` for each of `streams`. It takes no more backups than that needs.
fn first_holding(
    mut backups: impl Iterator<Item = impl Borrow<BackupOutline>>,
    mut streams: BTreeSet<String>,
) -> BTreeMap<String, BackupId> {
    let mut found = BTreeMap::new();
    while !streams.is_empty()
        && let Some(backup) = backups.next()
    {
        let backup: &BackupOutline = backup.borrow();
        if !is_usable(backup) {
            continue;
        }

        for stream in &backup.streams {
            if let Some(name) = streams.take(&stream.name) {
                found.insert(name, backup.summary.id.clone());
            }
        }
    }
    found
}

/// Compares the sequences in the backups of `instance`. The `history` is ordered newest first.
fn last_before_loss(
    history: impl Iterator<Item = impl Borrow<BackupOutline>>,
    instance: &str,
) -> BTreeMap<String, BackupId> {
    let mut newest_seqs = BTreeMap::new();
    let mut restored_from = BTreeMap::<String, BackupId>::new();
    let mut found = BTreeMap::new();
    for backup in history {
        let backup: &BackupOutline = backup.borrow();
        let older = &backup.summary;
        if backup.author == BackupAuthor::Revoked || older.during_restore || older.instance != instance {
            continue;
        }

        for stream in &backup.streams {
            let name = &stream.name;
            if restored_from.get(name).is_some_and(|restored| older.id > *restored) {
                continue;
            }
            if let Some(restored) = &older.before_restore_of {
                restored_from.insert(name.clone(), restored.clone());
            } else if stream.last_seq > *newest_seqs.entry(name.clone()).or_insert(stream.last_seq) {
                // A stream that was empty anyway has lost nothing.
                let last_backup = || if stream.messages > 0 { Some(older.id.clone()) } else { None };
                found.entry(name.clone()).or_insert_with(last_backup);
            }
        }
    }
    found.into_iter().filter_map(|(stream, id)| Some((stream, id?))).collect()
}
