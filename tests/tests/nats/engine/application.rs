//! Checks that the fake NimsForest uses JetStream in the way that was measured for the real one.

use std::io::{Read, Write};
use std::net::TcpStream;

use async_nats::jetstream::{self, Context};
use forest_agent::testing::nimsforest::NimsforestEngine;
use forest_basics::wait::Poller;
use forest_host::supervisor::ChildCommand;
use forest_tests::nats;
use forest_tests::nimsforest::{NimsforestEventLog, PAYMENT_SUBJECT, payment_message};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fake_nimsforest::wait_for_log_line;
use super::nimsforest::{fake_command, start};
use super::*;

/// Connects to JetStream on the server that currently runs in `fixture`.
async fn jetstream(fixture: &EngineFixture) -> Context {
    let observed = probe_until(&mut probe(), &fixture.target(None), |observed| observed.varz.is_ok()).await;
    let address = fixture.address(observed.varz.unwrap().port);
    jetstream::new(async_nats::connect(format!("nats://{address}")).await.unwrap())
}

async fn api_request(jetstream: &Context, subject: &str) -> Value {
    jetstream.request(subject.to_owned(), &json!({})).await.unwrap()
}

async fn consumers(jetstream: &Context, stream: &str) -> Vec<String> {
    let names = api_request(jetstream, &format!("CONSUMER.NAMES.{stream}")).await;
    serde_json::from_value(names["consumers"].clone()).unwrap()
}

fn read_event_log(fixture: &EngineFixture) -> NimsforestEventLog {
    NimsforestEventLog::read(&fixture.store().join("fake-nimsforest.jsonl"))
}

/// Waits until one message has passed through the whole pipeline into the KV bucket SOIL.
async fn wait_until_stored_in_soil(fixture: &EngineFixture) {
    let jetstream = jetstream(fixture).await;
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(20));
    while api_request(&jetstream, "STREAM.INFO.KV_SOIL").await["state"]["messages"] != 1 {
        assert!(poller.pause().await, "the message did not reach SOIL");
    }
}

async fn start_until_operational(fixture: &EngineFixture) -> ChildGuard {
    // Clear the log so that the output of a previous run cannot match.
    write(&fixture.path("log"), "");
    let mut running = start(fixture, &[]);
    wait_for_log_line(&mut running, "fully operational").await;
    running
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_nimsforest_creates_the_same_streams_and_consumers_as_the_real_one() {
    let fixture = EngineFixture::new();
    let _running = start_until_operational(&fixture).await;
    let jetstream = jetstream(&fixture).await;
    let config = async |name| api_request(&jetstream, &format!("STREAM.INFO.{name}")).await["config"].take();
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
    let decomposer = api_request(&jetstream, "CONSUMER.INFO.HUMUS.decomposer").await;
    assert_eq!(decomposer["push_bound"], true, "{decomposer:#}");
    for (key, value) in [
        ("ack_wait", json!(30_000_000_000_u64)),
        ("max_ack_pending", json!(1000)),
        ("num_replicas", json!(0)),
    ] {
        assert_eq!(decomposer["config"][key], value, "{key}");
    }
    jetstream.publish(PAYMENT_SUBJECT, payment_message(7).into()).await.unwrap().await.unwrap();
    wait_until_stored_in_soil(&fixture).await;
    assert_eq!(api_request(&jetstream, "STREAM.INFO.HUMUS").await["state"]["messages"], 1);
    assert_eq!(api_request(&jetstream, "STREAM.INFO.RIVER").await["state"]["messages"], 0);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nimsforest_cannot_restart_until_the_observer_consumers_of_its_last_run_are_deleted() {
    let fixture = EngineFixture::new();
    for signal in [Signal::TERM, Signal::KILL] {
        let mut running = start_until_operational(&fixture).await;
        running.signal(signal);
        running.wait_for_exit().await;
        // After SIGKILL, the inner server keeps its port briefly after the fake has exited.
        probe_until(&mut probe(), &fixture.target(None), |observed| observed.varz.is_err()).await;
        for _ in 0..2 {
            let mut restarted = start(&fixture, &[]);
            let fault = diagnose_exit(&NimsforestEngine, &mut restarted).await;
            assert!(fault.message.contains("filtered consumer not unique on workqueue stream"), "{fault}");
        }
        // Start a standby server on the same store to delete the consumers.
        let _standby = start_standby_server(&fixture).await;
        let jetstream = jetstream(&fixture).await;
        for name in consumers(&jetstream, "RIVER").await {
            api_request(&jetstream, &format!("CONSUMER.DELETE.RIVER.{name}")).await;
        }
        assert_eq!(consumers(&jetstream, "HUMUS").await, ["decomposer"]);
    }
    let _running = start_until_operational(&fixture).await;
    assert_eq!(read_event_log(&fixture).runs().len(), 7);
    assert_eq!(read_event_log(&fixture).overlaps(), [""; 0]);
}

/// Starts a standby nats-server with NimsForest's server version on NimsForest's JetStream store.
async fn start_standby_server(fixture: &EngineFixture) -> ChildGuard {
    let config = format!(
        "server_name: grove-node-1\nlisten: \"{}:-1\"\nhttp: \"{}\"\njetstream {{ store_dir: {:?} }}\n",
        fixture.ip,
        fixture.address(MONITOR_PORT),
        fixture.store()
    );
    write(&fixture.path("standby.conf"), &config);
    let command =
        ChildCommand::new(nats::oldest_supported()).args(["-c".into(), fixture.path("standby.conf")]);
    let running = ChildGuard::start(&command, &fixture.path("standby.log")).unwrap();
    probe_until(&mut probe(), &fixture.target(None), |observed| {
        observed.round_trip.is_ok() || observed.varz.is_ok()
    })
    .await;
    running
}

/// Sends a POST request and returns the raw response.
fn post(address: SocketAddr, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_nimsforest_runs_components_from_forest_yaml_or_skips_them_with_a_warning() {
    let fixture = EngineFixture::new();
    let text = "sources: { shop: { type: http_webhook, path: /shop, publishes: river.shop.order } }\n\
                trees: { shop: { watches: \"river.shop.>\", publishes: general.shop, script: shop.lua } }\n";
    write(&fixture.path("forest.yaml"), text);
    write(&fixture.path("shop.lua"), "function process(input) return input end");
    let api = fixture.address(8080);
    let webhooks = fixture.address(8081);
    let start_configured = |key: &str| {
        let mut command = fake_command(&fixture, &[("ANTHROPIC_API_KEY", key)]);
        command.env.push(("FOREST_CONFIG".into(), fixture.path("forest.yaml").into()));
        command.env.push(("NIMSFOREST_API".into(), api.to_string().into()));
        command.env.push(("NIMSFOREST_WEBHOOK_ADDR".into(), webhooks.to_string().into()));
        ChildGuard::start(&command, &fixture.path("log")).unwrap()
    };
    let mut running = start_configured("");
    wait_for_log_line(&mut running, "fully operational").await;
    assert!(
        running.log_lines().iter().any(|line| line.contains("no AI API key found")),
        "{:?}",
        running.log_lines()
    );
    assert!(post(webhooks, "/shop", r#"{"data":7}"#).starts_with("HTTP/1.0 200"));
    wait_until_stored_in_soil(&fixture).await;
    let health = forest_tests::http::get(api, "/health").unwrap();
    assert_eq!((health.code, health.json()), (200, json!({ "status": "ok" })));
    running.signal(Signal::TERM);
    running.wait_for_exit().await;

    // Delete all observers except the one of the configured tree.
    let standby = start_standby_server(&fixture).await;
    let jetstream = jetstream(&fixture).await;
    for name in consumers(&jetstream, "RIVER").await {
        let info = api_request(&jetstream, &format!("CONSUMER.INFO.RIVER.{name}")).await;
        if info["config"]["filter_subject"] != "river.shop.>" {
            api_request(&jetstream, &format!("CONSUMER.DELETE.RIVER.{name}")).await;
        }
    }
    drop(standby);
    write(&fixture.path("log"), "");
    let mut degraded = start_configured("a key");
    wait_for_log_line(&mut degraded, "fully operational").await;
    let log = degraded.log_lines().join("\n");
    assert!(log.contains("⚠️  Failed to start runtime forest: failed to start tree shop"), "{log}");
    assert!(!log.contains("no AI API key found"), "{log}");
    assert!(TcpStream::connect(api).is_err() && TcpStream::connect(webhooks).is_err());
}
