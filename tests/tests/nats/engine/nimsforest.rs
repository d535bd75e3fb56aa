//! Tests how the agent starts, probes and diagnoses NimsForest, using the fake NimsForest.

use forest_agent::testing::child::Command;
use forest_agent::testing::engine::nimsforest::{Paths, command};
use forest_agent::testing::node::verdict::{jetstream_check, nats_check};
use forest_core::health::Status;
use forest_core::reason::Reason;
use forest_tests::{nats, stand_in};
use rustix::process::Signal;

use super::*;

/// Returns the command that the agent would use to start the fake in `fixture`, with additional environment `variables`.
pub(super) fn stand_in(place: &Place, variables: &[(&str, &str)]) -> Command {
    write(&place.path("node-info.json"), r#"{"forest_id":"grove","node_id":"grove-node-1"}"#);
    let mut command = command(Paths {
        binary: &stand_in::binary(),
        node_info: &place.path("node-info.json"),
        view: &place.path("registry.json"),
        data_dir: &place.store(),
    });
    let ip = place.ip.to_string();
    let ports = [("STAND_IN_MONITOR", MONITOR), ("STAND_IN_CLUSTER", CLUSTER)];
    command.env.extend(ports.map(|(name, port)| (name.into(), port.to_string().into())));
    command.env.push(("STAND_IN_ADDRESS".into(), ip.into()));
    command.env.push(("STAND_IN_NATS_SERVER".into(), nats::oldest_supported().into()));
    // The real NimsForest's timeout of ten seconds is too short under load.
    command.env.push(("STAND_IN_TIMEOUT".into(), "60000".into()));
    command.env.extend(variables.iter().map(|(name, value)| (name.into(), value.into())));
    command
}

pub(super) fn start(place: &Place, variables: &[(&str, &str)]) -> Running {
    Running::start(&stand_in(place, variables), &place.path("log")).unwrap()
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn single_node_starts_and_probe_finds_its_random_client_port() {
    let place = Place::new();
    let mut running = start(&place, &[]);
    let well = |seen: &EngineObservation| {
        nats_check(seen).status == Status::Pass && jetstream_check(seen).status == Status::Pass
    };
    let seen = until(&mut probe(), &place.target(None), well).await;
    assert_ne!(seen.varz.unwrap().port, CLIENT);
    running.signal(Signal::TERM);
    assert_eq!(running.ended().await.code, Some(0));
}

/// Starts a fake whose `/varz` permanently reports port 0, because it was queried before the client port was bound.
fn asked_too_soon() -> (Place, Running) {
    let begun = Instant::now();
    loop {
        let place = Place::new();
        let running = start(&place, &[]);
        let told = loop {
            if let Ok(answer) = forest_tests::http::get(place.at(MONITOR), "/varz") {
                break answer.json();
            }
            assert!(begun.elapsed() < HANG, "{:?}", running.lines());
        };
        if told["port"] == 0 {
            return (place, running);
        }
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn probe_finds_the_client_port_when_varz_reports_port_0() {
    let (place, running) = asked_too_soon();
    let mut probe = probe();
    probe.looks_at(Some(running.pid()));
    let seen = until(&mut probe, &place.target(None), |seen| seen.round_trip.is_ok()).await;
    assert_ne!(seen.varz.unwrap().port, 0);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn each_fault_is_diagnosed_from_its_log() {
    for (fault, reason) in [
        ("consumer_bound", Reason::NimsforestConsumerBound),
        ("no_route", Reason::NimsforestNoRoute),
        ("exit:7", Reason::EngineExited),
    ] {
        let place = Place::new();
        let timeout = if fault == "no_route" { "1000" } else { "60000" };
        let mut running = start(&place, &[("STAND_IN_FAULT", fault), ("STAND_IN_TIMEOUT", timeout)]);
        let diagnosed = fault_of(EngineKind::Nimsforest, &mut running).await;
        assert_eq!(diagnosed.reason, reason, "{diagnosed}");
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn a_missing_node_info_is_diagnosed() {
    let place = Place::new();
    let command = stand_in(&place, &[]);
    std::fs::remove_file(place.path("node-info.json")).unwrap();
    let mut running = Running::start(&command, &place.path("log")).unwrap();
    let fault = fault_of(EngineKind::Nimsforest, &mut running).await;
    assert_eq!(fault.reason, Reason::NimsforestNodeInfo);
    assert!(fault.message.contains("node-info.json"), "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn a_taken_monitoring_port_is_diagnosed() {
    let place = Place::new();
    let _socket = std::net::TcpListener::bind(place.at(MONITOR)).unwrap();
    // The fake waits for its inner server, which has already failed, so shorten the timeout.
    let mut running = start(&place, &[("STAND_IN_TIMEOUT", "1000")]);
    let fault = fault_of(EngineKind::Nimsforest, &mut running).await;
    assert_eq!(fault.reason, Reason::EnginePortTaken, "{fault}");
}
