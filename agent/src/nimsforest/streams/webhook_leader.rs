//! Watches the leader of the [stream that stores webhooks](crate::placement::rules::webhook_leader).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::client::CachedNatsClient;

use super::fetch_stream;
use super::output_leaders::has_replicated_streams;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::placement::rules::webhook_leader;
use crate::placement::wish::Rule;
use crate::servers::engine::nimsforest::stream_names::WEBHOOK_STREAM;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves a NimsForest that is operational, and whose server listens on `address`.
pub(crate) async fn watch_webhook_leader(
    address: SocketAddr,
    context: &NodeContext,
    gatherer: &StreamInventoryGatherer,
) -> ! {
    let node = context.settings.node.as_str();
    let poller = Poller::without_timeout(CHECK_INTERVAL);
    let mut client = CachedNatsClient::default();
    let mut was_misplaced = false;
    loop {
        let may_move = {
            let observed = context.observed.borrow();
            // A command may be moving replicas and leaders itself.
            has_replicated_streams(&observed) && !observed.share.is_command_running()
        };
        if may_move
            && let Ok(nats) = client.get_or_connect(address, None, CONNECT_TIMEOUT).await
            && let Ok(Some(stream)) = fetch_stream(&nats, WEBHOOK_STREAM).await
        {
            // One check is not enough, because `stream verify` lets each replica lead for a moment.
            let is_misplaced = webhook_leader::is_misplaced(&stream, node);
            if is_misplaced && was_misplaced {
                let replicas = gatherer.gather_replicas(&[WEBHOOK_STREAM], &BTreeSet::new()).await;
                let wishes = webhook_leader::wish(&stream, node, &replicas).into_iter().collect();
                context.placement.fulfil(Rule::WebhookLeader, wishes).await;
            }
            was_misplaced = is_misplaced;
        }
        poller.pause().await;
    }
}
