//! This machine's copies of the registry and the cluster records, which stand in while the share cannot be read.
//!
//! They are verified like the share's own files, and no update ever starts from them.

use std::path::PathBuf;

use forest_basics::format_version;
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::registry::Registry;
use forest_shared_file::SharedFile as _;

use super::device::DeviceDirectory;
use crate::error::CliError;
use crate::host::atomic_file;

/// This machine's copies of the files of one share.
#[derive(Clone, Default)]
pub(super) struct ShareCache {
    pub(super) device: DeviceDirectory,
    /// The registry's name on the share.
    pub(super) registry_file: String,
}

impl ShareCache {
    pub(super) fn store_registry(&self, registry: &Registry) {
        let text = if registry.forest_names().is_empty() { None } else { Some(registry.render()) };
        self.store(&self.registry_file, text);
    }

    /// Replaces or deletes the copy of `file`. A command does not fail for lack of a cache.
    pub(super) fn store(&self, file: &str, text: Option<String>) {
        let Some(path) = self.path(file) else { return };
        if self.read(file) == text {
            return;
        }

        let result = match text {
            Some(text) => atomic_file::replace_in_private_dir(&path, &text),
            None => std::fs::remove_file(&path).map_err(|err| CliError::local_io("remove", &path, &err)),
        };
        if let Err(error) = result {
            tracing::info!(%error, "failed to keep a copy of a file of the share");
        }
    }

    pub(super) fn read(&self, file: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.path(file)?).ok()?;
        let newest_format = if file == self.registry_file {
            Registry::NEWEST_FORMAT
        } else {
            ClusterRecordFile::NEWEST_FORMAT
        };
        format_version::check_json(text.as_bytes(), newest_format).ok()?;
        Some(text)
    }

    fn path(&self, file: &str) -> Option<PathBuf> {
        self.device.path("registries", &file.trim_end_matches(".json").replace('/', "."))
    }
}
