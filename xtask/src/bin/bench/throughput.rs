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
use crate::maintenance::reference::ReferenceCluster;
use crate::maintenance::{plant, plant_with_clients};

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
    let urls: Vec<String> =
        serde_json::from_value(forest.run_morpheus(&["status", "bench"])?["client_urls"].take())?;
    let local_clients = connect_without_login(urls)?;
    let reference_clients = connect_to_each_node(&reference.login)?;

    compare([
        ("forest", &forest_clients),
        ("its local port", &local_clients),
        ("reference", &reference_clients),
    ])
}

pub(crate) fn run_private_port() -> anyhow::Result<()> {
    println!("== the same through the private port, beside bare servers without TLS or a login");
    let clients = json!({"private": {"from": ["127.0.0.0/8"], "no_auth_user": "shop"}});
    let (_forest, login) = plant_with_clients(&builds_to_compare()[0], &nats::server(), &clients)?;
    let (_reference, addresses) = ReferenceCluster::start_plain()?;
    let public_clients = connect_to_each_node(&login)?;
    let urls = login["private_port_servers"].as_str().context("the login has no private port")?;
    let private_clients = connect_without_login(urls.split(','))?;
    let reference_clients = connect_without_login(addresses.map(|address| address.to_string()))?;

    compare([
        ("private port", &private_clients),
        ("port 4224", &public_clients),
        ("reference", &reference_clients),
    ])
}

/// Prints the median rate of each named group of clients, which take turns.
fn compare(groups: [(&str, &[BlockingJetStreamTestClient]); 3]) -> anyhow::Result<()> {
    for load in LOADS {
        let mut rates = groups.map(|_| Vec::new());
        for _ in 0..PAIRS {
            for ((_, clients), rates) in groups.iter().zip(&mut rates) {
                rates.push(measure_rate(clients, load)?);
            }
        }

        let medians =
            groups.iter().zip(&mut rates).map(|((name, _), rates)| format!("{name} {:.0}", median(rates)));
        println!("  {:>3} in flight: {}", load.publishers, Vec::from_iter(medians).join(", "));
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

/// Like [`connect_to_each_node`], for `urls` that need neither TLS nor a login.
fn connect_without_login(
    urls: impl IntoIterator<Item: AsRef<str>>,
) -> anyhow::Result<Vec<BlockingJetStreamTestClient>> {
    let mut clients = Vec::new();
    for url in urls {
        let client =
            BlockingJetStreamTestClient::connect(&[url.as_ref().trim_start_matches("nats://").parse()?]);
        client.request(&format!("STREAM.CREATE.{STREAM}"), &json!({"name": STREAM, "num_replicas": 3}));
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
