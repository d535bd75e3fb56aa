//! A child's log file as the tailer uses it: reads from an offset, rotates the file when it is full, and saves the
//! position for the next agent.
//!
//! The child holds the file open and has no way to reopen it, so rotation copies the file and then truncates it. This
//! is safe because the child writes with `O_APPEND`: after the truncation it continues at offset 0 and leaves no hole.
//! Only output written in the microseconds before the truncation can be lost.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::RetainedRunLog;
use crate::atomic_file::{self, FileError};
use crate::engine_dir::if_exists;

/// An open log file and its read offset.
#[derive(Debug)]
pub(super) struct LogFileReadCursor {
    pub(super) path: PathBuf,
    file: File,
    pub(super) offset: u64,
    /// The significant lines that were saved with the position at which reading resumed.
    pub(super) saved_lines: Option<RetainedRunLog>,
}

/// The read position in a log file, persisted next to that file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogReadPosition {
    pub(super) inode: u64,
    /// Offset of the log file's first byte that has not been processed.
    pub(super) offset: u64,
    /// The significant lines of the current run up to the offset. The log itself may have lost them to rotation. Like
    /// the log, they may contain secrets.
    #[serde(default)]
    pub(super) run_log: RetainedRunLog,
}

impl LogReadPosition {
    /// Loads the saved position of the log at `path`. Returns `None` if it is missing or damaged.
    pub(super) fn load(path: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(position_path(path)).ok()?).ok()
    }

    pub(super) fn save(&self, path: &Path) -> Result<(), FileError> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        create_parent_dir(path)?;
        // Not synced: that would cost one fsync per second, and a lost position only affects a few forwarded lines.
        atomic_file::write_atomic_unsynced(&position_path(path), &text, 0o600)
    }
}

fn position_path(log: &Path) -> PathBuf {
    log.with_extension("position")
}

impl LogFileReadCursor {
    /// Opens or creates the log file at `path` and resumes at the saved position. Starts at the end if no position is
    /// saved for this file, and at the beginning if the file has since been truncated.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = open_or_create(path)?;
        let metadata = file.metadata()?;
        let saved = LogReadPosition::load(path).filter(|position| position.inode == metadata.ino());
        let offset = match &saved {
            Some(position) if position.offset > metadata.len() => 0,
            Some(position) => position.offset,
            None => metadata.len(),
        };
        let saved_lines = saved.map(|position| position.run_log);
        Ok(Self { path: path.to_owned(), file, offset, saved_lines })
    }

    pub(super) fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Reads the log file from the current offset and advances it. Returns 0 at the end of the file.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }

    /// Returns the current log read position minus the `pending` bytes that were read but not yet processed.
    pub(super) fn position(&self, pending: u64, run_log: &RetainedRunLog) -> io::Result<LogReadPosition> {
        Ok(LogReadPosition {
            inode: self.file.metadata()?.ino(),
            offset: self.offset.saturating_sub(pending),
            run_log: run_log.clone(),
        })
    }

    /// Switches to the new log file if the path has been replaced, and returns whether it did. Call it after reading to
    /// the end. A deleted file is still followed, because the child process keeps writing to it.
    pub(super) fn reopen_if_replaced(&mut self) -> io::Result<bool> {
        let Ok(metadata) = std::fs::metadata(&self.path) else {
            return Ok(false);
        };
        let open_metadata = self.file.metadata()?;
        let is_same_file = (metadata.dev(), metadata.ino()) == (open_metadata.dev(), open_metadata.ino());
        if !is_same_file {
            self.file = open_or_create(&self.path)?;
            self.offset = 0;
        }
        Ok(!is_same_file)
    }

    /// Copies the last `max` bytes of the log to `<path>.0`, plus up to 25 % more that arrives during the copy. Returns
    /// the offset at which the copy ends.
    pub(super) fn copy_for_rotation(&mut self, max: u64) -> io::Result<u64> {
        // Allow for output that arrives during the copy, but finish however fast the child writes.
        let max_bytes = max + max / 4;
        let len = self.len()?;
        let from = if len <= max_bytes { 0 } else { len - max };
        self.file.seek(SeekFrom::Start(from))?;
        let copy = self.rotated_path(0);
        let copied =
            open_creating_dir(&copy, OpenOptions::new().write(true).create(true).truncate(true).mode(0o600))
                .and_then(|mut copy| io::copy(&mut (&self.file).take(max_bytes), &mut copy));
        if copied.is_err() {
            let _ = std::fs::remove_file(copy);
        }
        Ok(from + copied?)
    }

    /// Renames the log's rotation copy to `<path>.1` and renumbers the older files, keeping `files` files in total.
    pub(super) fn shift_rotated_files(&mut self, files: u32) -> io::Result<()> {
        for n in (1..files).rev() {
            if_exists(std::fs::rename(self.rotated_path(n - 1), self.rotated_path(n)))?;
        }
        Ok(())
    }

    fn rotated_path(&self, n: u32) -> PathBuf {
        self.path.with_extension(format!("log.{n}"))
    }

    pub(super) fn truncate(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.offset = 0;
        Ok(())
    }
}

/// Opens the log at `path` for reading and appending. Creates the file and its directory if necessary.
pub(in crate::supervisor) fn open_or_create(path: &Path) -> io::Result<File> {
    open_creating_dir(path, OpenOptions::new().read(true).append(true).create(true).mode(0o600))
}

/// Opens `path`, and recreates its directory if that was deleted.
fn open_creating_dir(path: &Path, options: &OpenOptions) -> io::Result<File> {
    create_parent_dir(path).map_err(|err| err.source)?;
    options.open(path)
}

/// Creates the log file's parent directory for its owner only, because a child process's output may contain secrets.
fn create_parent_dir(path: &Path) -> Result<(), FileError> {
    path.parent().map_or(Ok(()), atomic_file::create_private_dir)
}
