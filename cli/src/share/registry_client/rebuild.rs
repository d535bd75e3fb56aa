//! Access to a share on which an attacker may have changed any file. Only `morpheus auth revoke` uses it.

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::Registry;
use forest_core::signed_document::{self, RECORD_DIR, SignedForestDocument};
use forest_shared_file::rebuild::{clear_update_obstacles, quarantine_unusable};
use forest_shared_file::{SharedFile, SharedFilePaths};

use super::RegistryClient;
use crate::error::CliError;

impl RegistryClient {
    /// Moves aside whatever would make an update of the registry or of the forest's documents fail, and returns the registry.
    pub fn make_usable(&self, forest: &ForestId) -> Result<Registry, CliError> {
        self.recent.forget();
        clear_update_obstacles(&*self.storage.backend, RECORD_DIR)?;
        self.storage.ensure_directory(RECORD_DIR)?;
        self.quarantine::<Registry>(&self.storage.files)?;
        self.quarantine::<ClusterRecordFile>(&cluster_record::file_paths(forest))?;
        self.quarantine::<SignedForestDocument>(&signed_document::document_paths(forest))?;
        match self.update(|_| Ok(None)) {
            // This update only repairs the registry from its last good copy, which may be padded beyond the size limit.
            Err(err) if err.reason == Reason::RegistryWrite => {
                let aside = format!("{}.corrupt-{:08x}", self.storage.files.file, rand::random::<u32>());
                self.storage.backend.move_new(&self.storage.files.last_good, &aside).map_err(|_| err)?;
                self.update(|_| Ok(None))?;
            }
            result => result?,
        }
        self.read(forest)
    }

    fn quarantine<D: SharedFile>(&self, files: &SharedFilePaths) -> Result<(), CliError> {
        Ok(quarantine_unusable(&*self.storage.backend, files, D::NEWEST_FORMAT, |bytes: &[u8]| {
            D::parse(bytes).is_ok()
        })?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::RegistryConfig;

    #[test]
    fn last_good_copy_that_makes_the_repaired_registry_too_large_is_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("registry.json");
        let last_good = dir.path().join(SharedFilePaths::default().last_good);
        // Indentation makes this a hundred times larger when it is written.
        let padding = format!("{}{}0{}", "[".repeat(100), "0,".repeat(20_000), "]".repeat(100));
        fs::write(&file, r#"{"forests": {"elm": {"size": "small"}}}"#).unwrap();
        fs::write(last_good, format!(r#"{{"revision": "a.1", "canary": {padding}}}"#)).unwrap();
        let client = RegistryClient::open_configured(RegistryConfig::Directory(file)).unwrap();

        let registry = client.make_usable(&"grove".parse().unwrap()).unwrap();
        assert_eq!(registry.forest_names(), ["elm"]);
        assert!(!registry.render().contains("canary"));
    }

    #[test]
    fn unreadable_signed_document_is_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let document = dir.path().join("secrets/grove.signed.json");
        fs::create_dir_all(&document).unwrap();
        let config = RegistryConfig::Directory(dir.path().join("registry.json"));
        RegistryClient::open_configured(config).unwrap().make_usable(&"grove".parse().unwrap()).unwrap();
        assert!(!document.exists());
    }
}
