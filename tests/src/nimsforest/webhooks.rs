//! Sends webhooks to the [`shop`] application, and records what became of them. Like GitHub, it opens a connection for
//! each, waits ten seconds for the response, and never retries.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use futures::{StreamExt as _, TryStreamExt as _};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::feed::NEXT_RANGE_START;
use super::shop::{self, Webhook};
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::wait::wait_for_value;

const HTTP_PORT: u16 = 8081;
pub(super) const HTTPS_PORT: u16 = 443;
pub(super) const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which an agent holds a webhook before it refuses it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(9);
/// The time for which [`WebhookLoadSender::wait_for_more`] lets webhooks succeed.
const STEADY_SECONDS: u32 = 3;

/// The way in which webhooks reach a node.
#[derive(Debug, Clone)]
pub enum WebhookTransport {
    /// Plain HTTP on port 8081.
    Http,
    /// HTTPS on port 443, with the application's name in the URL.
    Https(Box<ClientConfig>),
    /// HTTPS on port 443, with the node's address in the URL.
    HttpsByAddress(Box<ClientConfig>),
}

/// Returns the TLS configuration of a client that trusts only `root`, which is PEM text.
///
/// # Panics
/// Panics if that is no valid certificate.
#[must_use]
pub fn tls_config_trusting(root: &str) -> ClientConfig {
    let root = CertificateDer::from_pem_slice(root.as_bytes()).expect("the root is not PEM");
    let mut roots = RootCertStore::empty();
    roots.add(root).expect("the root is invalid");

    let mut config = http::tls_client_builder().with_root_certificates(roots).with_no_client_auth();
    // A resumed session would skip the verification of the node's current certificate.
    config.resumption = Resumption::disabled();
    config
}

impl WebhookTransport {
    /// Returns HTTPS to servers that have the certificate in the file `certificate`.
    ///
    /// # Panics
    /// Panics if the file has no valid certificate.
    #[must_use]
    pub fn https(certificate: &Path) -> Self {
        let certificate = CertificateDer::from_pem_file(certificate).expect("failed to read the certificate");
        Self::Https(Box::new(http::pinned_tls_config(&certificate).expect("the certificate is invalid")))
    }

    /// Posts `webhook` to `node` once, from the caller's network namespace.
    ///
    /// # Errors
    /// Fails unless the response has a success status.
    pub fn post(&self, node: IpAddr, webhook: Webhook) -> anyhow::Result<()> {
        require_success(self.post_for_status(node, webhook)).map(drop)
    }

    /// Posts `webhook` like [`Self::post`], and returns the status of the response.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn post_for_status(&self, node: IpAddr, webhook: Webhook) -> anyhow::Result<u16> {
        Runtime::new()?.block_on(self.send(node, webhook))
    }

    /// Posts `webhooks` to `node` over this number of `connections`, which stay open.
    ///
    /// # Errors
    /// Fails at the first response without a success status.
    pub fn post_all(
        &self,
        node: IpAddr,
        webhooks: impl Iterator<Item = Webhook>,
        connections: usize,
    ) -> anyhow::Result<()> {
        let (client, origin) = self.client(node)?;
        let post = async |webhook| require_success(post_with(&client, &origin, webhook).await).map(drop);
        let posts = futures::stream::iter(webhooks).map(Ok).try_for_each_concurrent(connections, post);
        Runtime::new()?.block_on(posts)
    }

    async fn send(&self, node: IpAddr, webhook: Webhook) -> anyhow::Result<u16> {
        let (client, origin) = self.client(node)?;
        post_with(&client, &origin, webhook).await
    }

    /// Returns a client for `node`, and the start of its URLs.
    fn client(&self, node: IpAddr) -> anyhow::Result<(reqwest::Client, String)> {
        let builder = http::client_builder(ProxyPolicy::Direct, TrustRoots::Empty).timeout(WEBHOOK_TIMEOUT);
        let (builder, scheme, port) = match self {
            Self::Http => (builder, "http", HTTP_PORT),
            Self::Https(tls) | Self::HttpsByAddress(tls) => {
                (builder.tls_backend_preconfigured(ClientConfig::clone(tls)), "https", HTTPS_PORT)
            }
        };
        let address = SocketAddr::new(node, port);
        let client = builder.resolve(shop::HOSTNAME, address).build()?;

        let authority = match self {
            Self::Http | Self::Https(_) => format!("{}:{port}", shop::HOSTNAME),
            Self::HttpsByAddress(_) => address.to_string(),
        };
        Ok((client, format!("{scheme}://{authority}")))
    }
}

async fn post_with(client: &reqwest::Client, origin: &str, webhook: Webhook) -> anyhow::Result<u16> {
    let mut request = client.post(format!("{origin}{}", webhook.path));
    for (name, value) in &webhook.headers {
        request = request.header(*name, value.as_bytes());
    }

    // NimsForest reads only the first header of a name.
    let request = request.header("x-signature-256", webhook.signature()).body(webhook.body);
    Ok(request.send().await?.status().as_u16())
}

fn require_success(response: anyhow::Result<u16>) -> anyhow::Result<u16> {
    let status = response?;
    anyhow::ensure!((200..300).contains(&status), "the response has the status {status}");
    Ok(status)
}

/// A payment whose request has ended.
#[derive(Debug, Clone)]
struct FinishedWebhook {
    number: u64,
    node: IpAddr,
    sent_at: Instant,
    duration: Duration,
    /// The reason why it was not accepted.
    refusal: Option<String>,
    /// Whether an agent has stored it, because no NimsForest took it.
    is_stored: bool,
}

/// The outcome of the webhooks. Each is identified by the number of its payment.
#[derive(Debug, Clone)]
pub struct WebhookLoadStats {
    /// The webhooks in the order in which they were sent.
    webhooks: Vec<FinishedWebhook>,
}

impl WebhookLoadStats {
    /// Returns the webhooks that got a success status.
    #[must_use]
    pub fn accepted(&self) -> Vec<u64> {
        self.webhooks
            .iter()
            .filter(|webhook| webhook.refusal.is_none())
            .map(|webhook| webhook.number)
            .collect()
    }

    /// Returns those among them that got status 202 from an agent.
    #[must_use]
    pub fn stored(&self) -> Vec<u64> {
        self.webhooks.iter().filter(|webhook| webhook.is_stored).map(|webhook| webhook.number).collect()
    }

    /// Returns the outcome of the webhooks that were sent after `time`.
    #[must_use]
    pub fn sent_after(&self, time: Instant) -> Self {
        Self { webhooks: self.webhooks.iter().filter(|webhook| webhook.sent_at > time).cloned().collect() }
    }

    /// Returns the number of webhooks that got another status or no response.
    #[must_use]
    pub fn refused_count(&self) -> usize {
        self.webhooks.iter().filter(|webhook| webhook.refusal.is_some()).count()
    }

    /// Describes each of those.
    #[must_use]
    pub fn refusals(&self) -> Vec<String> {
        self.webhooks.iter().filter_map(|webhook| self.describe_refusal(webhook)).collect()
    }

    /// Describes each of those, unless it has waited out the hold while its node could not deliver. An overloaded machine
    /// can cause that, so it is a matter for `BENCH=switchover`.
    #[must_use]
    pub fn avoidable_refusals(&self) -> Vec<String> {
        let is_avoidable =
            |webhook: &&FinishedWebhook| webhook.duration < HOLD_TIMEOUT || self.was_overtaken(webhook);
        self.webhooks
            .iter()
            .filter(is_avoidable)
            .filter_map(|webhook| self.describe_refusal(webhook))
            .collect()
    }

    fn describe_refusal(&self, webhook: &FinishedWebhook) -> Option<String> {
        let refusal = webhook.refusal.as_ref()?;
        let offset = webhook.sent_at - self.webhooks[0].sent_at;
        Some(format!(
            "sent to {} at {offset:.1?}, failed after {:.1?}: {refusal}",
            webhook.node, webhook.duration
        ))
    }

    /// Returns whether the node of `held` accepted a later webhook during the first half of the hold.
    fn was_overtaken(&self, held: &FinishedWebhook) -> bool {
        let mut later =
            self.webhooks.iter().filter(|other| other.node == held.node && other.sent_at > held.sent_at);
        later.any(|other| {
            other.refusal.is_none() && other.sent_at + other.duration < held.sent_at + HOLD_TIMEOUT / 2
        })
    }

    /// Returns the longest time that a sender waited, whatever the outcome.
    #[must_use]
    pub fn slowest_request(&self) -> Duration {
        self.webhooks.iter().map(|webhook| webhook.duration).max().unwrap_or_default()
    }

    /// Returns the longest time from the sending of a refused webhook to that of the next accepted one, on any node.
    #[must_use]
    pub fn longest_refusal_window(&self) -> Duration {
        let mut longest = Duration::ZERO;
        let mut refused_since = None;
        for webhook in &self.webhooks {
            if let Some(since) = refused_since {
                longest = longest.max(webhook.sent_at - since);
            }
            refused_since = webhook.refusal.is_some().then(|| refused_since.unwrap_or(webhook.sent_at));
        }
        longest
    }
}

#[derive(Debug, Default)]
struct WebhookLoadState {
    nodes: Vec<IpAddr>,
    sent_count: usize,
    finished: Vec<FinishedWebhook>,
}

/// Posts payments at a steady rate to the nodes in turn, however long the responses take. Dropping it stops it.
#[derive(Debug)]
pub struct WebhookLoadSender {
    runtime: Runtime,
    sending: JoinHandle<()>,
    per_second: u32,
    state: watch::Sender<WebhookLoadState>,
}

impl WebhookLoadSender {
    /// Starts sending `per_second` payments a second from host `n` to `nodes`.
    ///
    /// # Panics
    /// Panics if no runtime can be created.
    #[must_use]
    pub fn start(
        network: &SimulatedHostsBridgeNetwork,
        n: usize,
        transport: WebhookTransport,
        nodes: Vec<IpAddr>,
        per_second: u32,
    ) -> Self {
        // The runtime's threads inherit the network namespace.
        let runtime = network.in_namespace(n, Runtime::new).expect("failed to create a tokio runtime");
        let state = watch::Sender::new(WebhookLoadState { nodes, ..WebhookLoadState::default() });

        let sending = runtime.spawn(send_payments(transport, per_second, state.clone()));
        Self { runtime, sending, per_second, state }
    }

    /// Replaces the nodes that get the webhooks.
    pub fn set_nodes(&self, nodes: Vec<IpAddr>) {
        self.state.send_modify(|state| state.nodes = nodes);
    }

    /// Waits until as many further webhooks have been accepted as are sent in three seconds.
    #[track_caller]
    pub fn wait_for_more(&self) {
        let count =
            || self.state.borrow().finished.iter().filter(|webhook| webhook.refusal.is_none()).count();
        let awaited = count() + (self.per_second * STEADY_SECONDS) as usize;
        wait_for_value("more webhooks are accepted", count, |count| *count >= awaited);
    }

    /// Stops sending, and waits until every request has ended.
    #[must_use]
    pub fn stop(self) -> WebhookLoadStats {
        self.sending.abort();
        // The only error is the cancellation.
        let _ = self.runtime.block_on(self.sending);

        let count_unfinished = || {
            let state = self.state.borrow();
            state.sent_count - state.finished.len()
        };
        wait_for_value("every request has ended", count_unfinished, |count| *count == 0);

        let mut webhooks = self.state.borrow().finished.clone();
        webhooks.sort_by_key(|webhook| webhook.sent_at);
        WebhookLoadStats { webhooks }
    }
}

async fn send_payments(transport: WebhookTransport, per_second: u32, state: watch::Sender<WebhookLoadState>) {
    let mut ticks = interval(Duration::from_secs(1) / per_second);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    for number in NEXT_RANGE_START.fetch_add(1_000_000, Ordering::Relaxed)..=u64::MAX {
        ticks.tick().await;
        state.send_modify(|state| {
            state.sent_count += 1;
            state.nodes.rotate_left(1);
        });
        let node = state.borrow().nodes[0];

        let transport = transport.clone();
        let state = state.clone();
        tokio::spawn(async move {
            let sent_at = Instant::now();
            let response = require_success(transport.send(node, Webhook::payment(number)).await);
            let is_stored = matches!(response, Ok(202));
            let refusal = response.err().map(|err| format!("{err:#}"));
            let webhook =
                FinishedWebhook { number, node, sent_at, duration: sent_at.elapsed(), refusal, is_stored };
            state.send_modify(|state| state.finished.push(webhook));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn window_of_refusals_lasts_until_the_next_accepted_webhook() {
        let start = Instant::now();
        let each_second = "+-+---+".chars().zip(0..).map(|(outcome, number)| FinishedWebhook {
            number,
            node: Ipv4Addr::LOCALHOST.into(),
            sent_at: start + Duration::from_secs(number),
            duration: Duration::ZERO,
            refusal: (outcome == '-').then(String::new),
            is_stored: false,
        });

        let stats = WebhookLoadStats { webhooks: each_second.collect() };

        assert_eq!(stats.longest_refusal_window(), Duration::from_secs(3));
        assert_eq!(stats.accepted(), [0, 2, 6]);
    }

    #[test]
    fn refusal_after_the_hold_is_avoidable_if_the_node_was_delivering_meanwhile() {
        let start = Instant::now();
        let webhook = |sent_after, duration, refusal| FinishedWebhook {
            number: sent_after,
            node: Ipv4Addr::LOCALHOST.into(),
            sent_at: start + Duration::from_secs(sent_after),
            duration,
            refusal,
            is_stored: false,
        };
        let count_avoidable = |accepted_after| {
            let webhooks = vec![
                webhook(0, HOLD_TIMEOUT, Some(String::new())),
                webhook(accepted_after, Duration::ZERO, None),
            ];
            WebhookLoadStats { webhooks }.avoidable_refusals().len()
        };

        assert_eq!([2, 10].map(count_avoidable), [1, 0]);
    }
}
