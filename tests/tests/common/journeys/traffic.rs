//! The ordinary readers and writers of declared streams. None of them is a reason for an alarm.

use std::time::Duration;

use async_nats::jetstream::consumer::{DeliverPolicy, PullConsumer, pull, push};
use async_nats::jetstream::{Context, Message};
use forest_basics::wait::Poller;
use forest_tests::client::{get_stream_with_retry, publish_with_retry, retry};
use futures::{Stream, StreamExt as _};

/// The keys of the spec that declare what the applications use. `IDLE` never gets a message, and `RECENT` is always at
/// its limit.
pub(super) const DECLARATIONS: &str = "streams:
  ORDERS:
    subjects: ['orders.>']
    consumers:
      billing: {}
      throttled: { max_ack_pending: 2, ack_wait: 10s }
      nightly: { stuck_after: 26h }
  ORDERS_COPY: { mirror: { name: ORDERS } }
  RECENT: { sources: [{ name: ORDERS }], max_bytes: 4000 }
  IDLE: { subjects: [idle] }
  IDLE_COPY: { mirror: { name: IDLE } }
kv:
  sessions: { ttl: 5s }";

/// The time after which the applications leave, without acknowledging what they hold or deleting their consumers.
const SESSION_DURATION: Duration = Duration::from_secs(40);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// The time that the slow reader needs for a message. It falls behind, and so stays at its `max_ack_pending`.
const SLOW_READ_INTERVAL: Duration = Duration::from_secs(1);
const FAST_READ_INTERVAL: Duration = Duration::from_millis(1);

/// Runs all applications for [`SESSION_DURATION`], and asserts that each reader receives something.
pub(super) async fn run_session(js: Context) {
    let orders = get_stream_with_retry(&js, "ORDERS").await;
    let copy = get_stream_with_retry(&js, "ORDERS_COPY").await;
    let bucket = retry("find the bucket", || js.get_key_value("sessions")).await;
    let billing: PullConsumer = retry("find a consumer", || orders.get_consumer("billing")).await;
    let throttled: PullConsumer = retry("find a consumer", || orders.get_consumer("throttled")).await;
    let config = push::Config {
        durable_name: Some("pushed".to_owned()),
        deliver_subject: "deliver.pushed".to_owned(),
        ..<_>::default()
    };
    let pushed = retry("create a push consumer", || orders.create_consumer(config.clone())).await;
    let config = pull::Config { deliver_policy: DeliverPolicy::New, ..<_>::default() };
    let ephemeral = retry("create an ephemeral consumer", || orders.create_consumer(config.clone())).await;
    let ephemeral = ephemeral.messages().await.unwrap();
    let config = pull::OrderedConfig { deliver_policy: DeliverPolicy::New, ..<_>::default() };
    let ordered = retry("create an ordered consumer", || copy.create_consumer(config.clone())).await;
    let watch = retry("watch the bucket", || bucket.watch_all()).await;

    let write = async {
        let poller = Poller::new(SESSION_DURATION, WRITE_INTERVAL);
        while poller.pause().await {
            publish_with_retry(&js, "orders.new", "order").await;
            retry("write a key", || bucket.put(rand::random::<u8>().to_string(), "session".into())).await;
        }
    };
    tokio::join!(
        write,
        read("billing", acknowledged(billing.messages().await.unwrap()), FAST_READ_INTERVAL),
        read("throttled", acknowledged(throttled.messages().await.unwrap()), SLOW_READ_INTERVAL),
        read("pushed", acknowledged(pushed.messages().await.unwrap()), FAST_READ_INTERVAL),
        read("ephemeral", acknowledged(ephemeral), FAST_READ_INTERVAL),
        read("ordered", ordered.messages().await.unwrap(), FAST_READ_INTERVAL),
        read("watch", watch, FAST_READ_INTERVAL),
    );
}

fn acknowledged<E: Into<async_nats::Error>>(
    messages: impl Stream<Item = Result<Message, E>>,
) -> impl Stream<Item = Result<(), async_nats::Error>> {
    messages.then(async |message| message.map_err(Into::into)?.ack().await)
}

/// Takes one item per `interval` until the session ends.
async fn read<T, E>(reader: &str, items: impl Stream<Item = Result<T, E>>, interval: Duration) {
    let mut items = Box::pin(items);
    let mut has_received = false;
    let poller = Poller::new(SESSION_DURATION, interval);
    while poller.pause().await {
        has_received |= matches!(tokio::time::timeout(WRITE_INTERVAL, items.next()).await, Ok(Some(Ok(_))));
    }
    assert!(has_received, "the reader `{reader}` has received nothing");
}
