//! JetStream API requests that list and reconfigure streams, made as a client of the forest's own account.

use std::time::Duration;

use serde_json::{Value, json};

use crate::jetstream::client::Api;
use crate::jetstream::hedge::hedged;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::streams::{Order, Stream};

/// Timeout for one API request. It allows for list requests, where the servers wait for each other's partial results.
const ANSWER: Duration = Duration::from_secs(8);

/// Prefix of the server tag that every node has and the witness lacks. Streams are placed with one replica per tag.
pub(crate) const TAG: &str = "node:";

/// Returns the server tag of the node `name`. A stream whose placement has this tag is placed on that node.
pub fn node_tag(name: &str) -> String {
    format!("{TAG}{name}")
}

/// All streams, split by whether they have exactly one leader.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Listed {
    /// Streams that have a leader.
    pub streams: Vec<Stream>,
    /// Sorted names of the streams that have no leader, or two servers that both claim to be the leader.
    pub missing: Vec<String>,
}

impl Api {
    /// Lists all streams.
    pub async fn list(&self) -> Result<Listed, Unanswered> {
        let told = self.all("STREAM.LIST", "streams").await?;
        let mut streams: Vec<_> = told.iter().filter_map(Stream::of).collect();
        // `STREAM.LIST` omits a stream that has no leader, and lists a stream twice if two servers claim to lead it.
        let is_led = |name: &String| streams.iter().filter(|stream| stream.name == *name).count() == 1;
        let mut missing = self.names().await?;
        missing.retain(|name| !is_led(name));
        missing.sort();
        streams.retain(|stream| !missing.contains(&stream.name));
        Ok(Listed { streams, missing })
    }

    /// Checks that the JetStream API responds, including the part that the meta leader serves.
    pub async fn is_ready(&self, deadline: Duration) -> Result<(), Unanswered> {
        hedged(|| self.request("$JS.API.INFO", "".into(), deadline)).await?;
        hedged(|| self.request("$JS.API.STREAM.NAMES", "".into(), deadline)).await.map(drop)
    }

    /// Returns the names of all streams known to the meta group.
    pub async fn names(&self) -> Result<Vec<String>, Unanswered> {
        let names = hedged(|| self.all("STREAM.NAMES", "streams")).await?;
        Ok(names.iter().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// Fetches every page of a paginated list and returns the items found under `key`.
    pub async fn all(&self, subject: &str, key: &str) -> Result<Vec<Value>, Unanswered> {
        let mut all = Vec::new();
        loop {
            let page = self.ask(subject, &json!({"offset": all.len()})).await?;
            let items = page.get(key).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            all.extend_from_slice(items);
            let total = page.get("total").and_then(Value::as_u64).unwrap_or_default();
            if items.is_empty() || u64::try_from(all.len()).is_ok_and(|count| count >= total) {
                return Ok(all);
            }
        }
    }

    /// Sends the request that performs one evacuation step on `stream`.
    ///
    /// `leaving_node` is the server being evacuated. `original_config` is the stream's configuration from before the
    /// move.
    pub async fn order(
        &self,
        stream: &Stream,
        order: &Order,
        goes: &str,
        before: &Value,
    ) -> Result<(), Unanswered> {
        let name = &stream.name;
        let update = format!("STREAM.UPDATE.{name}");
        let (subject, body) = match order {
            Order::Settled | Order::Wait => return Ok(()),
            Order::StepDown => (format!("STREAM.LEADER.STEPDOWN.{name}"), Value::Null),
            Order::Lead(node) => {
                (format!("STREAM.LEADER.STEPDOWN.{name}"), json!({"placement": {"preferred": node}}))
            }
            Order::Lower(count) | Order::Join(count) => {
                (update, stream.with("num_replicas", (*count).into()))
            }
            Order::GiveUp => (format!("STREAM.PEER.REMOVE.{name}"), json!({"peer": goes})),
            Order::Pin(node) => (update, stream.with("placement", json!({"tags": [node_tag(node)]}))),
            Order::Unpin => (update, before.clone()),
        };
        self.ask(&subject, &body).await.map(drop)
    }

    /// Sends one request to `$JS.API.<subject>`. A null `body` is sent as an empty payload.
    pub async fn ask(&self, subject: &str, body: &Value) -> Result<Value, Unanswered> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{subject}"), body.into(), ANSWER).await
    }
}
