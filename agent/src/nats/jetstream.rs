//! JetStream API requests that list and reconfigure streams, made as a client of the forest's own account.

use std::time::Duration;

use forest_core::nats_monitor::JetStreamListPage;
use forest_core::streams::NODE_TAG_PREFIX;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::evacuation::StreamStatus;
use crate::nats::hedge::hedge_request;

/// Timeout for one JetStream API request. It allows for list requests, where the servers wait for each other's partial
/// results.
pub(super) const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Name of the empty stream that the founder creates and deletes while the planted nodes join.
pub const BOOTSTRAP_STREAM: &str = "FOREST_AGENT_BOOTSTRAP";

/// Returns the server tag of the node `name`. A stream whose placement has this tag is placed on that node.
pub fn node_tag(name: &str) -> String {
    format!("{NODE_TAG_PREFIX}{name}")
}

/// All streams, split by whether they have exactly one leader.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamListing {
    /// Streams that have a leader.
    pub streams: Vec<StreamStatus>,
    /// Sorted names of the streams that have no leader, or two servers that both claim to be the leader.
    pub leaderless: Vec<String>,
}

impl NatsClient {
    /// Lists all streams.
    pub async fn list_streams(&self) -> Result<StreamListing, NatsServerRequestError> {
        let items: Vec<Value> = self.fetch_all_pages("STREAM.LIST").await?;
        let mut streams: Vec<_> = items.iter().filter_map(StreamStatus::from_json).collect();
        // `STREAM.LIST` omits a stream that has no leader, and lists a stream twice if two servers claim to lead it.
        let has_one_leader =
            |name: &String| streams.iter().filter(|stream| stream.name == *name).count() == 1;
        let mut leaderless = self.stream_names().await?;
        leaderless.retain(|name| !has_one_leader(name));
        leaderless.sort();
        streams.retain(|stream| !leaderless.contains(&stream.name));
        Ok(StreamListing { streams, leaderless })
    }

    /// Checks that the JetStream API responds, including the part that the meta leader serves.
    pub async fn check_api_ready(&self, request_timeout: Duration) -> Result<(), NatsServerRequestError> {
        hedge_request(|| self.request("$JS.API.INFO", "".into(), request_timeout)).await?;
        self.check_meta_leader_responds(request_timeout).await
    }

    /// Checks that the meta leader responds to a JetStream API request.
    pub async fn check_meta_leader_responds(
        &self,
        request_timeout: Duration,
    ) -> Result<(), NatsServerRequestError> {
        // An offset beyond the last stream keeps the response small.
        const EMPTY_PAGE: &str = r#"{"offset":1000000000}"#;
        hedge_request(|| self.request("$JS.API.STREAM.NAMES", EMPTY_PAGE.into(), request_timeout))
            .await
            .map(drop)
    }

    /// Asks the leader of `stream` to hand over to the replica on `node`.
    pub async fn transfer_stream_leadership(
        &self,
        stream: &str,
        node: &str,
    ) -> Result<(), NatsServerRequestError> {
        let request = json!({"placement": {"preferred": node}});
        self.jetstream_request(&format!("STREAM.LEADER.STEPDOWN.{stream}"), &request).await.map(drop)
    }

    /// Returns the names of all streams known to the meta group.
    pub async fn stream_names(&self) -> Result<Vec<String>, NatsServerRequestError> {
        hedge_request(|| self.fetch_all_pages("STREAM.NAMES")).await
    }

    /// Fetches every page of a paginated JetStream API list and returns the items.
    pub async fn fetch_all_pages<T: DeserializeOwned>(
        &self,
        subject: &str,
    ) -> Result<Vec<T>, NatsServerRequestError> {
        let mut collected = Vec::new();
        loop {
            let response = self.jetstream_request(subject, &json!({"offset": collected.len()})).await?;
            if self.parse_response::<JetStreamListPage<T>>(subject, response)?.append_to(&mut collected) {
                return Ok(collected);
            }
        }
    }

    /// Drops the replica of `stream` on `server` at once, with the state of the consumers there. The meta leader builds a
    /// new replica on a free server.
    pub async fn peer_remove_replica(
        &self,
        stream: &str,
        server: &str,
    ) -> Result<(), NatsServerRequestError> {
        self.jetstream_request(&format!("STREAM.PEER.REMOVE.{stream}"), &json!({"peer": server}))
            .await
            .map(drop)
    }

    /// Starts to move the replica of `stream` on `server` to a free server, together with its consumers. The meta leader
    /// refuses if there is none. This needs nats-server 2.15.
    pub async fn evacuate_replica(&self, stream: &str, server: &str) -> Result<(), NatsServerRequestError> {
        self.jetstream_request(&format!("STREAM.PEER.EVACUATE.{stream}"), &json!({"peer": server}))
            .await
            .map(drop)
    }

    /// Sends one request to `$JS.API.<subject>`. A null `body` is sent as an empty payload.
    pub async fn jetstream_request(
        &self,
        subject: &str,
        body: &Value,
    ) -> Result<Value, NatsServerRequestError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{subject}"), body.into(), API_REQUEST_TIMEOUT).await
    }
}
