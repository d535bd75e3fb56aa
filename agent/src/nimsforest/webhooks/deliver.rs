//! The active node's part: it admits the requests of all nodes, and passes them to NimsForest's own webhook port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_nats::Subject;
use axum::http::{Method, StatusCode};
use bytes::Bytes;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_jetstream::monitor::dial_address;
use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::message::{
    MAX_BODY_BYTES, OFFER_SUBJECT, REQUEST_SUBJECT_PREFIX, RelayedHeaders, RelayedRequestHead,
    RelayedResponseHead, decode, encode,
};
use super::sources::WebhookSources;
use super::unfit_body::explain_failure;
use crate::node::nimsforest::queue::EventQueueHandle;
use crate::node::nimsforest::webhooks::WebhookHandle;

/// Timeout for NimsForest's response. It waits up to five seconds for `RIVER` to store a request.
pub(super) const NIMSFOREST_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum wait for a request that has been admitted. Its sender may have gone.
const ADMISSION_TTL: Duration = Duration::from_secs(2);
/// Maximum number of requests that are admitted at a time, which bounds their memory. The others wait on their nodes.
const MAX_ADMITTED_REQUESTS: usize = 64;
/// Time after which an unused connection to NimsForest is closed. Each has a goroutine there, which makes every
/// [sample](crate::nimsforest::internals::Sample) take longer.
const IDLE_CONNECTION_TTL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The webhook port of the NimsForest that is operational on this node.
pub(super) struct NimsforestPort {
    http: reqwest::Client,
    address: SocketAddr,
    /// The limit of its server.
    max_payload: usize,
    counter: ResponseCounter,
}

/// That port, while there is one. Clones share the state.
pub(super) type LocalDeliverer = watch::Sender<Option<Arc<NimsforestPort>>>;

/// Counts NimsForest's responses by their source. Only the active node sees those to the requests of all nodes.
#[derive(Clone)]
pub(super) struct ResponseCounter {
    pub(super) sources: watch::Receiver<WebhookSources>,
    pub(super) queue: EventQueueHandle,
    pub(super) handle: WebhookHandle,
}

impl ResponseCounter {
    fn record(&self, method: &Method, target: &str, status: StatusCode) {
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        if let Some(source) = self.sources.borrow().find(method, path) {
            self.queue.record_response(source, status);
            if status.is_success() {
                self.handle.record_acceptance(source);
            }
        }
    }
}

/// Receives requests through NimsForest's server at `server` and sends them to its webhook port at `webhooks`.
pub(super) async fn deliver(
    server: SocketAddr,
    webhooks: SocketAddr,
    counter: &ResponseCounter,
    local: &LocalDeliverer,
) -> ! {
    let poller = Poller::without_timeout(RETRY_INTERVAL);
    loop {
        let Err(err) = serve_offers(server, dial_address(webhooks), counter, local).await;
        tracing::debug!(%err, "failed to receive webhooks; retrying");
        poller.pause().await;
    }
}

async fn serve_offers(
    server: SocketAddr,
    webhooks: SocketAddr,
    counter: &ResponseCounter,
    local: &LocalDeliverer,
) -> anyhow::Result<!> {
    let http = http::client_builder(ProxyPolicy::Direct, TrustRoots::Empty)
        .timeout(NIMSFOREST_TIMEOUT)
        .pool_idle_timeout(IDLE_CONNECTION_TTL)
        .build()?;
    let nats = NatsClient::connect(server, CONNECT_TIMEOUT).await?;
    let mut offers = nats.client().subscribe(OFFER_SUBJECT).await?;
    let max_payload = nats.client().server_info().max_payload;
    let port = Arc::new(NimsforestPort { http, address: webhooks, max_payload, counter: counter.clone() });
    local.send_replace(Some(Arc::clone(&port)));

    let mut admitted = JoinSet::new();
    loop {
        let offer = offers.next().await.context("the connection was closed")?;
        let Some(reply) = offer.reply else { continue };

        while admitted.try_join_next().is_some() {}
        let Some(running) = counter.handle.admit().filter(|_| admitted.len() < MAX_ADMITTED_REQUESTS) else {
            nats.client().publish(reply, Bytes::new()).await?;
            continue;
        };

        let nats = nats.clone();
        let port = Arc::clone(&port);
        admitted.spawn(async move {
            if let Err(err) = serve_request(&nats, &port, reply).await {
                tracing::debug!(%err, "failed to relay a webhook");
            }
            drop(running);
        });
    }
}

/// Accepts the offer with the reply subject `offer_reply`, and returns once the server has taken the response.
async fn serve_request(nats: &NatsClient, port: &NimsforestPort, offer_reply: Subject) -> anyhow::Result<()> {
    let client = nats.client();
    let subject = format!("{REQUEST_SUBJECT_PREFIX}{:032x}", rand::random::<u128>());
    let mut requests = client.subscribe(subject.clone()).await?;
    client.publish(offer_reply, subject.into()).await?;

    let request = timeout(ADMISSION_TTL, requests.next()).await?.context("the connection was closed")?;
    let reply = request.reply.context("the request has no reply subject")?;
    client.publish(reply, port.call(&request.payload).await.into()).await?;
    nats.round_trip(CONNECT_TIMEOUT).await?;
    Ok(())
}

impl NimsforestPort {
    /// Sends a relayed request, and returns the relayed response. That is empty if NimsForest has certainly not got it.
    pub(super) async fn call(&self, message: &Bytes) -> Vec<u8> {
        match self.call_nimsforest(message).await {
            Ok(response) => response,
            Err(err) if err.downcast_ref().is_some_and(reqwest::Error::is_connect) => Vec::new(),
            Err(err) => {
                tracing::debug!(%err, "NimsForest did not respond to a webhook");
                own_response(
                    StatusCode::BAD_GATEWAY,
                    "NimsForest did not respond, but may have accepted the request\n",
                )
            }
        }
    }

    async fn call_nimsforest(&self, message: &Bytes) -> anyhow::Result<Vec<u8>> {
        let (head, body) = decode::<RelayedRequestHead>(message).context("the request is invalid")?;
        let method: Method = head.method.parse()?;
        let request = self.http.request(method.clone(), webhook_url(self.address, &head.target)?);
        let response = request.headers(head.headers.to_header_map()).body(body.clone()).send().await;
        // The path of a webhook can be its only secret.
        let response = response.map_err(reqwest::Error::without_url)?;

        let status = response.status();
        self.counter.record(&method, &head.target, status);
        let headers = RelayedHeaders::new(response.headers());
        let text =
            http::read_body(response, MAX_BODY_BYTES).await.ok().context("the response is incomplete")?;

        if status == StatusCode::INTERNAL_SERVER_ERROR
            && let Some((status, cause)) = explain_failure(&body, &text, self.max_payload)
        {
            return Ok(own_response(status, cause));
        }
        Ok(encode(&RelayedResponseHead { status: status.as_u16(), headers }, &text))
    }
}

fn own_response(status: StatusCode, text: &str) -> Vec<u8> {
    encode(
        &RelayedResponseHead { status: status.as_u16(), headers: RelayedHeaders::default() },
        text.as_bytes(),
    )
}

/// Returns the URL of `target` on NimsForest's webhook port. Any NATS client can send a request, so the target must not
/// be able to name another host.
fn webhook_url(webhooks: SocketAddr, target: &str) -> anyhow::Result<String> {
    anyhow::ensure!(target.starts_with('/'), "the request target is not a path");
    Ok(format!("http://{webhooks}{target}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_target_cannot_name_another_host() {
        let webhooks = "127.0.0.1:8081".parse().unwrap();
        assert_eq!(webhook_url(webhooks, "/shop?a=1").unwrap(), "http://127.0.0.1:8081/shop?a=1");
        assert!(webhook_url(webhooks, "@canary.invalid/").is_err());
    }
}
