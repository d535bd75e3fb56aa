//! Makes the server with the oldest version the meta leader.

use std::time::Duration;

use forest_basics::version::NatsVersion;
use forest_basics::wait::Poller;

use crate::api::node_tag;
use crate::client::NatsClient;
use crate::error::{NatsResult, NatsServerRequestError};
use crate::meta_leader::MetaLeaderClient;
use crate::system::{fetch_meta_group, fetch_server_info};

/// Transfers meta leadership to the node with the oldest server version, unless the leader has that version.
///
/// A 2.15.1 meta leader accepts a change of the replica count, but leaves it to the stream's or consumer's leader to
/// carry it out, which a 2.12.8 server never does. Servers of both versions follow a 2.12.8 meta leader.
pub(crate) async fn transfer_meta_leader_to_oldest_server(nats: &NatsClient) -> NatsResult<()> {
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
    let poller = Poller::new(Duration::from_secs(20), Duration::from_millis(200));
    loop {
        if let Some(group) = fetch_meta_group(nats, REQUEST_TIMEOUT).await? {
            let leader = fetch_server_info(nats, &group.leader, REQUEST_TIMEOUT).await?;
            let mut oldest = (leader.ver.parse::<NatsVersion>().ok(), None);
            for member in &group.members {
                if !member.current {
                    continue;
                }
                let info = fetch_server_info(nats, &member.name, REQUEST_TIMEOUT).await?;
                let version = info.ver.parse().ok();
                // A witness has no tag, and no streams either.
                if version < oldest.0 && info.tags.contains(&node_tag(&member.name)) {
                    oldest = (version, Some(&member.name));
                }
            }
            let Some(node) = oldest.1 else { return Ok(()) };
            MetaLeaderClient::Login(nats.clone()).transfer_to(node, REQUEST_TIMEOUT).await?;
        }
        poller
            .pause_or(NatsServerRequestError::new("meta leadership transfer", "no suitable meta leader"))
            .await?;
    }
}
