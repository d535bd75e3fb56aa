//! Collects from the temporary server what the restore planner needs to know about the snapshots.

use std::collections::BTreeMap;

use forest_core::reason::Reason;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::backup::data::restore::adjustments::{
    SourceProgress, StreamSnapshotFacts, local_origin_name, message_size_limit,
};
use crate::backup::data::sources::{MessageScan, source_key};
use crate::backup::data::temp_server::TempNatsServer;
use crate::commands::output::print_diagnostic;
use crate::fault::Fault;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::store_import::message_scan::scan_messages;
use crate::store_import::store_copy::IsolatedStream;

/// A stream that the temporary server has loaded.
pub(super) struct LoadedStream {
    pub(super) location: IsolatedStream,
    /// The stream's item in `STREAM.LIST`.
    pub(super) info: Value,
}

/// Examines `streams`, whose snapshots must be complete, and stops the temporary server.
pub(super) async fn survey_streams(
    server: TempNatsServer,
    streams: &BTreeMap<String, LoadedStream>,
) -> Result<BTreeMap<String, StreamSnapshotFacts>, Fault> {
    let mut surveyed = Vec::new();
    // All origins are queried before the first scan, because a scan empties a work queue.
    for (name, stream) in streams {
        let mut facts = StreamSnapshotFacts { config: stream.info["config"].clone(), ..Default::default() };
        for (index, source) in stream.info["config"]["sources"].as_array().into_iter().flatten().enumerate() {
            let Some((origin_name, origin)) =
                local_origin_name(source).and_then(|name| streams.get_key_value(name))
            else {
                continue;
            };
            let progress = query_origin(&server, &stream.info, source, origin_name, origin).await?;
            facts.sources.extend(progress.map(|progress| (index, progress)));
        }
        surveyed.push((name, stream, facts));
    }
    for (name, stream, facts) in &mut surveyed {
        let bytes = stream.info["state"]["bytes"].as_u64().unwrap_or_default();
        let scan = if bytes > message_size_limit(&facts.config) || (bytes > 0 && !facts.sources.is_empty()) {
            print_diagnostic(&format!("checking the messages of stream {name}"));
            let nats = server.connect(&stream.location.account).await?;
            let consumer_count = stream.info["state"]["consumer_count"].as_u64().unwrap_or_default();
            scan_messages(&nats, name, &facts.config, consumer_count)
                .await
                .map_err(|err| read_fault(name, &err))?
        } else {
            MessageScan::default()
        };
        facts.largest_message_bytes = scan.largest_message_bytes;
        for (index, progress) in &mut facts.sources {
            progress.newest_message = scan.newest_message(&stream.info, &facts.config["sources"][*index]);
        }
    }
    server.stop().await?;
    for (_, stream, facts) in surveyed.iter_mut().filter(|(_, _, facts)| !facts.sources.is_empty()) {
        let record = stream.location.read_source_record()?;
        for (index, progress) in &mut facts.sources {
            progress.recorded_seq = record.get(&source_key(&facts.config["sources"][*index])).copied();
        }
    }
    Ok(surveyed.into_iter().map(|(name, _, facts)| (name.clone(), facts)).collect())
}

/// Queries the origin for the progress of `source`. Returns `None` if `stream` has read nothing from it.
async fn query_origin(
    server: &TempNatsServer,
    stream: &Value,
    source: &Value,
    origin_name: &str,
    origin: &LoadedStream,
) -> Result<Option<SourceProgress>, Fault> {
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    // The server reports an unknown time as the year 1.
    let time = |value: &Value| {
        value.as_str()?.parse::<Timestamp>().ok().filter(|time| *time > Timestamp::UNIX_EPOCH)
    };
    let state = &stream["state"];
    let origin_last_seq = number(&origin.info["state"]["last_seq"]);
    let mut progress = SourceProgress { origin_last_seq, ..Default::default() };
    let Some(last_message_at) = time(&state["last_ts"]) else { return Ok(Some(progress)) };
    let nats = server.connect(&origin.location.account).await?;
    let request = json!({"start_time": state["last_ts"]});
    let first_newer_seq =
        match nats.jetstream_request(&format!("STREAM.MSG.GET.{origin_name}"), &request).await {
            Ok(reply) => number(&reply["message"]["seq"]),
            Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => origin_last_seq + 1,
            Err(err) => return Err(read_fault(origin_name, &err)),
        };
    // If the origin was created after the stream's last message, any position refers to an earlier stream of that name.
    let is_new_origin = time(&origin.info["created"]) > Some(last_message_at)
        && first_newer_seq <= number(&origin.info["state"]["first_seq"]).max(1);
    if is_new_origin {
        return Ok(None);
    }
    let has_removed_messages = number(&state["messages"]) < number(&state["last_seq"]);
    let starts_later = time(&source["opt_start_time"]) > Some(last_message_at);
    progress.first_newer_seq = (has_removed_messages && !starts_later).then_some(first_newer_seq);
    Ok(Some(progress))
}

fn read_fault(name: &str, err: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::StoreImportRefused, format!("failed to read stream {name}: {err}")).with_remedy(format!(
        "run `forest-agent import-store` again, or skip the stream with `--leave-behind {name}`; nothing was changed"
    ))
}
