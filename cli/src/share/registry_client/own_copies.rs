//! This machine's copy of each forest's newest verified document, which decides whom it trusts.

use std::path::PathBuf;
use std::sync::Arc;

use forest_basics::id::ForestId;
use forest_core::backup::BackupTrust;
use forest_core::signed_document::{ForestDocument, SignedForestDocument, TrustedDocument};
use forest_shared_file::SharedFile as _;
use parking_lot::Mutex;

use super::device::DeviceDirectory;
use crate::error::CliError;
use crate::host::atomic_file;

/// This machine's copies of the signed documents on one share.
#[derive(Clone, Default)]
pub(crate) struct OwnCopies {
    device: DeviceDirectory,
    /// The copy as it was last parsed, because a command reads the same file many times.
    last_parsed: Arc<Mutex<Option<ParsedCopy>>>,
}

struct ParsedCopy {
    bytes: Vec<u8>,
    document: TrustedDocument,
}

impl OwnCopies {
    pub(super) fn new(device: DeviceDirectory) -> Self {
        Self { device, last_parsed: Arc::default() }
    }

    /// Returns this machine's copy, without asking the share.
    pub(crate) fn read_sealed_copy(&self, forest: &ForestId) -> Option<TrustedDocument> {
        let bytes = std::fs::read(self.path(forest)?).ok()?;
        let mut last = self.last_parsed.lock();
        if last.as_ref().is_none_or(|last| last.bytes != bytes) {
            let document = TrustedDocument::from_own_copy(SignedForestDocument::parse(&bytes).ok()?).ok()?;
            *last = Some(ParsedCopy { bytes, document });
        }
        last.as_ref().map(|last| last.document.clone())
    }

    pub(super) fn read_own_copy_of_instance(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
    ) -> Option<TrustedDocument> {
        self.read_sealed_copy(forest).filter(|copy| instance.is_none_or(|id| copy.content().instance == id))
    }

    /// Makes `document` this machine's copy, unless that is a later one.
    pub(crate) fn save_own_copy(&self, document: &TrustedDocument) -> Result<(), CliError> {
        self.write_own_copy(document, None)
    }

    /// Makes `document` this machine's copy, unless that is a later one or has a revocation that `document` lacks.
    pub(crate) fn save_successor(&self, document: &TrustedDocument) -> Result<(), CliError> {
        if let Some(copy) = self.read_sealed_copy(&document.content().forest)
            && !copy.summary().leads_to(&document.summary())
        {
            return Ok(());
        }
        self.save_own_copy(document)
    }

    /// Makes the `current` document of the members this machine's copy, even if the `previous` one has a higher counter.
    /// A copy with a further revocation stays, because that may have reached no member yet.
    pub(crate) fn replace_own_copy(
        &self,
        previous: &TrustedDocument,
        current: &TrustedDocument,
    ) -> Result<(), CliError> {
        if previous.file() == current.file()
            || !previous.summary().revoked_keys.is_subset(&current.summary().revoked_keys)
        {
            return Ok(());
        }
        self.write_own_copy(current, Some(previous))
    }

    fn write_own_copy(
        &self,
        document: &TrustedDocument,
        superseded: Option<&TrustedDocument>,
    ) -> Result<(), CliError> {
        let new = document.content();
        if let Some(env) = &self.device.env {
            super::revoked_keys::remember(new, env)?;
            let copy = self.read_own_copy_of_instance(&new.forest, Some(&new.instance));
            if copy.is_none_or(|copy| copy.content().counter <= new.counter) {
                super::removed_logins::remember(new, env)?;
            }
        }

        // Another command may have stored a newer document since this one read the share.
        let is_current = |copy: TrustedDocument| {
            copy.file() == document.file()
                || copy.content().instance == new.instance
                    && copy.content().counter > new.counter
                    && superseded.is_none_or(|superseded| superseded.file() != copy.file())
        };
        let Some(path) = self.path(&new.forest) else { return Ok(()) };
        if new.open_key.is_some() || self.read_sealed_copy(&new.forest).is_some_and(is_current) {
            return Ok(());
        }

        if let Some(env) = &self.device.env {
            super::known_operators::remember(new, env)?;
        }
        atomic_file::replace_in_private_dir(&path, &document.file().render())
    }

    pub(super) fn delete_own_copy(&self, forest: &ForestId) -> Result<(), CliError> {
        let Some(path) = self.path(forest).filter(|path| path.exists()) else { return Ok(()) };
        std::fs::remove_file(&path).map_err(|err| CliError::local_io("remove", &path, &err))
    }

    /// Returns whose backups count for the forest of the current `document`, including those from before its recreation.
    pub(crate) fn backup_trust(&self, document: &ForestDocument) -> Result<BackupTrust, CliError> {
        let mut trust = BackupTrust::of(document);
        if let Some(env) = &self.device.env {
            super::known_operators::add_to(&mut trust, &document.forest, env)?;
        }
        Ok(trust)
    }

    fn path(&self, forest: &ForestId) -> Option<PathBuf> {
        self.device.path("documents", forest.as_str())
    }
}
