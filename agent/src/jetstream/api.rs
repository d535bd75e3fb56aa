//! JetStream's API as a client of the forest's own account meets it: the streams, and what can be asked for them.

use std::time::Duration;

use serde_json::{Value, json};

use crate::jetstream::client::Api;
use crate::jetstream::hedge::hedged;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::streams::{Order, Stream};

/// An answer takes so long at most: of a list, the servers wait for each other's part themselves.
const ANSWER: Duration = Duration::from_secs(8);

/// What begins the tag that every real node has and no witness: streams are placed by it, one replica a tag.
pub(crate) const TAG: &str = "node:";

/// The tag of the node `name`: where a placement names it, streams go there.
pub fn node_tag(name: &str) -> String {
    format!("{TAG}{name}")
}

/// Every stream, and the names of those that nobody leads.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Listed {
    /// With a leader.
    pub streams: Vec<Stream>,
    /// Without, or with two who believe to be it.
    pub missing: Vec<String>,
}

impl Api {
    /// Every stream there is.
    pub async fn list(&self) -> Result<Listed, Unanswered> {
        let told = self.all("STREAM.LIST", "streams").await?;
        let mut streams: Vec<_> = told.iter().filter_map(Stream::of).collect();
        // Lists leave out what nobody leads, and tell twice of what two believe to lead.
        let is_led = |name: &String| streams.iter().filter(|stream| stream.name == *name).count() == 1;
        let mut missing = self.names().await?;
        missing.retain(|name| !is_led(name));
        missing.sort();
        streams.retain(|stream| !missing.contains(&stream.name));
        Ok(Listed { streams, missing })
    }

    /// Does JetStream answer, its meta group too?
    pub async fn is_ready(&self, deadline: Duration) -> Result<(), Unanswered> {
        hedged(|| self.request("$JS.API.INFO", "".into(), deadline)).await?;
        hedged(|| self.request("$JS.API.STREAM.NAMES", "".into(), deadline)).await.map(drop)
    }

    /// The names of all streams, as the meta group knows them.
    pub async fn names(&self) -> Result<Vec<String>, Unanswered> {
        let names = hedged(|| self.all("STREAM.NAMES", "streams")).await?;
        Ok(names.iter().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// All items of a list that is told page by page, each under `key`.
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

    /// Asks for what `stream` needs; `before` is its configuration before it was moved.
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

    /// One question.
    pub async fn ask(&self, subject: &str, body: &Value) -> Result<Value, Unanswered> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{subject}"), body.into(), ANSWER).await
    }
}
