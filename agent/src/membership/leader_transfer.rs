//! Transfers meta leadership to an upgraded server during a rolling upgrade.
//!
//! An older leader does not know the stream settings of the newer version and cannot restore its snapshots. A newer
//! leader cannot change the replicas of streams on older servers, so leadership returns to one while such streams move.

use std::time::Duration;

use forest_basics::version::NatsVersion;
use forest_basics::wait::Poller;
use forest_core::keys::NodeKey;
use forest_jetstream::api::node_tag;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::system;

use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

const META_GROUP_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a newly started server to catch up with the meta leader and become the leader.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

/// Transfers meta leadership to this node's server if the current leader runs an older version.
/// Returns the name of that leader, or `None` if no transfer was needed.
///
/// # Errors
/// Fails if an older server is still the leader after the timeout, or if a request fails. The next upgraded node tries
/// again.
pub async fn transfer_from_older_leader(
    settings: &AgentSettings,
    key: &NodeKey,
) -> NatsResult<Option<String>> {
    if !EngineProperties::of(settings).has_system_user {
        return Ok(None);
    }

    let nats = NatsClient::connect_as(settings.listen.client, Some(key), OPERATION_REQUEST_TIMEOUT).await?;
    let local_node = settings.node.as_str();
    let local_version = server_version(&nats, local_node).await?;

    let poller = Poller::new(LEADER_TRANSFER_TIMEOUT, POLL_INTERVAL);
    let mut older_leader = None;
    loop {
        // There is no response during an election.
        if let Some(group) = system::fetch_meta_group(&nats, META_GROUP_QUERY_TIMEOUT).await? {
            let leader_version = server_version(&nats, &group.leader).await?;
            if group.leader == local_node || leader_version >= local_version {
                return Ok(older_leader);
            }
            if group.has_current_member(local_node) {
                system::transfer_meta_leader_to_tag(&nats, &node_tag(local_node), OPERATION_REQUEST_TIMEOUT)
                    .await?;
                older_leader = Some(group.leader);
            }
        }
        if !poller.pause().await {
            break;
        }
    }

    let cause = format!("timed out after {} s", LEADER_TRANSFER_TIMEOUT.as_secs());
    Err(NatsServerRequestError::new("meta leadership transfer to this node", cause))
}

async fn server_version(nats: &NatsClient, name: &str) -> NatsResult<Option<NatsVersion>> {
    Ok(system::fetch_server_info(nats, name, OPERATION_REQUEST_TIMEOUT).await?.ver.parse().ok())
}
