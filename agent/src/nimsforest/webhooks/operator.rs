//! What an operator can do with the [stored requests](super::store), on any node. The daemon takes no part in it.

use std::net::SocketAddr;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::keys::NodeKey;
use forest_core::output::{WebhookDeliveryOutput, WebhookDiscardOutput, WebhookListOutput};
use forest_core::rpc::{DeliverWebhooks, DiscardWebhooks};
use forest_core::streams::format_count;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsServerRequestError};
use tokio::time::Instant;

use super::backlog::list_stored;
use super::forward::HOLD_TIMEOUT;
use super::relay::WebhookRelay;
use super::store::{StoredWebhookSelection, WebhookStore};
use crate::node::nimsforest::webhooks::WebhookHandle;

/// Counts the stored requests by their source and state.
pub(crate) async fn list(nats: &NatsClient) -> Result<WebhookListOutput, Fault> {
    let stored = list_stored(nats).await.map_err(|err| stream_fault("list", &err))?;
    Ok(WebhookListOutput { stored })
}

/// Sends the refused requests to NimsForest again through the client port `server`, and deletes those that it accepts.
/// The active node never touches them, so it delivers none a second time.
pub(crate) async fn deliver(
    nats: NatsClient,
    server: SocketAddr,
    key: &NodeKey,
    request: &DeliverWebhooks,
) -> Result<WebhookDeliveryOutput, Fault> {
    let store = WebhookStore::new(nats);
    let relay = WebhookRelay::new(server, WebhookHandle::default());
    let mut output = WebhookDeliveryOutput::default();
    let mut previous = 0;
    loop {
        let next = store.read_next(StoredWebhookSelection::Refused, request.source.as_deref(), previous);
        let webhook = match next.await {
            Ok(Some(webhook)) => webhook,
            Err(err) if !err.is(NatsApiErrorKind::StreamNotFound) => return Err(stream_fault("read", &err)),
            _ => return Ok(output),
        };
        previous = webhook.sequence;

        let Some(message) = webhook.unseal(key) else {
            output.unreadable += 1;
            continue;
        };
        let Some(response) = relay.send(&message, Instant::now() + HOLD_TIMEOUT).await else {
            let delivered = format_count(output.delivered, "webhook");
            let message =
                format!("no node accepts NimsForest's webhooks now; stopped after delivering {delivered}");
            return Err(Fault::new(Reason::NimsforestNotReady, message)
                .with_remedy("run the command again once NimsForest is operational"));
        };

        if response.status().is_success() {
            store.delete(&webhook).await;
            output.delivered += 1;
        } else {
            output.refused += 1;
        }
    }
}

/// Deletes the refused requests, and on request the waiting ones too.
pub(crate) async fn discard(
    nats: NatsClient,
    request: &DiscardWebhooks,
) -> Result<WebhookDiscardOutput, Fault> {
    let selection =
        if request.includes_waiting { StoredWebhookSelection::All } else { StoredWebhookSelection::Refused };
    match WebhookStore::new(nats).purge(selection, request.source.as_deref()).await {
        Ok(discarded) => Ok(WebhookDiscardOutput { discarded }),
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Ok(WebhookDiscardOutput { discarded: 0 }),
        Err(err) => Err(stream_fault("discard", &err)),
    }
}

fn stream_fault(verb: &str, err: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::JetstreamApiUnreachable, format!("failed to {verb} the stored webhooks: {err}"))
}
