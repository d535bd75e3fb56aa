//! Reads and writes the signed document and the other shared files on the share.

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::operation_lock;
use forest_core::signed_document::{self, DocumentRejection, RECORD_DIR, SignedForestDocument};
use forest_shared_file::{
    FileReadError, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, ProcessIdentity, RegistryBackend,
    RegistryBackendErrorKind, SharedFile, SystemClock,
};

use crate::host::blocking::hung_fault;
use crate::host::opened_share::OpenedShare;
use crate::node::AcceptedDocument;
use crate::share::client::{ShareClient, read_fault};
use crate::share::document::trust;

/// The unverified document on the share, or the reason why there is none.
pub(crate) type OfferedDocument = Result<SignedForestDocument, DocumentRejection>;

impl ShareClient {
    /// Applies `change` to a file under the registry lease, and repairs it from `cached`. If `options` allow the
    /// creation of a missing file, the `secrets` directory is created first.
    ///
    /// # Errors
    /// Fails if `change` fails or the file cannot be written.
    pub(crate) async fn update_file<D: SharedFile + Send + 'static>(
        &self,
        dir: &OpenedShare,
        options: FileUpdateOptions,
        cached: Option<D>,
        change: impl FnMut(&D) -> Result<Option<D>, Fault> + Send + 'static,
    ) -> Result<FileUpdateOutcome, Fault> {
        let backend = self.backend(dir)?;
        let timeouts = self.timeouts.clone();
        let owner = ProcessIdentity::current(&format!("forest-agent {}", self.settings.node));
        let operation = format!("updating {}", backend.display_path(&options.files.file));
        let job_timeout = timeouts.overall + timeouts.overall / 2;
        let job = move || {
            if options.create_missing
                && let Err(err) = backend.mkdir(RECORD_DIR)
                && err.kind != RegistryBackendErrorKind::Exists
            {
                return Err(Fault::new(err.reason(), format_chain(&err)));
            }
            forest_shared_file::update_with_cache(
                &*backend,
                &SystemClock,
                &owner,
                &timeouts,
                &options,
                cached.as_ref(),
                change,
            )
            .map_err(|err| match err {
                FileUpdateError::Change(fault) => fault,
                err => Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), format_chain(&err)),
            })
        };
        self.update_worker.run(&operation, job_timeout, job).await.map_err(|err| hung_fault(&err))?
    }

    /// Returns the share's signed document if it is a successor of `known`. Blocks, and may run under the lease.
    pub(crate) fn newer_document(
        &self,
        backend: &dyn RegistryBackend,
        known: &AcceptedDocument,
    ) -> Option<AcceptedDocument> {
        let files = signed_document::document_paths(&self.settings.forest);
        let file: SignedForestDocument =
            forest_shared_file::read(backend, &SystemClock, &self.timeouts, &files).ok()?.value;
        if file == *known.document.file() {
            return None;
        }
        trust::accept(&self.settings, &known.key, Some(known), &file).ok()
    }

    /// Reads the signed document.
    ///
    /// # Errors
    /// Fails if the share hangs or reports an error.
    pub(crate) async fn read_signed(&self, dir: &OpenedShare) -> Result<OfferedDocument, Fault> {
        let backend = self.backend(dir)?;
        let timeouts = self.timeouts.clone();
        let files = signed_document::document_paths(&self.settings.forest);
        let path = backend.display_path(&files.file);
        let read = move || {
            forest_shared_file::read::<SignedForestDocument>(&*backend, &SystemClock, &timeouts, &files)
        };
        match self.run_read(&path, read).await? {
            Ok(parsed) => Ok(Ok(parsed.value)),
            Err(FileReadError::Missing(_)) => Ok(Err(DocumentRejection::Missing)),
            Err(FileReadError::Corrupt { .. }) => Ok(Err(DocumentRejection::Unreadable)),
            Err(err) => Err(read_fault(&self.settings, &err)),
        }
    }

    /// Returns whether a command is seen to hold the forest's operation lock.
    pub(crate) async fn is_forest_locked(&self, dir: &OpenedShare) -> bool {
        let Ok(backend) = self.backend(dir) else { return false };
        let forest = self.settings.forest.clone();
        let list = move || operation_lock::unexpired_files(&*backend, &forest);
        let files = self.run_read("the operation lock", list).await;
        matches!(files, Ok(Ok(files)) if !files.is_empty())
    }
}
