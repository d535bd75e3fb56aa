//! Empties and deletes `HELD`, the stream in which release 0.1 kept events away from a starting NimsForest. It comes with a
//! backup or a store of that release, and the active agent passes its events on to `RIVER`.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::{HELD, RESTORING_KEY};
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use serde_json::Value;

use super::store::EventStore;
use crate::context::NodeContext;
use crate::nimsforest::streams;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Precedes the subject of an event that was set aside, and of one that a server has diverted. The former are older.
const PREFIXES: [&str; 2] = ["held.old.", "held.new."];
/// Interval between rounds while `HELD` exists, and while it does not.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs for the lifetime of the agent, and works while this node runs NimsForest.
pub async fn drain(context: NodeContext) {
    let mut client = CachedNatsClient::default();
    let mut observed = context.observed.clone();

    while observed.wait_for(|observed| observed.nimsforest.runs.serving_pid().is_some()).await.is_ok() {
        let target = context.status_updates.borrow().proxy_target;
        let address = target.map_or(context.settings.listen.client, |target| target.address);
        let round = async {
            let nats = client.get_or_connect(address, None, QUICK_REQUEST_TIMEOUT).await?;
            run_round(&nats).await
        };
        let delay = round.await.unwrap_or_else(|err| {
            tracing::debug!(%err, "failed to drain {HELD}; retrying");
            POLL_INTERVAL
        });
        Poller::without_timeout(delay).pause().await;
    }
}

/// Returns the delay before the next round.
async fn run_round(nats: &NatsClient) -> NatsResult<Duration> {
    let held = match nats.stream_info(HELD).await {
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => return Ok(IDLE_INTERVAL),
        result => result?,
    };
    // A user's own stream may have that name once this one is gone.
    let is_ours = held.config.subjects.iter().any(|subject| subject.starts_with(PREFIXES[0]));
    if !is_ours || held.config.metadata.get(RESTORING_KEY).is_some() {
        return Ok(IDLE_INTERVAL);
    }

    if held.state.messages == 0 {
        streams::request(nats, &format!("STREAM.DELETE.{HELD}"), &Value::Null).await?;
        tracing::info!("deleted {HELD}, whose events have been passed on");
        return Ok(IDLE_INTERVAL);
    }

    for prefix in PREFIXES {
        let original = |subject: &str| subject.replacen(prefix, "", 1);
        let store = EventStore { nats, stream: HELD };
        if store.move_batch(&format!("{prefix}>"), original).await? > 0 {
            return Ok(Duration::ZERO);
        }
    }
    Ok(POLL_INTERVAL)
}
