//! Faults in a running forest: nodes that are down, rebuilt or killed, and a share that is missing or hung.

use std::fs;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::hangfs::HangFs;
use forest_tests::node::{Node, node};
use forest_tests::stored::numbers;
use forest_tests::wait::{until, until_value};
use forest_tests::{nats, process};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cluster::{Forest, until_went_on};

#[test]
#[ignore = "slow: make test-full"]
fn registry_change_is_applied_before_the_next_poll() {
    // The poll interval is much longer than the test's timeout.
    let mut node = node("grove-node-1", &nats::server()).poll_interval("10m").start();
    node.until_pass();
    let text = fs::read_to_string(&node.registry).unwrap();
    let mut registry: Value = serde_json::from_str(&text).unwrap();
    let peer = serde_json::json!({"id": "grove-node-2", "ip": "127.0.0.9", "forest_id": "grove"});
    registry["nodes"]["grove"].as_array_mut().unwrap().push(peer);
    let new = node.registry.with_extension("new");
    fs::write(&new, registry.to_string()).unwrap();
    fs::rename(&new, &node.registry).unwrap();
    until("the engine's config has a route to the new peer", || {
        let config = fs::read_to_string(node.path("run/nats-server.conf")).unwrap();
        config.contains("@127.0.0.9:6222").then_some(())
    });
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-full"]
fn restart_request_is_handled_before_the_next_poll() {
    let mut node = node("grove-node-1", &nats::server()).poll_interval("10m").start();
    node.until_pass();
    let before = node.engine_pid();
    let restarted = node.run(&["restart", "--wait", "300s"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(node.engine_pid(), before);
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-full"]
fn joining_nodes_wait_for_a_stopped_founder() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.plant();
    forest.plant();
    for node in &forest.nodes[1..] {
        let check = node.until_reason("engine:process", "waits_for_founder");
        assert!(check["output"].as_str().unwrap().contains("grove-node-1"), "{check:#}");
    }
    forest.nodes[0].start();
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn founder_rebuilt_without_data_rejoins_its_forest() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 3);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    for dir in ["state", "run", "jetstream"] {
        fs::remove_dir_all(forest.nodes[0].path(dir)).unwrap();
    }
    forest.nodes[0].start();
    forest.until_well();
    forest.nodes[1..].iter().for_each(until_went_on);
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn forest_restarts_while_the_share_is_unavailable() {
    let server = nats::server();
    for count in [1, 3] {
        let mut forest = Forest::grown(&server, count);
        // A node with an outdated cached record would expect a witness that has since been removed.
        until("every node has cached the current cluster record", || {
            let shared = fs::read(forest.share.path().join("share/secrets/grove.json")).ok()?;
            let keeps =
                |node: &Node| fs::read(node.path("state/secrets.json")).is_ok_and(|kept| kept == shared);
            forest.nodes.iter().all(keeps).then_some(())
        });
        forest.stop();
        let (share, aside) = (forest.share.path().join("share"), forest.share.path().join("aside"));
        // Replace the share with a regular file, so that nothing can be created at its path. The swap is atomic, so the
        // path is never free.
        fs::write(&aside, "").unwrap();
        let swap = || renameat_with(CWD, &share, CWD, &aside, RenameFlags::EXCHANGE).unwrap();
        swap();
        forest.nodes.iter_mut().for_each(Node::start);
        for node in &forest.nodes {
            let size = if count < 3 { count + 1 } else { count };
            let is_back = |check: &Value| check["observedValue"] == size && check["status"] == "pass";
            until_value(
                &format!("{} has a meta leader again", node.id),
                || node.check("nats:jetstream"),
                is_back,
            );
            assert_ne!(node.check("registry:entry")["status"], "pass");
        }
        swap();
        forest.until_well();
        forest.stop();
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn hung_share_is_shown_on_the_web_page_and_does_not_block_publishing() {
    let mut forest = Forest::new(&nats::server());
    let (backing, at) = (forest.share.path().join("disk"), forest.share.path().join("share"));
    for dir in [&backing, &at] {
        fs::create_dir(dir).unwrap();
    }
    let share = HangFs::mount(&backing, &at).unwrap();
    for _ in 0..3 {
        forest.plant();
    }
    forest.until_well();
    Client::connect(&forest.clients()).run(|js| async move {
        let (name, subjects) = ("ORDERS".to_owned(), vec!["orders".to_owned()]);
        make(&js, stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() }).await;
    });
    let publisher = Publisher::start(forest.clients(), "orders");
    share.hang();
    for node in &forest.nodes {
        node.until_reason("registry:entry", "registry_hung");
    }
    let before = publisher.count();
    until("messages are acknowledged", || (publisher.count() > before + 50).then_some(()));
    let page = until("the web page shows the hung share and the stream", || {
        let page = forest.nodes[0].get("/")?.body;
        (page.matches("registry_hung").count() >= 3 && page.contains(">ORDERS<")).then_some(page)
    });
    // `make pictures` renders this file in a browser.
    if let Some(file) = std::env::var_os("FOREST_PAGE") {
        fs::write(file, page).unwrap();
    }
    share.resume();
    let acknowledged = publisher.stop().acknowledged;
    let kept = Client::connect(&forest.clients()).run(|js| async move { numbers(&js, "ORDERS").await });
    assert!(acknowledged.iter().all(|number| kept.contains(number)), "an acknowledged message was lost");
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn forest_endpoint_reports_all_nodes_and_lists_the_unreachable_ones() {
    let mut forest = Forest::grown(&nats::server(), 3);
    for node in &forest.nodes {
        // Retry, because a node that takes more than a second to respond is reported as unreachable.
        let told = until_value(
            "/forest reports all nodes as reachable and healthy",
            || node.get("/forest").unwrap().json(),
            |told| told["silent"] == serde_json::json!([]) && told["status"] == "pass",
        );
        let ids: Vec<_> = told["nodes"].as_array().unwrap().iter().map(|node| &node["node_id"]).collect();
        assert_eq!(ids, ["grove-node-1", "grove-node-2", "grove-node-3"]);
        assert!(told["nodes"].as_array().unwrap().iter().all(|node| node["health"]["status"] == "pass"));
    }
    // Kill an agent together with its engine.
    let lost = &mut forest.nodes[1];
    lost.signal(Signal::KILL);
    assert_eq!(lost.ended(), None);
    lost.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
    // The endpoint may return a cached result at first.
    until_value(
        "/forest lists the killed node as unreachable",
        || forest.nodes[2].get("/forest").unwrap().json(),
        |told| told["silent"] == serde_json::json!(["grove-node-2"]) && told["status"] == "warn",
    );
    until_value(
        "the nats:jetstream check reports the killed node as not current",
        || forest.nodes[0].check("nats:jetstream"),
        |check| {
            let output = check["output"].as_str().unwrap_or_default();
            check["reason"] == "member_not_current" && output.contains("grove-node-2")
        },
    );
    forest.nodes[1].start();
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn stale_witness_is_peer_removed_when_no_server_remembers_its_name() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 3);
    // Add a witness to the meta group, then kill it along with every server that knew its name. It needs an unused
    // name, because a peer-removed name cannot rejoin.
    let founder = forest.record()["founder"].as_str().unwrap().to_owned();
    let other = forest.nodes.iter().find(|node| node.id != founder).unwrap();
    let mut ghost = forest.start_server(&format!("w-{}-1", other.id));
    for node in &forest.nodes {
        until_value("the stale witness is in the meta group", || node.check("nats:jetstream"), |check| check["observedValue"] == 4);
    }
    let engines = forest.engine_pids();
    for pid in &engines {
        process::signal(*pid, Signal::KILL);
    }
    ghost.kill().unwrap();
    ghost.wait().unwrap();
    forest.until_restarted(&engines.into_iter().enumerate().collect::<Vec<_>>());
    forest.until_well();
    forest.stop();
}
