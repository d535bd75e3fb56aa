//! Credential rotation in a running forest: no publish fails, and the old credentials are rejected afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_core::registry::Document as _;
use forest_core::secrets::rotation::Stage;
use forest_core::secrets::{Credentials, Record, Secrets};
use forest_tests::client::{Client, Published, Publisher, make};
use forest_tests::process::signal;
use forest_tests::traces::files_with;
use forest_tests::wait::{moment, rounds, until};
use forest_tests::{http, route};
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::laptop::Laptop;
use crate::common::schema::check;

/// The usual acknowledgement timeout of NATS clients.
const PATIENCE: Duration = Duration::from_secs(5);

impl Laptop {
    pub(super) fn of(server: &Path) -> Self {
        let mut laptop = Self::new();
        laptop.engine = server.to_owned();
        laptop
    }

    pub(super) fn record(&self) -> Record {
        let file = self.state.path().join("morpheus/local/secrets/grove.json");
        Secrets::parse(&fs::read(file).unwrap()).unwrap().record().unwrap().clone()
    }

    /// Returns the pids of one node's processes.
    pub(super) fn of_node(&self, node: &str) -> Vec<u32> {
        let dir = format!("/{node}/");
        self.processes().into_iter().filter(|(_, line)| line.contains(&dir)).map(|(pid, _)| pid).collect()
    }

    /// Returns all files of the CLI and the nodes that contain one of these passwords.
    fn files_with(&self, credentials: [&Credentials; 2]) -> Vec<String> {
        files_with(self.state.path(), &credentials.map(|credentials| credentials.password.expose()))
    }
}

/// Returns the ids of each server's open routes.
fn routes(monitors: &[SocketAddr]) -> BTreeMap<SocketAddr, Vec<u64>> {
    let of = |at: &SocketAddr| {
        let routez = http::get(*at, "/routez").unwrap().json();
        let mut rids: Vec<u64> =
            routez["routes"].as_array().unwrap().iter().map(|route| route["rid"].as_u64().unwrap()).collect();
        rids.sort_unstable();
        (*at, rids)
    };
    monitors.iter().map(of).collect()
}

/// Returns whether the server at `address` (its route port) accepts a route handshake with these credentials.
fn takes_route(at: SocketAddr, record: &Record, credentials: &Credentials) -> bool {
    // Retry, because the server's authentication timeout is two seconds and either side may be descheduled for longer.
    until(&format!("{at} accepts or rejects the route"), || answer_to_route(at, record, credentials))
}

/// Attempts one route handshake. Returns `None` if the result is inconclusive.
fn answer_to_route(at: SocketAddr, record: &Record, credentials: &Credentials) -> Option<bool> {
    let mut stream = route::dial(at, record, PATIENCE).ok()?;
    let Credentials { user, password } = credentials;
    let connect = json!({"verbose": false, "pedantic": false, "name": "probe", "cluster": "grove", "user": user, "pass": password.expose()});
    stream.write_all(format!("CONNECT {connect}\r\nPING\r\n").as_bytes()).ok()?;
    for line in BufReader::new(stream).lines() {
        match line.ok()? {
            line if line.starts_with("PONG") => return Some(true),
            line if line.to_lowercase().contains("authorization violation") => return Some(false),
            line if line.starts_with("INFO") || line.starts_with("PING") => {}
            _ => return None,
        }
    }
    None
}

/// Returns whether the server accepts a client with these credentials.
fn takes_client(at: SocketAddr, credentials: &Credentials) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    until(&format!("{at} accepts or rejects the client"), || {
        let Credentials { user, password } = credentials.clone();
        let options = async_nats::ConnectOptions::with_user_and_password(user, password.expose().to_owned());
        match runtime.block_on(options.connect(format!("nats://{at}"))) {
            Ok(_) => Some(true),
            Err(err) if err.to_string().contains("authorization violation") => Some(false),
            Err(_) => None,
        }
    })
}

/// Creates one stream with three replicas, and a single-replica stream on each node.
fn streams(client: &Client) {
    let stream = |name: &'static str, replicas, tag: Option<String>| stream::Config {
        name: name.to_owned(),
        subjects: vec![format!("{name}.>")],
        num_replicas: replicas,
        placement: tag.map(|tag| stream::Placement { tags: vec![tag], ..stream::Placement::default() }),
        ..stream::Config::default()
    };
    client.run(|js| async move {
        make(&js, stream("all", 3, None)).await;
        for (n, name) in (1..).zip(["one", "two", "three"]) {
            make(&js, stream(name, 1, Some(format!("node:grove-node-{n}")))).await;
        }
    });
}

/// Starts a publisher for each combination of server and stream.
fn publishers(clients: &[SocketAddr]) -> Vec<Publisher> {
    let subjects = ["all.new", "one.new", "two.new", "three.new"];
    let all = clients.iter().flat_map(|at| subjects.map(|subject| (*at, subject)));
    all.map(|(at, subject)| Publisher::patient(vec![at], subject, PATIENCE)).collect()
}

/// Asserts that every message was acknowledged at the first attempt.
#[track_caller]
fn none_failed(publishers: Vec<Publisher>, what: &str) {
    let published: Vec<_> = publishers.into_iter().map(Publisher::stop).collect();
    let sum = |of: fn(&Published) -> usize| published.iter().map(of).sum::<usize>();
    let (sent, lost) = (sum(|it| it.sent), sum(|it| it.lost));
    let acknowledged = sum(|it| it.acknowledged.len());
    let gap = published.iter().map(|published| published.longest_gap).max().unwrap();
    println!(
        "{what}: {sent} published, {acknowledged} acknowledged, {lost} acks lost, longest gap {gap:.1?}"
    );
    assert_eq!(sent, acknowledged, "{what}: publishes failed");
    assert!(acknowledged > 10, "{what}: nothing was published");
    assert_eq!(lost, 0, "{what}: acknowledgements were lost");
}

/// Asserts that every server rejects the old credentials and accepts the new ones, and that no file has the old ones.
#[track_caller]
fn only_new_ones_hold(laptop: &Laptop, clients: &[SocketAddr], clusters: &[SocketAddr], old: &Record) {
    let new = laptop.record();
    for at in clients {
        assert!(!takes_client(*at, &old.sys), "{at} accepts the old system account credentials");
        assert!(takes_client(*at, &new.sys), "{at} rejects the new system account credentials");
    }
    for at in clusters {
        assert!(!takes_route(*at, &new, &old.route), "{at} accepts the old route password");
        assert!(takes_route(*at, &new, &new.route), "{at} rejects the new route password");
    }
    // The old route URLs can appear in a config file for a few milliseconds during a reload.
    until("no file contains the old passwords", || laptop.files_with([&old.route, &old.sys]).is_empty().then_some(()));
    for file in laptop.files_with([&new.route, &new.sys]) {
        // A temporary file may be gone by now.
        let Ok(found) = fs::metadata(&file) else { continue };
        assert_eq!(found.permissions().mode() & 0o077, 0, "{file}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn no_publish_fails_during_credential_rotation() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let (clients, clusters, monitors) =
        (laptop.addresses("grove", 4222), laptop.addresses("grove", 6222), laptop.addresses("grove", 8222));
    streams(&Client::connect(&clients));
    let (pids, stood) = (laptop.engines(), routes(&monitors));
    // Rotate twice, because state that the first rotation leaves in the servers must not break the second.
    for n in 1..=2 {
        let old = laptop.record();
        let publishers = publishers(&clients);
        let told = laptop.done(&["rotate-secrets", "grove"]);
        none_failed(publishers, &format!("rotation {n}"));
        check("action", &told);
        assert_eq!(told["nodes"].as_array().unwrap().len(), 3, "{told:#}");
        assert_eq!(laptop.record().progress().epoch, n);
        only_new_ones_hold(&laptop, &clients, &clusters, &old);
    }
    laptop.went_on(&pids);
    // Only a subset must remain, because the routes to the witness are gone if it has left.
    for (at, rids) in routes(&monitors) {
        assert!(
            rids.len() >= 2 && rids.iter().all(|rid| stood[&at].contains(rid)),
            "{at}: {rids:?}, {stood:?}"
        );
    }
    // A new node and a restarted server both connect with the new credentials.
    laptop.done(&["grow", "grove", "--nodes", "1"]);
    laptop.well("grove", 4);
    let restarts = laptop.engines()[1].as_u64().unwrap();
    signal(u32::try_from(restarts).unwrap(), Signal::KILL);
    laptop.well("grove", 4);
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn rotation_covers_a_single_node_and_its_witness() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    laptop.well("grove", 1);
    let (clients, mut clusters) = (laptop.addresses("grove", 4222), laptop.addresses("grove", 6222));
    clusters.extend(laptop.addresses("grove", 6223));
    let old = laptop.record();
    Client::connect(&clients).run(|js| async move {
        let config = stream::Config {
            name: "all".to_owned(),
            subjects: vec!["all.>".to_owned()],
            ..stream::Config::default()
        };
        make(&js, config).await;
    });
    let pids = laptop.engines();
    let publisher = Publisher::patient(clients.clone(), "all.new", PATIENCE);
    laptop.done(&["rotate-secrets", "grove"]);
    none_failed(vec![publisher], "one node");
    laptop.went_on(&pids);
    laptop.well("grove", 1);
    only_new_ones_hold(&laptop, &clients, &clusters, &old);
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn killed_rotation_is_resumed_instead_of_starting_a_new_one() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let (clients, clusters) = (laptop.addresses("grove", 4222), laptop.addresses("grove", 6222));
    let mut moments = rand::rngs::StdRng::seed_from_u64(7);
    for round in 1..=rounds(3, 30) {
        let old = laptop.record();
        let mut command = laptop.start(&["rotate-secrets", "grove"]);
        moment(Duration::from_millis(moments.random_range(20..1000)));
        let _ = command.kill();
        let left = laptop.record();
        println!("round {round}: killed at {:?}, in progress: {}", left.progress(), left.is_rotating);
        // Do not rerun a rotation that had already finished.
        if left.is_rotating || left.progress().epoch < round {
            laptop.done(&["rotate-secrets", "grove"]);
        }
        let record = laptop.record();
        assert_eq!((record.progress().epoch, record.is_rotating), (round, false));
        only_new_ones_hold(&laptop, &clients, &clusters, &old);
    }
    laptop.well("grove", 3);
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn rotation_names_an_unreachable_node_and_completes_once_it_is_back() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let (clients, clusters) = (laptop.addresses("grove", 4222), laptop.addresses("grove", 6222));
    let old = laptop.record();
    let node = "grove-node-3";
    // If the node is down from the start, nothing is changed.
    laptop.of_node(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    let (code, told) = laptop.run(&["rotate-secrets", "grove"]);
    let error = &told["error"];
    assert_eq!((code, &error["reason"]), (Some(1), &"agent_unreachable".into()), "{told:#}");
    assert!(error["message"].as_str().unwrap().contains(node), "{told:#}");
    assert_eq!(laptop.record().route, old.route);
    assert!(!laptop.record().is_rotating);
    laptop.done(&["grow", "grove", "--repair"]);
    laptop.members("grove");
    // The node goes down during the rotation.
    let mut command = laptop.start(&["rotate-secrets", "grove", "--timeout", "8"]);
    until("the rotation has started", || laptop.record().is_rotating.then_some(()));
    laptop.of_node(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    assert_eq!(command.has_ended(), None);
    let output = command.ended();
    let told: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (output.status.code(), &told["error"]["reason"]),
        (Some(4), &"rotation_unfinished".into()),
        "{told:#}"
    );
    check("action", &told);
    let message = told["error"]["message"].as_str().unwrap();
    assert!(
        message.contains(node) && message.contains("run morpheus rotate-secrets grove again"),
        "{message}"
    );
    let waits = laptop.record().progress();
    assert!(waits.stage < Stage::Done, "{waits:?}");
    laptop.done(&["grow", "grove", "--repair"]);
    laptop.members("grove");
    assert_eq!(laptop.record().progress(), waits);
    laptop.done(&["rotate-secrets", "grove"]);
    assert_eq!(laptop.record().progress().epoch, 1);
    only_new_ones_hold(&laptop, &clients, &clusters, &old);
    laptop.done(&["teardown", "grove"]);
}
