//! Raises replica counts for a move and restores them. The original count is on disk before the request that changes
//! it, and stays there until the server has accepted it again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::streams::scale_down::configured_replicas;
use serde::{Deserialize, Serialize};

use super::request_fault;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::nats::witness_replicas::MOVING_METADATA_KEY;
use crate::share::io_worker::IoWorker;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The streams and consumers whose replica counts the agent has raised.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryScaleUps {
    /// In the order of the first requests, so that a stream precedes its consumers.
    entries: Vec<TemporaryScaleUp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TemporaryScaleUp {
    stream: String,
    /// `None` if the stream itself was scaled up.
    consumer: Option<String>,
    /// `num_replicas` as the user configured it: 1, or 0 for a consumer with the default.
    original: usize,
    /// The highest count that the agent requested.
    raised_to: usize,
}

impl AgentStateFileContents for TemporaryScaleUps {
    const KIND: StateFileKind = StateFileKind::TemporaryScaleUps;
}

/// The state file of temporary replica counts, and the requests that it records.
#[derive(Debug)]
pub(super) struct ScaleUpJournal {
    file: AgentStateFile<TemporaryScaleUps>,
    /// Keeps the writes in order. On a pool, the write of a cancelled move could overtake the next one.
    writer: IoWorker,
    contents: TemporaryScaleUps,
    /// Whether a new replica can be placed on a witness.
    may_use_witness: bool,
}

impl ScaleUpJournal {
    pub(super) fn new(settings: &AgentSettings) -> Self {
        let file = AgentStateFile::<TemporaryScaleUps>::new(settings);
        Self {
            contents: file.read().unwrap_or_default(),
            file,
            writer: IoWorker::new("restart-journal"),
            may_use_witness: !EngineProperties::of(settings).has_placement_tags,
        }
    }

    /// Returns the streams for which a count must be restored, each with the consumers concerned. `None` stands for the
    /// stream itself.
    pub(super) fn streams(&self) -> BTreeMap<String, BTreeSet<Option<String>>> {
        let mut streams = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in &self.contents.entries {
            streams.entry(entry.stream.clone()).or_default().insert(entry.consumer.clone());
        }
        streams
    }

    /// Raises the replica count of `stream`, or of its `consumer`, to `count`.
    pub(super) async fn scale_up(
        &mut self,
        nats: &NatsClient,
        stream: &str,
        consumer: Option<&str>,
        count: usize,
    ) -> Result<(), Fault> {
        let mut config = nats.fetch_config(stream, consumer).await.map_err(|err| request_fault(&err))?;
        let original = configured_replicas(&config);
        let entries = &mut self.contents.entries;
        match entries.iter_mut().find(|entry| entry.stream == stream && entry.consumer.as_deref() == consumer)
        {
            Some(entry) => entry.raised_to = entry.raised_to.max(count),
            // The count has changed since the inventory was read.
            None if original > 1 => return Ok(()),
            None => entries.push(TemporaryScaleUp {
                stream: stream.to_owned(),
                consumer: consumer.map(str::to_owned),
                original,
                raised_to: count,
            }),
        }
        self.save().await?;
        config["num_replicas"] = count.into();
        if self.may_use_witness && consumer.is_none() {
            config["metadata"][MOVING_METADATA_KEY] = "true".into();
        }
        nats.update_config(stream, consumer, &config).await.map_err(|err| request_fault(&err))
    }

    /// Restores the replica counts of `stream` and its consumers. A scale-down keeps the leader's replica.
    ///
    /// The stream comes first, which takes its consumers along. In the other order, a consumer could be left on a node
    /// that the stream then leaves, and 2.12.8 would copy its position without the unacknowledged messages.
    pub(super) async fn restore(&mut self, nats: &NatsClient, stream: &str) -> Result<(), Fault> {
        for entry in &self.contents.entries {
            if entry.stream == stream {
                entry.restore(nats).await.map_err(|err| request_fault(&err))?;
            }
        }
        self.contents.entries.retain(|entry| entry.stream != stream);
        self.save().await
    }

    async fn save(&self) -> Result<(), Fault> {
        let file = self.file.clone();
        let contents = self.contents.clone();
        let write = move || if contents.entries.is_empty() { file.remove() } else { file.write(&contents) };
        let result = self.writer.run("saving the temporary replica counts", SAVE_TIMEOUT, write).await;
        result.map_err(|err| Fault::new(Reason::StateDir, err.to_string()))?
    }
}

impl TemporaryScaleUp {
    async fn restore(&self, nats: &NatsClient) -> Result<(), NatsServerRequestError> {
        let consumer = self.consumer.as_deref();
        let mut config = match nats.fetch_config(&self.stream, consumer).await {
            Err(err)
                if err.is(NatsApiErrorKind::StreamNotFound) || err.is(NatsApiErrorKind::ConsumerNotFound) =>
            {
                return Ok(());
            }
            result => result?,
        };
        // A higher count is a later decision of the user. The original one is sent even if the configuration has it,
        // because the request that raises it may still be on its way.
        if configured_replicas(&config) > self.raised_to {
            return Ok(());
        }
        config["num_replicas"] = self.original.into();
        if let Some(metadata) = config.get_mut("metadata").and_then(serde_json::Value::as_object_mut) {
            metadata.remove(MOVING_METADATA_KEY);
        }
        nats.update_config(&self.stream, consumer, &config).await
    }
}
