//! Takes the snapshots from the temporary server, and adds what a stopped store reveals beyond a backup.

use std::collections::BTreeMap;
use std::fmt::Display;

use forest_core::nats_monitor::StreamInfo;
use forest_core::reason::Reason;
use forest_jetstream::error::NatsApiErrorKind;
use forest_jetstream::snapshot::{CaptureOutcome, CopyMethod, StreamBackupRecord, capture_stream};
use jiff::Timestamp;
use serde_json::json;

use super::print_stage;
use crate::data::backup::temp_server::TempNatsServer;
use crate::data::store_import::snapshot::LocalSnapshots;
use crate::data::store_import::store_copy::IsolatedStream;
use crate::fault::Fault;
use crate::host::engine_dir::EngineOwnedDir;

/// A stream that the temporary server has loaded.
pub(super) struct LoadedStream {
    pub(super) location: IsolatedStream,
    pub(super) info: StreamInfo,
}

/// Writes the snapshots of `streams` to `dir` without syncing them, and stops the temporary server.
pub(super) async fn capture_streams(
    server: TempNatsServer,
    streams: &BTreeMap<String, LoadedStream>,
    dir: &EngineOwnedDir,
) -> Result<Vec<StreamBackupRecord>, Fault> {
    let mut records = Vec::new();
    for (name, LoadedStream { location, info }) in streams {
        let nats = server.connect(&location.account).await?;
        // Whether a queue reads its sources again depends on which of its messages have been deleted.
        let is_sourcing_queue = !info.config.sources.is_empty() && !info.config.has_limits_retention();
        let method = if is_sourcing_queue { CopyMethod::MessageRequests } else { CopyMethod::Snapshot };
        let mut sink = LocalSnapshots { dir, records: &records };
        let mut record = match capture_stream(&nats, name, method, &mut sink, &print_stage).await {
            Ok(CaptureOutcome::Captured { record, .. }) => *record,
            Ok(CaptureOutcome::Skipped { reason }) => return Err(read_fault(name, &reason)),
            Err(fault) => return Err(read_fault(name, &fault)),
        };
        query_origins(&server, streams, &mut record).await?;
        records.push(record);
    }
    server.stop().await?;
    for record in &mut records {
        streams[&record.name].location.add_stored_positions(record)?;
    }
    Ok(records)
}

/// Completes the progress of the sources in `record`, and keeps only that which refers to one of `streams`.
async fn query_origins(
    server: &TempNatsServer,
    streams: &BTreeMap<String, LoadedStream>,
    record: &mut StreamBackupRecord,
) -> Result<(), Fault> {
    let state = streams[&record.name].info.state;
    for (index, mut progress) in std::mem::take(&mut record.sources) {
        let source = &record.config.sources[index];
        let Some(origin) = source.local_name().and_then(|name| streams.get(name)) else { continue };
        progress.origin_last_seq = origin.info.state.last_seq;
        // The server reports an unknown time as the year 1.
        if let Some(last_message_at) = state.last_ts.filter(|time| *time > Timestamp::UNIX_EPOCH) {
            let first_newer_seq = first_seq_since(server, origin, last_message_at).await?;
            // If the origin was created after the stream's last message, any position refers to an earlier stream.
            if origin.info.created > Some(last_message_at)
                && first_newer_seq <= origin.info.state.first_seq.max(1)
            {
                continue;
            }
            let has_removed_messages = state.messages < state.last_seq;
            let starts_later = source.start_time() > Some(last_message_at);
            progress.first_newer_seq = (has_removed_messages && !starts_later).then_some(first_newer_seq);
        }
        record.sources.insert(index, progress);
    }
    Ok(())
}

/// Returns the sequence of the first message that `stream` has stored since `time`, or else of its next one.
async fn first_seq_since(
    server: &TempNatsServer,
    stream: &LoadedStream,
    time: Timestamp,
) -> Result<u64, Fault> {
    let name = &stream.info.config.name;
    let nats = server.connect(&stream.location.account).await?;
    match nats.jetstream_request(&format!("STREAM.MSG.GET.{name}"), &json!({"start_time": time})).await {
        Ok(reply) => Ok(reply["message"]["seq"].as_u64().unwrap_or_default()),
        Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => Ok(stream.info.state.last_seq + 1),
        Err(err) => Err(read_fault(name, &err)),
    }
}

fn read_fault(name: &str, err: &dyn Display) -> Fault {
    Fault::new(Reason::StoreImportRefused, format!("failed to read stream {name}: {err}")).with_remedy(format!(
        "run `forest-agent import-store` again, or skip the stream with `--leave-behind {name}`; nothing was changed"
    ))
}
