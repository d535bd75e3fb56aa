//! Tests how the agent starts, probes and diagnoses NimsForest, using the fake NimsForest.

use std::time::Instant;

use forest_agent::testing::nimsforest::{NimsforestEngine, NimsforestPaths, command};
use forest_agent::testing::node::{check_jetstream, check_server};
use forest_basics::reason::Reason;
use forest_host::supervisor::ChildCommand;
use forest_tests::{fake_nimsforest, nats};
use rustix::process::Signal;

use super::*;

/// Returns the command that the agent would use to start the fake NimsForest in `fixture`, with additional environment
/// `variables`.
pub(super) fn fake_command(fixture: &EngineFixture, variables: &[(&str, &str)]) -> ChildCommand {
    write(&fixture.path("node-info.json"), r#"{"forest_id":"grove","node_id":"grove-node-1"}"#);
    let mut command = command(NimsforestPaths {
        binary: &fake_nimsforest::binary(),
        node_info: &fixture.path("node-info.json"),
        registry_view: &fixture.path("registry.json"),
        data_dir: &fixture.store(),
    });
    let ip = fixture.ip.to_string();
    let ports = [("FAKE_NIMSFOREST_MONITOR", MONITOR_PORT), ("FAKE_NIMSFOREST_CLUSTER", CLUSTER_PORT)];
    command.env.extend(ports.map(|(name, port)| (name.into(), port.to_string().into())));
    command.env.push(("FAKE_NIMSFOREST_ADDRESS".into(), ip.into()));
    command.env.push(("FAKE_NIMSFOREST_NATS_SERVER".into(), nats::nimsforest_embedded().into()));
    command.env.extend(variables.iter().map(|(name, value)| (name.into(), value.into())));
    command
}

pub(super) fn start(fixture: &EngineFixture, variables: &[(&str, &str)]) -> ChildGuard {
    ChildGuard::start(&fake_command(fixture, variables), &fixture.path("log")).unwrap()
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn single_nimsforest_starts_and_the_health_probe_finds_its_random_client_port() {
    let fixture = EngineFixture::new();
    let mut running = start(&fixture, &[]);
    let is_healthy =
        |observed: &EngineProbeResult| check_server(observed).is_ok() && check_jetstream(observed).is_ok();
    let observed = probe_until(&mut probe(), &fixture.target(None), is_healthy).await;
    assert_ne!(observed.varz.unwrap().port, CLIENT_PORT);
    running.signal(Signal::TERM);
    assert_eq!(running.wait_for_exit().await.code, Some(0));
}

/// Starts a fake NimsForest whose `/varz` permanently reports port 0, because it was queried before the client port was
/// bound.
fn start_with_varz_port_zero() -> (EngineFixture, ChildGuard) {
    let started_at = Instant::now();
    loop {
        let fixture = EngineFixture::new();
        let running = start(&fixture, &[]);
        let varz = loop {
            if let Ok(response) = forest_tests::http::get(fixture.address(MONITOR_PORT), "/varz") {
                break response.json();
            }
            assert!(started_at.elapsed() < EXIT_TIMEOUT, "{:?}", running.log_lines());
        };
        if varz["port"] == 0 {
            return (fixture, running);
        }
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn probe_finds_the_client_port_when_varz_reports_port_0() {
    let (fixture, running) = start_with_varz_port_zero();
    let mut probe = probe();
    probe.follow(Some(running.pid()));
    let observed =
        probe_until(&mut probe, &fixture.target(None), |observed| observed.round_trip.is_ok()).await;
    assert_ne!(observed.varz.unwrap().port, 0);
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nimsforest_exit_is_diagnosed_from_its_log_as_bound_consumer_no_route_or_plain_exit() {
    for (fault, reason) in [
        ("consumer_bound", Reason::NimsforestConsumerBound),
        ("no_route", Reason::NimsforestNoRoute),
        ("exit:7", Reason::EngineExited),
    ] {
        let fixture = EngineFixture::new();
        let timeout = if fault == "no_route" { "500" } else { "5000" };
        let mut running = start(
            &fixture,
            &[("FAKE_NIMSFOREST_FAULT", fault), ("FAKE_NIMSFOREST_REQUEST_TIMEOUT", timeout)],
        );
        let diagnosis = diagnose_exit(&NimsforestEngine, &mut running).await;
        assert_eq!(diagnosis.reason, reason, "{diagnosis}");
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nimsforest_exit_on_a_missing_node_info_file_is_diagnosed() {
    let fixture = EngineFixture::new();
    let command = fake_command(&fixture, &[]);
    std::fs::remove_file(fixture.path("node-info.json")).unwrap();
    let mut running = ChildGuard::start(&command, &fixture.path("log")).unwrap();
    let fault = diagnose_exit(&NimsforestEngine, &mut running).await;
    assert_eq!(fault.reason, Reason::NimsforestNodeInfo);
    assert!(fault.message.contains("node-info.json"), "{fault}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nimsforest_exit_on_a_monitoring_port_conflict_is_diagnosed() {
    let fixture = EngineFixture::new();
    let _socket = std::net::TcpListener::bind(fixture.address(MONITOR_PORT)).unwrap();
    // The fake waits for its inner server, which has already failed, so shorten the timeout.
    let mut running = start(&fixture, &[("FAKE_NIMSFOREST_REQUEST_TIMEOUT", "500")]);
    let fault = diagnose_exit(&NimsforestEngine, &mut running).await;
    assert_eq!(fault.reason, Reason::EnginePortTaken, "{fault}");
}
