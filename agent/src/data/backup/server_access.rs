//! Gives snapshots and restores the servers that they need: the node's own, or a temporary one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::PlanRestore;
use forest_core::streams::restore::SnapshotVerification;
use forest_jetstream::client::{AccountLogins, NatsClient};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::snapshot::restore::{self, PreparedRestore};
use forest_jetstream::snapshot::{self, ProgressCallback, SnapshotSource, StreamBackupRecord};
use futures::future::try_join_all;

use super::temp_server::{TempNatsServer, TempServerOptions};
use crate::agent_client::{AgentClusterObserver, local_address};
use crate::config::AgentSettings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of streams that are verified at once, each in an account of its own.
const VERIFY_ACCOUNTS: usize = 32;

/// Connects to the node's own server with a client that reaches the accounts in `logins` too, or fails with `reason`.
pub async fn connect(
    settings: &AgentSettings,
    logins: Option<AccountLogins>,
    reason: Reason,
) -> Result<NatsClient, Fault> {
    let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await;
    let nats = nats.map_err(|err| {
        if !err.is_connection_limit() {
            return Fault::new(reason, err.to_string());
        }
        let remedy = format!(
            "close unused connections, or raise the limit that `morpheus doctor {}` names",
            settings.forest
        );
        Fault::new(reason, "the node's server has its maximum of connections").with_remedy(remedy)
    })?;
    Ok(nats.with_accounts(logins))
}

/// Plans the restore of `records` into this node's forest. See [`restore::prepare_restore`].
pub async fn prepare_restore(
    settings: &AgentSettings,
    nats: &NatsClient,
    records: &[StreamBackupRecord],
    request: &PlanRestore,
) -> Result<PreparedRestore, Fault> {
    let refusal =
        |cause: String| Fault::new(Reason::RestoreRefused, format!("failed to plan the restore: {cause}"));
    let monitor = MonitoringClient::new(CONNECT_TIMEOUT).map_err(|err| refusal(err.to_string()))?;
    let varz = monitor.varz(settings.listen.monitor).await.map_err(|err| refusal(err.to_string()))?;
    let observer = Arc::new(AgentClusterObserver(local_address(settings.listen.health)));
    restore::prepare_restore(nats.clone(), observer, varz, records, request).await
}

/// Restores each of `records` into a temporary server, which runs `server_binary` in a private directory within
/// `scratch_dir`. The server and the directory are removed when the future ends or is dropped.
///
/// # Errors
/// Fails if the server cannot be started. A failure that concerns one stream is part of the result.
pub async fn verify_snapshots(
    server_binary: &Path,
    scratch_dir: &Path,
    records: &[StreamBackupRecord],
    source: &dyn SnapshotSource,
    progress: ProgressCallback<'_>,
) -> Result<Vec<SnapshotVerification>, Fault> {
    let mut options = TempServerOptions::default();
    let names: Vec<_> =
        (0..records.len().clamp(1, VERIFY_ACCOUNTS)).map(|number| format!("verify{number}")).collect();
    options.accounts.extend(names.iter().map(|name| (name.clone(), "enabled".into())));
    let server = TempNatsServer::start(server_binary, scratch_dir, options).await?;
    let accounts = try_join_all(names.iter().map(|name| server.connect(name))).await?;

    let results = snapshot::verify_snapshots(&accounts, server.store_dir(), records, source, progress).await;
    results.map_err(|err| server.fault_with_log_tail(&format!("the temporary server failed: {err}")))
}
