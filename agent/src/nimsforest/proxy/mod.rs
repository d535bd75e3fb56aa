//! Proxy that gives NimsForest a stable client port. NimsForest picks a new port at every start. While it runs, held
//! or not, the agent listens on `listen.client` and relays connections to that port without parsing them.
//!
//! ```text
//!   clients ──► listen.client ──► listener ──► relay ──► NimsForest's port
//!                                  ▲
//!      published status ───────────┘   (the current process and its client address)
//! ```
//!
//! The proxy runs on its own thread, so that heavy traffic cannot delay the agent.

mod listener;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::listener::{ProxyLimits, ProxyListener};
use crate::node::NodeStatus;

/// The reason why the proxy cannot accept clients. It is `None` if the proxy works or has no target.
pub type ProxyErrorReceiver = watch::Receiver<Option<Arc<str>>>;

#[derive(Debug)]
pub struct NimsforestClientTcpProxy {
    thread: JoinHandle<()>,
    listen_error: ProxyErrorReceiver,
}

impl NimsforestClientTcpProxy {
    /// Starts the proxy thread, which relays from `listen` to NimsForest's most recently observed client address until
    /// `stop` is cancelled.
    pub fn start(
        listen: SocketAddr,
        status_updates: watch::Receiver<Arc<NodeStatus>>,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (error_tx, listen_error) = watch::channel(None);
        let listener = ProxyListener { listen, limits: ProxyLimits::for_current_process(), error_tx };
        let thread = std::thread::Builder::new().name("clients".to_owned()).spawn(move || {
            runtime.block_on(stop.run_until_cancelled(run_proxy(&listener, status_updates)));
        })?;
        Ok(Self { thread, listen_error })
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

/// Runs the client proxy, listening whenever there is a NimsForest address to relay to. Returns when the reconciler
/// exits.
async fn run_proxy(listener: &ProxyListener, mut status_updates: watch::Receiver<Arc<NodeStatus>>) {
    loop {
        let target = status_updates.borrow_and_update().proxy_target;
        tokio::select! {
            never = listener.forward(target) => match never {},
            changed = status_updates.wait_for(|node_status| node_status.proxy_target != target) => {
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
