//! The faults of the backup repository.

use std::io;

use crate::error::format_chain;
use crate::fault::Fault;
use crate::reason::Reason;
use crate::redact::mask_url_passwords;

impl Fault {
    /// Reports that the file at `path` does not have the content that was written.
    pub fn backup_corrupt(path: &str, cause: impl std::fmt::Display) -> Self {
        Self::of_damaged_file(path, format!("{path} is damaged: {cause}"))
    }

    /// Reports that a backup needs the file at `path`, which does not exist.
    #[must_use]
    pub fn backup_file_missing(path: &str) -> Self {
        Self::of_damaged_file(path, format!("{path} is missing"))
    }

    fn of_damaged_file(path: &str, message: String) -> Self {
        Self { damaged_file: Some(mask_url_passwords(path)), ..Self::new(Reason::BackupCorrupt, message) }
    }

    /// Returns whether a backup's file is certainly forged, damaged or missing, and not just unreadable for the moment.
    #[must_use]
    pub fn is_backup_rejection(&self) -> bool {
        matches!(self.reason, Reason::BackupUntrusted | Reason::BackupCorrupt)
    }

    /// Returns whether the storage has failed or refused to deliver a backup's file, whose content is therefore unknown.
    #[must_use]
    pub fn is_backup_storage_failure(&self) -> bool {
        matches!(self.reason, Reason::BackupStorage | Reason::BackupDenied | Reason::BackupTargetFull)
    }

    /// Converts the failure of `operation`, a verb, on `path`. An error that wraps a [`Fault`] is unwrapped.
    #[must_use]
    pub fn backup_io(operation: &str, path: &str, err: &io::Error) -> Self {
        if let Some(inner) = err.get_ref().and_then(|inner| inner.downcast_ref::<Self>()) {
            return inner.clone();
        }
        let reason = match err.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                return Self::backup_corrupt(path, err);
            }
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Reason::BackupTargetFull,
            io::ErrorKind::PermissionDenied => Reason::BackupDenied,
            _ => Reason::BackupStorage,
        };
        Self::new(reason, format!("failed to {operation} {path}: {}", format_chain(err)))
    }
}

impl From<Fault> for io::Error {
    fn from(error: Fault) -> Self {
        Self::other(error)
    }
}
