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

use crate::client::Client;
use crate::http;
use crate::lab::Lab;

/// The subject that messages are published to.
pub const SUBJECT: &str = "river.general.test";
/// Timeout for one attempt. A message is resent with the same id until it is acknowledged.
const ONE_TRY: Duration = Duration::from_secs(2);
/// Delay between messages.
const PACE: Duration = Duration::from_millis(10);
/// The first message number of the next publisher. Each publisher gets its own range.
static NEXT: AtomicU64 = AtomicU64::new(1_000_000);

/// The statistics of a publisher's run.
#[derive(Debug, Clone, Default)]
pub struct Sent {
    /// The numbers of the messages that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The longest time between two acknowledgements.
    pub longest_gap: Duration,
}

/// A background publisher on one host. It connects to whichever server currently runs there, on its current client
/// port.
#[derive(Debug)]
pub struct Feed {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    thread: JoinHandle<Sent>,
}

impl Feed {
    /// Starts publishing to `river.general.test` on host `n`.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    #[must_use]
    pub fn start(lab: &Lab, n: usize) -> Self {
        let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (stopped, counted) = (Arc::clone(&stop), Arc::clone(&count));
        // A new thread inherits the network namespace of the thread that spawns it.
        let thread = lab.inside(n, || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Runtime::new().expect("failed to create a tokio runtime");
                runtime.block_on(send(&stopped, &counted))
            })
        });
        Self { stop, count, thread }
    }

    /// Returns the number of messages acknowledged so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Stops the publisher and returns its statistics.
    ///
    /// # Panics
    /// Panics if the publisher thread panicked.
    #[must_use]
    pub fn stop(self) -> Sent {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the publisher thread panicked")
    }
}

async fn send(stop: &AtomicBool, count: &AtomicUsize) -> Sent {
    let (mut sent, mut connection, mut last) = (Sent::default(), None, Instant::now());
    let first = NEXT.fetch_add(1_000_000, Ordering::Relaxed);
    let id = format!("{:016x}", rand::random::<u64>());
    'messages: for number in first.. {
        let message = message(number);
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", format!("{id}-{number}").as_str());
        loop {
            if stop.load(Ordering::Relaxed) {
                break 'messages;
            }
            if connection.is_none() {
                connection = connect().await;
            }
            if let Some(to) = &connection
                && try_publish(to, &headers, &message).await
            {
                break;
            }
            // Reconnect, because the server may have been replaced by one on a different port.
            connection = None;
            tokio::time::sleep(PACE).await;
        }
        sent.acknowledged.push(number);
        sent.longest_gap = sent.longest_gap.max(last.elapsed());
        last = Instant::now();
        count.store(sent.acknowledged.len(), Ordering::Relaxed);
        tokio::time::sleep(PACE).await;
    }
    sent
}

/// Builds the message with this number, in the format that NimsForest's general tree expects on [`SUBJECT`].
#[must_use]
pub fn message(number: u64) -> String {
    let payload = json!({ "type": "data.received", "source": "test", "data": number }).to_string();
    json!({ "subject": SUBJECT, "data": BASE64.encode(payload) }).to_string()
}

async fn connect() -> Option<Connection> {
    let port = tokio::task::spawn_blocking(client_port).await.ok()??;
    let options = async_nats::ConnectOptions::new().ignore_discovered_servers().max_reconnects(1);
    let connecting = options.connect(format!("nats://127.0.0.1:{port}"));
    tokio::time::timeout(ONE_TRY, connecting).await.ok()?.ok()
}

/// Returns the client port of this host's server.
///
/// `/varz` is queried only once the server is listening. If another caller queried it earlier, it reports port 0
/// permanently, and the fixed port 4222 is returned instead.
pub(super) fn client_port() -> Option<u16> {
    let ask =
        |path| http::get((Ipv4Addr::LOCALHOST, 8222).into(), path).ok().filter(|answer| answer.code == 200);
    ask("/healthz?js-server-only=true")?;
    let varz: Value = serde_json::from_str(&ask("/varz")?.body).ok()?;
    let port = varz["port"].as_u64().and_then(|port| u16::try_from(port).ok())?;
    Some(if port == 0 { 4222 } else { port })
}

async fn try_publish(to: &Connection, headers: &HeaderMap, message: &str) -> bool {
    let request = Request::new().headers(headers.clone()).payload(message.to_owned().into());
    let answer = to.send_request(SUBJECT, request.timeout(Some(ONE_TRY))).await;
    let answer = answer.ok().and_then(|answer| serde_json::from_slice::<Value>(&answer.payload).ok());
    answer.is_some_and(|answer| answer["stream"] == "RIVER" && answer["error"].is_null())
}

/// Returns the numbers of the messages stored in RIVER, or `None` if the stream cannot be read.
#[must_use]
pub fn stored(client: &Client) -> Option<HashSet<u64>> {
    client.run(async |jetstream| {
        let (mut numbers, mut next) = (HashSet::new(), 1);
        loop {
            let question = json!({ "seq": next, "next_by_subj": "river.>" });
            let answer: Value = jetstream.request("STREAM.MSG.GET.RIVER", &question).await.ok()?;
            if answer["error"]["err_code"] == 10037 {
                return Some(numbers);
            }
            let message = &answer["message"];
            next = message["seq"].as_u64()? + 1;
            numbers.extend(number_of(message));
        }
    })
}

/// Extracts the number from a stored message, which is base64-encoded JSON that contains base64-encoded JSON.
fn number_of(message: &Value) -> Option<u64> {
    let decode =
        |data: &Value| -> Option<Value> { serde_json::from_slice(&BASE64.decode(data.as_str()?).ok()?).ok() };
    decode(&decode(&message["data"])?["data"])?["data"].as_u64()
}
