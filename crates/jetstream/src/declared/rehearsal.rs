//! Runs the operations of a plan on an empty standalone server, which knows its own rules better than any copy of them.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::nats::account::{account_of, qualify};
use forest_core::nats::monitor::{ConsumerConfig, StreamConfig};
use forest_core::spec::{CONSUMER_FIELDS, FieldValues, StreamKind};
use forest_core::streams::declared::DeclarationRefusal;
use futures::{StreamExt as _, stream};
use serde_json::Value;

use super::MAX_CONCURRENT_STREAMS;
use super::operation::{Operation, Operations, Request};
use super::plan::{DeclarationSteps, ExistingStream, ExistingStreams};
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsRequestErrorCause};
use crate::stream_fields::REPLICAS_FIELD;

/// The clients of an empty server that has the accounts and the limits of a spec, by account.
#[derive(Debug)]
pub struct RehearsalClients(pub BTreeMap<String, NatsClient>);

impl RehearsalClients {
    /// Adds the server's refusals to `plan`, and a warning about whatever could not be rehearsed.
    pub(super) async fn rehearse(&self, plan: &mut DeclarationSteps, existing: &ExistingStreams) {
        let operations = Operations::new(plan, existing);
        let mut unchecked = BTreeMap::new();
        for (name, stream) in involved_streams(plan, existing) {
            if let Err(cause) = self.recreate(name, stream).await {
                unchecked.insert(name, cause);
            }
        }

        for batch in operations.0.values() {
            let checked = batch.iter().filter(|operation| !unchecked.contains_key(&operation.stream));
            let results = stream::iter(checked).map(async |operation| (operation, self.run(operation).await));
            let results: Vec<_> = results.buffered(MAX_CONCURRENT_STREAMS).collect().await;
            for (Operation { stream, key, .. }, result) in results {
                // The first refusal of an object is the cause of any later one.
                if plan.refusal_of(key).is_some() {
                    continue;
                }

                match result {
                    Ok(overridden) => plan.refusals.extend(overridden),
                    Err(NatsRequestErrorCause::Api(error))
                        if error.kind() == NatsApiErrorKind::StreamNotFound => {}
                    Err(NatsRequestErrorCause::Api(error)) => {
                        plan.refuse(key, None, format!("is refused by nats-server: {error}"));
                    }
                    Err(cause) => _ = unchecked.insert(stream, cause),
                }
            }
        }

        if !unchecked.is_empty() {
            let streams =
                Vec::from_iter(unchecked.iter().map(|(stream, cause)| format!("{stream} ({cause})")));
            plan.warnings.insert(format!(
                "it was not checked that nats-server accepts the changes to {}",
                streams.join(", ")
            ));
        }
    }

    /// Creates a stream and its consumers as they are today.
    async fn recreate(&self, name: &str, stream: &ExistingStream) -> Result<(), NatsRequestErrorCause> {
        // A stream cannot be created sealed, and its consumers may be older than its limits for them.
        let mut open = StreamConfig { consumer_limits: None, ..stream.info.config.clone() };
        open.other.retain(|key, _| key != "sealed" && key != "max_consumers");
        self.send(name, &Request::CreateStream(open)).await?;
        // An ephemeral consumer matters only as a worker, with whose filter no other may overlap.
        let is_worker = |config: &ConsumerConfig| {
            stream.info.config.is_work_queue() && config.ack_policy.as_deref() == Some("explicit")
        };
        for consumer in stream
            .consumers
            .values()
            .filter(|consumer| consumer.config.is_declarable() || is_worker(&consumer.config))
        {
            self.send(name, &Request::CreateConsumer(consumer.name.clone(), consumer.config.clone())).await?;
        }
        self.send(name, &Request::UpdateStream(stream.info.config.clone())).await.map(drop)
    }

    /// Runs `operation`, and returns a refusal for each of its values that the server has replaced.
    async fn run(&self, operation: &Operation) -> Result<Vec<DeclarationRefusal>, NatsRequestErrorCause> {
        let fields = match operation.request {
            Request::CreateStream(_) | Request::UpdateStream(_) => StreamKind::Stream.fields(),
            _ => CONSUMER_FIELDS,
        };
        let configs = self.send(&operation.stream, &operation.request).await?;
        let [sent, stored] = configs.map(|config| FieldValues::read_from(fields, &config));
        let overridden = fields
            .iter()
            .filter(|field| sent.get(field.name).is_some_and(|value| stored.get(field.name) != Some(value)));
        let refusals = overridden.map(|field| DeclarationRefusal {
            key: operation.key.clone(),
            field: Some(field.name.to_owned()),
            problem: format!("would be overridden by nats-server with {}", field.format(&stored)),
        });
        Ok(refusals.collect())
    }

    /// Sends `request` with one replica and without a placement. Returns the configuration as sent and as stored.
    async fn send(&self, stream: &str, request: &Request) -> Result<[Value; 2], NatsRequestErrorCause> {
        // The streams of a removed account are only deleted.
        let Some(nats) = self.0.get(account_of(stream)) else { return Ok(Default::default()) };
        let (subject, mut body) = request.encode(stream);
        let config = if body["config"].is_object() { &mut body["config"] } else { &mut body };
        if let Some(config) = config.as_object_mut() {
            config.retain(|key, _| key != REPLICAS_FIELD && key != "placement");
        }
        let sent = config.clone();
        let mut response = nats.jetstream_request(&subject, &body).await.map_err(|err| err.cause)?;
        Ok([sent, response["config"].take()])
    }
}

/// Returns the existing streams that `plan` changes, and those from which its streams copy.
fn involved_streams<'a>(
    plan: &DeclarationSteps,
    existing: &'a ExistingStreams,
) -> Vec<(&'a String, &'a ExistingStream)> {
    let mut pending =
        Vec::from_iter(plan.steps.iter().map(|step| &step.stream).chain(plan.deletions.keys()).cloned());
    let mut names = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if names.insert(name.clone()) {
            let configs = [
                plan.step(&name).map(|step| &step.config),
                existing.get(&name).map(|stream| &stream.info.config),
            ];
            let origins = configs.into_iter().flatten().flat_map(StreamConfig::local_origins);
            pending.extend(origins.map(|origin| qualify(account_of(&name), origin)));
        }
    }
    existing.iter().filter(|(name, _)| names.contains(*name)).collect()
}
