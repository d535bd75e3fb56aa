//! Deletes backups, and the data that no remaining backup needs. A manifest is always deleted before its data, so an
//! interruption leaves only unused files, which the next cleanup removes.

use std::collections::BTreeSet;
use std::io;

use forest_basics::fault::Fault;

use super::schedule::last_copies;
use super::{BackupAuthor, BackupRepository, BackupStorage, BackupSummary, BackupTrust, map_concurrently};
use crate::backup_location::{BackupId, DATA_DIR};
use crate::signed_document::ForestDocument;

/// Returns the scheduled backups of `instance` that are neither among its newest `keep` nor among its newest `keep` good
/// ones. `backups` are ordered newest first. Those of nodes that are no longer members expire, but displace no other.
/// Interim backups, which hold only some streams, have their own count, and expire with the next good backup.
///
/// Other instances are left alone, so that a forest that was planted again, and is still empty, cannot displace the
/// backups of the one that was lost. The last backup from before another instance's newest stays too, because it shows a
/// restore that the two have run at the same time.
pub(super) fn expired_backups(
    backups: &[(BackupSummary, BackupAuthor)],
    instance: &str,
    keep: usize,
) -> Vec<BackupId> {
    let mut expired = Vec::new();
    let mut newer = 0;
    let mut newer_good = 0;
    let mut newer_interim = 0;
    for (backup, author) in
        backups.iter().filter(|(backup, _)| backup.scheduled && backup.instance == instance)
    {
        if backup.filtered {
            if newer_good > 0 || newer_interim >= keep.max(1) {
                expired.push(backup.id.clone());
            }
            newer_interim += usize::from(*author == BackupAuthor::Member);
            continue;
        }

        let successors = if backup.is_good() { newer_good } else { newer };
        if successors >= keep.max(1) {
            expired.push(backup.id.clone());
        }
        if *author == BackupAuthor::Member {
            newer += 1;
            newer_good += usize::from(backup.is_good());
        }
    }

    let mut earlier =
        backups.iter().map(|(backup, _)| backup).skip_while(|backup| backup.instance == instance);
    if let Some(overlapping) = earlier.find(|backup| backup.instance == instance) {
        expired.retain(|id| *id != overlapping.id);
    }
    expired
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Returns the scheduled backups of the forest of `document` that exceed `keep`, except for one that an unfinished
    /// restore needs, and the last with a stream that is now lacking or has lost its messages. Backups after `newest`,
    /// which come from a wrong clock, do not count.
    ///
    /// # Errors
    /// Fails with `backup_storage` if a backup cannot be read, because it may show that another is needed.
    pub fn expired(
        &self,
        document: &ForestDocument,
        newest: &BackupId,
        keep: usize,
    ) -> Result<Vec<BackupId>, Fault> {
        let trust = BackupTrust::of(document);
        let ids = self.ids()?.into_iter().filter(|id| id <= newest);
        let backups: Vec<_> = self
            .search(ids, &trust, |backups| backups.map(|backup| (backup.summary, backup.author)).collect())?;

        let mut expired = expired_backups(&backups, &document.instance, keep);
        expired.retain(|id| document.unfinished_restore().is_none_or(|restore| restore.backup != *id));

        // Nothing else has the messages of a stream that an application has deleted.
        let ids = backups.iter().map(|(backup, _)| backup.id.clone());
        let last = self.search(ids, &trust, |backups| last_copies(backups, &document.instance))?;
        expired.retain(|id| last.values().all(|needed| needed != id));

        if let Some((latest, _)) =
            backups.iter().find(|(backup, author)| *author == BackupAuthor::Member && !backup.filtered)
        {
            let needed = self.last_with_failed_streams(latest, &trust)?;
            let before_loss = self.last_before_loss(latest, &trust)?;
            expired.retain(|id| needed.values().chain(before_loss.values()).all(|needed| needed != id));
        }
        // A stream may have lost its messages between two interim backups.
        let newest = backups.iter().find(|(_, author)| *author == BackupAuthor::Member);
        if let Some((interim, _)) = newest.filter(|(backup, _)| backup.filtered) {
            let before_loss = self.last_before_loss(interim, &trust)?;
            expired.retain(|id| before_loss.values().all(|needed| needed != id));
        }
        Ok(expired)
    }

    /// Deletes the [expired](Self::expired) backups, and returns their ids.
    ///
    /// # Errors
    /// Fails like [`Self::delete`].
    pub fn apply_retention(
        &self,
        document: &ForestDocument,
        newest: &BackupId,
        keep: usize,
    ) -> Result<Vec<BackupId>, Fault> {
        // A restore into another forest may be reading a backup that is about to expire.
        if !self.unfinished_ids()?.is_empty() {
            return Ok(Vec::new());
        }
        let expired = self.expired(document, newest, keep)?;
        if !expired.is_empty() {
            self.delete(&expired)?;
        }
        Ok(expired)
    }

    /// Deletes backups. While another backup is in progress, their data stays until the next one starts.
    ///
    /// # Errors
    /// Fails with `backup_denied` or `backup_storage` if a file cannot be listed or removed.
    pub fn delete(&self, ids: &[BackupId]) -> Result<(), Fault> {
        for id in ids {
            self.remove_file(&id.marker_path())?;
            self.remove_file(&id.manifest_path())?;
        }
        self.remove_unused_data(None)
    }

    /// Removes the data to which no manifest refers. It does nothing while a backup other than `own` is in progress.
    pub(super) fn remove_unused_data(&self, own: Option<&BackupId>) -> Result<(), Fault> {
        // The order of the listings makes a lock unnecessary. A backup that starts after the first one writes to a
        // directory that is not in it, and one that finishes before the markers are listed has its manifest in the last.
        let mut candidates = self.list_ids(DATA_DIR, "")?;
        // A backup that starts after that may reuse the files of a manifest that someone else deletes at once.
        let mut finished = BTreeSet::from_iter(self.ids()?);
        if self.unfinished_ids()?.iter().any(|id| Some(id) != own) {
            return Ok(());
        }
        finished.extend(self.ids()?);
        candidates.retain(|id| !finished.contains(id));

        let mut used_files = BTreeSet::new();
        for id in &finished {
            if candidates.is_empty() {
                break;
            }
            // A manifest that this machine cannot verify may be genuine, and here it can only preserve data.
            match self.unverified_manifest(id) {
                Ok(manifest) => used_files.extend(manifest.files().map(|(path, _)| path)),
                // An unreadable manifest may refer to the data of any earlier backup.
                Err(_) => candidates.retain(|candidate| candidate > id),
            }
        }

        for id in &candidates {
            self.remove_data(id, &used_files)?;
        }
        Ok(())
    }

    /// Removes the files that backup `id` wrote, except for `used_files`.
    pub(super) fn remove_data(&self, id: &BackupId, used_files: &BTreeSet<String>) -> Result<(), Fault> {
        let dir = id.data_dir();
        let paths = self.list(&dir)?.into_iter().map(|name| format!("{dir}/{name}"));
        let (used, unused): (Vec<_>, Vec<_>) = paths.partition(|path| used_files.contains(path));
        map_concurrently(&unused, |path| self.remove_file(path))?;
        if !used.is_empty() {
            return Ok(());
        }
        self.check_removal(&dir, self.storage.remove_empty_dir(&self.storage_path(&dir)))
    }

    pub(super) fn remove_file(&self, path: &str) -> Result<(), Fault> {
        self.check_removal(path, self.storage.remove_file(&self.storage_path(path)))
    }

    fn check_removal(&self, path: &str, result: io::Result<()>) -> Result<(), Fault> {
        match result {
            Err(err) if err.kind() != io::ErrorKind::NotFound => Err(self.io_error("remove", path, &err)),
            _ => Ok(()),
        }
    }
}
