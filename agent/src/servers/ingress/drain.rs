//! Prepares the clients of the ingress server for a planned stop.
//!
//! ```text
//!   list the clients ──► lame duck mode ──► NATS clients get time to move ──► MQTT clients are disconnected
//! ```
//!
//! nats-server deletes the consumers of a clean MQTT session when the client's connection closes, but not when it shuts
//! down. Such a consumer then keeps every later message on its topic. The agent therefore closes those connections
//! first, and the server decides which sessions persist.
//!
//! The agent logs in to the ingress server itself, because the engine of a leaving node has stopped, and NimsForest's
//! has no system user. A reload could disconnect clients too, but with an error after which some never reconnect.
//!
//! In lame duck mode, a server still performs system requests, but sends no response (`sendLDMShutdownEventLocked` in
//! nats-server 2.12 and 2.15). The clients must therefore be listed before it.

use std::time::Duration;

use anyhow::Context as _;
use forest_basics::wait::Poller;
use forest_core::keys::NodeKey;
use forest_core::nats::account::SYSTEM_ACCOUNT;
use forest_core::spec::server_config::ConfiguredServer;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::system::fetch_meta_group;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{SUPPLIED_CERT_FILE_NAME, trust_only};
use crate::config::AgentSettings;
use crate::servers::engine::tls_files::ServerTlsFiles;
use crate::servers::engine::{config_files, lame_duck};

/// Maximum time for a drain, without the grace period. It must fit into the stop timeout of the agent's unit, and a stop
/// may be what withdraws a user's access.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// The part of that time in which the clients must be listed. On a loaded host, the login alone can take seconds.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum wait for a meta leader, without which no consumer is deleted. It covers a transfer of leadership.
const META_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const META_LEADER_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time that the server gets to delete the consumers of the sessions that have ended.
const CLEANUP_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of connections that are listed or closed at once.
const BATCH_SIZE: usize = 256;
/// Time that the server gets before each batch, to handle the lame duck signal or the previous batch.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Prepares the ingress server `pid` for its stop, and gives NATS clients the `grace_period` to move. `key` is the
/// node's. A failure is only logged.
///
/// The caller must stop the server afterwards, because it may no longer accept clients.
pub async fn drain_clients(
    settings: &AgentSettings,
    key: Option<&NodeKey>,
    pid: u32,
    grace_period: Duration,
) {
    let started_at = Instant::now();
    let result = match within_timeout(INSPECTION_TIMEOUT, inspect(settings, key)).await {
        Ok(Some((nats, clients))) => {
            let time_left = TOTAL_TIMEOUT.saturating_sub(started_at.elapsed().min(INSPECTION_TIMEOUT));
            drain_with_mqtt(&nats, &clients, pid, grace_period, time_left).await
        }
        result => {
            if !grace_period.is_zero() {
                lame_duck::enter(pid);
                wait_for_exit(pid, grace_period).await;
            }
            result.map(drop)
        }
    };

    if let Err(err) = result {
        tracing::warn!("failed to disconnect the MQTT clients, whose consumers may be left behind: {err:#}");
    }
}

/// Returns whether the running ingress server has the login for the node's `key`, which it has if it serves MQTT.
pub async fn serves_mqtt(settings: &AgentSettings, key: &NodeKey) -> bool {
    let login = key.account_nkey(SYSTEM_ACCOUNT, settings.ingress_listen().client.port());
    read_loaded_config(settings).await.contains(&login.public_key)
}

/// Reads the configuration of the running server. The desired one may already have no MQTT, or another certificate.
async fn read_loaded_config(settings: &AgentSettings) -> String {
    let path = config_files::config_path(settings, ConfiguredServer::Ingress);
    tokio::fs::read_to_string(path).await.unwrap_or_default()
}

async fn connect_if_serving_mqtt(
    settings: &AgentSettings,
    key: &NodeKey,
) -> anyhow::Result<Option<NatsClient>> {
    if !serves_mqtt(settings, key).await {
        return Ok(None);
    }

    let path = if read_loaded_config(settings).await.contains(SUPPLIED_CERT_FILE_NAME) {
        settings.runtime_dir.join(SUPPLIED_CERT_FILE_NAME)
    } else {
        ServerTlsFiles::of_ingress(settings).cert_and_key
    };
    let tls = trust_only(&path).await?;

    let address = settings.ingress_listen().client;
    Ok(Some(NatsClient::connect_to_ingress(address, key, tls, INSPECTION_TIMEOUT).await?))
}

/// Logs in and lists the clients, or returns `None` if the server has no MQTT.
async fn inspect(
    settings: &AgentSettings,
    key: Option<&NodeKey>,
) -> anyhow::Result<Option<(NatsClient, ConnectedClients)>> {
    let Some(key) = key else { return Ok(None) };
    let Some(nats) = connect_if_serving_mqtt(settings, key).await? else { return Ok(None) };

    let mut clients = list_clients(&nats).await?;
    if !clients.mqtt_ids.is_empty() {
        // The server asks only once for each deletion.
        let has_leader =
            || async { matches!(fetch_meta_group(&nats, META_LEADER_REQUEST_TIMEOUT).await, Ok(Some(_))) };
        Poller::new(META_LEADER_TIMEOUT, POLL_INTERVAL).until_true(has_leader).await;
        clients = list_clients(&nats).await?;
    }
    Ok(Some((nats, clients)))
}

async fn drain_with_mqtt(
    nats: &NatsClient,
    clients: &ConnectedClients,
    pid: u32,
    grace_period: Duration,
    disconnect_timeout: Duration,
) -> anyhow::Result<()> {
    // This also keeps the MQTT clients from returning to this server.
    lame_duck::enter(pid);

    // MQTT cannot ask a client to move, so only the others have a use for the grace period.
    if clients.other_count > 0 {
        wait_for_exit(pid, grace_period).await;
    }
    within_timeout(disconnect_timeout, disconnect(nats, &clients.mqtt_ids)).await
}

/// A server that has no clients when it enters lame duck mode exits at once.
async fn wait_for_exit(pid: u32, grace_period: Duration) {
    Poller::new(grace_period, POLL_INTERVAL).until_true(|| async { !lame_duck::is_alive(pid) }).await;
}

#[expect(clippy::disallowed_methods, reason = "a server in lame duck mode confirms nothing")]
async fn disconnect(nats: &NatsClient, ids: &[u64]) -> anyhow::Result<()> {
    let subject = server_subject(nats, "KICK");
    let client = nats.client();
    for batch in ids.chunks(BATCH_SIZE) {
        sleep(BATCH_DELAY).await;
        for id in batch {
            // The server ignores a request without a reply subject.
            let payload = json!({"cid": id}).to_string();
            client.publish_with_reply(subject.clone(), client.new_inbox(), payload.into()).await?;
        }
        client.flush().await?;
    }

    // A node without such clients waits too. When a whole forest stops, the others need it for their quorum.
    sleep(CLEANUP_DELAY).await;
    Ok(())
}

async fn within_timeout<T>(
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = timeout(limit, work).await;
    result.with_context(|| format!("timed out after {} s", limit.as_secs()))?
}

/// The clients of the ingress server, without the agent.
#[derive(Default)]
struct ConnectedClients {
    /// The ids of the MQTT connections, including those over WebSocket.
    mqtt_ids: Vec<u64>,
    other_count: usize,
}

async fn list_clients(nats: &NatsClient) -> NatsResult<ConnectedClients> {
    #[derive(Deserialize)]
    struct Page {
        connections: Vec<Connection>,
    }
    #[derive(Deserialize)]
    struct Connection {
        cid: u64,
        #[serde(default, rename = "type")]
        protocol: String,
    }

    let subject = server_subject(nats, "CONNZ");
    let own_id = nats.client().server_info().client_id;
    let mut clients = ConnectedClients::default();
    let mut offset = 0;
    loop {
        let options = json!({"offset": offset, "limit": BATCH_SIZE});
        let page: Page = nats.request_monitoring(&subject, &options, INSPECTION_TIMEOUT).await?;
        for connection in &page.connections {
            if connection.protocol == "mqtt" {
                clients.mqtt_ids.push(connection.cid);
            } else if connection.cid != own_id {
                clients.other_count += 1;
            }
        }

        if page.connections.len() < BATCH_SIZE {
            return Ok(clients);
        }
        offset += BATCH_SIZE;
    }
}

fn server_subject(nats: &NatsClient, endpoint: &str) -> String {
    format!("$SYS.REQ.SERVER.{}.{endpoint}", nats.client().server_info().server_id)
}
