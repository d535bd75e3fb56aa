//! The contents of backups that are taken under load, and of the streams that are restored from them.

mod awkward_streams;
mod busy_bucket;
mod every_object;
mod expiry;
mod incremental;
mod interrupted_restore;

use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{Context, Message};
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::jetstream_fixture::api;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

fn cli_with_engine(engine: PathBuf) -> LocalForestCliFixture {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = engine;
    cli
}

/// Plants a local forest with the further `plant` arguments `options`, and connects to it.
fn plant(cli: &LocalForestCliFixture, forest: &str, options: &[&str]) -> BlockingJetStreamTestClient {
    cli.run_ok(&[&["plant", "local", "--name", forest], options].concat());
    BlockingJetStreamTestClient::connect(&cli.addresses(forest, 4222))
}

/// Sends a request to `$JS.API.<subject>` until it succeeds.
fn request(client: &BlockingJetStreamTestClient, subject: &str, body: &Value) -> Value {
    client.run(async |js| retry(subject, || api(&js, subject, body)).await)
}

fn stream_info(client: &BlockingJetStreamTestClient, stream: &str) -> Value {
    request(client, &format!("STREAM.INFO.{stream}"), &json!({}))
}

fn create_stream(client: &BlockingJetStreamTestClient, config: &Value) {
    request(client, &format!("STREAM.CREATE.{}", config["name"].as_str().unwrap()), config);
}

/// Creates a durable pull consumer with explicit acknowledgements and the further settings in `config`.
fn create_consumer(client: &BlockingJetStreamTestClient, stream: &str, name: &str, mut config: Value) {
    config["durable_name"] = json!(name);
    config["ack_policy"] = json!("explicit");
    request(
        client,
        &format!("CONSUMER.CREATE.{stream}.{name}"),
        &json!({"stream_name": stream, "config": config}),
    );
}

/// Receives the next `count` messages of a pull consumer without acknowledging them.
async fn receive(js: &Context, stream: &str, name: &str, count: usize) -> Vec<Message> {
    let consumer: PullConsumer = retry("get a consumer", || js.get_consumer_from_stream(name, stream)).await;
    let mut messages = Vec::new();
    while messages.len() < count {
        let batch = consumer.batch().max_messages(count - messages.len()).expires(Duration::from_secs(5));
        let batch: Vec<_> = batch.messages().await.unwrap().collect().await;
        messages.extend(batch.into_iter().flatten());
    }
    messages
}

/// Returns the sequence and the payload of each message, without consuming any.
fn read_messages(client: &BlockingJetStreamTestClient, stream: &str) -> Vec<(u64, Vec<u8>)> {
    client.run(async |js| {
        let stream = retry("get a stream", || js.get_stream(stream)).await;
        let mut messages = Vec::new();
        let mut seq = 0;
        for _ in 0..stream.cached_info().state.messages {
            let message =
                retry("get a message", || stream.get_first_raw_message_by_subject(">", seq + 1)).await;
            seq = message.sequence;
            messages.push((seq, message.payload.to_vec()));
        }
        messages
    })
}

/// Returns the item called `name` in a JSON list.
#[track_caller]
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    let item = list.as_array().into_iter().flatten().find(|item| item["name"] == name);
    item.unwrap_or_else(|| panic!("{name} is not in {list:#}"))
}
