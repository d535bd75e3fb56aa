//! This machine's copies of the registry and the cluster records, which stand in while the share cannot be read.
//!
//! They are verified like the share's own files, and no update ever starts from them.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use forest_basics::format_version;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::BackupStorage;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::Registry;
use forest_core::rpc::ShareCopies;
use forest_shared_file::remote::{FileOperation, FileReply, RemoteBackend, ShareChannel, ShareFailure};
use forest_shared_file::{RegistryBackendErrorKind, SharedFile};

use super::RegistryClient;
use crate::error::CliError;
use crate::host::atomic_file;

impl RegistryClient {
    /// Returns a client that reads only this machine's copies, because the share has failed with `error`.
    #[must_use]
    pub(crate) fn offline(&self, error: CliError) -> Self {
        let path = self.backend.display_path(&self.files.file);
        let share = UnavailableShare {
            prefix: path.strip_suffix(&self.files.file).unwrap_or(&path).to_owned(),
            failure: ShareFailure::new(RegistryBackendErrorKind::Unreachable, &error.message),
        };
        Self {
            backend: Arc::new(RemoteBackend(share)),
            webdav: None,
            offline_cause: Some(error),
            ..self.clone()
        }
    }

    /// Returns why this client reads copies instead of the share, if it does.
    pub(crate) fn outage(&self) -> Option<CliError> {
        if self.offline_cause.is_some() || !self.is_built_in {
            return self.offline_cause.clone();
        }
        self.backend.list("").err().map(CliError::from).filter(is_built_in_outage)
    }

    /// Returns the copy of `file` in place of an `error` that is an outage.
    pub(super) fn cached_instead<D: SharedFile>(&self, file: &str, error: CliError) -> Result<D, CliError> {
        let is_outage = self.offline_cause.is_some() || is_built_in_outage(&error);
        if let Some(text) = self.read_cache(file)
            && is_outage
            && let Ok(cached) = D::parse(text.as_bytes())
        {
            return Ok(cached);
        }
        Err(self.offline_cause.clone().unwrap_or(error))
    }

    /// Returns the newest files of `forest` that this machine can read, as the first content of another share.
    pub(crate) fn copies(&self, forest: &ForestId) -> ShareCopies {
        // Reading updates the copies. The nodes restore whatever these lack.
        let _ = self.read_unverified().and(self.read_cluster_record(forest));
        ShareCopies {
            registry: self.read_cache(&self.files.file),
            cluster_record: self.read_cache(&cluster_record::file_paths(forest).file),
        }
    }

    /// Makes a node's `copies` this machine's, as far as they can be parsed.
    pub(crate) fn import_copies(&self, forest: &ForestId, copies: ShareCopies) {
        if let Some(Ok(registry)) = copies.registry.map(|text| Registry::parse(text.as_bytes()))
            && registry.forest(forest).is_some()
        {
            self.cache_registry(&registry);
        }
        if let Some(Ok(record)) = copies.cluster_record.map(|text| ClusterRecordFile::parse(text.as_bytes()))
        {
            self.cache(&cluster_record::file_paths(forest).file, Some(record.render()));
        }
    }

    pub(super) fn cache_registry(&self, registry: &Registry) {
        let text = if registry.forest_names().is_empty() { None } else { Some(registry.render()) };
        self.cache(&self.files.file, text);
    }

    /// Replaces or deletes the copy of `file`. A command does not fail for lack of a cache.
    pub(super) fn cache(&self, file: &str, text: Option<String>) {
        let Some(path) = self.cache_path(file) else { return };
        if self.read_cache(file) == text {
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

    fn read_cache(&self, file: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.cache_path(file)?).ok()?;
        let newest_format =
            if file == self.files.file { Registry::NEWEST_FORMAT } else { ClusterRecordFile::NEWEST_FORMAT };
        format_version::check_json(text.as_bytes(), newest_format).ok()?;
        Some(text)
    }

    fn cache_path(&self, file: &str) -> Option<PathBuf> {
        self.local_path("registries", &file.trim_end_matches(".json").replace('/', "."))
    }
}

/// Returns whether `error` says that no node serves the built-in share.
pub(crate) fn is_built_in_outage(error: &CliError) -> bool {
    matches!(error.reason, Reason::ShareHostUnreachable | Reason::ShareMoving)
}

/// A share on which every operation fails at once.
#[derive(Clone)]
pub(crate) struct UnavailableShare {
    pub(crate) prefix: String,
    pub(crate) failure: ShareFailure,
}

impl UnavailableShare {
    fn io_error(&self) -> io::Error {
        let is_missing = self.failure.kind == RegistryBackendErrorKind::NotFound;
        io::Error::new(
            if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::Other },
            self.failure.clone(),
        )
    }
}

impl ShareChannel for UnavailableShare {
    fn display_prefix(&self) -> String {
        self.prefix.clone()
    }

    fn send(&self, _: FileOperation) -> Result<FileReply, ShareFailure> {
        Err(self.failure.clone())
    }
}

impl BackupStorage for UnavailableShare {
    fn display_path(&self, path: &str) -> String {
        self.display_prefix() + path
    }

    fn list(&self, _: &str) -> io::Result<Vec<String>> {
        Err(self.io_error())
    }

    fn open(&self, _: &str) -> io::Result<Box<dyn Read + Send>> {
        Err(self.io_error())
    }

    fn remove_file(&self, _: &str) -> io::Result<()> {
        Err(self.io_error())
    }

    fn remove_empty_dir(&self, _: &str) -> io::Result<()> {
        Err(self.io_error())
    }
}
