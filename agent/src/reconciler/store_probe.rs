//! Probes whether a running server's store has really failed, after its log suggested so. Clients can cause log lines,
//! so only the disk and the server's own responses count as evidence. The probes change no data.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsApiErrorKind;
use forest_jetstream::monitor::MonitoringClient;
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::engine_dir::EngineOwnedDir;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A sequence number that no stream reaches.
const UNUSED_SEQUENCE: i64 = i64::MAX;

/// Returns whether a test write to the top directory `dir` fails.
pub(super) async fn is_disk_unwritable(dir: PathBuf) -> bool {
    spawn_blocking(move || EngineOwnedDir::test_write(&dir).is_err()).await.unwrap_or_default()
}

/// Returns whether the server with these monitoring and client addresses says that it can no longer write, which lasts
/// after the disk has recovered. The log line `hint` only selects the stream to ask about.
pub(super) async fn server_reports_write_error(
    monitor_address: SocketAddr,
    client_address: Option<SocketAddr>,
    hint: &str,
) -> bool {
    let Ok(monitor) = MonitoringClient::new(REQUEST_TIMEOUT) else { return false };
    let (jsz, has_write_error) =
        tokio::join!(monitor.jsz(monitor_address), monitor.has_write_error(monitor_address));
    if jsz.is_ok_and(|jsz| jsz.disabled) || has_write_error.unwrap_or_default() {
        return true;
    }
    let Some((name, client_address)) = stream_in_path(hint).zip(client_address) else { return false };
    let streams = monitor.streams_with_config(monitor_address).await.unwrap_or_default();
    streams.iter().any(|stream| stream.name == name && stream.config.num_replicas <= 1)
        && stream_returns_write_error(client_address, name).await
}

/// Asks a stream with one replica for its write error, which a clustered server omits from `/healthz`.
///
/// The request deletes a message that cannot exist. A healthy stream answers "stream store EOF", and a failed one
/// repeats its write error (measured on 2.15.1). A stream with `deny_delete` refuses the request in both cases.
async fn stream_returns_write_error(client_address: SocketAddr, name: &str) -> bool {
    let Ok(nats) = NatsClient::connect(client_address, REQUEST_TIMEOUT).await else { return false };
    let subject = format!("$JS.API.STREAM.MSG.DELETE.{name}");
    let request = json!({"seq": UNUSED_SEQUENCE, "no_erase": true}).to_string();
    let response = nats.request(&subject, request.into(), REQUEST_TIMEOUT).await;
    response.is_err_and(|err| err.is(NatsApiErrorKind::StoreFileError))
}

/// Returns the stream whose file a log line names, as in `write …/$G/streams/ORDERS/msgs/1.blk: …`.
fn stream_in_path(line: &str) -> Option<&str> {
    Some(line.split_once("/$G/streams/")?.1.split_once('/')?.0)
}
