//! Lets blocking code call the async HTTP client. Backend operations block, like file system calls, and may be called
//! from any thread, including a runtime's. The client therefore runs on a dedicated thread with a small runtime, and
//! the caller submits a future and blocks until it completes.

use std::io;
use std::sync::mpsc;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Handle to the thread that runs async WebDAV requests for blocking callers. The thread exits when the handle is
/// dropped.
#[derive(Debug)]
pub(crate) struct AsyncRuntimeThread {
    handle: Handle,
    _shutdown: oneshot::Sender<()>,
}

impl AsyncRuntimeThread {
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (shutdown_tx, shutdown_rx) = oneshot::channel::<()>();
        thread::Builder::new().name("webdav".to_owned()).spawn(move || {
            // The sender never sends. Dropping it is the shutdown signal.
            let _ = runtime.block_on(shutdown_rx);
        })?;
        Ok(Self { handle, _shutdown: shutdown_tx })
    }

    /// Runs `future` to completion on the WebDAV client's runtime thread. Returns `None` if it panicked or the thread
    /// has exited.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (result_tx, result_rx) = mpsc::sync_channel(1);
        self.handle.spawn(async move { result_tx.send(future.await) });
        result_rx.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn webdav_blocking_wrapper_can_be_called_from_inside_a_tokio_runtime() {
        let runtime = AsyncRuntimeThread::start().unwrap();
        assert_eq!(runtime.block_on(async { tokio::task::yield_now().await }), Some(()));
        assert_eq!(runtime.block_on(async { 7 }), Some(7));
    }

    #[test]
    fn background_tokio_runtime_drops_its_tasks_when_its_handle_is_dropped() {
        let runtime = AsyncRuntimeThread::start().unwrap();
        let (sender, receiver) = mpsc::channel::<()>();
        runtime.handle.spawn(async move {
            let _sender = sender;
            std::future::pending::<()>().await;
        });
        drop(runtime);
        assert!(receiver.recv().is_err(), "the runtime must drop its tasks");
    }
}
