//! Holds a child at a line of its standard output, until it is released.
//!
//! ```text
//!   Approaching ── it writes the hold line ──► Held ── the pipe is enlarged ──► Released
//!   the supervisor copies its lines            its next write blocks            a drainer copies them
//! ```
//!
//! The output is a pipe with room for one write. The hold line is never read, so it fills the pipe. The child has the pipe
//! open for reading too, so it stays held while no agent runs, and never gets `SIGPIPE`. The next agent finds the pipe in
//! `/proc`, and learns the state from its size. The drainer is a `cat` that ends with the child, and not with the agent.
//!
//! `findings/nimsforest-can-be-held-by-its-output.sh` shows the mechanism.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use forest_basics::wait::Poller;
use rustix::fs::{Mode, OFlags};
use rustix::param::page_size;
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::log;
use crate::signals::with_signals_unblocked;

/// The number of writes for which a released child's pipe has room. It is the kernel's default, which needs no privilege.
const RELEASED_PIPE_PAGES: usize = 16;
/// Copies standard input in the background. A failed write, as on a full disk, loses a line and must not stall the child.
const DRAINER_SCRIPT: &str = "exec 3<&0; until cat; do sleep 0.1; done <&3 &";
/// Maximum wait for the drainer to copy the last lines of a child that has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The progress of a child whose command has a [hold line](super::ChildCommand::hold_line).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldState {
    /// The child has not written the hold line yet.
    Approaching,
    /// The child's next write blocks.
    Held,
    /// The child runs freely.
    Released,
}

/// The supervisor's end of a child's standard output.
#[derive(Debug)]
pub(super) struct OutputHold {
    pipe: AsyncFd<File>,
    log_path: PathBuf,
    state: HoldState,
}

/// Returns the supervisor's end of a new pipe, and the child's.
pub(super) fn create_pipe() -> io::Result<(File, OwnedFd)> {
    let (reader, _writer) = io::pipe()?;
    fcntl_setpipe_size(&reader, page_size())?;
    let child_end = reopen(&reader, OFlags::RDWR)?;
    // In packet mode, a write is never appended to the previous one.
    rustix::fs::fcntl_setfl(&child_end, OFlags::DIRECT)?;
    Ok((reopen(&reader, OFlags::RDONLY | OFlags::NONBLOCK)?, child_end.into()))
}

/// Opens the standard output of the process `pid`, if that is a pipe.
pub(super) fn open_pipe_of(pid: u32) -> io::Result<Option<File>> {
    let path = format!("/proc/{pid}/fd/1");
    if !std::fs::metadata(&path)?.file_type().is_fifo() {
        return Ok(None);
    }
    open(&path, OFlags::RDONLY | OFlags::NONBLOCK).map(Some)
}

/// Opens `pipe` again, so that the result has its own flags and its own lock.
fn reopen(pipe: &impl AsRawFd, flags: OFlags) -> io::Result<File> {
    open(&format!("/proc/self/fd/{}", pipe.as_raw_fd()), flags)
}

fn open(path: &str, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())?.into())
}

impl OutputHold {
    /// Follows `pipe`, whose lines belong in the log at `log_path`. Must be called within a tokio runtime.
    #[expect(
        deprecated,
        reason = "the replacement API is unsafe, which this workspace forbids; File meets its contract"
    )]
    pub(super) fn new(pipe: File, log_path: &Path) -> io::Result<Self> {
        let is_released = fcntl_getpipe_size(&pipe)? > page_size();
        let state = if is_released { HoldState::Released } else { HoldState::Approaching };
        Ok(Self {
            pipe: AsyncFd::with_interest(pipe, Interest::READABLE)?,
            log_path: log_path.to_owned(),
            state,
        })
    }

    pub(super) fn state(&self) -> HoldState {
        self.state
    }

    /// Copies the child's lines to the log, and returns once it has written `hold_line`. It never returns if the child is
    /// past that point, or if its output ends before. Cancel-safe.
    pub(super) async fn approach(&mut self, hold_line: &str) {
        while self.state == HoldState::Approaching
            && let Ok(packet) = self.pipe.async_io(Interest::READABLE, peek).await
            && !packet.is_empty()
        {
            self.append_to_log(&packet);
            if String::from_utf8_lossy(&packet).contains(hold_line) {
                self.state = HoldState::Held;
                return;
            }
            self.take_packet();
        }
        std::future::pending::<()>().await;
    }

    /// Lets a held child continue. [`Self::ensure_drainer`] must follow.
    pub(super) fn release(&mut self) -> io::Result<()> {
        fcntl_setpipe_size(self.pipe.get_ref(), RELEASED_PIPE_PAGES * page_size())?;
        self.state = HoldState::Released;
        // The hold line is in the log already.
        self.take_packet();
        Ok(())
    }

    /// Starts the drainer of a released child, unless it is running.
    pub(super) async fn ensure_drainer(&self) -> io::Result<()> {
        if self.state != HoldState::Released {
            return Ok(());
        }
        let Some(input) = self.lock_for_drainer()? else { return Ok(()) };
        rustix::fs::fcntl_setfl(&input, OFlags::empty())?;

        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", DRAINER_SCRIPT])
            .env_clear()
            .current_dir("/")
            .stdin(input)
            .stdout(log::open_or_create(&self.log_path)?)
            .stderr(Stdio::null())
            .process_group(0);
        let start = move || with_signals_unblocked(|| shell.spawn()).flatten()?.wait();
        let status = tokio::task::spawn_blocking(start).await??;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("sh failed ({status})"))) }
    }

    /// Opens the pipe with the lock that a drainer keeps for as long as it runs. Returns `None` if one has it.
    #[expect(clippy::disallowed_methods, reason = "this lock is on a pipe, and never waits")]
    fn lock_for_drainer(&self) -> io::Result<Option<File>> {
        let input = reopen(self.pipe.get_ref(), OFlags::RDONLY | OFlags::NONBLOCK)?;
        match input.try_lock() {
            Ok(()) => Ok(Some(input)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(err)) => Err(err),
        }
    }

    /// Completes the log of a child that has exited, so that no line counts as the next one's.
    pub(super) async fn finish(self) {
        let has_drainer_ended = async || !matches!(self.lock_for_drainer(), Ok(None));
        Poller::new(DRAIN_TIMEOUT, Duration::from_millis(1)).until_true(has_drainer_ended).await;

        while self.state != HoldState::Held
            && let Some(packet) = self.take_packet()
        {
            self.append_to_log(&packet);
        }
    }

    /// Removes the child's oldest write from the pipe, if there is one.
    fn take_packet(&self) -> Option<Vec<u8>> {
        let mut packet = vec![0; page_size()];
        let len = self.pipe.get_ref().read(&mut packet).ok().filter(|len| *len > 0)?;
        packet.truncate(len);
        Some(packet)
    }

    fn append_to_log(&self, packet: &[u8]) {
        // A full disk must not keep the child from starting.
        let _ = log::open_or_create(&self.log_path).and_then(|mut log| log.write_all(packet));
    }
}

/// Returns the child's oldest write, and leaves it in the `pipe`. The result is empty once the output has ended.
fn peek(pipe: &File) -> io::Result<Vec<u8>> {
    let (mut reader, writer) = io::pipe()?;
    tee(pipe, &writer, page_size(), SpliceFlags::NONBLOCK)?;
    drop(writer);

    let mut packet = vec![0; page_size()];
    let len = reader.read(&mut packet)?;
    packet.truncate(len);
    Ok(packet)
}
