//! Lists streams, snapshots them to files and restores them, using only the public JetStream API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use forest_core::nats_monitor::{ConsumerInfo, StreamInfo};
use forest_core::reason::Reason;
use futures::StreamExt as _;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::engine_dir::EngineOwnedDir;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::store_import::journal::{
    ImportedConsumerPosition, MessageRange, StreamBeingImported, StreamRestoreStage,
};
use crate::store_import::plan::ObservedStream;
use crate::store_import::preflight::ImportCandidateStream;
use crate::store_import::restore_chunks::RestoreChunkReader;

/// Chunk size for stream snapshots, in bytes. It fits the smallest common `max_payload`.
const CHUNK_BYTES: usize = 128 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for the next snapshot chunk, or for the acknowledgement of a restore chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout after the last restore chunk, while the server unpacks and loads the stream and, in a cluster, elects its
/// leader.
const RESTORE_COMPLETION_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns all streams as reported by `STREAM.LIST`.
pub async fn list_streams(nats: &NatsClient) -> Result<Vec<Value>, NatsServerRequestError> {
    nats.fetch_all_pages("STREAM.LIST").await
}

/// Extracts the facts that the store import's preflight checks need from a `STREAM.LIST` item.
pub fn reported_stream(stream: &Value) -> ImportCandidateStream {
    let StreamInfo { config, state, .. } = StreamInfo::deserialize(stream).unwrap_or_default();
    ImportCandidateStream {
        name: config.name,
        in_memory: config.storage == "memory",
        bytes: state.bytes,
        // The server reports -1 if nothing is reserved, which becomes 0 here.
        max_bytes: config.max_bytes.try_into().unwrap_or_default(),
    }
}

fn message_range(state: Option<&Value>) -> MessageRange {
    state.and_then(|state| serde_json::from_value(state.clone()).ok()).unwrap_or_default()
}

/// Returns the positions of a stream's durable consumers, sorted by name.
pub async fn consumer_positions(
    nats: &NatsClient,
    stream: &str,
) -> Result<Vec<ImportedConsumerPosition>, NatsServerRequestError> {
    let consumers = nats.fetch_all_pages(&format!("CONSUMER.LIST.{stream}")).await?;
    let mut positions: Vec<_> = consumers.into_iter().filter_map(durable_position).collect();
    positions.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(positions)
}

fn durable_position(consumer: ConsumerInfo) -> Option<ImportedConsumerPosition> {
    Some(ImportedConsumerPosition {
        name: consumer.config.durable_name?,
        ack_floor: consumer.ack_floor.stream_seq,
        delivered: consumer.delivered.stream_seq,
    })
}

/// Writes a snapshot of a stream and its consumers to `dir/file`. It is durable when this returns.
///
/// # Errors
/// Fails with `engine_store` if the server refuses or times out, and with `data_dir` if the file cannot be written.
pub async fn snapshot_stream(
    nats: &NatsClient,
    stream: &Value,
    dir: &EngineOwnedDir,
    file: &str,
) -> Result<StreamBeingImported, Fault> {
    let name = reported_stream(stream).name;
    let snapshot_fault =
        |cause: String| Fault::new(Reason::EngineStore, format!("failed to snapshot stream {name}: {cause}"));
    let consumers = consumer_positions(nats, &name).await.map_err(|err| snapshot_fault(err.to_string()))?;
    let client = nats.client();
    let inbox = client.new_inbox();
    let mut chunks = client.subscribe(inbox.clone()).await.map_err(|err| snapshot_fault(err.to_string()))?;
    let request =
        json!({"deliver_subject": inbox, "no_consumers": false, "chunk_size": CHUNK_BYTES, "jsck": true});
    let reply = nats
        .jetstream_request(&format!("STREAM.SNAPSHOT.{name}"), &request)
        .await
        .map_err(|err| snapshot_fault(err.to_string()))?;
    let path = dir.untrusted_path().join(file);
    let write_fault = |err: std::io::Error| {
        Fault::new(Reason::DataDir, format!("failed to write {}: {err}", path.display()))
    };
    let mut out = tokio::fs::File::from_std(dir.create_file(file).map_err(write_fault)?);
    loop {
        let chunk = timeout(CHUNK_TIMEOUT, chunks.next()).await;
        let chunk = chunk.map_err(|_| {
            snapshot_fault(format!("no snapshot data received for {} s", CHUNK_TIMEOUT.as_secs()))
        })?;
        let chunk = chunk.ok_or_else(|| snapshot_fault("the connection closed".to_owned()))?;
        if chunk.payload.is_empty() {
            // Newer servers report the result in the status of the final message.
            match (chunk.status.map(|status| status.as_u16()), chunk.description) {
                (None | Some(204), _) => break,
                (Some(code), cause) => {
                    return Err(snapshot_fault(format!("{code} {}", cause.unwrap_or_default())));
                }
            }
        }
        out.write_all(&chunk.payload).await.map_err(write_fault)?;
        if let Some(reply) = chunk.reply {
            client.publish(reply, Bytes::new()).await.map_err(|err| snapshot_fault(err.to_string()))?;
        }
    }
    out.sync_all().await.map_err(write_fault)?;
    let field = |key: &str| reply.get(key).or_else(|| stream.get(key)).cloned().unwrap_or_default();
    let config = field("config");
    let state = field("state");
    let range = message_range(Some(&state));
    let progress = StreamRestoreStage::Pending;
    let snapshot = file.to_owned();
    Ok(StreamBeingImported {
        name,
        snapshot,
        config,
        state,
        range,
        consumers,
        adjustments: Vec::new(),
        progress,
    })
}

/// Restores a stream from its snapshot in `dir` with the configuration `config`, and returns the message
/// range that the server reports.
///
/// # Errors
/// Fails with `store_import_failed` and the server's message, or with `data_dir` if the snapshot cannot be read.
pub async fn restore_stream(
    nats: &NatsClient,
    stream: &StreamBeingImported,
    config: &Value,
    dir: &EngineOwnedDir,
) -> Result<MessageRange, Fault> {
    let restore_fault = |err: NatsServerRequestError| {
        let fault =
            Fault::new(Reason::StoreImportFailed, format!("failed to restore stream {}: {err}", stream.name));
        // Older servers cannot read snapshots from 2.15, and an older server may be the leader.
        match err.is(NatsApiErrorKind::UnknownSnapshotFormat) {
            true => fault.with_remedy(
                "run morpheus upgrade, because another server in the forest is older than this node's; then \
                 run forest-agent import-store again (the old store is kept)",
            ),
            false => fault,
        }
    };
    let request = json!({"config": config, "state": stream.state});
    let reply = nats
        .jetstream_request(&format!("STREAM.RESTORE.{}", stream.name), &request)
        .await
        .map_err(restore_fault)?;
    let subject = reply.get("deliver_subject").and_then(Value::as_str).unwrap_or_default().to_owned();
    let path = dir.untrusted_path().join(&stream.snapshot);
    let read_fault = |err: std::io::Error| {
        Fault::new(Reason::DataDir, format!("failed to read {}: {err}", path.display()))
    };
    let mut chunks = RestoreChunkReader::new(dir.open_file(&stream.snapshot).map_err(read_fault)?);
    loop {
        let chunk = chunks.next_chunk().map_err(read_fault)?;
        let is_last = chunk.is_empty();
        let request_timeout = if is_last { RESTORE_COMPLETION_TIMEOUT } else { CHUNK_TIMEOUT };
        let reply = nats
            .request_retrying_no_responders(&subject, chunk.into(), request_timeout)
            .await
            .map_err(restore_fault)?;
        if is_last {
            return Ok(message_range(reply.get("state")));
        }
    }
}

/// Returns the state of each stream in `names` that exists in the forest.
pub async fn observe_streams(
    nats: &NatsClient,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, ObservedStream>, NatsServerRequestError> {
    let mut observed = BTreeMap::new();
    for name in nats.stream_names().await?.into_iter().filter(|name| names.contains(name)) {
        let subject = format!("$JS.API.STREAM.INFO.{name}");
        let stream = match nats.request(&subject, Bytes::new(), REQUEST_TIMEOUT).await {
            // The meta group knows the name, but no server has the stream.
            Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => ObservedStream::NameOnly,
            Err(err) => return Err(err),
            Ok(info) => {
                let consumers = consumer_positions(nats, &name).await?;
                let consumers = consumers.into_iter().map(|position| position.name).collect();
                ObservedStream::Present { range: message_range(info.get("state")), consumers }
            }
        };
        observed.insert(name, stream);
    }
    Ok(observed)
}

/// Returns the other streams in the forest that listen on any subject of `stream`. A cluster does not check this on a
/// restore, and both streams would store and acknowledge the same messages.
pub async fn find_overlapping_streams(
    nats: &NatsClient,
    stream: &StreamBeingImported,
) -> Result<BTreeSet<String>, NatsServerRequestError> {
    let mut names = BTreeSet::new();
    for subject in stream.config["subjects"].as_array().into_iter().flatten() {
        let reply = nats.jetstream_request("STREAM.NAMES", &json!({"subject": subject})).await?;
        let listed = reply["streams"].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.extend(listed.filter(|name| *name != stream.name).map(str::to_owned));
    }
    Ok(names)
}

/// Deletes a stream.
pub async fn delete_stream(nats: &NatsClient, name: &str) -> Result<(), NatsServerRequestError> {
    nats.jetstream_request(&format!("STREAM.DELETE.{name}"), &Value::Null).await.map(drop)
}
