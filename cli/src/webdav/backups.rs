//! Backup storage on a WebDAV server, from which morpheus lists, verifies and deletes backups.

use std::io::{self, Cursor, Read};
use std::sync::Arc;

use backon::{BlockingRetryable as _, ExponentialBuilder};
use forest_core::backup::BackupStorage;
use forest_core::registry::{DirectoryStorage as _, RegistryBackendError, RegistryBackendErrorKind};

use super::WebDavBackend;

/// Number of bytes per request. Reading in ranges keeps the usual timeout, and lets a failed request be repeated.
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

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        let mut reader = RangeReader {
            backend: Arc::clone(&self.0),
            path: path.to_owned(),
            range: Cursor::default(),
            offset: 0,
        };
        reader.fetch_next_range()?;
        Ok(Box::new(reader))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.0.remove(path).map_err(to_io_error)
    }

    fn remove_empty_dir(&self, path: &str) -> io::Result<()> {
        self.0.rmdir(path).map_err(to_io_error)
    }
}

struct RangeReader {
    backend: Arc<WebDavBackend>,
    path: String,
    range: Cursor<Vec<u8>>,
    /// The position in the file at which the next range starts.
    offset: u64,
}

impl RangeReader {
    fn fetch_next_range(&mut self) -> io::Result<()> {
        let fetch = || self.backend.read_range(&self.path, self.offset, RANGE_BYTES);
        let is_transient = |err: &RegistryBackendError| err.kind == RegistryBackendErrorKind::Ambiguous;
        let bytes =
            fetch.retry(ExponentialBuilder::default()).when(is_transient).call().map_err(to_io_error)?;
        self.offset += bytes.len() as u64;
        self.range = Cursor::new(bytes);
        Ok(())
    }
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A shorter range is the last one.
        if self.range.position() == RANGE_BYTES {
            self.fetch_next_range()?;
        }
        self.range.read(buffer)
    }
}

fn to_io_error(err: RegistryBackendError) -> io::Error {
    match err.kind {
        RegistryBackendErrorKind::NotFound => io::ErrorKind::NotFound.into(),
        _ => io::Error::other(err.source),
    }
}
