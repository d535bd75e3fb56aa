//! Lists streams, snapshots them to files and restores them, using only the public JetStream API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use forest_core::nats_monitor::{ConsumerInfo, StreamInfo};
use forest_core::reason::Reason;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::backup::data::SnapshotError;
use crate::backup::data::format::frames::ChunkSource as _;
use crate::backup::data::restore::send::send_unchanged;
use crate::backup::data::transfer::{SnapshotDownload, SnapshotRequestOptions, SnapshotUpload};
use crate::engine_dir::EngineOwnedDir;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::store_import::journal::{
    ImportedConsumerPosition, MessageRange, StreamBeingImported, StreamRestoreStage,
};
use crate::store_import::plan::ObservedStream;
use crate::store_import::preflight::ImportCandidateStream;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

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
    let options = SnapshotRequestOptions { with_consumers: true, check_messages: true };
    let mut download =
        SnapshotDownload::start(nats, &name, options).await.map_err(|err| snapshot_fault(err.to_string()))?;
    let path = dir.untrusted_path().join(file);
    let write_fault = |err: std::io::Error| {
        Fault::new(Reason::DataDir, format!("failed to write {}: {err}", path.display()))
    };
    let mut out = tokio::fs::File::from_std(dir.create_file(file).map_err(write_fault)?);
    loop {
        let chunk = download.next_chunk().await.map_err(|err| snapshot_fault(err.to_string()))?;
        if chunk.is_empty() {
            break;
        }
        out.write_all(&chunk).await.map_err(write_fault)?;
    }
    out.sync_all().await.map_err(write_fault)?;
    let field =
        |key: &str| download.response.get(key).or_else(|| stream.get(key)).cloned().unwrap_or_default();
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
    let restore = async {
        let file = dir.open_file(&stream.snapshot)?;
        let mut upload = SnapshotUpload::start(nats, config, &stream.state).await?;
        send_unchanged(file, &mut upload).await?;
        upload.finish().await
    };
    let err = match restore.await {
        Ok(info) => return Ok(message_range(info.get("state"))),
        Err(err) => err,
    };
    let fault = err.to_fault(Reason::StoreImportFailed, &format!("failed to restore stream {}", stream.name));
    Err(match err {
        SnapshotError::File(err) => {
            let path = dir.untrusted_path().join(&stream.snapshot);
            Fault::new(Reason::DataDir, format!("failed to read {}: {err}", path.display()))
        }
        // Older servers cannot read snapshots from 2.15, and an older server may be the leader.
        SnapshotError::Request(err) if err.is(NatsApiErrorKind::UnknownSnapshotFormat) => fault.with_remedy(
            "run `morpheus upgrade FOREST --engine-binary FILE`, because another server in the forest is older than this node's; then \
             run `forest-agent import-store` again (the old store is kept)",
        ),
        _ => fault,
    })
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
