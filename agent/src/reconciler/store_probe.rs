//! Probes whether a running server's store has really failed, after its log suggested so. Clients can cause log lines,
//! so only the disk and the server's own responses count as evidence. The probes change no data.

use std::net::SocketAddr;
use std::path::PathBuf;

use forest_core::nats::account::qualify;
use forest_host::engine_dir::EngineOwnedDir;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsApiErrorKind;
use forest_jetstream::monitor::MonitoringClient;
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::config::AgentSettings;
use crate::share;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// A sequence number that no stream reaches.
const UNUSED_SEQUENCE: i64 = i64::MAX;

/// Returns whether a test write to the top directory `dir` fails.
pub(super) async fn is_disk_unwritable(dir: PathBuf) -> bool {
    spawn_blocking(move || EngineOwnedDir::test_write(&dir).is_err()).await.unwrap_or_default()
}

/// Returns whether the server whose client port is at `client_address` says that it can no longer write, which lasts
/// after the disk has recovered. The log line `hint` only selects the stream to ask about.
pub(super) async fn server_reports_write_error(
    settings: &AgentSettings,
    client_address: Option<SocketAddr>,
    hint: &str,
) -> bool {
    let monitor_address = settings.listen.monitor;
    let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT) else { return false };
    let (jsz, has_write_error) =
        tokio::join!(monitor.jsz(monitor_address), monitor.has_write_error(monitor_address));
    if jsz.is_ok_and(|jsz| jsz.disabled) || has_write_error.unwrap_or_default() {
        return true;
    }
    let Some((stream, client_address)) = stream_in_path(hint).zip(client_address) else { return false };
    let streams = monitor.streams_with_config(monitor_address).await.unwrap_or_default();
    streams.iter().any(|listed| listed.name == stream && listed.config.num_replicas <= 1)
        && stream_returns_write_error(settings, client_address, &stream).await
}

/// Asks a stream with one replica for its write error, which a clustered server omits from `/healthz`.
///
/// The request deletes a message that cannot exist. A healthy stream answers "stream store EOF", and a failed one
/// repeats its write error (measured on 2.15.1). A stream with `deny_delete` refuses the request in both cases.
async fn stream_returns_write_error(
    settings: &AgentSettings,
    client_address: SocketAddr,
    stream: &str,
) -> bool {
    let Ok(nats) = NatsClient::connect(client_address, QUICK_REQUEST_TIMEOUT).await else { return false };
    let settings = settings.clone();
    let logins = spawn_blocking(move || share::account_logins(&settings)).await.unwrap_or_default();
    let Ok((nats, name)) = nats.with_accounts(logins).resolve(stream).await else { return false };
    let subject = format!("$JS.API.STREAM.MSG.DELETE.{name}");
    let request = json!({"seq": UNUSED_SEQUENCE, "no_erase": true}).to_string();
    let response = nats.request(&subject, request.into(), QUICK_REQUEST_TIMEOUT).await;
    response.is_err_and(|err| err.is(NatsApiErrorKind::StoreFileError))
}

/// Returns the qualified name of the stream whose file a log line names, as in `write …/default/streams/ORDERS/msgs/1.blk`.
fn stream_in_path(line: &str) -> Option<String> {
    let (account, rest) = line.rsplit_once("/jetstream/")?.1.split_once("/streams/")?;
    Some(qualify(account, rest.split_once('/')?.0))
}
