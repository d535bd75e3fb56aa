//! Lists streams, snapshots them to files and restores them, using only the public JetStream API.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use forest_core::reason::Reason;
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::cluster::take_over::journal::{Carried, Extent, Position, Progress};
use crate::cluster::take_over::machine::Found;
use crate::cluster::take_over::obstacles::Told;
use crate::fault::Fault;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;

/// Chunk size in bytes. It fits the smallest common `max_payload`.
const CHUNK: usize = 128 << 10;
const ASK: Duration = Duration::from_secs(8);
/// Error code for a stream name that the meta group knows but no server has.
const NOT_FOUND: u64 = 404;
/// Timeout for the next snapshot chunk, or for the acknowledgement of a restore chunk.
const NEXT: Duration = Duration::from_secs(60);
/// Timeout after the last restore chunk, while the server unpacks and loads the stream and, in a cluster, elects its
/// leader.
const UNPACKED: Duration = Duration::from_secs(600);

/// Returns all streams as reported by `STREAM.LIST`.
pub async fn list(api: &Api) -> Result<Vec<Value>, Unanswered> {
    api.all("STREAM.LIST", "streams").await
}

/// Extracts the facts that the preflight checks need from a `STREAM.LIST` item.
pub fn told(stream: &Value) -> Told {
    Told {
        name: name(stream),
        in_memory: stream.pointer("/config/storage").and_then(Value::as_str) == Some("memory"),
        bytes: number(stream, "/state/bytes"),
        // The server reports -1 if nothing is reserved, which becomes 0 here.
        max_bytes: number(stream, "/config/max_bytes"),
    }
}

fn name(stream: &Value) -> String {
    stream.pointer("/config/name").and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn number(value: &Value, pointer: &str) -> u64 {
    value.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

fn extent(state: Option<&Value>) -> Extent {
    state.and_then(|state| serde_json::from_value(state.clone()).ok()).unwrap_or_default()
}

/// Returns the positions of a stream's durable consumers, sorted by name.
pub async fn positions(api: &Api, stream: &str) -> Result<Vec<Position>, Unanswered> {
    let consumers = api.all(&format!("CONSUMER.LIST.{stream}"), "consumers").await?;
    let mut positions: Vec<_> = consumers.iter().filter_map(position).collect();
    positions.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(positions)
}

fn position(consumer: &Value) -> Option<Position> {
    let durable = consumer.pointer("/config/durable_name").and_then(Value::as_str)?;
    Some(Position {
        name: durable.to_owned(),
        ack_floor: number(consumer, "/ack_floor/stream_seq"),
        delivered: number(consumer, "/delivered/stream_seq"),
    })
}

/// Writes a snapshot of a stream and its consumers to `dir/file`. It is durable when this returns.
///
/// # Errors
/// Fails with `engine_store` if the server refuses or times out, and with `data_dir` if the file cannot be written.
pub async fn snapshot(api: &Api, stream: &Value, dir: &Path, file: &str) -> Result<Carried, Fault> {
    let name = name(stream);
    let silent =
        |why: String| Fault::new(Reason::EngineStore, format!("failed to snapshot stream {name}: {why}"));
    let consumers = positions(api, &name).await.map_err(|err| silent(err.to_string()))?;
    let client = api.client();
    let inbox = client.new_inbox();
    let mut chunks = client.subscribe(inbox.clone()).await.map_err(|err| silent(err.to_string()))?;
    let order = json!({"deliver_subject": inbox, "no_consumers": false, "chunk_size": CHUNK, "jsck": true});
    let reply =
        api.ask(&format!("STREAM.SNAPSHOT.{name}"), &order).await.map_err(|err| silent(err.to_string()))?;
    let path = dir.join(file);
    let unwritten =
        |err: std::io::Error| Fault::new(Reason::DataDir, format!("failed to write {}: {err}", path.display()));
    let mut out = tokio::fs::File::create(&path).await.map_err(unwritten)?;
    loop {
        let chunk = timeout(NEXT, chunks.next()).await;
        let chunk = chunk.map_err(|_| silent(format!("no data received for {} s", NEXT.as_secs())))?;
        let chunk = chunk.ok_or_else(|| silent("the connection closed".to_owned()))?;
        if chunk.payload.is_empty() {
            // Newer servers report the result in the status of the final message.
            match (chunk.status.map(|status| status.as_u16()), chunk.description) {
                (None | Some(204), _) => break,
                (Some(code), why) => return Err(silent(format!("{code} {}", why.unwrap_or_default()))),
            }
        }
        out.write_all(&chunk.payload).await.map_err(unwritten)?;
        if let Some(reply) = chunk.reply {
            client.publish(reply, Bytes::new()).await.map_err(|err| silent(err.to_string()))?;
        }
    }
    out.sync_all().await.map_err(unwritten)?;
    let of = |key: &str| reply.get(key).or_else(|| stream.get(key)).cloned().unwrap_or_default();
    let (config, state) = (of("config"), of("state"));
    let extent = extent(Some(&state));
    let progress = Progress::Waiting;
    Ok(Carried { name, snapshot: file.to_owned(), config, state, extent, consumers, progress })
}

/// Restores a stream from its snapshot in `dir` and returns the message range that the server reports.
///
/// # Errors
/// Fails with `store_import_failed` and the server's message, or with `data_dir` if the snapshot cannot be read.
pub async fn restore(api: &Api, stream: &Carried, dir: &Path) -> Result<Extent, Fault> {
    let failed = |err: Unanswered| {
        let fault =
            Fault::new(Reason::TakeOverFailed, format!("failed to restore stream {}: {err}", stream.name));
        // Older servers cannot read snapshots from 2.15, and an older server may be the leader.
        match fault.message.contains("invalid tar header") {
            true => fault.advise(
                "run morpheus upgrade, because another server in the forest is older than this node's; then \
                 run forest-agent import-store again (the old store is kept)",
            ),
            false => fault,
        }
    };
    let order = json!({"config": stream.config, "state": stream.state});
    let reply = api.ask(&format!("STREAM.RESTORE.{}", stream.name), &order).await.map_err(failed)?;
    let subject = reply.get("deliver_subject").and_then(Value::as_str).unwrap_or_default().to_owned();
    let path = dir.join(&stream.snapshot);
    let unread =
        |err: std::io::Error| Fault::new(Reason::DataDir, format!("failed to read {}: {err}", path.display()));
    let mut file = tokio::fs::File::open(&path).await.map_err(unread)?;
    loop {
        let mut chunk = Vec::with_capacity(CHUNK);
        (&mut file).take(CHUNK as u64).read_to_end(&mut chunk).await.map_err(unread)?;
        let last = chunk.is_empty();
        let deadline = if last { UNPACKED } else { NEXT };
        let reply = api.request_announced(&subject, chunk.into(), deadline).await.map_err(failed)?;
        if last {
            return Ok(extent(reply.get("state")));
        }
    }
}

/// Returns the state of each stream in `names` that exists in the forest.
pub async fn found(api: &Api, names: &BTreeSet<String>) -> Result<BTreeMap<String, Found>, Unanswered> {
    let mut found = BTreeMap::new();
    for name in api.names().await?.into_iter().filter(|name| names.contains(name)) {
        let subject = format!("$JS.API.STREAM.INFO.{name}");
        let info = api.answer(&subject, Bytes::new(), ASK).await?;
        let stream = if number(&info, "/error/code") == NOT_FOUND {
            Found::Half
        } else if info.get("error").is_some_and(|error| !error.is_null()) {
            let why = info.pointer("/error/description").and_then(Value::as_str).unwrap_or("request rejected");
            return Err(Unanswered { what: subject, why: why.to_owned() });
        } else {
            let consumers = positions(api, &name).await?;
            let consumers = consumers.into_iter().map(|position| position.name).collect();
            Found::There { extent: extent(info.get("state")), consumers }
        };
        found.insert(name, stream);
    }
    Ok(found)
}

/// Deletes a stream.
pub async fn delete(api: &Api, name: &str) -> Result<(), Unanswered> {
    api.ask(&format!("STREAM.DELETE.{name}"), &Value::Null).await.map(drop)
}
