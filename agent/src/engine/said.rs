//! Log cursor: reads the lines that a running server logs from a given point on. Some events are reported only in the
//! log.

use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};

use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

/// Maximum number of bytes to read.
const MAX_READ: u64 = 1 << 20;

/// A position in a log file.
#[derive(Debug)]
pub struct Since {
    log: PathBuf,
    from: u64,
}

impl Since {
    /// Returns a cursor at the current end of the log of the server `pid`. It prefers the server's open stdout to the
    /// path `log`, because the server keeps writing to a deleted file.
    pub async fn now(pid: u32, log: &Path) -> Self {
        let held = PathBuf::from(format!("/proc/{pid}/fd/1"));
        let log = if held.is_file() { held } else { log.to_owned() };
        let from = tokio::fs::metadata(&log).await.map_or(0, |metadata| metadata.len());
        Self { log, from }
    }

    /// Returns the complete lines written after the cursor. If the log has become shorter through rotation, it is read
    /// from the start. Returns an empty string if the log cannot be read.
    pub async fn said(&self) -> String {
        let read = async {
            let mut file = File::open(&self.log).await?;
            let from = if file.metadata().await?.len() < self.from { 0 } else { self.from };
            file.seek(SeekFrom::Start(from)).await?;
            let mut bytes = Vec::new();
            file.take(MAX_READ).read_to_end(&mut bytes).await?;
            let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            Ok::<_, io::Error>(String::from_utf8_lossy(&bytes[..whole]).into_owned())
        };
        read.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cursor_returns_complete_lines_and_restarts_after_log_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let begins = Since { log: log.clone(), from: 0 };
        assert_eq!(begins.said().await, "");
        std::fs::write(&log, "0123\n5678\n9").unwrap();
        assert_eq!(begins.said().await, "0123\n5678\n");
        let later = Since { log: log.clone(), from: 5 };
        assert_eq!(later.said().await, "5678\n");
        let set_aside = Since { log, from: 40 };
        assert_eq!(set_aside.said().await, "0123\n5678\n");
    }
}
