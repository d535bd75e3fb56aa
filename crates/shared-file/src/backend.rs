//! The storage backend of the registry: the directory operations that the update algorithm needs, each with one effect.
//! A file system, WebDAV and the built-in share implement both traits, and all code above it is shared.
//!
//! Paths are relative to the directory and separated by `/`. The empty path is the directory itself. Every operation
//! may block, and the caller retries one that fails. `write_new` and `stage` are not atomic. The other operations are,
//! except where a backend has to emulate them in several steps, as on WebDAV and CIFS.

use std::error::Error;

use forest_basics::reason::Reason;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::clock::Clock;
use crate::flock::RegistryLeaseQueueHeadGuard;
use crate::timeouts::RegistryTimeouts;

/// The result of an operation on the registry's storage.
pub type BackendResult<T> = Result<T, RegistryBackendError>;

/// Maximum size of a shared file, such as the registry, in bytes. Even a registry with thousands of nodes is far
/// smaller.
pub const MAX_SHARED_FILE_BYTES: u64 = 2 << 20;

/// A backend's version marker for a file: the ETag for WebDAV, and `None` for a file system.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileVersionTag(pub Option<String>);

/// The state that a file must still have for a commit to replace it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileReplacePrecondition {
    /// The target file may be replaced in any state.
    Any,
    /// The target file did not exist when the commit was computed.
    Absent,
    /// The target file had this version tag (ETag) when the commit was computed.
    Tag(FileVersionTag),
}

/// A request to replace a file with a staged one.
#[derive(Debug, Clone, Copy)]
pub struct ReplaceFileRequest<'a> {
    /// The file in the registry lease's directory that [`RegistryBackend::stage`] wrote.
    pub staged: &'a str,
    /// The destination path of the staged file.
    pub target: &'a str,
    /// The staged content, for backends that cannot atomically rename one file over another.
    pub bytes: &'a [u8],
    /// The expected state of the target file, which is replaced only in that state.
    pub base: &'a FileReplacePrecondition,
}

/// The ordinary file operations in the share's directory.
pub trait DirectoryStorage: Send + Sync {
    /// Returns the full path or URL of `path` for messages, without credentials.
    fn display_path(&self, path: &str) -> String;

    /// Opens the file and reads all of it.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the file does not exist.
    fn read(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)>;

    /// Creates a file durably. Never overwrites.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::Exists`] if the path exists.
    fn write_new(&self, path: &str, bytes: &[u8]) -> BackendResult<()>;

    /// Creates a directory.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::Exists`] if the path exists.
    fn mkdir(&self, path: &str) -> BackendResult<()>;

    /// Moves a file or directory to an unused name. Never overwrites a file or a non-empty directory.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::Exists`] or [`RegistryBackendErrorKind::NotEmpty`] if `to` exists, and with
    /// [`RegistryBackendErrorKind::NotFound`] if `from` does not.
    fn move_new(&self, from: &str, to: &str) -> BackendResult<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotEmpty`], and changes nothing, if the directory is not empty.
    fn rmdir(&self, path: &str) -> BackendResult<()>;

    /// Removes a file. The name must be unique to the caller, because some backends would remove a directory of that
    /// name recursively.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the file does not exist.
    fn remove(&self, path: &str) -> BackendResult<()>;

    /// Returns the names in a directory, in any order.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the directory does not exist.
    fn list(&self, path: &str) -> BackendResult<Vec<String>>;

    /// Returns the modification time of a file or directory, according to the storage's clock.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the path does not exist.
    fn modified(&self, path: &str) -> BackendResult<Timestamp>;
}

/// The operations that the update algorithm adds to a directory: queueing, taking the lease, and replacing a file under
/// the lease.
pub trait RegistryBackend: DirectoryStorage {
    /// Waits in the queue of registry updaters for at most `timeouts.queue_wait`.
    ///
    /// The queue only orders waiters and provides no mutual exclusion. A backend without a queue returns `None`
    /// immediately. While waiting, the backend calls `should_stop` on each poll and returns `None` once that is true.
    fn wait_in_queue(
        &self,
        _clock: &dyn Clock,
        _timeouts: &RegistryTimeouts,
        _label: &str,
        _should_stop: &mut dyn FnMut() -> bool,
    ) -> Option<RegistryLeaseQueueHeadGuard> {
        None
    }

    /// Verifies, before the first registry lease is taken, that the storage provides mutual exclusion. Renames on a
    /// file system do, but the moves of some WebDAV servers do not.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::UnsupportedStorage`] if the storage could lose updates.
    fn verify_exclusion(&self) -> BackendResult<()> {
        Ok(())
    }

    /// Returns whether independent calls should be made at the same time, because each waits for a distant server.
    fn allows_concurrent_calls(&self) -> bool {
        false
    }

    /// Reads a file for the holder of the registry lease, whose update is based on the result. It never reuses a handle
    /// that another process on this machine opened earlier.
    ///
    /// # Errors
    /// Fails like [`read`](DirectoryStorage::read).
    fn read_latest(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        self.read(path)
    }

    /// Creates a file that does not need to survive a power failure.
    ///
    /// # Errors
    /// Fails like [`write_new`](DirectoryStorage::write_new).
    fn write_new_unsynced(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        self.write_new(path, bytes)
    }

    /// Moves a directory that contains `name` to an unused name. Exactly one of several concurrent callers succeeds.
    ///
    /// A backend overrides this if it addresses directories differently from files, or if its success responses are
    /// unreliable.
    ///
    /// # Errors
    /// Fails like [`move_new`](DirectoryStorage::move_new).
    fn move_dir(&self, from: &str, to: &str, _name: &str) -> BackendResult<()> {
        self.move_new(from, to)
    }

    /// Removes a directory and its content if it contains `name`, so that it is never seen empty. Backends whose
    /// [`rmdir`](DirectoryStorage::rmdir) is not atomic implement this, and others return `None`.
    fn remove_dir_atomically(&self, _dir: &str, _name: &str) -> Option<BackendResult<()>> {
        None
    }

    /// Writes a staging file in the registry lease's directory durably. The file must exist, so that a holder that has
    /// lost its lease creates nothing.
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the lease is lost.
    fn stage(&self, path: &str, bytes: &[u8]) -> BackendResult<()>;

    /// Replaces `target` with a staged file. Readers see either the complete old file or the complete new one.
    ///
    /// The target may be missing briefly if `base` is [`FileReplacePrecondition::Any`], or on a file system that cannot avoid it
    /// (CIFS).
    ///
    /// # Errors
    /// Fails with [`RegistryBackendErrorKind::NotFound`] if the lease is lost or the target's directory is missing, and with
    /// [`RegistryBackendErrorKind::Changed`] if the target no longer matches `base`.
    fn publish(&self, request: &ReplaceFileRequest<'_>) -> BackendResult<()>;

    /// Makes published files in the directory of `path` durable. A backend whose `publish` is durable does not need it.
    ///
    /// # Errors
    /// After a [`RegistryBackendError`], the published file is visible but may still be lost.
    fn sync(&self, _path: &str) -> BackendResult<()> {
        Ok(())
    }
}

/// A registry storage operation, as named in errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[expect(missing_docs, reason = "each variant names the backend method")]
pub enum RegistryBackendOp {
    #[strum(serialize = "safely update")]
    VerifyExclusion,
    Open,
    Read,
    #[strum(serialize = "write")]
    WriteNew,
    #[strum(serialize = "create directory")]
    Mkdir,
    #[strum(serialize = "move")]
    MoveNew,
    #[strum(serialize = "remove directory")]
    Rmdir,
    Remove,
    List,
    #[strum(serialize = "stat")]
    Modified,
    #[strum(serialize = "write")]
    Stage,
    #[strum(serialize = "replace")]
    Publish,
    Sync,
}

/// The category of a failed registry storage operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegistryBackendErrorKind {
    /// The path does not exist.
    NotFound,
    /// The path already exists.
    Exists,
    /// The directory is not empty.
    NotEmpty,
    /// No space is left.
    StorageFull,
    /// The storage is read-only.
    ReadOnly,
    /// Permission was denied.
    Denied,
    /// The user name or password was rejected.
    Unauthorized,
    /// The registry's WebDAV server is unreachable or untrusted, and no earlier request has reached it.
    Unreachable,
    /// The directory itself could not be opened, so a retry does not help.
    Unopened,
    /// No node serves the built-in share to this caller. The operation had no effect.
    HostUnavailable,
    /// A move of the built-in share has begun, and has not been confirmed. The operation had no effect.
    Moving,
    /// The file has changed since the commit was computed.
    Changed,
    /// The storage server's response was lost, so the operation may or may not have taken effect.
    Ambiguous,
    /// The file exceeds the size limit. `source` has the details.
    TooLarge,
    /// The path is a directory, link, pipe or other non-regular file. `source` has the details.
    NotRegularFile,
    /// The storage lacks a guarantee that the registry's update algorithm depends on. `source` has the details.
    UnsupportedStorage,
    /// The shared file declares a format version that this build cannot read.
    UnknownFormat,
    /// The storage rejects names that begin with a dot.
    DotNamesRejected,
    /// Any other failure of the registry's storage. The operation had no effect.
    Other,
}

/// A failed registry storage operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {op} {path}")]
pub struct RegistryBackendError {
    /// The operation that failed.
    pub op: RegistryBackendOp,
    /// The full path or URL, for messages.
    pub path: String,
    /// The category of the storage failure.
    pub kind: RegistryBackendErrorKind,
    /// The underlying error.
    pub source: Box<dyn Error + Send + Sync>,
}

impl RegistryBackendError {
    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        let is_read = matches!(
            self.op,
            RegistryBackendOp::Open
                | RegistryBackendOp::Read
                | RegistryBackendOp::List
                | RegistryBackendOp::Modified
        );
        match self.kind {
            RegistryBackendErrorKind::StorageFull => Reason::RegistryFull,
            RegistryBackendErrorKind::Unauthorized => Reason::RegistryWrongPassword,
            RegistryBackendErrorKind::Unreachable => Reason::RegistryUnreachable,
            RegistryBackendErrorKind::HostUnavailable => Reason::ShareHostUnreachable,
            RegistryBackendErrorKind::Moving => Reason::ShareMoving,
            RegistryBackendErrorKind::UnsupportedStorage => Reason::RegistryServerUnsupported,
            RegistryBackendErrorKind::DotNamesRejected => Reason::ShareDotNames,
            RegistryBackendErrorKind::UnknownFormat => Reason::ShareFormat,
            _ if is_read => Reason::RegistryUnreadable,
            RegistryBackendErrorKind::ReadOnly | RegistryBackendErrorKind::Denied => Reason::RegistryReadOnly,
            _ => Reason::RegistryWrite,
        }
    }

    /// Returns whether the storage failure is transient and happened before the file was replaced, so that the registry
    /// update can start over.
    pub(super) fn is_retryable(&self) -> bool {
        self.kind == RegistryBackendErrorKind::Ambiguous
            && !matches!(self.op, RegistryBackendOp::Publish | RegistryBackendOp::Sync)
    }
}

/// Converts a not-found error to `Ok(None)`.
///
/// # Errors
/// Returns every other error.
pub fn ignore_not_found<T>(result: BackendResult<T>) -> BackendResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Ok(None),
        Err(err) => Err(err),
    }
}
