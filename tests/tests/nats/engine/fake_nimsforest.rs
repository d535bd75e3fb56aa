//! Checks that the fake NimsForest behaves in the way that was measured for the real one.

use forest_basics::wait::Poller;
use rustix::process::Signal;

use super::nimsforest::{fake_command, start};
use super::*;

pub(super) fn write_registry(fixture: &EngineFixture, ips: &[String]) {
    let nodes: Vec<_> = ips.iter().map(|ip| serde_json::json!({ "ip": ip })).collect();
    let text = serde_json::json!({ "nodes": { "grove": nodes } }).to_string();
    write(&fixture.path("registry.json"), &text);
}

pub(super) async fn wait_for_log_line(running: &mut ChildGuard, part: &str) {
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(5));
    loop {
        // Check liveness before reading the log, so that the last lines before an exit are not missed.
        let is_running = running.is_running();
        if running.log_lines().iter().any(|line| line.contains(part)) {
            return;
        }
        assert!(is_running, "the process exited without logging `{part}`: {:?}", running.log_lines());
        assert!(poller.pause().await, "timed out waiting for `{part}`: {:?}", running.log_lines());
    }
}

/// Starts two clustered fakes at once, and returns the log of the first one that exits.
async fn log_of_first_exit_in_a_pair() -> String {
    let fixtures = [EngineFixture::new(), EngineFixture::new()];
    let ips = [fixtures[0].ip.to_string(), fixtures[1].ip.to_string()];
    let mut nodes = Vec::new();
    for (n, fixture) in fixtures.iter().enumerate() {
        write_registry(fixture, &ips);
        let mut command = fake_command(fixture, &[]);
        let info = format!(r#"{{"forest_id":"grove","node_id":"grove-node-{}"}}"#, n + 1);
        write(&fixture.path("node-info.json"), &info);
        command.args.clear();
        nodes.push(ChildGuard::start(&command, &fixture.path("log")).unwrap());
    }
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(20));
    let dead = loop {
        if let Some(n) = nodes.iter_mut().position(|node| !node.is_running()) {
            break n;
        }
        assert!(poller.pause().await, "both processes are still running: {:?}", nodes[0].log_lines());
    };
    nodes[dead].log_lines().join("\n")
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn one_of_two_clustered_fake_nimsforests_exits_with_a_jetstream_consumer_conflict() {
    // Both start at once. The slower one fails on the decomposer consumer or, if it checked that too early, on the
    // tree's consumer.
    let conflict_errors = ["consumer is already bound", "filtered consumer not unique"];
    // Like the real program, the fake repeats no request. It can therefore exit before the conflict, while the cluster
    // is still electing a leader or the other fake is creating the same stream.
    let mut other_errors = Vec::new();
    for _ in 0..8 {
        let log = log_of_first_exit_in_a_pair().await;
        if conflict_errors.iter().any(|error| log.contains(error)) {
            return;
        }
        other_errors.extend(log.lines().filter(|line| line.contains("Failed to")).map(str::to_owned));
    }
    panic!("no attempt ended in a consumer conflict: {other_errors:#?}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_nimsforest_runs_without_peers_if_the_registry_is_invalid_and_exits_on_a_bad_peer_ip() {
    for (registry, outcome) in [
        (None, "peers: none"),
        (Some("{\"nodes\""), "peers: none"),
        (Some(r#"{"nodes":{"grove":[{"ip":"tree"}]}}"#), "❌ Failed to create"),
        (Some(r#"{"nodes":{"grove":[{"ip":"fd00::9/64"}]}}"#), "❌ Failed to create"),
        (Some(r#"{"nodes":{"grove":[{"ip":""}]}}"#), "context deadline exceeded"),
        (Some(r#"{"nodes":{"grove":[{"ip":"::1"}]}}"#), "context deadline exceeded"),
    ] {
        let fixture = EngineFixture::new();
        if let Some(text) = registry {
            write(&fixture.path("registry.json"), text);
        }
        let mut running = start(&fixture, &[("FAKE_NIMSFOREST_REQUEST_TIMEOUT", "350")]);
        if outcome == "peers: none" {
            wait_for_log_line(&mut running, outcome).await;
            continue;
        }
        assert_eq!(running.wait_for_exit().await.code, Some(1), "{registry:?}");
        assert!(running.log_lines().iter().any(|line| line.contains(outcome)), "{:?}", running.log_lines());
    }
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn fake_nimsforest_ignores_sighup_and_keeps_running_in_lame_duck_mode() {
    let fixture = EngineFixture::new();
    let mut running = start(&fixture, &[]);
    wait_for_log_line(&mut running, "fully operational").await;
    running.signal(Signal::HUP);
    running.signal(Signal::USR2);
    wait_for_log_line(&mut running, "lame duck").await;
    assert!(running.is_running());
    running.signal(Signal::INT);
    assert_eq!(running.wait_for_exit().await.code, Some(0));
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn killing_the_fake_nimsforest_also_stops_its_child_nats_server() {
    let fixture = EngineFixture::new();
    let mut running = start(&fixture, &[]);
    wait_for_log_line(&mut running, "fully operational").await;
    running.signal(Signal::KILL);
    assert_eq!(running.wait_for_exit().await.signal, Some(9));
    probe_until(&mut probe(), &fixture.target(None), |observed| observed.varz.is_err()).await;
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn fake_nimsforest_can_be_configured_to_ignore_sigterm_or_flood_its_log() {
    let fixture = EngineFixture::new();
    let mut running = start(&fixture, &[("FAKE_NIMSFOREST_FAULT", "ignore_term")]);
    wait_for_log_line(&mut running, "fully operational").await;
    running.signal(Signal::TERM);
    probe_until(&mut probe(), &fixture.target(None), |observed| observed.round_trip.is_ok()).await;
    assert!(running.is_running());

    let fixture = EngineFixture::new();
    let running = start(&fixture, &[("FAKE_NIMSFOREST_FAULT", "flood")]);
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(20));
    let log = fixture.path("log");
    while std::fs::metadata(&log).map_or(0, |log| log.len()) < 100_000_000 {
        assert!(poller.pause().await, "the log flood stopped early");
    }
    drop(running);
}
