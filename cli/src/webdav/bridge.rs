//! Lets blocking code call the async HTTP client. Backend operations block, like file system calls, and may be called
//! from any thread, including a runtime's. The client therefore runs on a dedicated thread with a small runtime, and
//! the caller submits a future and blocks until it completes.

use std::io;
use std::sync::mpsc;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Handle to the runtime thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct Bridge {
    handle: Handle,
    _ends: oneshot::Sender<()>,
}

impl Bridge {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (ends, ended) = oneshot::channel::<()>();
        thread::Builder::new().name("webdav".to_owned()).spawn(move || {
            // The sender never sends. Dropping it is the shutdown signal.
            let _ = runtime.block_on(ended);
        })?;
        Ok(Self { handle, _ends: ends })
    }

    /// Runs `future` to completion. Returns `None` if it panicked or the thread has exited.
    pub(super) fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (done, outcome) = mpsc::sync_channel(1);
        self.handle.spawn(async move { done.send(future.await) });
        outcome.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bridge_can_be_called_from_a_runtime_thread() {
        let bridge = Bridge::start().unwrap();
        assert_eq!(bridge.run(async { tokio::task::yield_now().await }), Some(()));
        assert_eq!(bridge.run(async { 7 }), Some(7));
    }

    #[test]
    fn runtime_stops_when_the_bridge_is_dropped() {
        let bridge = Bridge::start().unwrap();
        let (alive, gone) = mpsc::channel::<()>();
        bridge.handle.spawn(async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        drop(bridge);
        assert!(gone.recv().is_err(), "the runtime must drop its tasks");
    }
}
