//! What a repository needs from the place that holds it: a directory, a WebDAV server or a bucket.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

/// Number of threads that work on the files of one backup. Most of their time goes to waiting for the storage.
const MAX_THREADS: usize = 16;

/// The sizes of a directory's files, by name.
pub type FileSizes = BTreeMap<String, Option<u64>>;

/// The operations that reading and deleting backups needs. Paths are relative and separated by `/`.
#[expect(
    clippy::missing_errors_doc,
    reason = "each method returns the storage's error, and `NotFound` for a missing path"
)]
pub trait BackupStorage: Send + Sync {
    /// Returns the full path or URL of `path` for messages.
    fn display_path(&self, path: &str) -> String;
    /// Returns all names in a directory, in any order.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;
    /// Like [`Self::list`], but may leave out the names that do not start with the id of a backup.
    fn list_backups(&self, path: &str) -> io::Result<Vec<String>> {
        self.list(path)
    }
    /// Returns the files in a directory with their sizes in bytes, where the storage reports them.
    fn list_sizes(&self, path: &str) -> io::Result<FileSizes>;
    /// Opens a file of any size for reading.
    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>>;
    /// Removes a file.
    fn remove_file(&self, path: &str) -> io::Result<()>;
    /// Removes a directory that has no entries.
    fn remove_empty_dir(&self, path: &str) -> io::Result<()>;
}

/// The further operations that [writing a backup](super::PendingBackup) needs.
#[expect(
    clippy::missing_errors_doc,
    reason = "each method returns the storage's error, and `NotFound` for a missing path"
)]
pub trait WritableBackupStorage: BackupStorage {
    /// Creates or empties a file, and any missing parents. Flushing the writer completes the file, but it need not be
    /// durable before [`Self::commit`].
    fn create(&self, path: &str) -> io::Result<Box<dyn Write + Send>>;
    /// Describes a file.
    fn info(&self, path: &str) -> io::Result<StoredFileInfo>;
    /// Creates a small file, or fails with `AlreadyExists`.
    fn create_marker(&self, path: &str, content: &[u8]) -> io::Result<()>;
    /// Replaces the content of a marker that still exists.
    fn rewrite_marker(&self, path: &str, content: &[u8]) -> io::Result<()>;
    /// Makes all completed files durable, and then stores `content` as the file `manifest` next to `marker`. It fails
    /// with `NotFound` if `marker` has been removed before the manifest could be listed.
    fn commit(&self, marker: &str, manifest: &str, content: &[u8]) -> io::Result<()>;
}

/// The size and age of a stored file.
#[derive(Debug, Clone, Copy)]
pub struct StoredFileInfo {
    /// Size in bytes.
    pub bytes: u64,
    /// The time of the last change, by the storage's clock.
    pub modified: SystemTime,
}

/// Reads a remote file in ranges, so that each request has a timeout and can be repeated by itself.
#[derive(Debug)]
pub struct RangeReader<F> {
    fetch: F,
    range_bytes: u64,
    range: Cursor<Vec<u8>>,
    /// The position in the file at which the next range starts.
    offset: u64,
}

impl<F: FnMut(u64) -> io::Result<Vec<u8>>> RangeReader<F> {
    /// Fetches the first range. `fetch` returns `range_bytes` bytes from the given offset, or fewer at the file's end.
    ///
    /// # Errors
    /// Returns the error of `fetch`.
    pub fn open(range_bytes: u64, fetch: F) -> io::Result<Self> {
        let mut reader = Self { fetch, range_bytes, range: Cursor::default(), offset: 0 };
        reader.fetch_next_range()?;
        Ok(reader)
    }

    fn fetch_next_range(&mut self) -> io::Result<()> {
        let bytes = (self.fetch)(self.offset)?;
        self.offset += bytes.len() as u64;
        self.range = Cursor::new(bytes);
        Ok(())
    }
}

impl<F: FnMut(u64) -> io::Result<Vec<u8>>> Read for RangeReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.range.position() == self.range_bytes {
            self.fetch_next_range()?;
        }
        self.range.read(buffer)
    }
}

/// Runs the blocking `work` for several `items` at once, and returns the results in the order of the items.
///
/// # Errors
/// Returns the error of the first item that has failed. No item is started after a failure.
pub fn map_concurrently<T: Sync, R: Send, E: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let next = AtomicUsize::new(0);
    let take_items = || {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { return results };
            results.push((index, work(item).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))));
        }
    };

    let mut results = std::thread::scope(|scope| {
        // This thread works too, so a thread that cannot be started only makes the work slower.
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, take_items).ok();
        let helpers: Vec<_> = (1..items.len().min(MAX_THREADS)).filter_map(spawn).collect();
        let mut results = take_items();
        for helper in helpers {
            results.extend(helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    });

    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
