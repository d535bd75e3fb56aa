//! Creates one-replica consumers of every kind on a chosen node, and reads the state that a move must preserve.

use async_nats::jetstream::consumer::PullConsumer;
use forest_tests::client::{BlockingJetStreamTestClient, get_stream_with_retry};
use forest_tests::wait::wait_until;
use futures::StreamExt as _;
use serde_json::{Value, json};

/// Sends a request to `$JS.API.<subject>`. Returns `None` if it fails.
pub(crate) fn try_api(client: &BlockingJetStreamTestClient, subject: &str, body: &Value) -> Option<Value> {
    let response: Value = client.run(async |js| js.request(subject.to_owned(), body).await).ok()?;
    response["error"].is_null().then_some(response)
}

/// Repeats a request to `$JS.API.<subject>` until it succeeds.
#[track_caller]
pub(crate) fn api(client: &BlockingJetStreamTestClient, subject: &str, body: &Value) -> Value {
    wait_until(&format!("{subject} succeeds"), || try_api(client, subject, body))
}

/// Creates a consumer with the settings in `extra`, which never redelivers or expires during a test.
pub(crate) fn create_consumer(
    client: &BlockingJetStreamTestClient,
    stream: &str,
    name: &str,
    extra: &Value,
) -> Value {
    const HOUR_NANOS: u64 = 3_600_000_000_000;
    let mut config = json!({"name": name, "ack_policy": "explicit", "ack_wait": HOUR_NANOS, "inactive_threshold": HOUR_NANOS});
    config.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    api(
        client,
        &format!("CONSUMER.CREATE.{stream}.{name}"),
        &json!({"stream_name": stream, "config": config}),
    )
}

/// Fetches `delivered` messages and acknowledges the first `acknowledged` of them.
pub(crate) fn consume(
    client: &BlockingJetStreamTestClient,
    stream: &str,
    name: &str,
    delivered: usize,
    acknowledged: usize,
) {
    let mut count = 0;
    wait_until("the consumer has delivered its messages", || {
        client.run(async |js| {
            let consumer: PullConsumer =
                get_stream_with_retry(&js, stream).await.get_consumer(name).await.ok()?;
            let mut messages = consumer.fetch().max_messages(delivered - count).messages().await.ok()?;
            while let Some(Ok(message)) = messages.next().await {
                if count < acknowledged {
                    message.double_ack().await.unwrap();
                }
                count += 1;
            }
            (count == delivered).then_some(())
        })
    });
}

/// Creates a durable, a named, a memory and a paused consumer with one replica each, on `node` if one is given. Each has
/// delivered `delivered` messages, and awaits an acknowledgement for the last.
pub(crate) fn create_one_replica_consumers(
    client: &BlockingJetStreamTestClient,
    stream: &str,
    node: Option<&str>,
    delivered: usize,
) {
    for (name, extra) in [
        ("durable", json!({"durable_name": "durable", "num_replicas": 1, "metadata": {"team": "shop"}})),
        ("named", json!({})),
        ("memory", json!({"durable_name": "memory", "num_replicas": 1, "mem_storage": true})),
        ("paused", json!({"durable_name": "paused", "num_replicas": 1})),
    ] {
        // The server places a consumer at random.
        wait_until("the consumer is on the chosen node", || {
            let info = create_consumer(client, stream, name, &extra);
            let is_placed = node.is_none_or(|node| info["cluster"]["leader"] == node);
            if !is_placed {
                try_api(client, &format!("CONSUMER.DELETE.{stream}.{name}"), &json!({}));
            }
            is_placed.then_some(())
        });
        consume(client, stream, name, delivered, delivered - 1);
    }
    api(client, &format!("CONSUMER.PAUSE.{stream}.paused"), &json!({"pause_until": "2100-01-01T00:00:00Z"}));
}

/// Returns the configuration and the position of each consumer of `stream`, sorted by name.
pub(crate) fn consumer_states(client: &BlockingJetStreamTestClient, stream: &str) -> Vec<Value> {
    let listing = api(client, &format!("CONSUMER.NAMES.{stream}"), &json!({}));
    let mut names: Vec<_> =
        listing["consumers"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    names.sort_unstable();
    let state = |name| {
        let mut info = api(client, &format!("CONSUMER.INFO.{stream}.{name}"), &json!({}));
        if let Some(metadata) = info["config"]["metadata"].as_object_mut() {
            metadata.retain(|key, _| !key.starts_with("_nats."));
        }
        json!({
            "config": info["config"], "delivered": info["delivered"]["stream_seq"],
            "ack_floor": info["ack_floor"]["stream_seq"], "ack_pending": info["num_ack_pending"],
        })
    };
    names.into_iter().map(state).collect()
}
