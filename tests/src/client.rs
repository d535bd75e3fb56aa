//! NATS clients for tests: a blocking JetStream client, and a background publisher and consumer that track which
//! messages were acknowledged and delivered.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use async_nats::jetstream::context::{PublishAckFuture, PublishError};
use async_nats::jetstream::message::PublishMessage as Publish;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{self, Stream};
use async_nats::jetstream::{self, Context, consumer};
use forest_basics::wait::Poller;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::application_probe::ExternalLogin;

/// A blocking JetStream client with its own runtime.
#[derive(Debug)]
pub struct BlockingJetStreamTestClient {
    runtime: Runtime,
    jetstream: Context,
}

impl BlockingJetStreamTestClient {
    /// Connects to the servers at `addresses`. The client reconnects indefinitely.
    ///
    /// # Panics
    /// Panics if the initial connection does not succeed before the timeout.
    #[must_use]
    pub fn connect(addresses: &[SocketAddr]) -> Self {
        let runtime = Runtime::new().expect("failed to create a tokio runtime");
        let jetstream = runtime.block_on(connect(addresses));
        Self { runtime, jetstream }
    }

    /// Connects to the ingress servers as an external user.
    ///
    /// # Panics
    /// Panics like [`Self::connect`].
    #[must_use]
    pub fn connect_as(login: &ExternalLogin) -> Self {
        let runtime = Runtime::new().expect("failed to create a tokio runtime");
        let jetstream = runtime.block_on(async { jetstream::new(retry("log in", || login.connect()).await) });
        Self { runtime, jetstream }
    }

    /// Sends `body`, or nothing for null, to `$JS.API.SUBJECT` until it succeeds, and returns the response.
    ///
    /// # Panics
    /// Panics if the request still fails at the timeout.
    pub fn request(&self, subject: &str, body: &Value) -> Value {
        let payload = &if body.is_null() { String::new() } else { body.to_string() };
        self.run(async |jetstream| {
            let attempt = || async {
                let reply =
                    jetstream.client().request(format!("$JS.API.{subject}"), payload.clone().into()).await?;
                let response: Value = serde_json::from_slice(&reply.payload)?;
                anyhow::ensure!(response["error"].is_null(), "{response}");
                Ok(response)
            };
            retry(subject, attempt).await
        })
    }

    /// Fetches one message from the pull `consumer` of `stream`.
    ///
    /// # Panics
    /// Panics if none arrives before the timeout.
    #[must_use]
    pub fn fetch_one(&self, stream: &str, consumer: &str) -> jetstream::Message {
        self.run(async |context| {
            let client = context.client();
            let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}");
            // The message keeps its own subject, so it needs a subscription of its own.
            let fetch =
                || client.send_request(subject.clone(), async_nats::Request::new().inbox(client.new_inbox()));
            jetstream::Message { message: retry("fetch a message", fetch).await, context }
        })
    }

    /// Stores exactly `count` messages with `subject`, whose payloads are their numbers.
    ///
    /// # Panics
    /// Panics if one is not acknowledged before the timeout.
    pub fn publish_numbered(&self, subject: &'static str, count: usize) {
        self.run(async |jetstream| {
            for number in 0..count {
                let message = PublishMessage::build()
                    .payload(number.to_string().into())
                    .message_id(rand::random::<u64>().to_string());
                retry("publish", || async { jetstream.send_publish(subject, message.clone()).await?.await })
                    .await;
            }
        });
    }

    /// Runs `job` with the JetStream context and blocks until it completes.
    ///
    /// # Panics
    /// Panics if the job takes longer than five minutes.
    #[track_caller]
    pub fn run<T, F: Future<Output = T>>(&self, job: impl FnOnce(Context) -> F) -> T {
        let job = job(self.jetstream.clone());
        let result = self.runtime.block_on(async { tokio::time::timeout(JOB_TIMEOUT, job).await });
        result.unwrap_or_else(|_| {
            panic!("the JetStream client job timed out after {} s", JOB_TIMEOUT.as_secs())
        })
    }
}

/// Creates a stream. Retries, because the meta leader does not respond during an election or when it is busy.
///
/// # Panics
/// Panics if the request still fails at the timeout.
pub async fn create_stream_with_retry(jetstream: &Context, config: stream::Config) -> Stream {
    // Retrying is safe, because creating a stream with the same configuration is idempotent.
    retry(&format!("create stream {}", config.name), || jetstream.create_stream(config.clone())).await
}

/// Returns an existing stream. Retries, because a server that has just started or just discovered a peer does not
/// respond for the stream yet.
///
/// # Panics
/// Panics if the stream is not found before the timeout.
pub async fn get_stream_with_retry(jetstream: &Context, name: &str) -> Stream {
    retry(&format!("get stream {name}"), || jetstream.get_stream(name)).await
}

/// Publishes one message to a stream, with a message id that deduplicates retries.
///
/// Retries are needed because not every server knows a new stream at once, and a server that has just started does not
/// lead its streams yet.
///
/// # Panics
/// Panics if the message is not acknowledged before the timeout.
pub async fn publish_with_retry(jetstream: &Context, subject: &str, payload: &str) {
    let id = format!("{:016x}", rand::random::<u64>());
    let publish = || async {
        let message = Publish::build().payload(payload.to_owned().into()).message_id(&id);
        jetstream.send_publish(subject.to_owned(), message).await?.await
    };
    retry(&format!("publish to {subject}"), publish).await;
}

/// Calls `attempt` until it succeeds, and panics with its last error if the wait times out.
pub async fn retry<T, E: std::fmt::Display, F>(action: &str, attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, E>>,
{
    let result = Poller::new(crate::wait::WAIT_TIMEOUT, Duration::from_millis(100)).until(attempt).await;
    result.unwrap_or_else(|err| panic!("failed to {action}: {err}"))
}

async fn connect(addresses: &[SocketAddr]) -> Context {
    let servers: Vec<_> = addresses
        .iter()
        .map(|address| {
            format!("nats://{address}")
                .parse::<async_nats::ServerAddr>()
                .expect("invalid NATS server address")
        })
        .collect();
    let attempt = || {
        async_nats::ConnectOptions::new()
            .max_reconnects(None)
            // With the default of a minute, the client would stay on a frozen server for three minutes.
            .ping_interval(Duration::from_secs(5))
            .reconnect_delay_callback(|_| Duration::from_millis(100))
            .request_timeout(Some(Duration::from_secs(5)))
            .connect(servers.clone())
    };
    // A test may kill a server during the initial connection too.
    let client = retry(&format!("connect to any of {addresses:?}"), attempt).await;
    let mut jetstream = jetstream::new(client);
    jetstream.set_timeout(Duration::from_secs(5));
    jetstream
}

/// Timeout for an async job of the blocking JetStream test client, far longer than any job takes.
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout for consuming one batch. Unacknowledged messages are redelivered.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Default time that a publisher waits for an acknowledgement before it moves on to the next message.
const DEFAULT_ACK_TIMEOUT: Duration = Duration::from_millis(250);

/// Time after which a publisher with a longer timeout resends a message.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The statistics of a test publisher's run.
#[derive(Debug, Clone, Default)]
pub struct PublishStats {
    /// The number of messages that the publisher tried to publish.
    pub sent: usize,
    /// The number of messages whose first attempt was rejected or never acknowledged. A late acknowledgement does not
    /// count as lost.
    pub lost: usize,
    /// The sequence numbers of the messages that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The longest time between two JetStream publish acknowledgements.
    pub longest_gap: Duration,
}

/// A background publisher of numbered messages. It sends each message until it is acknowledged or times out.
#[derive(Debug)]
pub struct BackgroundPublisher {
    stop: Arc<AtomicBool>,
    acknowledged_count: Arc<AtomicUsize>,
    thread: JoinHandle<PublishStats>,
}

impl BackgroundPublisher {
    /// Starts publishing numbered messages in the background. `subject` must belong to a stream.
    #[must_use]
    pub fn start(addresses: Vec<SocketAddr>, subject: &'static str) -> Self {
        Self::start_with_timeout(addresses, subject, DEFAULT_ACK_TIMEOUT)
    }

    /// Starts a publisher that resends each message until `timeout` expires.
    #[must_use]
    pub fn start_with_timeout(addresses: Vec<SocketAddr>, subject: &'static str, timeout: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged_count = Arc::new(AtomicUsize::new(0));
        let stop_flag = Arc::clone(&stop);
        let counter = Arc::clone(&acknowledged_count);
        let thread = std::thread::spawn(move || {
            let runtime = Runtime::new().expect("failed to create a tokio runtime");
            runtime.block_on(publish_loop(&addresses, subject, timeout, (&stop_flag, &counter)))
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
    pub fn stop(self) -> PublishStats {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the publisher thread panicked")
    }
}

/// A background task that receives numbered messages through a durable consumer and acknowledges each one.
#[derive(Debug)]
pub struct BackgroundConsumer {
    stop: Arc<AtomicBool>,
    delivered: Arc<Mutex<HashSet<u64>>>,
    thread: JoinHandle<()>,
}

impl BackgroundConsumer {
    /// Starts consuming from the stream's first message.
    #[must_use]
    pub fn start(addresses: Vec<SocketAddr>, stream: &'static str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let delivered = Arc::new(Mutex::default());
        let stop_flag = Arc::clone(&stop);
        let delivered_by_thread = Arc::clone(&delivered);
        let thread = std::thread::spawn(move || {
            let runtime = Runtime::new().expect("failed to create a tokio runtime");
            runtime.block_on(consume_loop(&addresses, stream, &stop_flag, &delivered_by_thread));
        });
        Self { stop, delivered, thread }
    }

    /// Returns how many of `numbers` have not been delivered to the consumer.
    #[must_use]
    pub fn count_missing(&self, numbers: &[u64]) -> usize {
        let delivered = self.delivered.lock().unwrap_or_else(PoisonError::into_inner);
        numbers.iter().filter(|number| !delivered.contains(number)).count()
    }

    /// Stops the consumer.
    ///
    /// # Panics
    /// Panics if the consumer thread panicked.
    pub fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the consumer thread panicked");
    }
}

#[expect(clippy::disallowed_methods, reason = "the delay limits the rate of fetches")]
async fn consume_loop(
    addresses: &[SocketAddr],
    stream: &str,
    stop: &AtomicBool,
    delivered: &Mutex<HashSet<u64>>,
) {
    let jetstream = connect(addresses).await;
    while !stop.load(Ordering::Relaxed) {
        // Errors during a leader election are retried, and unacknowledged messages are redelivered.
        let _ = tokio::time::timeout(BATCH_TIMEOUT, consume_batch(&jetstream, stream, delivered)).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn consume_batch(
    jetstream: &Context,
    stream: &str,
    delivered: &Mutex<HashSet<u64>>,
) -> Result<(), async_nats::Error> {
    let durable = consumer::pull::Config { durable_name: Some("reader".to_owned()), ..Default::default() };
    let consumer = jetstream.get_stream(stream).await?.get_or_create_consumer("reader", durable).await?;
    let batch = consumer.fetch().max_messages(200).expires(Duration::from_millis(500));
    let mut messages = batch.messages().await?;
    while let Some(message) = messages.next().await {
        let message = message?;
        let number = std::str::from_utf8(&message.payload)?.parse()?;
        // Record the message first, because the server never redelivers it once it is acknowledged.
        delivered.lock().unwrap_or_else(PoisonError::into_inner).insert(number);
        // Do not wait for the server's confirmation. With a round trip per message, a lagging reader would hardly catch
        // up with a publisher.
        message.ack().await?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the delay limits the message rate")]
async fn publish_loop(
    addresses: &[SocketAddr],
    subject: &'static str,
    timeout: Duration,
    (stop, acknowledged_count): (&AtomicBool, &AtomicUsize),
) -> PublishStats {
    let jetstream = connect(addresses).await;
    let mut stats = PublishStats::default();
    let mut last_ack = Instant::now();
    let mut number = 0;
    let id_prefix = format!("{:016x}", rand::random::<u64>());
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        stats.sent += 1;
        let message = || {
            let message = Publish::build().payload(number.to_string().into());
            jetstream.send_publish(subject, message.message_id(format!("{id_prefix}-{number}")))
        };
        let (acknowledged, was_lost) = send_until_acknowledged(message, timeout).await;
        stats.lost += usize::from(was_lost);
        if acknowledged {
            stats.acknowledged.push(number);
            acknowledged_count.store(stats.acknowledged.len(), Ordering::Relaxed);
            stats.longest_gap = stats.longest_gap.max(last_ack.elapsed());
            last_ack = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    stats
}

/// Resends a message with the same id until it is acknowledged or times out. Returns whether it was acknowledged, and
/// whether the first attempt was lost.
async fn send_until_acknowledged<F>(message: impl Fn() -> F, timeout: Duration) -> (bool, bool)
where
    F: Future<Output = Result<PublishAckFuture, PublishError>>,
{
    // An attempt can fail instantly when there are no responders, so avoid a busy loop.
    let poller = Poller::new(timeout, Duration::from_millis(2));
    let mut attempts = FuturesUnordered::new();
    for number in 1.. {
        let attempt = tokio::time::timeout(timeout.min(ATTEMPT_TIMEOUT), async {
            let acknowledgement = message().await.ok()?;
            attempts.push(async move { (number, acknowledgement.await.is_ok()) });
            // A rejected attempt is retried immediately. Earlier attempts may still be in flight.
            attempts.next().await.filter(|(_, is_acknowledged)| *is_acknowledged)
        });
        match attempt.await.ok().flatten() {
            Some((1, _)) => return (true, false),
            Some(_) => {
                let first = attempts.any(async |(number, is_acknowledged)| number == 1 && is_acknowledged);
                return (true, !tokio::time::timeout(ATTEMPT_TIMEOUT, first).await.unwrap_or(false));
            }
            None if poller.pause().await => {}
            None => break,
        }
    }
    (false, true)
}
