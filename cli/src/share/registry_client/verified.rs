//! The one place where morpheus verifies what nodes write to the share: entries, tombstones and the cluster record.
//!
//! morpheus signs none of them, and remembers none. A statement may therefore be missing or replayed, and only the nodes
//! can tell (`observe::share`).

use forest_basics::id::ForestId;
use forest_core::cluster_record::{self, ClusterRecordFile, VerifiedClusterRecord};
use forest_core::registry::{Registry, VerifiedRegistry, edit_forest, remove_forest};
use forest_core::signed_document::ForestDocument;
use forest_shared_file::{FileReadError, RegistryTimeouts, SharedFile as _, SystemClock, read};
use jiff::Timestamp;

use super::RegistryClient;
use crate::error::CliError;

impl RegistryClient {
    /// Reads the registry with only those entries and tombstones of `forest` that its members have signed. It has none
    /// if this machine cannot verify the forest's document.
    ///
    /// # Errors
    /// Fails like [`Self::read_unverified`].
    pub fn read(&self, forest: &ForestId) -> Result<Registry, CliError> {
        Ok(self.view_of(self.read_unverified()?, forest))
    }

    /// Returns what [`Self::read`] makes of `file`.
    pub(crate) fn view_of(&self, file: Registry, forest: &ForestId) -> Registry {
        if file.forest(forest).is_none() && file.entries(forest).is_empty() {
            return file;
        }
        let registry = match self.verify_registry(&file, forest) {
            Ok(view) => view.registry,
            Err(_) => without_statements(&file, forest),
        };
        // A forest stays known even if none of its entries counts.
        edit_forest(&registry, forest, Timestamp::now(), |_| ()).unwrap_or(registry)
    }

    /// Verifies `file` with the newest document. A statement is rejected only by a document that was read after it, and
    /// therefore knows every honest writer.
    ///
    /// # Errors
    /// Fails like [`super::SignedDocuments::read_signed`].
    pub(crate) fn verify_registry(
        &self,
        file: &Registry,
        forest: &ForestId,
    ) -> Result<VerifiedRegistry, CliError> {
        self.verify_with_document(
            forest,
            |document| file.verified(document, None),
            VerifiedRegistry::needs_repair,
        )
    }

    fn verify_with_document<V>(
        &self,
        forest: &ForestId,
        verify: impl Fn(&ForestDocument) -> V,
        has_rejection: impl Fn(&V) -> bool,
    ) -> Result<V, CliError> {
        let is_reused = self.documents().recent_document(forest).is_some();
        let view = verify(&self.documents().read_signed(forest)?);
        if !is_reused || !has_rejection(&view) {
            return Ok(view);
        }
        self.recent.remember_document(None);
        Ok(verify(&self.documents().read_signed(forest)?))
    }

    /// Deletes the entries and tombstones of `forest` that every reader ignores: forged ones and former members' entries.
    ///
    /// # Errors
    /// Fails like [`super::SignedDocuments::read_signed`] and [`Self::update`].
    pub(crate) fn clean_registry(&self, forest: &ForestId) -> Result<(), CliError> {
        let clean = |file: &Registry| self.verify_registry(file, forest).map(|view| view.repaired());
        // An update takes the write lease even if it changes nothing.
        clean(&self.read_unverified()?)?.map_or(Ok(()), |_| self.update(clean))
    }

    /// Reads the cluster record of `forest`. It is empty if the file is missing, damaged or not signed by a member.
    ///
    /// # Errors
    /// Fails if the share is not accessible, and like [`super::SignedDocuments::read_signed`].
    pub(crate) fn read_cluster_record(&self, forest: &ForestId) -> Result<VerifiedClusterRecord, CliError> {
        let files = cluster_record::file_paths(forest);
        let timeouts = RegistryTimeouts::default();
        let file = match read::<ClusterRecordFile>(&*self.storage.backend, &SystemClock, &timeouts, &files) {
            Ok(parsed) => {
                if self.storage.is_built_in {
                    self.cache.store(&files.file, Some(parsed.value.render()));
                }
                parsed.value
            }
            Err(FileReadError::Unreadable(err)) => self.cached_instead(&files.file, err.into())?,
            Err(_) => ClusterRecordFile::empty(),
        };
        self.verify_with_document(
            forest,
            |document| file.verified(document, None),
            |view| view.problem.is_some(),
        )
    }
}

/// Returns `file` without the entries and tombstones of `forest`.
fn without_statements(file: &Registry, forest: &ForestId) -> Registry {
    let now = Timestamp::now();
    let others = remove_forest(file, forest, now).unwrap_or_else(|| file.clone());
    let mut description = file.forest(forest).cloned().unwrap_or_default();
    description.shift_remove("removed");
    edit_forest(&others, forest, now, |stored| stored.extend(description)).unwrap_or(others)
}
