//! Checks that the fake NimsForest behaves in the way that was measured for the real one.

use rustix::process::Signal;

use super::nimsforest::{stand_in, start};
use super::*;

pub(super) fn registry(place: &Place, ips: &[String]) {
    let nodes: Vec<_> = ips.iter().map(|ip| serde_json::json!({ "ip": ip })).collect();
    let text = serde_json::json!({ "nodes": { "grove": nodes } }).to_string();
    write(&place.path("registry.json"), &text);
}

pub(super) async fn says(running: &mut Running, part: &str) {
    let begun = Instant::now();
    loop {
        // Check liveness before reading the log, so that the last lines before an exit are not missed.
        let runs = running.runs();
        if running.lines().iter().any(|line| line.contains(part)) {
            return;
        }
        assert!(runs, "the process exited without logging `{part}`: {:?}", running.lines());
        assert!(begun.elapsed() < HANG, "no `{part}`: {:?}", running.lines());
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn one_of_two_clustered_fakes_exits_with_a_consumer_conflict() {
    let places = [Place::new(), Place::new()];
    let ips = [places[0].ip.to_string(), places[1].ip.to_string()];
    let mut nodes = Vec::new();
    for (n, place) in places.iter().enumerate() {
        registry(place, &ips);
        let mut command = stand_in(place, &[]);
        let info = format!(r#"{{"forest_id":"grove","node_id":"grove-node-{}"}}"#, n + 1);
        write(&place.path("node-info.json"), &info);
        command.args.clear();
        nodes.push(Running::start(&command, &place.path("log")).unwrap());
    }
    let begun = Instant::now();
    let dead = loop {
        if let Some(n) = nodes.iter_mut().position(|node| !node.runs()) {
            break n;
        }
        assert!(begun.elapsed() < HANG, "both processes are still running: {:?}", nodes[0].lines());
        sleep(Duration::from_millis(20)).await;
    };
    let said = nodes[dead].lines().join("\n");
    // Both start at once. The slower one fails on the decomposer consumer or, if it checked that too early, on the
    // tree's consumer.
    let refusals = ["consumer is already bound", "filtered consumer not unique"];
    assert!(refusals.iter().any(|refusal| said.contains(refusal)), "{said}");
    // The other node may or may not become operational, because quorum can be lost before it finishes starting.
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_runs_alone_without_a_valid_registry_and_exits_on_a_bad_peer_ip() {
    for (registry, outcome) in [
        (None, "peers: none"),
        (Some("{\"nodes\""), "peers: none"),
        (Some(r#"{"nodes":{"grove":[{"ip":"tree"}]}}"#), "❌ Failed to create"),
        (Some(r#"{"nodes":{"grove":[{"ip":"fd00::9/64"}]}}"#), "❌ Failed to create"),
        (Some(r#"{"nodes":{"grove":[{"ip":""}]}}"#), "context deadline exceeded"),
        (Some(r#"{"nodes":{"grove":[{"ip":"::1"}]}}"#), "context deadline exceeded"),
    ] {
        let place = Place::new();
        if let Some(text) = registry {
            write(&place.path("registry.json"), text);
        }
        let mut running = start(&place, &[("STAND_IN_TIMEOUT", "700")]);
        if outcome == "peers: none" {
            says(&mut running, outcome).await;
            continue;
        }
        assert_eq!(running.ended().await.code, Some(1), "{registry:?}");
        assert!(running.lines().iter().any(|line| line.contains(outcome)), "{:?}", running.lines());
    }
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_ignores_sighup_and_keeps_running_in_lame_duck_mode() {
    let place = Place::new();
    let mut running = start(&place, &[]);
    says(&mut running, "fully operational").await;
    running.signal(Signal::HUP);
    running.signal(Signal::USR2);
    says(&mut running, "lame duck").await;
    assert!(running.runs());
    running.signal(Signal::INT);
    assert_eq!(running.ended().await.code, Some(0));
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn killing_the_fake_stops_its_inner_server() {
    let place = Place::new();
    let mut running = start(&place, &[]);
    says(&mut running, "fully operational").await;
    running.signal(Signal::KILL);
    assert_eq!(running.ended().await.signal, Some(9));
    until(&mut probe(), &place.target(None), |seen| seen.varz.is_err()).await;
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn fake_can_be_configured_to_ignore_sigterm_or_flood_its_log() {
    let place = Place::new();
    let mut running = start(&place, &[("STAND_IN_FAULT", "ignore_term")]);
    says(&mut running, "fully operational").await;
    running.signal(Signal::TERM);
    until(&mut probe(), &place.target(None), |seen| seen.round_trip.is_ok()).await;
    assert!(running.runs());

    let place = Place::new();
    let running = start(&place, &[("STAND_IN_FAULT", "flood")]);
    let begun = Instant::now();
    let log = place.path("log");
    while std::fs::metadata(&log).map_or(0, |log| log.len()) < 100_000_000 {
        assert!(begun.elapsed() < HANG, "the log flood stopped early");
        sleep(Duration::from_millis(20)).await;
    }
    drop(running);
}
