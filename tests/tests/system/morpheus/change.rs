//! Shrinks and upgrades local forests while they serve clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_tests::client::{Client, Publisher};
use forest_tests::{http, nats};

use crate::common::incompatible::assert_explains_unsupported;
use crate::common::laptop::{Laptop, names};
use crate::common::schema;
use crate::common::streams::{MESSAGES, compressed, messages};
use crate::common::streams::{none_lost, orders};

#[test]
#[ignore = "needs nats-server and a minute: make test-system"]
fn shrink_loses_no_messages_even_if_it_is_killed_and_rerun() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let clients = laptop.addresses("grove", 4222);
    let client = Client::connect(&clients);
    orders(&client);
    let (code, told) = laptop.run(&["shrink", "grove", "grove-node-9"]);
    assert_eq!((code, &told["error"]["reason"]), (Some(3), &"node_unknown".into()), "{told:#}");
    let (code, told) = laptop.run(&["shrink", "grove", "grove-node-1", "grove-node-2", "grove-node-3"]);
    assert_eq!((code, &told["error"]["reason"]), (Some(1), &"leave_last_node".into()), "{told:#}");
    let publisher = Publisher::start(clients, "orders.new");
    let told = laptop.interrupted(&["shrink", "grove", "grove-node-1"], Duration::from_secs(3));
    assert_eq!(told["nodes"][0]["status"], "removed", "{told:#}");
    laptop.well("grove", 2);
    let published = publisher.stop();
    none_lost(&client, &published.acknowledged);
    // Removing a dead node requires force.
    crate::common::laptop::kill(&laptop, "/grove-node-2/");
    let (code, told) = laptop.run(&["shrink", "grove", "grove-node-2"]);
    assert_eq!((code, &told["error"]["reason"]), (Some(1), &"agent_unreachable".into()), "{told:#}");
    laptop.done(&["grow", "grove", "--repair"]);
    laptop.done(&["shrink", "grove", "grove-node-2"]);
    laptop.well("grove", 1);
    none_lost(&client, &published.acknowledged);
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "needs nats-server and a minute: make test-system"]
fn rolling_upgrade_under_load_has_at_most_one_server_down() {
    let new = &nats::server();
    let old = &nats::oldest_supported();
    let mut laptop = Laptop::new();
    laptop.engine.clone_from(old);
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let before = laptop.versions("grove");
    let clients = laptop.addresses("grove", 4222);
    let client = Client::connect(&clients);
    orders(&client);
    let publisher = Publisher::start(clients, "orders.new");
    let watcher = Watcher::start(laptop.addresses("grove", 8222));
    // With a binary that cannot start, the first node keeps its current server and the others are not touched.
    let told = laptop.upgrades_in_vain("grove-node-1", "5");
    assert_eq!(told["nodes"].as_array().unwrap().len(), 1, "{told:#}");
    laptop.done(&["upgrade", "grove", "--engine", old.to_str().unwrap()]);
    assert_eq!(laptop.versions("grove"), before);

    let told = laptop.done(&["upgrade", "grove", "--engine", new.to_str().unwrap(), "--timeout", "120"]);
    assert_eq!(told["nodes"].as_array().unwrap().len(), 3, "{told:#}");
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    let after = laptop.versions("grove");
    assert!(
        after.iter().all(|version| *version == after[0] && *version != before[0]),
        "{before:?} {after:?}"
    );
    let engines = |laptop: &Laptop| {
        let status = laptop.run(&["status", "grove"]).1;
        let nodes = status["nodes"].as_array().unwrap().clone();
        nodes.iter().map(|node| node["health"]["engine"]["pid"].clone()).collect::<Vec<_>>()
    };
    let pids = engines(&laptop);
    let agent = laptop.state.path().join("another-agent");
    // Append a byte to change the digest.
    let bytes = [std::fs::read(forest_tests::node::agent_binary()).unwrap(), vec![0]].concat();
    let content = agent.with_extension("content");
    std::fs::write(&content, &bytes).unwrap();
    forest_tests::programs::copy(&content, &agent);
    laptop.done(&["upgrade", "grove", "--agent", agent.to_str().unwrap()]);
    assert_eq!(engines(&laptop), pids, "upgrading the agent restarted an engine");
    let runs = |(pid, _): &(u32, String)| {
        std::fs::metadata(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe.len() == bytes.len() as u64)
    };
    assert_eq!(laptop.processes().iter().filter(|process| runs(process)).count(), 3);

    let published = publisher.stop();
    let most = watcher.stop();
    none_lost(&client, &published.acknowledged);
    println!(
        "{before:?} to {after:?}: {} acknowledged, longest gap {:.1?}, at most {most} servers down",
        published.acknowledged.len(),
        published.longest_gap
    );
    assert!(most <= 1, "{most} servers were down at once");
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "needs nats-server and a minute: make test-system"]
fn engine_upgrade_loses_nothing_and_downgrade_is_refused_without_changes() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let mut laptop = Laptop::new();
    laptop.engine.clone_from(&old);
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    let client = Client::connect(&laptop.addresses("grove", 4222));
    orders(&client);
    let told = laptop.done(&["upgrade", "grove", "--engine", new.to_str().unwrap(), "--timeout", "120"]);
    schema::check("action", &told);
    let engines = told["engines"].as_array().unwrap();
    assert!(
        engines.iter().all(|engine| engine["before"] == nats::OLDEST_SUPPORTED_VERSION
            && engine["after"] == nats::NEWEST_VERSION),
        "{told:#}"
    );
    assert_eq!((engines.len(), told["fewer"].as_array().unwrap().len()), (3, 0), "{told:#}");
    client.run(|js| async move { js.delete_stream("orders").await.unwrap() });
    compressed(&client, 3);
    let before = laptop.processes();
    let (code, told) = laptop.run(&["upgrade", "grove", "--engine", old.to_str().unwrap()]);
    assert_eq!((code, &told["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{told:#}");
    let message = told["error"]["message"].as_str().unwrap();
    assert!(
        message.contains(nats::NEWEST_VERSION) && message.contains(nats::OLDEST_SUPPORTED_VERSION),
        "{message}"
    );
    let unsupported = laptop.state.path().join("unsupported-server");
    nats::write_unsupported(&unsupported);
    let (code, told) =
        laptop.run(&["upgrade", "grove", "--engine", unsupported.to_str().unwrap(), "--downgrade"]);
    assert_eq!((code, &told["error"]["reason"]), (Some(1), &"engine_unsupported".into()), "{told:#}");
    assert_explains_unsupported(&told["error"]["message"]);
    assert_eq!(laptop.processes(), before, "a refused upgrade restarted processes");
    assert_eq!(messages(&client), MESSAGES);
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "needs nats-server and a minute: make test-system"]
fn upgrade_changes_nothing_if_the_new_agent_cannot_read_the_state() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "--nodes", "1", "--name", "grove"]);
    let local = laptop.state.path().join("morpheus/local");
    let installed_agent =
        || std::fs::read_link(local.join("forests/grove/grove-node-1/forest-agent")).unwrap();
    let before = installed_agent();
    let incompatible = laptop.state.path().join("incompatible-agent");
    crate::common::incompatible::write_incompatible_agent(&incompatible);

    let (code, result) = laptop.run(&["upgrade", "grove", "--agent", incompatible.to_str().unwrap()]);

    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"state_format".into()), "{result:#}");
    assert_eq!(installed_agent(), before);
    assert!(!std::fs::read_to_string(local.join("registry.json")).unwrap().contains("incompatible-agent"));
    laptop.well("grove", 1);
    laptop.done(&["teardown", "grove"]);
}

/// Records the maximum number of servers that are down at the same time.
struct Watcher {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<usize>,
}

impl Watcher {
    fn start(at: Vec<SocketAddr>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut most = 0;
            while !stopped.load(Ordering::Relaxed) {
                let away = at.iter().filter(|at| http::get(**at, "/varz").is_err()).count();
                most = most.max(away);
                forest_tests::wait::pause();
            }
            most
        });
        Self { stop, thread }
    }

    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
