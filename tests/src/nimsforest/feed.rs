//! A publisher that sends numbered payments to NimsForest and records which ones were acknowledged.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use async_nats::{Client as Connection, HeaderMap, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};

use crate::application_probe::ExternalLogin;
use crate::client::BlockingJetStreamTestClient;
use crate::http;
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::wait::wait_until;

/// The subject on which NimsForest expects payments.
pub const PAYMENT_SUBJECT: &str = "river.stripe.webhook";
/// The prefix of a test payment's customer id. The payment's number follows it.
pub(super) const CUSTOMER_PREFIX: &str = "cus_";
/// The fixed client port of every node.
const CLIENT_PORT: u16 = 4222;
/// Timeout for one publish attempt. A message is resent until it is acknowledged.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a payment that was not acknowledged is resent.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// The first message number of the next test publisher. Each publisher gets its own range.
pub(super) static NEXT_RANGE_START: AtomicU64 = AtomicU64::new(1_000_000);

/// The statistics of a test publisher's run.
#[derive(Debug, Clone, Default)]
pub struct NimsforestTestPublisherStats {
    /// The sequence numbers of the messages that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The longest time between two JetStream publish acknowledgements.
    pub longest_gap: Duration,
}

/// How a [`NimsforestLoadPublisher`] publishes.
#[derive(Debug, Clone, Copy)]
pub struct PaymentPublisherOptions {
    /// Whether each payment has a `Nats-Msg-Id` header. Without it, a resent payment may be stored twice.
    pub message_ids: bool,
    /// The delay after each acknowledged payment.
    pub interval: Duration,
    /// The number of payments after which the publisher stops by itself.
    pub limit: Option<usize>,
}

impl Default for PaymentPublisherOptions {
    fn default() -> Self {
        Self { message_ids: true, interval: Duration::from_millis(10), limit: None }
    }
}

/// A background publisher of payments on one simulated host. It connects to whichever server currently runs there.
#[derive(Debug)]
pub struct NimsforestLoadPublisher {
    stop: Arc<AtomicBool>,
    acknowledged_count: Arc<AtomicUsize>,
    thread: JoinHandle<NimsforestTestPublisherStats>,
}

impl NimsforestLoadPublisher {
    /// Starts publishing on host `n` with the default options.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    #[must_use]
    pub fn start(network: &SimulatedHostsBridgeNetwork, n: usize) -> Self {
        Self::start_with(network, n, PaymentPublisherOptions::default())
    }

    /// Publishes `count` payments on host `n` without a delay, and returns once all are acknowledged.
    ///
    /// # Panics
    /// Panics if they are not acknowledged before the timeout.
    #[must_use]
    #[track_caller]
    pub fn publish_backlog(
        network: &SimulatedHostsBridgeNetwork,
        n: usize,
        count: usize,
        message_ids: bool,
    ) -> NimsforestTestPublisherStats {
        let options = PaymentPublisherOptions { message_ids, interval: Duration::ZERO, limit: Some(count) };
        let publisher = Self::start_with(network, n, options);
        wait_until("the backlog is acknowledged", || (publisher.acknowledged_count() >= count).then_some(()));
        publisher.stop()
    }

    /// Starts publishing on host `n`.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    #[must_use]
    pub fn start_with(
        network: &SimulatedHostsBridgeNetwork,
        n: usize,
        options: PaymentPublisherOptions,
    ) -> Self {
        Self::spawn(network, n, options, None)
    }

    /// Starts publishing up to 20 payments per second on host `n`, through the ingress servers of `login`.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    #[must_use]
    pub fn start_external(network: &SimulatedHostsBridgeNetwork, n: usize, login: &ExternalLogin) -> Self {
        let options = PaymentPublisherOptions {
            interval: Duration::from_millis(50),
            ..PaymentPublisherOptions::default()
        };
        Self::spawn(network, n, options, Some(login.clone()))
    }

    fn spawn(
        network: &SimulatedHostsBridgeNetwork,
        n: usize,
        options: PaymentPublisherOptions,
        login: Option<ExternalLogin>,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged_count = Arc::new(AtomicUsize::new(0));
        let stop_flag = Arc::clone(&stop);
        let counter = Arc::clone(&acknowledged_count);
        // A new thread inherits the network namespace of the thread that spawns it.
        let thread = network.in_namespace(n, || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Runtime::new().expect("failed to create a tokio runtime");
                runtime.block_on(publish_loop(options, login.as_ref(), &stop_flag, &counter))
            })
        });
        Self { stop, acknowledged_count, thread }
    }

    /// Returns the number of messages acknowledged so far.
    #[must_use]
    pub fn acknowledged_count(&self) -> usize {
        self.acknowledged_count.load(Ordering::Relaxed)
    }

    /// Stops the publisher and returns its statistics.
    ///
    /// # Panics
    /// Panics if the publisher thread panicked.
    #[must_use]
    pub fn stop(self) -> NimsforestTestPublisherStats {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the publisher thread panicked")
    }
}

#[expect(clippy::disallowed_methods, reason = "the delay limits the message rate")]
async fn publish_loop(
    options: PaymentPublisherOptions,
    login: Option<&ExternalLogin>,
    stop: &AtomicBool,
    count: &AtomicUsize,
) -> NimsforestTestPublisherStats {
    let mut stats = NimsforestTestPublisherStats::default();
    let mut connection = None;
    let mut last_ack = Instant::now();
    let first = NEXT_RANGE_START.fetch_add(1_000_000, Ordering::Relaxed);
    let id = format!("{:016x}", rand::random::<u64>());
    'messages: for number in (first..).take(options.limit.unwrap_or(usize::MAX)) {
        let message = payment_message(number);
        let mut headers = HeaderMap::new();
        if options.message_ids {
            headers.insert("Nats-Msg-Id", format!("{id}-{number}").as_str());
        }
        loop {
            if stop.load(Ordering::Relaxed) {
                break 'messages;
            }
            if connection.is_none() {
                connection = match login {
                    Some(login) => login.connect().await.ok(),
                    None => connect().await,
                };
            }
            if let Some(client) = &connection
                && try_publish(client, &headers, &message).await
            {
                break;
            }
            // Reconnect, because the server may have been replaced by one on a different port.
            connection = None;
            tokio::time::sleep(RETRY_DELAY).await;
        }
        stats.acknowledged.push(number);
        stats.longest_gap = stats.longest_gap.max(last_ack.elapsed());
        last_ack = Instant::now();
        count.store(stats.acknowledged.len(), Ordering::Relaxed);
        tokio::time::sleep(options.interval).await;
    }
    stats
}

/// Publishes `count` payments faster than NimsForest can finish them, and returns their numbers once all are acknowledged.
///
/// # Panics
/// Panics if one is refused.
#[must_use]
pub fn publish_burst(client: &BlockingJetStreamTestClient, count: u64) -> Vec<u64> {
    let first = NEXT_RANGE_START.fetch_add(1_000_000, Ordering::Relaxed);
    client.run(async |jetstream| {
        let publish = async |number| {
            let ack = jetstream.publish(PAYMENT_SUBJECT, payment_message(number).into()).await?;
            ack.await.map(|_| number)
        };
        let acks = futures::stream::iter(first..first + count).map(publish).buffered(100);
        acks.try_collect().await.expect("a payment was refused")
    })
}

/// Builds the payment with this number, in the format that NimsForest expects on [`PAYMENT_SUBJECT`].
#[must_use]
pub fn payment_message(number: u64) -> String {
    let charge = json!({
        "id": format!("ch_{number}"), "amount": 1000, "currency": "usd", "customer": format!("{CUSTOMER_PREFIX}{number}"),
    });
    let payload = json!({ "type": "charge.succeeded", "data": { "object": charge } }).to_string();
    json!({ "subject": PAYMENT_SUBJECT, "data": BASE64.encode(payload) }).to_string()
}

async fn connect() -> Option<Connection> {
    let options = async_nats::ConnectOptions::new().ignore_discovered_servers().max_reconnects(1);
    let connecting = options.connect(format!("nats://127.0.0.1:{CLIENT_PORT}"));
    tokio::time::timeout(ATTEMPT_TIMEOUT, connecting).await.ok()?.ok()
}

/// Returns the client port of this host's server.
///
/// `/varz` is queried only once the server is listening. If another caller queried it earlier, it reports port 0
/// permanently, and the fixed port 4222 is returned instead.
pub(super) fn client_port() -> Option<u16> {
    let get_ok = |path| {
        http::get((Ipv4Addr::LOCALHOST, 8222).into(), path).ok().filter(|response| response.code == 200)
    };
    get_ok("/healthz?js-server-only=true")?;
    let varz: Value = serde_json::from_str(&get_ok("/varz")?.body).ok()?;
    let port = varz["port"].as_u64().and_then(|port| u16::try_from(port).ok())?;
    Some(if port == 0 { CLIENT_PORT } else { port })
}

async fn try_publish(client: &Connection, headers: &HeaderMap, message: &str) -> bool {
    let request = Request::new().headers(headers.clone()).payload(message.to_owned().into());
    let response = client.send_request(PAYMENT_SUBJECT, request.timeout(Some(ATTEMPT_TIMEOUT))).await;
    let response = response.ok().and_then(|response| serde_json::from_slice::<Value>(&response.payload).ok());
    response.is_some_and(|response| response["stream"].is_string() && response["error"].is_null())
}
