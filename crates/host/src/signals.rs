//! Handles SIGTERM, SIGINT and SIGHUP with no window in which a signal could be lost or kill the process.
//!
//! The signals are blocked in every thread from startup and read from the kernel's queue one at a time. The signal mask
//! and pending signals survive an exec, so a SIGTERM that arrives while a new agent binary replaces this process
//! reaches the new agent. ([`exec_replace`] performs that exec and leaves the signals blocked.)
//!
//! Child processes must start with no signals blocked, but the standard library passes the mask on. They are therefore
//! spawned inside [`with_signals_unblocked`]. A signal that arrives during that moment goes to a handler, which
//! produces the same request as the queue would.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// A request to the reconciler, triggered by a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopOrReloadSignal {
    /// Stop the child processes and exit.
    Stop,
    /// Replace this process with a new agent binary and leave the child processes running.
    Reload,
}

/// The blocked signal set, and whether a stop has been requested.
#[derive(Debug)]
pub struct BlockedSignals {
    mask: SigSet,
    stop_requested: Arc<AtomicBool>,
}

impl BlockedSignals {
    /// Blocks SIGTERM, SIGINT and SIGHUP in this thread and in all threads that it starts later. Call this before
    /// starting any thread.
    ///
    /// # Errors
    /// Fails if the signal mask cannot be changed.
    pub fn block() -> io::Result<Self> {
        let mask = handled_signals();
        mask.thread_block()?;
        Ok(Self { mask, stop_requested: Arc::default() })
    }

    /// Spawns a task that forwards signals as requests. SIGTERM and SIGINT request a stop, and SIGHUP requests a
    /// reload.
    ///
    /// # Errors
    /// Fails if the signal queue cannot be opened, or a handler cannot be installed.
    #[expect(
        deprecated,
        reason = "the replacement API is unsafe, which this workspace forbids; SignalFd meets its contract"
    )]
    pub fn listen(&self, requests: mpsc::UnboundedSender<StopOrReloadSignal>) -> io::Result<SignalListener> {
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let queue = AsyncFd::new(SignalFd::with_flags(&self.mask, flags)?)?;

        // These handlers receive the signals that arrive while a child process is being spawned.
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut hangup = signal(SignalKind::hangup())?;

        let stop = Arc::clone(&self.stop_requested);
        Ok(SignalListener(tokio::spawn(async move {
            let err = loop {
                let request = tokio::select! {
                    request = next_request(&queue) => match request {
                        Ok(request) => request,
                        Err(err) => break err,
                    },
                    _ = terminate.recv() => StopOrReloadSignal::Stop,
                    _ = interrupt.recv() => StopOrReloadSignal::Stop,
                    _ = hangup.recv() => StopOrReloadSignal::Reload,
                };
                if request == StopOrReloadSignal::Stop {
                    stop.store(true, Ordering::Release);
                }
                // Sending fails once the reconciler has exited. A stop request is still recorded above.
                let _ = requests.send(request);
            };
            tracing::error!(%err, "failed to read signals; SIGTERM, SIGINT and SIGHUP are no longer handled");
        })))
    }

    /// Returns whether a stop has been requested at any time.
    pub fn is_stop_requested(&self) -> bool {
        self.stop_requested.load(Ordering::Acquire)
    }
}

/// Handle of the task that forwards signals.
#[derive(Debug)]
pub struct SignalListener(JoinHandle<()>);

impl SignalListener {
    /// Stops the task that forwards signals. After this returns, new signals stay pending in the kernel's queue.
    pub async fn close(self) {
        self.0.abort();
        // Only wait for the task to finish. The cancellation error is expected.
        let _ = self.0.await;
    }
}

fn handled_signals() -> SigSet {
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].into_iter().collect()
}

/// Runs `start` with the agent's blocked signals unblocked in this thread only, so that the child process it spawns
/// does not inherit the mask.
///
/// # Errors
/// Fails if the signal mask cannot be changed or restored.
pub fn with_signals_unblocked<T>(start: impl FnOnce() -> T) -> io::Result<T> {
    let previous_mask = handled_signals().thread_swap_mask(SigmaskHow::SIG_UNBLOCK)?;
    let result = start();
    previous_mask.thread_set_mask()?;
    Ok(result)
}

async fn next_request(queue: &AsyncFd<SignalFd>) -> io::Result<StopOrReloadSignal> {
    loop {
        let mut ready = queue.readable().await?;
        let Some(info) = queue.get_ref().read_signal()? else {
            ready.clear_ready();
            continue;
        };
        return Ok(match i32::try_from(info.ssi_signo).map(Signal::try_from) {
            Ok(Ok(Signal::SIGHUP)) => StopOrReloadSignal::Reload,
            _ => StopOrReloadSignal::Stop,
        });
    }
}

/// Replaces this process with `binary`, with the signals still blocked and `stdin` as its standard input. Returns only
/// on failure.
pub fn exec_replace(binary: &Path, args: impl IntoIterator<Item = OsString>, stdin: OwnedFd) -> io::Error {
    let run = || -> io::Result<!> {
        let binary = CString::new(binary.as_os_str().as_bytes())?;
        let args = args.into_iter().map(|arg| CString::new(arg.as_bytes()));
        let args: Vec<_> = std::iter::once(Ok(binary.clone())).chain(args).collect::<Result<_, _>>()?;
        rustix::stdio::dup2_stdin(stdin)?;
        nix::unistd::execv(&binary, &args).map_err(io::Error::from)
    };
    let Err(err) = run();
    err
}
