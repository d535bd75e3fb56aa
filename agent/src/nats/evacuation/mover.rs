//! Reads the state of one stream, and sends the requests that [`super::plan`] decides on at a pace that the servers
//! tolerate. Planning and sending are separate, so that the caller can persist the original settings in between.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::nats_monitor::GLOBAL_ACCOUNT;
use forest_core::wait::Poller;
use serde_json::{Value, json};

use super::plan::{
    NextStreamEvacuationAction, OriginalReplicaCounts, StreamEvacuationContext, next_evacuation_step,
    next_restore_step,
};
use super::{ConsumerStatus, StreamStatus};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::jetstream::API_REQUEST_TIMEOUT;

/// Minimum time between a change of a stream and the next request for it. A request that overtakes the previous one can
/// leave the stream without a leader, or on the node that is leaving (measured with 2.12.8).
const SETTLE_DELAY: Duration = Duration::from_secs(3);
/// Delay before an accepted request is repeated. Replicas cannot catch up if the leader steps down every few seconds.
const REPEAT_REQUEST_DELAY: Duration = Duration::from_secs(15);
/// Timeout for undoing the temporary changes to one stream.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(20);
const ROLLBACK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A step of a stream's evacuation, with the state from which it was planned.
#[derive(Debug)]
pub struct PlannedStreamStep {
    pub action: NextStreamEvacuationAction,
    stream: StreamStatus,
    consumers: Vec<ConsumerStatus>,
}

/// Moves one stream off a server, one request at a time.
#[derive(Debug, Default)]
pub struct StreamMover {
    /// The stream's leader and followers when it was last read.
    topology: Option<(Option<String>, BTreeSet<String>)>,
    /// Time of the last request or the last change of the topology.
    changed_at: Option<Instant>,
    last_accepted: Option<(Instant, NextStreamEvacuationAction)>,
}

impl StreamMover {
    /// Reads the stream `name` and returns its next step, which is `Wait` while the last change is too recent. Adds to
    /// `original` what that step changes temporarily. Without a `context`, it only undoes such changes.
    pub async fn plan(
        &mut self,
        nats: &NatsClient,
        name: &str,
        original: &mut OriginalReplicaCounts,
        context: Option<StreamEvacuationContext<'_>>,
    ) -> Result<PlannedStreamStep, NatsServerRequestError> {
        let info = nats.fetch_info(name, None).await?;
        let stream = StreamStatus::from_json(&info).unwrap_or_default();
        let consumers = list_consumers(nats, name).await?;
        let topology =
            (stream.leader.clone(), stream.followers.iter().map(|(node, _)| node.clone()).collect());
        if self.topology.as_ref().is_some_and(|previous| *previous != topology) {
            self.changed_at = Some(Instant::now());
        }
        self.topology = Some(topology);
        let mut action = match context {
            Some(context) => next_evacuation_step(&stream, &consumers, original, context),
            None => next_restore_step(&stream, &consumers, original),
        };
        let is_early_repeat = self
            .last_accepted
            .as_ref()
            .is_some_and(|(sent_at, last)| *last == action && sent_at.elapsed() < REPEAT_REQUEST_DELAY);
        if is_early_repeat || self.changed_at.is_some_and(|changed_at| changed_at.elapsed() < SETTLE_DELAY) {
            action = NextStreamEvacuationAction::Wait;
        }
        original.remember(&action, &stream, &consumers);
        Ok(PlannedStreamStep { action, stream, consumers })
    }

    /// Sends the requests for `step`, which takes the stream off `leaving_node`. A move needs the `system` account.
    pub async fn send(
        &mut self,
        nats: &NatsClient,
        system: Option<&NatsClient>,
        step: &PlannedStreamStep,
        leaving_node: &str,
    ) -> Result<(), NatsServerRequestError> {
        let PlannedStreamStep { action, stream, consumers } = step;
        let name = &stream.name;
        let result = match action {
            NextStreamEvacuationAction::Done | NextStreamEvacuationAction::Wait => return Ok(()),
            NextStreamEvacuationAction::Move => {
                let subject = format!("$JS.API.ACCOUNT.STREAM.MOVE.{GLOBAL_ACCOUNT}.{name}");
                let system =
                    system.ok_or_else(|| nats.request_error(&subject, "it needs the system account"))?;
                let request = json!({"server": leaving_node}).to_string();
                system.request(&subject, request.into(), API_REQUEST_TIMEOUT).await.map(drop)
            }
            NextStreamEvacuationAction::WidenConsumers(names) => {
                let narrow = consumers.iter().filter(|consumer| names.contains(&consumer.name));
                let configs = narrow.map(|consumer| {
                    (consumer.name.clone(), with_replicas(&consumer.config, stream.replicas))
                });
                update_consumers(nats, name, configs.collect()).await
            }
            NextStreamEvacuationAction::RestoreConsumers(configs) => {
                update_consumers(nats, name, configs.clone()).await
            }
            NextStreamEvacuationAction::ScaleUp(count) | NextStreamEvacuationAction::RestoreStream(count) => {
                nats.update_config(name, None, &with_replicas(&stream.config, *count)).await
            }
            NextStreamEvacuationAction::ScaleDown(count) => {
                nats.scale_down_stream(&stream.config, *count).await
            }
            NextStreamEvacuationAction::TransferLeader(node) => {
                let request = json!({"placement": {"preferred": node}});
                nats.jetstream_request(&format!("STREAM.LEADER.STEPDOWN.{name}"), &request).await.map(drop)
            }
            NextStreamEvacuationAction::PeerRemove => nats.peer_remove_replica(name, leaving_node).await,
        };
        self.changed_at = Some(Instant::now());
        self.last_accepted = result.is_ok().then(|| (Instant::now(), action.clone()));
        result
    }

    /// Undoes the temporary changes to the stream `name`, and returns whether that succeeded within 20 seconds.
    pub async fn roll_back(
        &mut self,
        nats: &NatsClient,
        name: &str,
        mut original: OriginalReplicaCounts,
    ) -> bool {
        let poller = Poller::new(ROLLBACK_TIMEOUT, ROLLBACK_POLL_INTERVAL);
        loop {
            let result = match self.plan(nats, name, &mut original, None).await {
                Ok(step) if step.action == NextStreamEvacuationAction::Done => return true,
                Ok(step) => self.send(nats, None, &step, "").await,
                Err(err) => Err(err),
            };
            if let Err(err) = result {
                tracing::info!(stream = name, %err, "failed to restore the replica counts");
            }
            if !poller.pause().await {
                return false;
            }
        }
    }
}

/// Lists the consumers of `stream` whose state must be preserved, including those without a leader.
pub(super) async fn list_consumers(
    nats: &NatsClient,
    stream: &str,
) -> Result<Vec<ConsumerStatus>, NatsServerRequestError> {
    // `CONSUMER.LIST` omits a consumer that has no leader.
    let names: Vec<String> = nats.fetch_all_pages(&format!("CONSUMER.NAMES.{stream}")).await?;
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let items: Vec<Value> = nats.fetch_all_pages(&format!("CONSUMER.LIST.{stream}")).await?;
    let consumers = names.into_iter().map(|name| {
        let item = items.iter().find(|item| item["name"] == name.as_str());
        ConsumerStatus::from_json(name, item.unwrap_or(&Value::Null))
    });
    Ok(consumers.filter(|consumer| !consumer.is_ordered()).collect())
}

async fn update_consumers(
    nats: &NatsClient,
    stream: &str,
    configs: BTreeMap<String, Value>,
) -> Result<(), NatsServerRequestError> {
    for (name, config) in &configs {
        nats.update_config(stream, Some(name), config).await?;
    }
    Ok(())
}

/// Returns a JSON configuration with another replica count, and without a record of that change.
pub(super) fn with_replicas(config: &Value, count: usize) -> Value {
    let mut fields = config.as_object().cloned().unwrap_or_default();
    fields.insert("num_replicas".to_owned(), count.into());
    fields.into()
}
