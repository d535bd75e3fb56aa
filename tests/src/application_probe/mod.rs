//! Finds out whether applications work on a forest, without asking the agents.
//!
//! The probe uses only client connections, and keeps its own record of what the forest has acknowledged. Each run
//! checks that all of that is intact and that new work flows, and adds the new work to the record. A run can fail
//! during an election, so callers repeat it. Lost data fails every later run.

mod bucket;
mod ingress;
mod interest;
mod login;
mod mqtt;
mod payments;
mod stream;
mod websocket;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use async_nats::jetstream::stream::RetentionPolicy::Limits;
use tokio::time::timeout;

pub use self::login::ExternalLogin;
pub use self::mqtt::{MqttSession, MqttSubscriber};
pub use self::stream::wait_for_replicas;
use crate::client::BlockingJetStreamTestClient;
use crate::wait::sleep_poll_intervals;

/// The probe's stream that has as many replicas as [`ApplicationProbe::install`] was given.
pub const REPLICATED_STREAM: &str = "PROBE_REPLICATED";
/// The probe's stream with one replica.
pub const SINGLE_STREAM: &str = "PROBE_SINGLE";
/// The probe's interest stream that has as many replicas as [`REPLICATED_STREAM`].
pub const INTEREST_STREAM: &str = "PROBE_INTEREST";
/// The interest stream with one replica that [`ApplicationProbe::add_single_interest_stream`] creates.
pub const SINGLE_INTEREST_STREAM: &str = "PROBE_R1_INTEREST";
/// The stream of the probe's KV bucket.
pub const BUCKET_STREAM: &str = "KV_probe";
/// The stream in which nats-server keeps retained MQTT messages.
pub const RETAINED_STREAM: &str = "$MQTT_rmsgs";

/// Maximum wait for one response or delivery. It is the usual request timeout of NATS clients.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two messages of the traffic on a stream.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(100);
/// The time after which the traffic goes on to its next message, so that a stalled consumer does not end the writes.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(1);

/// Something that does not work for an application.
#[derive(Debug)]
pub struct ProbeFailure {
    /// The stream or client URL that `doctor` must name.
    pub object: String,
    /// The symptom that the application saw.
    pub cause: String,
}

impl ProbeFailure {
    fn from_result(object: &str, result: anyhow::Result<()>) -> Option<Self> {
        result.err().map(|err| Self { object: object.to_owned(), cause: format!("{err:#}") })
    }
}

/// A set of small applications, with the record of their work.
#[derive(Debug, Clone)]
pub struct ApplicationProbe {
    replicated: stream::StreamRecord,
    single: stream::StreamRecord,
    interest: interest::InterestRecord,
    single_interest: Option<interest::InterestRecord>,
    bucket: bucket::BucketRecord,
    retained: mqtt::RetainedMessageRecord,
    payments: Option<payments::PaymentRecord>,
}

impl ApplicationProbe {
    /// Creates the probe's streams, consumers and bucket, and starts an empty record. A run never creates them again,
    /// because that would hide their loss.
    ///
    /// # Panics
    /// Panics if they cannot be created before the timeout.
    #[must_use]
    pub fn install(client: &BlockingJetStreamTestClient, replicas: usize, runs_nimsforest: bool) -> Self {
        client.run(async |js| Self {
            replicated: stream::StreamRecord::create(&js, REPLICATED_STREAM, replicas, Limits).await,
            single: stream::StreamRecord::create(&js, SINGLE_STREAM, 1, Limits).await,
            interest: interest::InterestRecord::create(&js, INTEREST_STREAM, replicas).await,
            single_interest: None,
            bucket: bucket::BucketRecord::create(&js, replicas).await,
            retained: mqtt::RetainedMessageRecord::default(),
            payments: runs_nimsforest.then(payments::PaymentRecord::default),
        })
    }

    /// Runs every application once through each of `clients`, of which there is one per node, and returns the
    /// failures. Without a `login`, it skips external clients, the leaf node and MQTT.
    pub fn run(
        &mut self,
        clients: &[BlockingJetStreamTestClient],
        login: Option<&ExternalLogin>,
    ) -> Vec<ProbeFailure> {
        let mut failures = self.run_streams(clients);
        if let Some(login) = login {
            // These clients publish to a stream, whose failure says nothing about their URLs.
            if failures.is_empty() {
                failures.extend(clients[0].run(|_| ingress::check(login, &mut self.replicated)));
            }
            failures.extend(ProbeFailure::from_result(RETAINED_STREAM, self.retained.check(login)));
        }
        let result =
            clients.iter().try_for_each(|client| client.run(async |js| self.bucket.check(&js).await));
        failures.extend(ProbeFailure::from_result(BUCKET_STREAM, result));
        if let Some(payments) = &mut self.payments {
            failures.extend(clients.iter().find_map(|client| payments.check(client)));
        }
        failures
    }

    /// Like [`Self::run`], for only the streams and their consumers.
    pub fn run_streams(&mut self, clients: &[BlockingJetStreamTestClient]) -> Vec<ProbeFailure> {
        let check = |record: &mut stream::StreamRecord| {
            // The stream's leader answers these reads, whichever node the client is connected to.
            let result = clients[0].run(async |js| record.check_messages(&js).await).and_then(|()| {
                clients.iter().try_for_each(|client| client.run(async |js| record.check_flow(&js).await))
            });
            ProbeFailure::from_result(record.name, result)
        };
        let mut failures: Vec<_> =
            [&mut self.replicated, &mut self.single].into_iter().filter_map(check).collect();

        for record in std::iter::once(&mut self.interest).chain(&mut self.single_interest) {
            let result = clients[0].run(async |js| record.check(&js).await);
            failures.extend(ProbeFailure::from_result(record.work.name, result));
        }
        failures
    }

    /// Runs `work` while the streams are written and read through `client`. Requests may fail meanwhile, but the next
    /// run checks all that were acknowledged.
    pub fn with_traffic<T>(&mut self, client: &BlockingJetStreamTestClient, work: impl FnOnce() -> T) -> T {
        let mut records = vec![&mut self.replicated, &mut self.single, &mut self.interest.work];
        if let Some(record) = &mut self.single_interest {
            records.push(&mut record.work);
        }

        std::thread::scope(|scope| {
            // The senders are also dropped by a panic, which must end the threads.
            let mut senders = Vec::new();
            for record in records {
                let (sender, receiver) = mpsc::channel::<()>();
                scope.spawn(move || {
                    while receiver.recv_timeout(TRAFFIC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                        let _ = client.run(async |js| timeout(TRAFFIC_TIMEOUT, record.exchange(&js)).await);
                    }
                });
                senders.push(sender);
            }
            work()
        })
    }

    /// Creates [`SINGLE_INTEREST_STREAM`] unless it exists, and starts an empty record of it. It is optional, because it
    /// makes a second node indispensable.
    pub fn add_single_interest_stream(&mut self, client: &BlockingJetStreamTestClient) {
        let record =
            client.run(async |js| interest::InterestRecord::create(&js, SINGLE_INTEREST_STREAM, 1).await);
        self.single_interest = Some(record);
    }

    /// Stops using [`SINGLE_INTEREST_STREAM`].
    pub fn forget_single_interest_stream(&mut self) {
        self.single_interest = None;
    }

    /// Like [`Self::accept_loss_in_single_stream`], and creates the stream and its consumer if they are gone.
    pub fn recreate_single_stream(&mut self, client: &BlockingJetStreamTestClient) {
        self.single =
            client.run(async |js| stream::StreamRecord::create(&js, SINGLE_STREAM, 1, Limits).await);
    }

    /// Forgets the contents of [`SINGLE_STREAM`], as an application does whose operator has accepted their loss.
    pub fn accept_loss_in_single_stream(&mut self) {
        self.single = stream::StreamRecord::empty(SINGLE_STREAM);
    }
}

/// Returns a text that no earlier message has, and that is valid in a subject.
fn unique_token() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Repeats `step` until it succeeds, and returns its last error after [`STEP_TIMEOUT`].
fn repeat_step(mut step: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let result = step();
        if result.is_ok() || start.elapsed() > STEP_TIMEOUT {
            return result;
        }
        sleep_poll_intervals(3);
    }
}
