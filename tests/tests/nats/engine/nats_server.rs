//! Tests config generation, probing and the diagnosis of startup failures against a real nats-server.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;

use forest_agent::testing::child::Command;
use forest_agent::testing::engine::diagnose::taken_port;
use forest_agent::testing::engine::lame_duck::retire;
use forest_agent::testing::engine::nats_config::{NatsConfig, Role};
use forest_agent::testing::engine::nats_server::{FILE_NAME, check_config, command};
use forest_agent::testing::engine::ports::{Holder, holder};
use forest_agent::testing::jetstream::client::Api;
use forest_agent::testing::node::Limits;
use forest_agent::testing::node::verdict::{jetstream_check, nats_check};
use forest_core::health::Status;
use forest_core::reason::Reason;
use forest_tests::nats::server;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::Value;

use super::*;

fn config_in(place: &Place, store: &Path) -> PathBuf {
    let config = NatsConfig {
        name: "grove-node-1",
        role: Role::Engine { monitor: place.at(MONITOR), takes_streams: true, has_door: false },
        client: place.at(CLIENT),
        store_dir: store,
        limits: Limits { max_memory: 32 << 20, max_file: 64 << 20 },
        cluster: None,
    };
    let path = place.path(FILE_NAME);
    write(&path, &config.render().text());
    path
}

fn start(server: &Path, place: &Place) -> Running {
    let config = config_in(place, &place.store());
    Running::start(&command(server, &config, &place.store()), &place.path("log")).unwrap()
}

/// Starts the server with a handwritten config.
fn start_with(server: &Path, place: &Place, config: &str) -> Running {
    let path = place.path("other.conf");
    write(&path, config);
    Running::start(&command(server, &path, &place.store()), &place.path("log")).unwrap()
}

fn well(seen: &EngineObservation) -> bool {
    nats_check(seen).status == Status::Pass && jetstream_check(seen).status == Status::Pass
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn server_passes_both_checks_with_the_generated_config() {
    let server = server();
    let place = Place::new();
    let target = place.target(Some(place.at(CLIENT)));
    check_config(&Command::new(&server), &config_in(&place, &place.store())).await.unwrap();
    let mut running = start(&server, &place);
    let seen = until(&mut probe(), &target, well).await;
    assert!(nats_check(&seen).value.as_f64().unwrap() > 0.0);
    let jetstream = jetstream_check(&seen);
    assert_eq!(jetstream.value, Value::Null);
    assert!(jetstream.text.contains("standalone") && jetstream.text.contains("of 64 MiB on disk"));
    assert!(place.store().join("jetstream").is_dir());
    assert!(running.runs());
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn store_path_with_special_characters_cannot_inject_config() {
    let server = server();
    let place = Place::new();
    let odd = OsStr::from_bytes(b"a\"b\\c\nhttp: 1 } $HOME #'\xc3\xa9\xff\t");
    let store = place.store().join(odd);
    check_config(&Command::new(&server), &config_in(&place, &store)).await.unwrap();
    let config = config_in(&place, &store);
    let _running = Running::start(&command(&server, &config, &place.store()), &place.path("log")).unwrap();
    until(&mut probe(), &place.target(Some(place.at(CLIENT))), well).await;
    assert!(store.join("jetstream").is_dir());
    assert_eq!(std::fs::read_dir(place.store()).unwrap().count(), 1);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn config_is_valid_for_random_store_paths() {
    let server = server();
    let place = Place::new();
    for _ in 0..24 {
        let name: Vec<u8> = (0..40).map(|_| rand::random_range(1..=u8::MAX)).collect();
        let store = place.path("x").join(OsStr::from_bytes(&name));
        let checked = check_config(&Command::new(&server), &config_in(&place, &store)).await;
        assert_eq!(checked, Ok(()), "{store:?}");
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn invalid_config_is_reported_with_the_server_error_message() {
    let server = server();
    let place = Place::new();
    let path = place.path("bad.conf");
    write(&path, "jetstreem: { x: 1 }\n");
    let fault = check_config(&Command::new(&server), &path).await.unwrap_err();
    assert_eq!(fault.reason, Reason::EngineConfigRefused);
    assert!(fault.message.contains("unknown field \"jetstreem\""), "{fault}");
    let mut running = start_with(&server, &place, "jetstreem: { x: 1 }\n");
    let fault = fault_of(EngineKind::NatsServer, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineConfigRefused, "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn probe_reconnects_to_a_restarted_server() {
    let server = server();
    let place = Place::new();
    let target = place.target(Some(place.at(CLIENT)));
    let mut probe = probe();
    let mut first = start(&server, &place);
    until(&mut probe, &target, well).await;
    first.signal(Signal::KILL);
    first.ended().await;
    let seen = probe.look(&target).await;
    assert_eq!(nats_check(&seen).reason, Some(Reason::NatsUnreachable));
    let _second = start(&server, &place);
    until(&mut probe, &target, well).await;
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn probe_reports_a_frozen_server_as_unreachable_until_it_resumes() {
    let server = server();
    let place = Place::new();
    let target = place.target(Some(place.at(CLIENT)));
    let mut probe = Probe::new(Duration::from_millis(500)).unwrap();
    let running = start(&server, &place);
    until(&mut probe, &target, well).await;
    running.signal(Signal::STOP);
    let unreachable = |seen: &EngineObservation| nats_check(seen).reason == Some(Reason::NatsUnreachable);
    until(&mut probe, &target, unreachable).await;
    running.signal(Signal::CONT);
    until(&mut probe, &target, well).await;
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn server_with_another_name_is_reported_as_wrong_server() {
    let server = server();
    let place = Place::new();
    let _running = start(&server, &place);
    let mut target = place.target(Some(place.at(CLIENT)));
    target.node = "grove-node-2".parse().unwrap();
    let seen = until(&mut probe(), &target, |seen| seen.varz.is_ok()).await;
    let verdict = nats_check(&seen);
    assert_eq!(verdict.reason, Some(Reason::NatsWrongServer));
    assert!(verdict.text.contains("grove-node-1") && verdict.text.contains("grove-node-2"));
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn jetstream_check_distinguishes_disabled_from_leaderless() {
    let server = server();
    for (extra, reason) in
        [(String::new(), Reason::JetstreamDisabled), (clustered_with_nobody(), Reason::JetstreamNoLeader)]
    {
        let place = Place::new();
        let config = format!(
            "server_name: grove-node-1\nlisten: \"{}\"\nhttp: \"{}\"\n{}",
            place.at(CLIENT),
            place.at(MONITOR),
            extra.replace("STORE", place.store().to_str().unwrap()).replace("IP", &place.ip.to_string()),
        );
        let _running = start_with(&server, &place, &config);
        let mut probe = Probe::new(Duration::from_millis(500)).unwrap();
        let target = place.target(Some(place.at(CLIENT)));
        let seen = until(&mut probe, &target, |seen| {
            nats_check(seen).status == Status::Pass && jetstream_check(seen).reason == Some(reason)
        })
        .await;
        assert!(seen.api.is_err());
    }
}

fn clustered_with_nobody() -> String {
    format!(
        "jetstream {{ store_dir: \"STORE\" }}\n\
         cluster {{ name: grove, listen: \"IP:{CLUSTER}\", routes: [\"nats://127.0.0.1:1\"] }}\n"
    )
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn port_conflict_is_diagnosed_with_the_owning_process() {
    let server = server();
    for port in [CLIENT, MONITOR] {
        let place = Place::new();
        let _socket = TcpListener::bind(place.at(port)).unwrap();
        let mut running = start(&server, &place);
        let fault = fault_of(EngineKind::NatsServer, &mut running).await;
        assert_eq!(fault.reason, Reason::EnginePortTaken, "{fault}");
        let taken = taken_port(&running.lines()).unwrap();
        assert_eq!((taken.ip, taken.port), (Some(place.ip), port));
        let Some(Holder::Process { pid, .. }) = holder(taken.ip, taken.port) else {
            panic!("the test process should own the port")
        };
        assert_eq!(pid, std::process::id());
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn unusable_store_directory_is_diagnosed() {
    let server = server();
    let place = Place::new();
    write(&place.path("file"), "");
    let config = config_in(&place, &place.path("file"));
    let spec = Command { cwd: place.store(), ..command(&server, &config, Path::new("/")) };
    let mut running = Running::start(&spec, &place.path("log")).unwrap();
    let fault = fault_of(EngineKind::NatsServer, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineStore, "{fault}");
    assert!(fault.message.contains("not a directory"), "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn non_local_listen_address_is_diagnosed() {
    let server = server();
    let place = Place::new();
    let mut running = start_with(&server, &place, "listen: \"192.0.2.1:24222\"\n");
    let fault = fault_of(EngineKind::NatsServer, &mut running).await;
    assert_eq!(fault.reason, Reason::EngineListen, "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn lame_duck_signal_is_repeated_until_the_server_reacts() {
    let place = Place::new();
    let (program, log) = (place.path("starts"), place.path("log"));
    // The script ignores the first two signals, like a server that is still starting.
    let body = "count=0\ntrap 'count=$((count + 1)); [ $count = 3 ] && echo Entering lame duck mode && exit 0' USR2\n\
                echo starting\nwhile :; do sleep 0.05; done\n";
    forest_tests::programs::script(&program, &format!("#!/bin/sh\n{body}"));
    let spec = Command::new(program);
    let mut starts = Running::start(&spec, &log).unwrap();
    while starts.lines().is_empty() {
        sleep(Duration::from_millis(20)).await;
    }
    assert!(retire(starts.pid(), &log).await);
    starts.ended().await;
    let server = server();
    let mut running = start(&server, &place);
    // Left alone, a server in lame duck mode would disconnect its clients one by one over 30 seconds.
    until(&mut probe(), &place.target(Some(place.at(CLIENT))), well).await;
    let clients = [(); 20].map(|()| std::net::TcpStream::connect(place.at(CLIENT)).unwrap());
    let retired = tokio::time::timeout(Duration::from_secs(15), retire(running.pid(), &log)).await;
    assert_eq!(retired, Ok(true), "{:#?}", running.lines());
    running.ended().await;
    drop(clients);
}

/// A server can take minutes to unpack a large stream before it responds.
#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn request_waits_for_the_full_timeout_given_by_the_caller() {
    let place = Place::new();
    let mut running = start(&server(), &place);
    until(&mut probe(), &place.target(Some(place.at(CLIENT))), well).await;
    let api = Api::connect(place.at(CLIENT), HANG).await.unwrap();
    let mut questions = api.client().subscribe("slow").await.unwrap();
    let answers = async {
        let question = questions.next().await.unwrap();
        sleep(Duration::from_secs(11)).await;
        api.client().publish(question.reply.unwrap(), "{\"state\": 1}".into()).await.unwrap();
    };
    let (answer, ()) = tokio::join!(api.request("slow", "".into(), HANG), answers);
    assert_eq!(answer.unwrap()["state"], 1);
    running.signal(Signal::KILL);
    running.ended().await;
}

/// This happens with the chunk subject of a restore when the stream is placed on another server.
#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn request_is_delivered_once_when_the_subscriber_appears_late() {
    let place = Place::new();
    let mut running = start(&server(), &place);
    until(&mut probe(), &place.target(Some(place.at(CLIENT))), well).await;
    let api = Api::connect(place.at(CLIENT), HANG).await.unwrap();
    let listens_late = async {
        // This request uses the same connection, so it arrives after the first attempt.
        let unheard = api.request("late", "".into(), HANG).await.unwrap_err();
        assert!(unheard.why.contains("no responders"), "{unheard}");
        let mut chunks = api.client().subscribe("late").await.unwrap();
        let chunk = tokio::time::timeout(HANG, chunks.next()).await.unwrap().unwrap();
        api.client().publish(chunk.reply.unwrap(), chunk.payload).await.unwrap();
        chunks
    };
    let (answer, mut chunks) =
        tokio::join!(biased; api.request_announced("late", "7".into(), HANG), listens_late);
    assert_eq!(answer.unwrap(), 7);
    api.client().publish("late", "end".into()).await.unwrap();
    assert_eq!(chunks.next().await.unwrap().payload, "end");
    running.signal(Signal::KILL);
    running.ended().await;
}
