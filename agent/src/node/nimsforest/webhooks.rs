//! The state that the webhook service shares with the rest of the agent: the gate at which a planned stop holds requests,
//! and the reason why the port is not open.

use std::time::Duration;

use forest_basics::fault::Fault;
use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum wait for the running requests. NimsForest gives up on storing one after the same time.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct GateState {
    hold_count: usize,
    running_count: usize,
}

/// Handle of this node's webhook service. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct WebhookHandle {
    gate: watch::Sender<GateState>,
    listen_fault: watch::Sender<Option<Fault>>,
}

impl WebhookHandle {
    /// Counts a request as running until the result is dropped. Returns `None` while requests are held.
    pub fn admit(&self) -> Option<RunningWebhook> {
        let is_admitted = self.gate.send_if_modified(|gate| {
            let is_open = gate.hold_count == 0;
            gate.running_count += usize::from(is_open);
            is_open
        });
        if is_admitted { Some(RunningWebhook(self.gate.clone())) } else { None }
    }

    /// Holds the requests that need this node's server until the result is dropped. Returns when the running ones have
    /// finished, or after five seconds.
    pub async fn hold(&self) -> WebhookHold {
        let hold = WebhookHold(self.gate.clone());
        self.hold_until_agent_exits().await;
        hold
    }

    /// Holds requests like [`Self::hold`], but never releases them.
    pub async fn hold_until_agent_exits(&self) {
        self.gate.send_modify(|gate| gate.hold_count += 1);

        let mut updates = self.gate.subscribe();
        if timeout(FINISH_TIMEOUT, updates.wait_for(|gate| gate.running_count == 0)).await.is_err() {
            tracing::warn!("timed out waiting for running webhooks");
        }
    }

    /// Returns the reason why this node cannot listen for webhooks.
    pub fn listen_fault(&self) -> Option<Fault> {
        self.listen_fault.borrow().clone()
    }

    /// Sets the result of [`Self::listen_fault`].
    pub fn set_listen_fault(&self, fault: Option<Fault>) {
        self.listen_fault.send_replace(fault);
    }
}

/// A request that may be on its way to NimsForest, or whose response is on its way back.
#[derive(Debug)]
pub struct RunningWebhook(watch::Sender<GateState>);

impl Drop for RunningWebhook {
    fn drop(&mut self) {
        self.0.send_modify(|gate| gate.running_count -= 1);
    }
}

/// Keeps new requests waiting.
#[derive(Debug)]
#[must_use = "requests are held only until this is dropped"]
pub struct WebhookHold(watch::Sender<GateState>);

impl Drop for WebhookHold {
    fn drop(&mut self) {
        self.0.send_modify(|gate| gate.hold_count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hold_admits_no_new_request_and_waits_for_the_running_one() {
        let handle = WebhookHandle::default();
        let running = handle.admit().unwrap();
        let mut hold = Box::pin(handle.hold());
        timeout(FINISH_TIMEOUT / 2, &mut hold).await.expect_err("the hold should wait");
        assert!(handle.admit().is_none());

        let finished_at = Instant::now();
        drop(running);
        drop(hold.await);

        assert_eq!(finished_at.elapsed(), Duration::ZERO);
        assert!(handle.admit().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_never_finishes_delays_a_stop_by_five_seconds() {
        let handle = WebhookHandle::default();
        let _running = handle.admit().unwrap();
        let started_at = Instant::now();

        let _hold = handle.hold().await;

        assert_eq!(started_at.elapsed(), FINISH_TIMEOUT);
    }
}
