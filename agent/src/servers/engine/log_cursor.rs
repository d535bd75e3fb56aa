//! Log cursor: reads the lines that a running server logs from a given point on. Some events are reported only in the
//! log.

use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use forest_shared_file::safe_open;

/// Maximum number of bytes to read from a server's log at once.
const MAX_READ_BYTES: u64 = 1 << 20;

/// A position in a log file.
#[derive(Debug, Clone)]
pub struct LogCursor {
    log: PathBuf,
    /// The file to which a rotation copies the log.
    rotated: PathBuf,
    offset: u64,
}

impl LogCursor {
    /// Returns a cursor at the current end of the log of the server `pid`. It prefers the server's open stdout to the
    /// path `log`, because the server keeps writing to a deleted file.
    pub async fn at_end(pid: u32, log: &Path) -> Self {
        let rotated = log.with_extension("log.1");
        let stdout_path = PathBuf::from(format!("/proc/{pid}/fd/1"));
        let log = if stdout_path.is_file() { stdout_path } else { log.to_owned() };
        let offset = tokio::fs::metadata(&log).await.map_or(0, |metadata| metadata.len());
        Self { log, rotated, offset }
    }

    /// Returns the complete lines written after the cursor. If the log has become shorter through rotation, they
    /// begin in its copy. Returns an empty string if the log cannot be read.
    pub async fn read_lines(&self) -> String {
        self.read().await.0
    }

    /// Like [`Self::read_lines`], but moves the cursor past the lines, so that a long wait can follow a busy log.
    pub async fn take_lines(&mut self) -> String {
        let (lines, end) = self.read().await;
        self.offset = end;
        lines
    }

    /// Returns the lines after the cursor, and the offset at which they end.
    async fn read(&self) -> (String, u64) {
        let cursor = self.clone();
        let read = move || {
            if std::fs::metadata(&cursor.log)?.len() >= cursor.offset {
                return read_from(&cursor.log, cursor.offset);
            }
            let (earlier, _) = read_from(&cursor.rotated, cursor.offset).unwrap_or_default();
            let (later, end) = read_from(&cursor.log, 0)?;
            Ok((earlier + &later, end))
        };
        let result = tokio::task::spawn_blocking(read).await.ok().and_then(Result::ok);
        result.unwrap_or((String::new(), self.offset))
    }
}

/// Returns the complete lines of the file at `path` from `offset` on, and the offset at which they end.
fn read_from(path: &Path, offset: u64) -> io::Result<(String, u64)> {
    // The server chooses what its stdout refers to, and opening a pipe would block.
    let mut file = safe_open::open_configured(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;

    let complete_len = match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        // A longer line would stop the cursor permanently.
        None if bytes.len() as u64 == MAX_READ_BYTES => bytes.len(),
        None => 0,
    };
    Ok((String::from_utf8_lossy(&bytes[..complete_len]).into_owned(), offset + complete_len as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn log_cursor_returns_only_complete_lines_and_follows_log_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let rotated = dir.path().join("log.1");
        let at = |offset| LogCursor { log: log.clone(), rotated: rotated.clone(), offset };
        let at_start = at(0);
        assert_eq!(at_start.read_lines().await, "");
        std::fs::write(&log, "0123\n5678\n9").unwrap();
        assert_eq!(at_start.read_lines().await, "0123\n5678\n");
        let mut later = at(5);
        assert_eq!(later.take_lines().await, "5678\n");
        assert_eq!(later.take_lines().await, "");
        std::fs::write(&rotated, "read before\nunread\n").unwrap();
        assert_eq!(at(12).read_lines().await, "unread\n0123\n5678\n");
    }
}
