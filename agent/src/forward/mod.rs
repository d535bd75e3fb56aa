//! Proxy that gives NimsForest a stable client port. NimsForest picks a new port at every start. While it runs, the
//! agent listens on `listen.client` and relays connections to that port without parsing them. A standby server listens
//! on `listen.client` itself.
//!
//! ```text
//!   clients ──► listen.client ──► listener ──► relay ──► NimsForest's port
//!                                  ▲
//!      reconciler snapshots ───────┘   (the current process and its client address)
//! ```
//!
//! The proxy runs on its own thread, so that heavy traffic cannot delay the agent. It listens only while NimsForest
//! runs. [`Release`] frees the port before another process is started in its place.

mod carry;
mod port;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::port::{Limits, Port};
use crate::node::Snapshot;

/// The reason why the proxy cannot accept clients. It is `None` if the proxy works or has no target.
pub type Trouble = watch::Receiver<Option<Arc<str>>>;

type Orders = mpsc::UnboundedReceiver<oneshot::Sender<()>>;

#[derive(Debug)]
pub struct Forwarder {
    thread: JoinHandle<()>,
    orders: mpsc::UnboundedSender<oneshot::Sender<()>>,
    trouble: Trouble,
}

/// Handle for making the proxy release its port.
#[derive(Debug, Clone)]
pub struct Release(mpsc::UnboundedSender<oneshot::Sender<()>>);

impl Forwarder {
    /// Starts the proxy thread, which relays from `listen` to the target in the latest snapshot until `stop` is
    /// cancelled.
    pub fn start(
        listen: SocketAddr,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (orders, inbox) = mpsc::unbounded_channel();
        let (complain, trouble) = watch::channel(None);
        let port = Port { listen, limits: Limits::of_process(), trouble: complain };
        let thread = std::thread::Builder::new().name("clients".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    () = keep(&port, snapshots, inbox) => {}
                    () = stop.cancelled() => {}
                }
            });
        })?;
        Ok(Self { thread, orders, trouble })
    }

    /// Returns a handle for making the proxy release its port.
    pub fn release(&self) -> Release {
        Release(self.orders.clone())
    }

    pub fn trouble(&self) -> Trouble {
        self.trouble.clone()
    }

    /// Waits for the proxy thread to exit, which it does as soon as `stop` is cancelled.
    pub async fn stopped(self) {
        // A panic has already been printed, and the thread has ended either way.
        let _ = tokio::task::spawn_blocking(|| self.thread.join()).await;
    }
}

impl Release {
    /// Blocks until the proxy has closed its port, which takes no longer than one of its tasks runs. The port stays
    /// closed until a new NimsForest process accepts clients.
    pub fn wait(&self) {
        let (done, released) = oneshot::channel();
        // A proxy that has exited holds no port.
        if self.0.send(done).is_ok() {
            let _ = released.blocking_recv();
        }
    }
}

/// Runs the proxy, listening whenever there is a target. Returns when the reconciler exits.
async fn keep(port: &Port, mut snapshots: watch::Receiver<Arc<Snapshot>>, mut orders: Orders) {
    // Pid for which the port was released. It is ignored even if a stale snapshot still names it.
    let mut released = None;
    loop {
        let told = snapshots.borrow_and_update().onward;
        let onward = told.filter(|onward| Some(onward.pid) != released);
        // `select!` drops the forwarding future before it runs a branch, so the port is closed by then.
        let order = tokio::select! {
            never = port.forward(onward) => match never {},
            changed = snapshots.wait_for(|snapshot| snapshot.onward != told) => match changed {
                Ok(_) => None,
                Err(_) => return,
            },
            order = orders.recv() => order,
        };
        if let Some(done) = order {
            released = told.map(|onward| onward.pid).or(released);
            // The requester may no longer be waiting.
            let _ = done.send(());
        }
    }
}

#[cfg(test)]
mod tests;
