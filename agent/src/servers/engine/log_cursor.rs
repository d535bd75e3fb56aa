//! Log cursor: reads the lines that a running server logs from a given point on. Some events are reported only in the
//! log.

use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};

use forest_shared_file::safe_open;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

/// Maximum number of bytes to read from a server's log at once.
const MAX_READ_BYTES: u64 = 1 << 20;

/// A position in a log file.
#[derive(Debug)]
pub struct LogCursor {
    log: PathBuf,
    offset: u64,
}

impl LogCursor {
    /// Returns a cursor at the current end of the log of the server `pid`. It prefers the server's open stdout to the
    /// path `log`, because the server keeps writing to a deleted file.
    pub async fn at_end(pid: u32, log: &Path) -> Self {
        let stdout_path = PathBuf::from(format!("/proc/{pid}/fd/1"));
        let log = if stdout_path.is_file() { stdout_path } else { log.to_owned() };
        let offset = tokio::fs::metadata(&log).await.map_or(0, |metadata| metadata.len());
        Self { log, offset }
    }

    /// Returns the complete lines written after the cursor. If the log has become shorter through rotation, it is read
    /// from the start. Returns an empty string if the log cannot be read.
    pub async fn read_lines(&self) -> String {
        self.read().await.0
    }

    /// Like [`Self::read_lines`], but moves the cursor past the lines, so that a long wait can follow a busy log.
    pub async fn take_lines(&mut self) -> String {
        let (lines, end) = self.read().await;
        self.offset = end;
        lines
    }

    /// Returns whether `lines` may have been cut off by the limit of one read, so that further ones were there already.
    pub fn is_cut(lines: &str) -> bool {
        lines.len() as u64 >= MAX_READ_BYTES / 2
    }

    /// Returns the lines after the cursor, and the offset at which they end.
    async fn read(&self) -> (String, u64) {
        let read = async {
            // The server chooses what its stdout refers to, and opening a pipe would block.
            let mut file = File::from_std(safe_open::open_configured(&self.log)?);
            let from = if file.metadata().await?.len() < self.offset { 0 } else { self.offset };
            file.seek(SeekFrom::Start(from)).await?;
            let mut bytes = Vec::new();
            file.take(MAX_READ_BYTES).read_to_end(&mut bytes).await?;
            let complete_len = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let lines = String::from_utf8_lossy(&bytes[..complete_len]).into_owned();
            Ok::<_, io::Error>((lines, from + complete_len as u64))
        };
        read.await.unwrap_or((String::new(), self.offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn log_cursor_returns_only_complete_lines_and_restarts_after_log_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let at_start = LogCursor { log: log.clone(), offset: 0 };
        assert_eq!(at_start.read_lines().await, "");
        std::fs::write(&log, "0123\n5678\n9").unwrap();
        assert_eq!(at_start.read_lines().await, "0123\n5678\n");
        let mut later = LogCursor { log: log.clone(), offset: 5 };
        assert_eq!(later.take_lines().await, "5678\n");
        assert_eq!(later.take_lines().await, "");
        let after_rotation = LogCursor { log, offset: 40 };
        assert_eq!(after_rotation.read_lines().await, "0123\n5678\n");
    }
}
