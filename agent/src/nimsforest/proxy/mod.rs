//! Proxy that gives NimsForest a stable client port. NimsForest picks a new port at every start. While it runs, the
//! agent listens on `listen.client` and relays connections to that port without parsing them. A standby server listens
//! on `listen.client` itself.
//!
//! ```text
//!   clients ──► listen.client ──► listener ──► relay ──► NimsForest's port
//!                                  ▲
//!      published status ───────────┘   (the current process and its client address)
//! ```
//!
//! The proxy runs on its own thread, so that heavy traffic cannot delay the agent. It listens only while NimsForest
//! runs. [`ProxyPortReleaseHandle`] frees the port before another process is started in its place.

mod listener;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::listener::{ProxyLimits, ProxyListener};
use crate::node::NodeStatus;

/// The reason why the proxy cannot accept clients. It is `None` if the proxy works or has no target.
pub type ProxyErrorReceiver = watch::Receiver<Option<Arc<str>>>;

type ReleaseRequests = mpsc::UnboundedReceiver<oneshot::Sender<()>>;

#[derive(Debug)]
pub struct NimsforestClientTcpProxy {
    thread: JoinHandle<()>,
    release_tx: mpsc::UnboundedSender<oneshot::Sender<()>>,
    listen_error: ProxyErrorReceiver,
}

/// Handle for making the proxy release its port.
#[derive(Debug, Clone)]
pub struct ProxyPortReleaseHandle(mpsc::UnboundedSender<oneshot::Sender<()>>);

impl NimsforestClientTcpProxy {
    /// Starts the proxy thread, which relays from `listen` to NimsForest's most recently observed client address until
    /// `stop` is cancelled.
    pub fn start(
        listen: SocketAddr,
        status_updates: watch::Receiver<Arc<NodeStatus>>,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (release_tx, release_rx) = mpsc::unbounded_channel();
        let (error_tx, listen_error) = watch::channel(None);
        let listener = ProxyListener { listen, limits: ProxyLimits::for_current_process(), error_tx };
        let thread = std::thread::Builder::new().name("clients".to_owned()).spawn(move || {
            runtime.block_on(stop.run_until_cancelled(run_proxy(&listener, status_updates, release_rx)));
        })?;
        Ok(Self { thread, release_tx, listen_error })
    }

    /// Returns a handle for making the proxy release its port.
    pub fn release_handle(&self) -> ProxyPortReleaseHandle {
        ProxyPortReleaseHandle(self.release_tx.clone())
    }

    pub fn listen_error(&self) -> ProxyErrorReceiver {
        self.listen_error.clone()
    }

    /// Waits for the proxy thread to exit, which it does as soon as `stop` is cancelled.
    pub async fn join(self) {
        // A panic has already been printed, and the thread has ended either way.
        let _ = tokio::task::spawn_blocking(|| self.thread.join()).await;
    }
}

impl ProxyPortReleaseHandle {
    /// Blocks until the proxy has closed its port, which takes no longer than one of its tasks runs. The port stays
    /// closed until a new NimsForest process accepts clients.
    pub fn release_blocking(&self) {
        let (done, released) = oneshot::channel();
        // A proxy that has exited holds no port.
        if self.0.send(done).is_ok() {
            let _ = released.blocking_recv();
        }
    }
}

/// Runs the client proxy, listening whenever there is a NimsForest address to relay to. Returns when the reconciler
/// exits.
async fn run_proxy(
    listener: &ProxyListener,
    mut status_updates: watch::Receiver<Arc<NodeStatus>>,
    mut release_rx: ReleaseRequests,
) {
    // Pid for which the port was released. It is ignored even if a stale status still names it.
    let mut released = None;
    loop {
        let published = status_updates.borrow_and_update().proxy_target;
        let target = published.filter(|target| Some(target.pid) != released);
        // `select!` drops the forwarding future before it runs a branch, so the port is closed by then.
        let request = tokio::select! {
            never = listener.forward(target) => match never {},
            changed = status_updates.wait_for(|node_status| node_status.proxy_target != published) => match changed {
                Ok(_) => None,
                Err(_) => return,
            },
            request = release_rx.recv() => request,
        };
        if let Some(done) = request {
            released = published.map(|target| target.pid).or(released);
            // The requester may no longer be waiting.
            let _ = done.send(());
        }
    }
}

#[cfg(test)]
mod tests;
