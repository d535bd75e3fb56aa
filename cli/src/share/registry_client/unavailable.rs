//! Stands in for a share that cannot be reached.

use std::io::{self, Read};

use forest_basics::reason::Reason;
use forest_core::backup::{BackupStorage, FileSizes};
use forest_shared_file::RegistryBackendErrorKind;
use forest_shared_file::remote::{FileOperation, FileReply, ShareChannel, ShareFailure};

use crate::error::CliError;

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

    fn list_sizes(&self, _: &str) -> io::Result<FileSizes> {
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
