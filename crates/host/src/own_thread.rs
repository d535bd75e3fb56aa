//! Runs a task on its own thread, so that it and the main thread cannot delay each other.

use std::io;

use tokio_util::sync::{CancellationToken, DropGuard};

/// Runs `task` on the thread `name` until the future is dropped, or on the caller's if no thread can be started.
pub async fn run_on_own_thread<F>(name: &str, task: impl Fn() -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    match spawn_on_own_thread(name, task()) {
        Ok(_stop_on_drop) => std::future::pending().await,
        Err(err) => {
            tracing::warn!(name, %err, "failed to start a thread; running its task on the main thread");
            task().await;
        }
    }
}

/// Runs `task` with its own thread, timers and sockets until the returned guard is dropped.
///
/// # Errors
/// Fails if the thread or its runtime cannot be created.
pub fn spawn_on_own_thread(
    name: &str,
    task: impl Future<Output = ()> + Send + 'static,
) -> io::Result<DropGuard> {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let (started_tx, started) = std::sync::mpsc::channel();
    // The thread builds the runtime, because dropping one in the caller's async context would panic.
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = started_tx.send(Ok(()));
                runtime.block_on(stop.run_until_cancelled(task));
            }
            Err(err) => drop(started_tx.send(Err(err))),
        }
    })?;
    started.recv().map_err(io::Error::other)??;
    Ok(guard)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, RecvTimeoutError};

    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn timers_fire_while_the_main_thread_is_blocked_and_stop_with_the_guard() {
        let (sender, receiver) = mpsc::channel();
        let guard = spawn_on_own_thread("test", async move {
            let timer = tokio::time::timeout(Duration::from_millis(1), std::future::pending::<()>()).await;
            sender.send(timer.is_err()).unwrap();
            std::future::pending::<()>().await;
        });
        assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Ok(true));
        drop(guard);
        assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Err(RecvTimeoutError::Disconnected));
    }
}
