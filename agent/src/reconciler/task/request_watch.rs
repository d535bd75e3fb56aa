//! Watches `state_dir` with inotify for the request files that commands write for the agent. This is only an
//! optimization, because the next heartbeat finds them within a second.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(super) struct OperatorRequestFileWatcher(Option<AsyncFd<OwnedFd>>);

impl OperatorRequestFileWatcher {
    /// Starts watching `dir` for request files from agent commands. If that fails, for example at the user's inotify
    /// limit, the watch never fires.
    #[expect(deprecated, reason = "the replacement API is unsafe; OwnedFd meets its contract")]
    pub(super) fn new(dir: &Path) -> Self {
        let start_watch = || -> io::Result<_> {
            let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            inotify::add_watch(&watcher, dir, WatchFlags::MOVED_TO)?;
            AsyncFd::with_interest(watcher, Interest::READABLE)
        };
        Self(
            start_watch()
                .inspect_err(
                    |err| tracing::debug!(dir = %dir.display(), %err, "failed to watch for request files from forest-agent commands"),
                )
                .ok(),
        )
    }

    /// Waits until a file is renamed into the directory. Returns `None` if the watch does not work. Cancel safe.
    pub(super) async fn changed(&self) -> Option<()> {
        let read = |watcher: &OwnedFd| Ok(rustix::io::read(watcher, &mut [0; 4096])?);
        self.0.as_ref()?.async_io(Interest::READABLE, read).await.ok().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn inotify_watch_fires_once_per_written_request_file_and_never_for_a_missing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let watch = OperatorRequestFileWatcher::new(dir.path());
        crate::atomic_file::write_atomic(&dir.path().join("leave.json"), b"{}", 0o600).unwrap();
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), watch.changed()).await, Ok(Some(())));
        assert_eq!(watch.changed().now_or_never(), None);
        assert_eq!(OperatorRequestFileWatcher::new(&dir.path().join("none")).changed().await, None);
    }
}
