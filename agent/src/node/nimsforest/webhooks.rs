//! The state that the webhook service shares with the rest of the agent: the gate at which a planned stop holds requests,
//! and what the service has to report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::log_repeats::RepeatedLogFilter;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum wait for the running requests. NimsForest gives up on storing one after the same time.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a request is reported whose body NimsForest can never accept.
const UNFIT_WARNING_DURATION: Duration = Duration::from_mins(10);
/// The statuses whose counters start at zero. Prometheus sees no increase of one that first appears with a higher value.
const EXPECTED_STATUSES: [u16; 11] = [200, 202, 400, 401, 408, 413, 431, 500, 502, 503, 504];

/// The warnings about the stored requests, which only the active node has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredWebhookFaults {
    /// Names the requests that need a command.
    pub refused: Option<Fault>,
    /// Names those that have waited unusually long for an operational NimsForest.
    pub waiting: Option<Fault>,
}

/// The responses that senders have got from this node.
#[derive(Debug, Default)]
struct ResponseHistory {
    counts_by_status: BTreeMap<u16, u64>,
    /// The last request for a source that was refused because of its body, and the time of that.
    last_unfit: Option<(Instant, Fault)>,
    /// Number of such requests since that warning began.
    unfit_count: u64,
    /// Keeps senders from flooding the log.
    logged_refusals: RepeatedLogFilter,
}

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
    stored_faults: watch::Sender<StoredWebhookFaults>,
    responses: watch::Sender<ResponseHistory>,
    /// The time at which NimsForest on this node last accepted a request, by source.
    acceptances: watch::Sender<BTreeMap<String, Timestamp>>,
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

    pub fn stored_faults(&self) -> StoredWebhookFaults {
        self.stored_faults.borrow().clone()
    }

    pub fn set_stored_faults(&self, faults: StoredWebhookFaults) {
        self.stored_faults.send_replace(faults);
    }

    pub fn record_acceptance(&self, source: &str) {
        self.acceptances.send_modify(|times| {
            times.insert(source.to_owned(), Timestamp::now());
        });
    }

    pub fn last_acceptance(&self, source: &str) -> Option<Timestamp> {
        self.acceptances.borrow().get(source).copied()
    }

    /// Makes [`Self::response_counts`] list the usual statuses before they occur.
    pub fn start_counting_responses(&self) {
        self.responses.send_modify(|history| {
            history.counts_by_status = EXPECTED_STATUSES.map(|status| (status, 0)).into();
        });
    }

    /// Counts the response to a request for `source`, or for none that `forest.yaml` has, and reports a refusal. It names
    /// no path, because that can be a secret.
    pub fn record_response(&self, status: StatusCode, source: Option<&str>) {
        let now = Instant::now();
        self.responses.send_modify(|history| {
            *history.counts_by_status.entry(status.as_u16()).or_default() += 1;
            if status.is_success() {
                return;
            }

            let message = match source {
                Some(source) => format!("a webhook for {source} was refused with status {status}"),
                None => format!("a request to the webhook port was refused with status {status}"),
            };
            // Anyone who scans the port causes the latter.
            if history.logged_refusals.admits(&message, now) {
                if source.is_some() { tracing::warn!("{message}") } else { tracing::info!("{message}") }
            }
            if source.is_some() && matches!(status, StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE) {
                let is_recent = |(time, _): &(Instant, _)| now - *time < UNFIT_WARNING_DURATION;
                let earlier =
                    if history.last_unfit.as_ref().is_some_and(is_recent) { history.unfit_count } else { 0 };
                history.unfit_count = earlier + 1;

                let others = if earlier == 0 {
                    String::new()
                } else {
                    format!(", after {earlier} more with status 400 or 413")
                };
                let fault = Fault::new(Reason::NimsforestWebhookUnfit, format!("{message}{others}"));
                history.last_unfit =
                    Some((now, fault.with_public_message("a webhook was refused because of its body")));
            }
        });
    }

    /// Returns the number of responses since the agent started, by status.
    pub fn response_counts(&self) -> BTreeMap<u16, u64> {
        self.responses.borrow().counts_by_status.clone()
    }

    /// Returns the warning about a recent request that no retry would get accepted.
    pub fn unfit_fault(&self, now: Instant) -> Option<Fault> {
        let (refused_at, fault) = self.responses.borrow().last_unfit.clone()?;
        if now.saturating_duration_since(refused_at) >= UNFIT_WARNING_DURATION {
            return None;
        }
        Some(fault)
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

    #[test]
    fn every_response_is_counted_and_only_an_unfit_body_for_a_source_is_a_warning_for_a_while() {
        let handle = WebhookHandle::default();
        let now = std::time::Instant::now;
        handle.record_response(StatusCode::PAYLOAD_TOO_LARGE, None);
        handle.record_response(StatusCode::UNAUTHORIZED, Some("shop"));
        assert_eq!(handle.unfit_fault(now()), None);

        handle.record_response(StatusCode::PAYLOAD_TOO_LARGE, Some("shop"));

        assert_eq!(handle.response_counts(), [(401, 1), (413, 2)].into());
        assert!(handle.unfit_fault(now()).unwrap().message.contains("shop"));

        handle.record_response(StatusCode::BAD_REQUEST, Some("shop"));
        assert!(handle.unfit_fault(now()).unwrap().message.contains("after 1 more"));
        assert_eq!(handle.unfit_fault(now() + UNFIT_WARNING_DURATION), None);
    }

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
