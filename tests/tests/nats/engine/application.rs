//! Checks that the fake NimsForest uses JetStream in the way that was measured for the real one.

use std::io::{Read, Write};
use std::net::TcpStream;

use async_nats::jetstream::{self, Context};
use forest_agent::testing::child::Command;
use forest_tests::nats;
use forest_tests::nimsforest::Record;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::nimsforest::{stand_in, start};
use super::stand_in::says;
use super::*;

/// Connects to JetStream on the server that currently runs in `fixture`.
async fn jetstream(place: &Place) -> Context {
    let seen = until(&mut probe(), &place.target(None), |seen| seen.varz.is_ok()).await;
    let at = place.at(seen.varz.unwrap().port);
    jetstream::new(async_nats::connect(format!("nats://{at}")).await.unwrap())
}

async fn ask(jetstream: &Context, question: &str) -> Value {
    jetstream.request(question.to_owned(), &json!({})).await.unwrap()
}

async fn consumers(jetstream: &Context, stream: &str) -> Vec<String> {
    let names = ask(jetstream, &format!("CONSUMER.NAMES.{stream}")).await;
    serde_json::from_value(names["consumers"].clone()).unwrap()
}

/// Publishes `{"data":7}` in the format of NimsForest's sources: base64 inside a JSON envelope.
async fn send(jetstream: &Context, subject: &'static str) {
    let message = json!({ "subject": subject, "data": "eyJkYXRhIjo3fQ==" }).to_string();
    jetstream.publish(subject, message.into()).await.unwrap().await.unwrap();
}

fn record(place: &Place) -> Record {
    Record::read(&place.store().join("stand-in.jsonl"))
}

async fn reaches_soil(place: &Place) {
    let begun = Instant::now();
    while !record(place).stored().contains(&7) {
        assert!(begun.elapsed() < HANG, "{:?}", record(place));
        sleep(Duration::from_millis(20)).await;
    }
}

async fn operational(place: &Place) -> Running {
    // Clear the log so that the output of a previous run cannot match.
    write(&place.path("log"), "");
    let mut running = start(place, &[]);
    says(&mut running, "fully operational").await;
    running
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_creates_the_same_streams_and_consumers_as_real_nimsforest() {
    let place = Place::new();
    let _running = operational(&place).await;
    let jetstream = jetstream(&place).await;
    let config = async |name| ask(&jetstream, &format!("STREAM.INFO.{name}")).await["config"].take();
    let river = config("RIVER").await;
    assert_eq!(
        (&river["retention"], &river["max_msgs"]),
        (&"workqueue".into(), &100_000.into()),
        "{river:#}"
    );
    assert_eq!(river["max_age"], 86_400_000_000_000_u64);
    let humus = config("HUMUS").await;
    assert_eq!((&humus["retention"], &humus["max_msgs"]), (&"limits".into(), &1_000_000.into()), "{humus:#}");
    let soil = config("KV_SOIL").await;
    assert_eq!((&soil["max_msgs_per_subject"], &soil["discard"]), (&10.into(), &"new".into()), "{soil:#}");
    let observers = consumers(&jetstream, "RIVER").await;
    assert!(
        observers.iter().all(|name| name.starts_with("observer-")) && observers.len() == 2,
        "{observers:?}"
    );
    let decomposer = ask(&jetstream, "CONSUMER.INFO.HUMUS.decomposer").await;
    assert_eq!(decomposer["push_bound"], true, "{decomposer:#}");
    for (key, value) in [
        ("ack_wait", json!(30_000_000_000_u64)),
        ("max_ack_pending", json!(1000)),
        ("num_replicas", json!(0)),
    ] {
        assert_eq!(decomposer["config"][key], value, "{key}");
    }
    send(&jetstream, "river.general.test").await;
    reaches_soil(&place).await;
    assert_eq!(record(&place).taken()[&7], 1);
    assert_eq!(ask(&jetstream, "STREAM.INFO.RIVER").await["state"]["messages"], 0);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn leftover_observer_consumers_fail_every_restart_until_deleted() {
    let place = Place::new();
    for signal in [Signal::TERM, Signal::KILL] {
        let mut running = operational(&place).await;
        running.signal(signal);
        running.ended().await;
        // After SIGKILL, the inner server keeps its port briefly after the fake has exited.
        until(&mut probe(), &place.target(None), |seen| seen.varz.is_err()).await;
        for _ in 0..2 {
            let mut again = start(&place, &[]);
            let fault = fault_of(EngineKind::Nimsforest, &mut again).await;
            assert!(fault.message.contains("filtered consumer not unique on workqueue stream"), "{fault}");
        }
        // Start a standby server on the same store to delete the consumers.
        let _plain = plain(&place).await;
        let jetstream = jetstream(&place).await;
        for name in consumers(&jetstream, "RIVER").await {
            ask(&jetstream, &format!("CONSUMER.DELETE.RIVER.{name}")).await;
        }
        assert_eq!(consumers(&jetstream, "HUMUS").await, ["decomposer"]);
    }
    let _running = operational(&place).await;
    assert_eq!(record(&place).lives().len(), 7);
    assert_eq!(record(&place).overlaps(), [""; 0]);
}

/// Starts a standby nats-server of the same version on the same store.
async fn plain(place: &Place) -> Running {
    let config = format!(
        "server_name: grove-node-1\nlisten: \"{}:-1\"\nhttp: \"{}\"\njetstream {{ store_dir: {:?} }}\n",
        place.ip,
        place.at(MONITOR),
        place.store()
    );
    write(&place.path("plain.conf"), &config);
    let command = Command::new(nats::oldest_supported()).args(["-c".into(), place.path("plain.conf")]);
    let running = Running::start(&command, &place.path("plain.log")).unwrap();
    until(&mut probe(), &place.target(None), |seen| seen.round_trip.is_ok() || seen.varz.is_ok()).await;
    running
}

/// Sends a POST request and returns the raw response.
fn post(at: SocketAddr, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(at).unwrap();
    write!(stream, "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn forest_yaml_components_run_or_are_skipped_with_a_warning() {
    let place = Place::new();
    let text = "sources: { shop: { type: http_webhook, path: /shop, publishes: river.shop.order } }\n\
                trees: { shop: { watches: \"river.shop.>\", publishes: general.shop, script: shop.lua } }\n";
    write(&place.path("forest.yaml"), text);
    write(&place.path("shop.lua"), "");
    let (api, webhooks) = (place.at(8080), place.at(8081));
    let configured = |key: &str| {
        let mut command = stand_in(&place, &[("ANTHROPIC_API_KEY", key)]);
        command.env.push(("FOREST_CONFIG".into(), place.path("forest.yaml").into()));
        command.env.push(("NIMSFOREST_API".into(), api.to_string().into()));
        command.env.push(("NIMSFOREST_WEBHOOK_ADDR".into(), webhooks.to_string().into()));
        Running::start(&command, &place.path("log")).unwrap()
    };
    let mut running = configured("");
    says(&mut running, "fully operational").await;
    assert!(running.lines().iter().any(|line| line.contains("no AI API key found")), "{:?}", running.lines());
    assert!(post(webhooks, "/shop", r#"{"data":7}"#).starts_with("HTTP/1.0 200"));
    reaches_soil(&place).await;
    let health = forest_tests::http::get(api, "/health").unwrap();
    assert_eq!((health.code, health.json()), (200, json!({ "status": "ok" })));
    running.signal(Signal::TERM);
    running.ended().await;

    // Delete all observers except the one of the configured tree.
    let plain = plain(&place).await;
    let jetstream = jetstream(&place).await;
    for name in consumers(&jetstream, "RIVER").await {
        let info = ask(&jetstream, &format!("CONSUMER.INFO.RIVER.{name}")).await;
        if info["config"]["filter_subject"] != "river.shop.>" {
            ask(&jetstream, &format!("CONSUMER.DELETE.RIVER.{name}")).await;
        }
    }
    drop(plain);
    write(&place.path("log"), "");
    let mut half = configured("a key");
    says(&mut half, "fully operational").await;
    let said = half.lines().join("\n");
    assert!(said.contains("⚠️  Failed to start runtime forest: failed to start tree shop"), "{said}");
    assert!(!said.contains("no AI API key found"), "{said}");
    assert!(TcpStream::connect(api).is_err() && TcpStream::connect(webhooks).is_err());
}
