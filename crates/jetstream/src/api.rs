//! JetStream API requests that read and reconfigure the streams and consumers.
//!
//! A method that takes the name of a stream accepts a [qualified one](forest_core::nats::account).

use std::time::Duration;

use forest_core::nats::account::qualify;
use forest_core::nats::monitor::{ConsumerConfig, ConsumerInfo, JetStreamListPage, StreamConfig, StreamInfo};
use forest_core::nats::names::NODE_TAG_PREFIX;
use forest_core::streams::replica_count::ReplicaSetting;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult};
use crate::hedge::hedge_request;

/// Timeout for one JetStream API request. It allows for list requests, where the servers wait for each other's partial
/// results.
pub(crate) const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Name of the empty stream that the founder creates and deletes while the planted nodes join.
pub const BOOTSTRAP_STREAM: &str = "FOREST_AGENT_BOOTSTRAP";

/// Returns the server tag of the node `name`. A stream whose placement has this tag is placed on that node.
pub fn node_tag(name: &str) -> String {
    format!("{NODE_TAG_PREFIX}{name}")
}

impl NatsClient {
    /// Returns the leader's report on `stream`.
    ///
    /// # Errors
    /// Fails with `StreamNotFound`, or with a timeout while the stream has no leader.
    pub async fn stream_info(&self, stream: &str) -> NatsResult<StreamInfo> {
        self.parse_response(
            "STREAM.INFO",
            self.stream_request("STREAM.INFO", stream, None, &Value::Null).await?,
        )
    }

    /// Returns the `STREAM.INFO` response, or `None` if the meta leader confirms that there is no such stream.
    pub(crate) async fn stream_info_if_exists(&self, stream: &str) -> NatsResult<Option<StreamInfo>> {
        match self.stream_info(stream).await {
            // A server that has failed to load a stream gives the same response.
            Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => {
                if self.stream_names().await?.iter().any(|name| name == stream) { Err(err) } else { Ok(None) }
            }
            result => result.map(Some),
        }
    }

    /// Deletes a stream if it exists.
    pub(crate) async fn delete_stream(&self, name: &str) -> NatsResult<()> {
        match self.stream_request("STREAM.DELETE", name, None, &Value::Null).await {
            // The meta leader also removes a stream whose own servers are unable to confirm it.
            Err(err) if self.stream_names().await?.iter().any(|listed| listed == name) => Err(err),
            _ => Ok(()),
        }
    }

    /// Returns the message of `stream` that `request` selects, as the API encodes it, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn find_message(&self, stream: &str, request: &Value) -> NatsResult<Option<Value>> {
        match self.stream_request("STREAM.MSG.GET", stream, None, request).await {
            Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => Ok(None),
            response => Ok(Some(response?["message"].take())),
        }
    }

    /// Returns the leader's report on a `consumer` of `stream`.
    ///
    /// # Errors
    /// Fails with `StreamNotFound` or `ConsumerNotFound`, or with a timeout while the consumer has no leader.
    pub async fn consumer_info(&self, stream: &str, consumer: &str) -> NatsResult<ConsumerInfo> {
        let response = self.stream_request("CONSUMER.INFO", stream, Some(consumer), &Value::Null).await?;
        self.parse_response("CONSUMER.INFO", response)
    }

    /// Applies `edit` to the present configuration of `stream`. The replica count, its journal and the placement stay as
    /// they are, whatever `edit` does, because they belong to the [mover](crate::mover).
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn update_stream(&self, stream: &str, edit: impl FnOnce(&mut StreamConfig)) -> NatsResult<()> {
        let present = hedge_request(|| self.stream_info(stream)).await?.config;
        let mut config = present.clone();
        edit(&mut config);
        config.set_replica_setting(present.replica_setting());
        config.placement = present.placement;
        self.send_stream_config(stream, &config).await
    }

    /// Makes `stream` delete its oldest messages beyond `max_bytes`. It needs no leader, because the caller has read the
    /// `stored` configuration from a replica. Only the limit and the discard policy change.
    pub(crate) async fn trim_stream(
        &self,
        stream: &str,
        mut stored: StreamConfig,
        max_bytes: i64,
    ) -> NatsResult<()> {
        stored.max_bytes = max_bytes;
        stored.discard_old_messages();
        self.send_stream_config(stream, &stored).await
    }

    /// Gives `stream` the configuration `config`, except for the placement. The replica count only goes into the journal,
    /// from which the [mover](crate::mover) reaches it.
    pub(crate) async fn replace_stream_config(
        &self,
        stream: &str,
        mut config: StreamConfig,
    ) -> NatsResult<()> {
        let present = hedge_request(|| self.stream_info(stream)).await?.config;
        config.set_replica_setting(ReplicaSetting::new(
            present.num_replicas,
            config.replica_setting().desired_for_stream(),
        ));
        config.placement = present.placement;
        self.send_stream_config(stream, &config).await
    }

    /// Does the same for a consumer.
    pub(crate) async fn replace_consumer_config(
        &self,
        stream: &str,
        consumer: &str,
        mut config: ConsumerConfig,
    ) -> NatsResult<()> {
        let present = hedge_request(|| self.consumer_info(stream, consumer)).await?.config;
        let ReplicaSetting { count, journal } = config.replica_setting();
        config.set_replica_setting(ReplicaSetting::new(
            present.num_replicas,
            journal.map_or(count, |journal| journal.desired),
        ));
        self.send_consumer_config(stream, consumer, config).await
    }

    pub(crate) async fn send_stream_config(&self, stream: &str, config: &StreamConfig) -> NatsResult<()> {
        self.stream_request("STREAM.UPDATE", stream, None, &json!(config)).await.map(drop)
    }

    /// Updates a consumer. It never creates one.
    pub(crate) async fn send_consumer_config(
        &self,
        stream: &str,
        consumer: &str,
        mut config: ConsumerConfig,
    ) -> NatsResult<()> {
        // Without any name in the configuration, the server would make one up for a new consumer.
        if config.durable_name.is_none() {
            config.name = Some(consumer.to_owned());
        }
        let (nats, stream) = self.resolve(stream).await?;
        let request = json!({"stream_name": stream, "config": config, "action": "update"});
        nats.jetstream_request(&format!("CONSUMER.CREATE.{stream}.{consumer}"), &request).await.map(drop)
    }

    /// Checks that the JetStream API responds, including the part that the meta leader serves.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn check_api_ready(&self, request_timeout: Duration) -> NatsResult<()> {
        hedge_request(|| self.request("$JS.API.INFO", "".into(), request_timeout)).await?;
        self.check_meta_leader_responds(request_timeout).await
    }

    /// Checks that the meta leader responds to a JetStream API request.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn check_meta_leader_responds(&self, request_timeout: Duration) -> NatsResult<()> {
        // An offset beyond the last stream keeps the response small.
        const EMPTY_PAGE: &str = r#"{"offset":1000000000}"#;
        hedge_request(|| self.request("$JS.API.STREAM.NAMES", EMPTY_PAGE.into(), request_timeout))
            .await
            .map(drop)
    }

    /// Returns the qualified names of all streams known to the meta group, in the accounts that this client reaches.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn stream_names(&self) -> NatsResult<Vec<String>> {
        let list = async |account: &str| {
            let nats = self.in_account(account).await?;
            let names: Vec<String> = hedge_request(|| nats.fetch_all_pages("STREAM.NAMES")).await?;
            Ok(names.iter().map(|name| qualify(account, name)).collect::<Vec<_>>())
        };
        let mut lists = Vec::new();
        for account in self.accounts() {
            lists.push(list(account));
        }
        try_join_all(lists).await.map(|lists| lists.concat())
    }

    /// Fetches every page of a paginated JetStream API list and returns the items.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn fetch_all_pages<T: DeserializeOwned>(&self, subject: &str) -> NatsResult<Vec<T>> {
        let mut collected = Vec::new();
        loop {
            let response = self.jetstream_request(subject, &json!({"offset": collected.len()})).await?;
            if self.parse_response::<JetStreamListPage<T>>(subject, response)?.append_to(&mut collected) {
                return Ok(collected);
            }
        }
    }

    /// Sends one request to `$JS.API.<verb>.<stream>`, followed by the name of `consumer` if there is one.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn stream_request(
        &self,
        verb: &str,
        stream: &str,
        consumer: Option<&str>,
        body: &Value,
    ) -> NatsResult<Value> {
        let (nats, stream) = self.resolve(stream).await?;
        let consumer = consumer.map(|name| format!(".{name}")).unwrap_or_default();
        nats.jetstream_request(&format!("{verb}.{stream}{consumer}"), body).await
    }

    /// Sends one request to `$JS.API.<subject>` in this client's own account. A null `body` is sent as an empty payload.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn jetstream_request(&self, subject: &str, body: &Value) -> NatsResult<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{subject}"), body.into(), API_REQUEST_TIMEOUT).await
    }
}
