//! The error type of the backup repository.

use std::io;

use crate::error::format_chain;
use crate::reason::Reason;

/// A failed operation on a backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BackupError {
    /// The stable reason code, which also supplies the remedy.
    pub reason: Reason,
    /// What failed and why. It never contains a key.
    pub message: String,
}

impl BackupError {
    /// Creates an error.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// Reports that the file at `path` does not have the content that was written.
    pub fn corrupt(path: &str, cause: impl std::fmt::Display) -> Self {
        Self::new(Reason::BackupCorrupt, format!("{path} is damaged: {cause}"))
    }

    /// Returns whether a file is certainly forged, damaged or missing, and not just unreadable for the moment.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        matches!(self.reason, Reason::BackupUntrusted | Reason::BackupCorrupt)
    }

    /// Converts the failure of `operation`, a verb, on `path`. An error that wraps a [`BackupError`] is unwrapped.
    #[must_use]
    pub fn io(operation: &str, path: &str, err: &io::Error) -> Self {
        if let Some(inner) = err.get_ref().and_then(|inner| inner.downcast_ref::<Self>()) {
            return inner.clone();
        }
        let reason = match err.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => return Self::corrupt(path, err),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Reason::BackupTargetFull,
            io::ErrorKind::PermissionDenied => Reason::BackupDenied,
            _ => Reason::BackupStorage,
        };
        Self::new(reason, format!("failed to {operation} {path}: {}", format_chain(err)))
    }
}

impl From<BackupError> for io::Error {
    fn from(error: BackupError) -> Self {
        Self::other(error)
    }
}
