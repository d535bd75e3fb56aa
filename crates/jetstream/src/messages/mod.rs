//! Reads single messages from a stream's leader. That needs no consumer, so it neither acknowledges nor removes any.

pub mod failed_jobs;
pub mod listing;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::suggest::closest_match;
use forest_core::nats::account::{qualify_beside, unqualified};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use crate::client::NatsClient;
use crate::error::{NatsResult, NatsServerRequestError};

/// Starts the name of the stream of a key-value bucket.
const BUCKET_PREFIX: &str = "KV_";

/// A message as `STREAM.MSG.GET` returns it.
#[derive(Debug, Clone, Deserialize)]
struct StoredMessage {
    seq: u64,
    time: Timestamp,
    subject: String,
    #[serde(default, deserialize_with = "decode_base64")]
    hdrs: Vec<u8>,
    #[serde(default, deserialize_with = "decode_base64")]
    data: Vec<u8>,
}

fn decode_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

impl StoredMessage {
    /// Returns the name and the value of each header.
    fn headers(&self) -> Vec<(String, String)> {
        let text = String::from_utf8_lossy(&self.hdrs);
        // The first line has the protocol's version.
        let pairs = text.lines().skip(1).filter_map(|line| line.split_once(':'));
        pairs.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect()
    }
}

/// Returns the first message of `stream` from the sequence `from` on whose subject matches `filter`.
async fn next_message(
    nats: &NatsClient,
    stream: &str,
    filter: &str,
    from: u64,
) -> NatsResult<Option<StoredMessage>> {
    let message = nats.find_message(stream, &json!({"seq": from.max(1), "next_by_subj": filter})).await?;
    message.map(|message| nats.parse_response("STREAM.MSG.GET", message)).transpose()
}

/// Returns the qualified name of the stream or the bucket that the operator calls `name`.
async fn find_stream(nats: &NatsClient, name: &str) -> Result<String, Fault> {
    let streams = nats.stream_names().await.map_err(|err| request_fault(&err))?;
    let bucket = qualify_beside(name, &format!("{BUCKET_PREFIX}{}", unqualified(name)));
    let names = [qualify_beside(name, unqualified(name)), bucket];
    if let Some(found) = names.iter().find(|name| streams.contains(name)) {
        return Ok(found.clone());
    }

    let similar = names.iter().find_map(|name| closest_match(name, streams.iter().map(String::as_str)));
    let hint = similar.map(|similar| format!("; did you mean {similar}?")).unwrap_or_default();
    Err(Fault::new(Reason::Usage, format!("there is no stream or bucket {name}{hint}"))
        .with_remedy("list the names with `morpheus stream list FOREST`"))
}

fn request_fault(error: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::NatsUnreachable, error.to_string()).with_remedy("run `morpheus doctor FOREST`")
}
