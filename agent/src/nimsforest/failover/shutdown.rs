//! Delays the agent's shutdown until it has handed NimsForest over to another node, so that the other nodes need not wait
//! for the lease to expire. [`super::plan`] decides the steps, and this module limits how long they may take.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::fence::nimsforest_pid;
use super::lease::LeaderLeaseTracker;
use crate::config::AgentSettings;
use crate::node::ObservedNodeState;
use crate::servers::engine::EngineProperties;

/// Maximum wait for the planned stop of NimsForest: a minute for its work, and the preparation of the next start. With
/// the release and the stop of the held process, it stays within the `TimeoutStopSec` of the agent's unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(67);
/// Maximum wait for the release once NimsForest has stopped. It is as long as the lease stays valid here.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownHandoverPhase {
    NotRequested,
    Requested,
    Finished,
}

/// The handover of NimsForest's leader lease at shutdown. Clones share its progress.
#[derive(Debug, Clone)]
pub struct ShutdownHandover(watch::Sender<ShutdownHandoverPhase>);

impl ShutdownHandover {
    /// Creates the handover. It has nothing to do unless the engine is NimsForest.
    pub fn new(settings: &AgentSettings) -> Self {
        let phase = if EngineProperties::of(settings).has_standby_server {
            ShutdownHandoverPhase::NotRequested
        } else {
            ShutdownHandoverPhase::Finished
        };
        Self(watch::Sender::new(phase))
    }

    /// Requests the handover and waits until it has succeeded, is impossible or has timed out. The reconciler and the
    /// failover controller must keep running until then.
    pub async fn run(self) {
        self.0.send_if_modified(|phase| {
            let is_first_request = *phase == ShutdownHandoverPhase::NotRequested;
            if is_first_request {
                *phase = ShutdownHandoverPhase::Requested;
            }
            is_first_request
        });
        self.wait_for(ShutdownHandoverPhase::Finished).await;
    }

    /// Returns whether the agent is shutting down.
    pub(super) fn is_requested(&self) -> bool {
        *self.0.borrow() != ShutdownHandoverPhase::NotRequested
    }

    /// Lets the shutdown continue.
    pub(super) fn finish(&self) {
        self.0.send_replace(ShutdownHandoverPhase::Finished);
    }

    /// Finishes a requested handover if this node holds no lease that can expire, or if the handover takes too long.
    #[expect(clippy::disallowed_methods, reason = "the delay is a time limit")]
    pub(super) async fn supervise(
        &self,
        tracker: watch::Receiver<LeaderLeaseTracker>,
        mut observed: watch::Receiver<ObservedNodeState>,
    ) {
        self.wait_for(ShutdownHandoverPhase::Requested).await;
        if tracker.borrow().fence_deadline().is_none() {
            return self.finish();
        }
        let stopped = async { drop(observed.wait_for(|observed| nimsforest_pid(observed).is_none()).await) };
        let time_limit = async {
            if timeout(STOP_TIMEOUT, stopped).await.is_ok() {
                sleep(RELEASE_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = self.wait_for(ShutdownHandoverPhase::Finished) => {}
            () = time_limit => {
                tracing::warn!("timed out handing NimsForest over; another node takes over when the lease expires");
                self.finish();
            }
        }
    }

    async fn wait_for(&self, expected: ShutdownHandoverPhase) {
        // This cannot fail, because `self` keeps the channel open.
        let _ = self.0.subscribe().wait_for(|phase| *phase == expected).await;
    }
}
