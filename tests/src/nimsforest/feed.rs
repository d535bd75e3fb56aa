//! A publisher that sends numbered messages to the RIVER stream and records which ones were acknowledged.

use std::collections::HashSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use async_nats::{Client as Connection, HeaderMap, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::client::BlockingJetStreamTestClient;
use crate::http;
use crate::netns::SimulatedHostsBridgeNetwork;

/// The subject on which tests publish messages to NimsForest.
pub const SUBJECT: &str = "river.general.test";
/// Timeout for one publish attempt. A message is resent with the same id until it is acknowledged.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between published test messages.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
/// The first message number of the next test publisher. Each publisher gets its own range.
static NEXT_RANGE_START: AtomicU64 = AtomicU64::new(1_000_000);

/// The statistics of a test publisher's run.
#[derive(Debug, Clone, Default)]
pub struct NimsforestTestPublisherStats {
    /// The sequence numbers of the messages that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The longest time between two JetStream publish acknowledgements.
    pub longest_gap: Duration,
}

/// A background publisher of test messages on one simulated host. It connects to whichever nats-server currently runs
/// there, on its current client port.
#[derive(Debug)]
pub struct NimsforestLoadPublisher {
    stop: Arc<AtomicBool>,
    acknowledged_count: Arc<AtomicUsize>,
    thread: JoinHandle<NimsforestTestPublisherStats>,
}

impl NimsforestLoadPublisher {
    /// Starts publishing to `river.general.test` on host `n`.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    #[must_use]
    pub fn start(network: &SimulatedHostsBridgeNetwork, n: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged_count = Arc::new(AtomicUsize::new(0));
        let stop_flag = Arc::clone(&stop);
        let counter = Arc::clone(&acknowledged_count);
        // A new thread inherits the network namespace of the thread that spawns it.
        let thread = network.in_namespace(n, || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Runtime::new().expect("failed to create a tokio runtime");
                runtime.block_on(publish_loop(&stop_flag, &counter))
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
async fn publish_loop(stop: &AtomicBool, count: &AtomicUsize) -> NimsforestTestPublisherStats {
    let mut stats = NimsforestTestPublisherStats::default();
    let mut connection = None;
    let mut last_ack = Instant::now();
    let first = NEXT_RANGE_START.fetch_add(1_000_000, Ordering::Relaxed);
    let id = format!("{:016x}", rand::random::<u64>());
    'messages: for number in first.. {
        let message = river_message(number);
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", format!("{id}-{number}").as_str());
        loop {
            if stop.load(Ordering::Relaxed) {
                break 'messages;
            }
            if connection.is_none() {
                connection = connect().await;
            }
            if let Some(client) = &connection
                && try_publish(client, &headers, &message).await
            {
                break;
            }
            // Reconnect, because the server may have been replaced by one on a different port.
            connection = None;
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
        stats.acknowledged.push(number);
        stats.longest_gap = stats.longest_gap.max(last_ack.elapsed());
        last_ack = Instant::now();
        count.store(stats.acknowledged.len(), Ordering::Relaxed);
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
    stats
}

/// Builds the test message with this number, in the format that NimsForest expects on [`SUBJECT`].
#[must_use]
pub fn river_message(number: u64) -> String {
    let payload = json!({ "type": "data.received", "source": "test", "data": number }).to_string();
    json!({ "subject": SUBJECT, "data": BASE64.encode(payload) }).to_string()
}

async fn connect() -> Option<Connection> {
    let port = tokio::task::spawn_blocking(client_port).await.ok()??;
    let options = async_nats::ConnectOptions::new().ignore_discovered_servers().max_reconnects(1);
    let connecting = options.connect(format!("nats://127.0.0.1:{port}"));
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
    Some(if port == 0 { 4222 } else { port })
}

async fn try_publish(client: &Connection, headers: &HeaderMap, message: &str) -> bool {
    let request = Request::new().headers(headers.clone()).payload(message.to_owned().into());
    let response = client.send_request(SUBJECT, request.timeout(Some(ATTEMPT_TIMEOUT))).await;
    let response = response.ok().and_then(|response| serde_json::from_slice::<Value>(&response.payload).ok());
    response.is_some_and(|response| response["stream"] == "RIVER" && response["error"].is_null())
}

/// Returns the numbers of the test messages stored in NimsForest's input stream RIVER, or `None` if the stream cannot
/// be read.
#[must_use]
pub fn stored_river_numbers(client: &BlockingJetStreamTestClient) -> Option<HashSet<u64>> {
    client.run(async |jetstream| {
        let mut numbers = HashSet::new();
        let mut next = 1;
        loop {
            let request = json!({ "seq": next, "next_by_subj": "river.>" });
            let response: Value = jetstream.request("STREAM.MSG.GET.RIVER", &request).await.ok()?;
            if response["error"]["err_code"] == 10037 {
                return Some(numbers);
            }
            let message = &response["message"];
            next = message["seq"].as_u64()? + 1;
            numbers.extend(message_number(message));
        }
    })
}

/// Extracts the test's sequence number from a stored message, which is base64-encoded JSON that contains base64-encoded
/// JSON.
fn message_number(message: &Value) -> Option<u64> {
    let decode =
        |data: &Value| -> Option<Value> { serde_json::from_slice(&BASE64.decode(data.as_str()?).ok()?).ok() };
    decode(&decode(&message["data"])?["data"])?["data"].as_u64()
}
