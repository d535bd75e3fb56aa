//! Backup storage on a WebDAV server, from which morpheus lists, verifies and deletes backups.

use std::io::{self, Read};
use std::sync::Arc;

use backon::{BlockingRetryable as _, ExponentialBuilder};
use forest_core::backup::{BackupStorage, FileSizes, RangeReader};
use forest_shared_file::{DirectoryStorage as _, RegistryBackendError, RegistryBackendErrorKind};
use forest_webdav::WebDavBackend;

/// Number of bytes per request.
const RANGE_BYTES: u64 = 1 << 20;

/// The registry's directory on a WebDAV server, as a storage of backups.
pub struct WebDavBackupStorage(pub Arc<WebDavBackend>);

impl BackupStorage for WebDavBackupStorage {
    fn display_path(&self, path: &str) -> String {
        self.0.display_path(path)
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.0.list(path).map_err(to_io_error)
    }

    fn list_sizes(&self, path: &str) -> io::Result<FileSizes> {
        self.0.list_sizes(path).map(FileSizes::from_iter).map_err(to_io_error)
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        let backend = Arc::clone(&self.0);
        let path = path.to_owned();
        let fetch_range = move |offset| {
            let fetch = || backend.read_range(&path, offset, RANGE_BYTES);
            let is_transient = |err: &RegistryBackendError| err.kind == RegistryBackendErrorKind::Ambiguous;
            fetch.retry(ExponentialBuilder::default()).when(is_transient).call().map_err(to_io_error)
        };
        Ok(Box::new(RangeReader::open(RANGE_BYTES, fetch_range)?))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.0.remove(path).map_err(to_io_error)
    }

    fn remove_empty_dir(&self, path: &str) -> io::Result<()> {
        self.0.rmdir(path).map_err(to_io_error)
    }
}

fn to_io_error(err: RegistryBackendError) -> io::Error {
    match err.kind {
        RegistryBackendErrorKind::NotFound => io::ErrorKind::NotFound.into(),
        _ => io::Error::other(err.source),
    }
}
