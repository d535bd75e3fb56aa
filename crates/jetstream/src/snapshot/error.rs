//! The error of taking, reading or restoring one snapshot.

use std::io;
use std::path::PathBuf;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::error::NatsServerRequestError;
use crate::mover::MoveError;

/// The reason why a snapshot could not be taken, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A request to a server failed.
    #[error(transparent)]
    Request(#[from] NatsServerRequestError),
    /// The restored stream did not get its replicas.
    #[error("failed to replicate {0}")]
    Replication(MoveError),
    /// The backup's storage failed, and has described the failure itself.
    #[error(transparent)]
    Storage(Fault),
    /// A reader or writer, whose location this crate does not know, failed without such a description.
    #[error(transparent)]
    Io(io::Error),
    /// The unnamed file for a server's snapshot could not be created or written.
    #[error("failed to write a temporary file in {}: {cause}", .dir.display())]
    TempFile {
        /// The directory of the file.
        dir: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The server stopped sending or receiving the snapshot.
    #[error("the transfer broke off: {0}")]
    BrokenOff(String),
    /// The snapshot violates its format.
    #[error("the snapshot is damaged: {0}")]
    Malformed(&'static str),
    /// The stream or one of its consumers is not in the expected state.
    #[error("{0}")]
    Mismatch(String),
    /// The caller cancelled the operation.
    #[error("the command was interrupted")]
    Cancelled,
}

impl SnapshotError {
    /// Converts the error of a snapshot's reader or writer. `Read` and `Write` can return a fault only by wrapping it.
    pub(crate) fn from_io(err: io::Error) -> Self {
        match err.downcast::<Fault>() {
            Ok(fault) => Self::Storage(fault),
            Err(err) => Self::Io(err),
        }
    }

    /// Returns whether a file is at fault, so that asking the server again would not help.
    pub(crate) fn is_file_failure(&self) -> bool {
        matches!(self, Self::Storage(_) | Self::Io(_) | Self::TempFile { .. })
    }

    /// Converts the error to a fault whose message starts with `context`. A fault that the snapshot's reader or writer
    /// returned is passed on unchanged.
    pub(crate) fn to_fault(&self, reason: Reason, context: &str) -> Fault {
        if let Self::Storage(fault) = self {
            return fault.clone();
        }
        let reason = if matches!(self, Self::Cancelled) { Reason::Interrupted } else { reason };
        Fault::new(reason, format!("{context}: {self}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_of_the_storage_is_passed_on_unchanged() {
        let wrapped = io::Error::other(Fault::new(Reason::SnapshotFailed, "the disk is full".to_owned()));

        let error = SnapshotError::from_io(wrapped);
        let fault = error.to_fault(Reason::RestoreFailed, "failed to restore stream ORDERS");

        assert!(error.is_file_failure());
        assert_eq!(fault.reason, Reason::SnapshotFailed);
        assert_eq!(fault.message, "the disk is full");
    }
}
