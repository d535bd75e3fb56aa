//! Reads the leaders of streams and consumers.

use forest_core::nats::monitor::{JetStreamMetadata, RaftGroup};
use forest_core::streams::LeaderCandidate;
use serde::Deserialize;
use serde_json::Value;

use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::hedge::hedge_request;

/// Names the Raft group of a stream, or of one of its consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupName<'a> {
    /// The qualified name of the stream.
    pub stream: &'a str,
    /// The name of the consumer, or `None` for the stream's own group.
    pub consumer: Option<&'a str>,
}

impl<'a> GroupName<'a> {
    /// Names the group of `stream`.
    #[must_use]
    pub fn stream(stream: &'a str) -> Self {
        Self { stream, consumer: None }
    }

    /// Names the group of a `consumer` of `stream`.
    #[must_use]
    pub fn consumer(stream: &'a str, consumer: &'a str) -> Self {
        Self { stream, consumer: Some(consumer) }
    }

    /// Returns the subject of `operation` on this kind of group, such as `STREAM.INFO`.
    fn verb(self, operation: &str) -> String {
        let kind = if self.consumer.is_some() { "CONSUMER" } else { "STREAM" };
        format!("{kind}.{operation}")
    }
}

/// The part of a `STREAM.INFO` or `CONSUMER.INFO` response that concerns leadership.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct GroupReport {
    /// The leader and its followers. A standalone server reports neither.
    #[serde(rename = "cluster")]
    pub group: RaftGroup,
    config: GroupConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GroupConfig {
    metadata: JetStreamMetadata,
}

impl GroupReport {
    /// Returns the followers as candidates for [`forest_core::streams::choose_leader`].
    pub fn followers(&self) -> impl Iterator<Item = LeaderCandidate<'_>> {
        let peers = self.group.replicas.iter();
        peers.map(|peer| LeaderCandidate::reported_by_leader(peer, &self.config.metadata))
    }
}

impl NatsClient {
    /// Asks the leader of `group` for its report.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn group_report(&self, group: GroupName<'_>) -> NatsResult<GroupReport> {
        let verb = group.verb("INFO");
        let response =
            hedge_request(|| self.stream_request(&verb, group.stream, group.consumer, &Value::Null));
        self.parse_response(&verb, response.await?)
    }
}
