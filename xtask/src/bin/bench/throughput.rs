//! Measures how many messages a client can store per second in a stream with three replicas.
//!
//! The forest and the reference both use TLS, and sync each message before they acknowledge it. A publish is cheaper on
//! the stream's leader, so a round sends the same number of messages through each node.
//!
//! A client of the local port skips the ingress server, so the two rates of the forest show what that server costs.

use std::time::Instant;

use anyhow::Context as _;
use async_nats::jetstream::Context;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::PAIRS;
use crate::build::builds_to_compare;
use crate::maintenance::plant;
use crate::maintenance::reference::ReferenceCluster;

/// The name of the stream, which is also its only subject.
const STREAM: &str = "RATE";
const PAYLOAD: &[u8] = &[b'x'; 256];

/// The messages that a client sends through one node in a round.
#[derive(Clone, Copy)]
struct Load {
    /// The number of concurrent publishers. Each waits for an acknowledgement before it sends its next message.
    publishers: u32,
    messages_per_publisher: u32,
}

const LOADS: [Load; 2] = [
    Load { publishers: 1, messages_per_publisher: 500 },
    Load { publishers: 200, messages_per_publisher: 50 },
];

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== acknowledged messages of {} bytes per second, with three replicas", PAYLOAD.len());
    let (forest, login) = plant(&builds_to_compare()[0], &nats::server())?;
    let reference = ReferenceCluster::start()?;
    let forest_clients = connect_to_each_node(&login)?;
    let local_clients = connect_to_each_local_port(&forest.run_morpheus(&["status", "bench"])?)?;
    let reference_clients = connect_to_each_node(&reference.login)?;

    for load in LOADS {
        let mut forest_rates = Vec::new();
        let mut local_rates = Vec::new();
        let mut reference_rates = Vec::new();
        for _ in 0..PAIRS {
            forest_rates.push(measure_rate(&forest_clients, load)?);
            local_rates.push(measure_rate(&local_clients, load)?);
            reference_rates.push(measure_rate(&reference_clients, load)?);
        }

        let [external, local, baseline] =
            [forest_rates, local_rates, reference_rates].map(|mut rates| median(&mut rates));
        println!(
            "  {:>3} in flight: forest {external:.0}, its local port {local:.0}, reference {baseline:.0}",
            load.publishers
        );
    }
    Ok(())
}

/// Creates the stream, and returns one client for each URL of `login`, which has already stored a message.
fn connect_to_each_node(login: &Value) -> anyhow::Result<Vec<BlockingJetStreamTestClient>> {
    let urls = login["servers"].as_str().context("the login has no servers")?;

    let mut clients = Vec::new();
    for url in urls.split(',') {
        let mut node_login = login.clone();
        node_login["servers"] = json!(url);
        let client = BlockingJetStreamTestClient::connect_as(&serde_json::from_value(node_login)?);

        client.request(&format!("STREAM.CREATE.{STREAM}"), &json!({"name": STREAM, "num_replicas": 3}));
        client.publish_numbered(STREAM, 1);
        clients.push(client);
    }
    Ok(clients)
}

/// Returns one client for the local port of each node in the forest's `status`, which has already stored a message.
fn connect_to_each_local_port(status: &Value) -> anyhow::Result<Vec<BlockingJetStreamTestClient>> {
    let urls: Vec<String> = serde_json::from_value(status["client_urls"].clone())?;

    let mut clients = Vec::new();
    for url in urls {
        let client = BlockingJetStreamTestClient::connect(&[url.trim_start_matches("nats://").parse()?]);
        client.publish_numbered(STREAM, 1);
        clients.push(client);
    }
    Ok(clients)
}

/// Sends `load` through each client in turn, and returns the messages per second.
fn measure_rate(clients: &[BlockingJetStreamTestClient], load: Load) -> anyhow::Result<f64> {
    let mut messages = 0_u32;
    let started_at = Instant::now();
    for client in clients {
        client.run(|jetstream| {
            let publishers =
                (0..load.publishers).map(move |_| publish(jetstream.clone(), load.messages_per_publisher));
            try_join_all(publishers)
        })?;
        messages += load.publishers * load.messages_per_publisher;
    }

    Ok(f64::from(messages) / started_at.elapsed().as_secs_f64())
}

async fn publish(jetstream: Context, count: u32) -> anyhow::Result<()> {
    for _ in 0..count {
        jetstream.publish(STREAM, PAYLOAD.into()).await?.await?;
    }
    Ok(())
}

fn median(rates: &mut [f64]) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}
