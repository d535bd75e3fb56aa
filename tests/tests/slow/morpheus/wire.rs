//! Route TLS: captured traffic between servers reveals nothing, and the CA can be rotated.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_core::authority::Authority;
use forest_core::secret::Secret;
use forest_core::secrets::Record;
use forest_tests::capture::Capture;
use forest_tests::client::{Client, Publisher, existing, make, put};
use forest_tests::process::signal;
use forest_tests::wait::{random_moment, rounds, until};
use forest_tests::{nats, route};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::laptop::Laptop;

const PATIENCE: Duration = Duration::from_secs(5);

/// Creates a single-replica stream on each of nodes 2 and 3.
fn streams(laptop: &Laptop) {
    Client::connect(&laptop.addresses("grove", 4222)).run(|js| async move {
        for node in [2, 3] {
            let config = stream::Config {
                name: format!("on{node}"),
                subjects: vec![format!("on{node}.>")],
                placement: Some(stream::Placement {
                    tags: vec![format!("node:grove-node-{node}")],
                    ..stream::Placement::default()
                }),
                ..stream::Config::default()
            };
            make(&js, config).await;
        }
    });
}

/// Publishes random strings through node 1 to the streams on the other nodes, and returns the strings.
fn canaries(laptop: &Laptop) -> Vec<String> {
    let client = Client::connect(&laptop.addresses("grove", 4222)[..1]);
    let canaries: Vec<String> = (0..20).map(|_| Secret::generate().expose().to_owned()).collect();
    let sent = canaries.clone();
    client.run(|js| async move {
        for (canary, node) in sent.iter().flat_map(|canary| [(canary, 2), (canary, 3)]) {
            put(&js, &format!("on{node}.x"), canary).await;
        }
    });
    canaries
}

/// Returns the message count of the streams on nodes 2 and 3.
fn stored(laptop: &Laptop) -> Vec<u64> {
    Client::connect(&laptop.addresses("grove", 4222)).run(|js| async move {
        let mut stored = Vec::new();
        for name in ["on2", "on3"] {
            stored.push(existing(&js, name).await.cached_info().state.messages);
        }
        stored
    })
}

/// Publishes a random string on node 1 to subscribers on the other nodes, and returns it. Returns `None` if a server
/// does not accept the connection.
fn whisper(laptop: &Laptop) -> Option<String> {
    let at = laptop.addresses("grove", 4222);
    let join = |at: &SocketAddr, word: &str| {
        let mut stream = TcpStream::connect(at).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        stream.write_all(format!("CONNECT {{\"verbose\":false}}\r\n{word}PING\r\n").as_bytes()).ok()?;
        let mut lines = BufReader::new(stream.try_clone().ok()?).lines().map_while(Result::ok);
        lines.any(|line| line == "PONG").then_some(stream)
    };
    let listening: Option<Vec<_>> = at[1..].iter().map(|at| join(at, "SUB aside 1\r\n")).collect();
    let canary = Secret::generate().expose().to_owned();
    let said = join(&at[0], &format!("PUB aside {}\r\n{canary}\r\n", canary.len()));
    listening.and(said).map(|_| canary)
}

fn passwords(record: &Record) -> [String; 2] {
    [&record.route, &record.sys].map(|credentials| credentials.password.expose().to_owned())
}

/// Backdates the node's certificate and waits until the agent has renewed it.
fn renew(laptop: &Laptop, node: &str) {
    let nodes = laptop.state.path().join("morpheus/local/forests/grove");
    let file = nodes.join(node).join("state/certificate.json");
    let read = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();
    // Kill the node first, because a running agent would restore the file from memory.
    laptop.of_node(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    until("the node's processes have exited", || laptop.of_node(node).is_empty().then_some(()));
    let mut held = read();
    held["since"] = "2020-01-01T00:00:00Z".into();
    fs::write(&file, held.to_string()).unwrap();
    laptop.done(&["grow", "grove", "--repair"]);
    until("the node has a new certificate", || (read()["certificate"] != held["certificate"]).then_some(()));
}

#[test]
#[ignore = "slow: make test-full"]
fn route_traffic_contains_no_plaintext_messages_or_passwords() {
    // The forest starts on the older version so that the capture includes an upgrade.
    let laptop = Laptop::of(&nats::oldest_supported());
    let at = |name: &str| laptop.state.path().join(name);
    let (routes, clients) =
        (Capture::start(&at("routes"), &[6222, 6223]), Capture::start(&at("clients"), &[4222]));
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let mut secrets = passwords(&laptop.record()).to_vec();
    streams(&laptop);
    let first = canaries(&laptop);
    renew(&laptop, "grove-node-2");
    laptop.members("grove");
    laptop.done(&["rotate-secrets", "grove"]);
    secrets.extend(passwords(&laptop.record()));
    laptop.done(&["grow", "grove", "--nodes", "1"]);
    laptop.well("grove", 4);
    let mut texts = [secrets, first.clone(), canaries(&laptop)].concat();
    // During an upgrade, the servers run two different versions.
    let newest = nats::server();
    let mut upgrade = laptop.start(&["upgrade", "grove", "--engine", newest.to_str().unwrap()]);
    while upgrade.has_ended().is_none() {
        texts.extend(whisper(&laptop));
    }
    assert!(upgrade.ended().status.success());
    laptop.done(&["teardown", "grove"]);
    assert_eq!(routes.finds(&texts), [""; 0]);
    // Local client traffic is unencrypted, which proves that the capture can find the strings.
    assert!(!clients.finds(&first).is_empty());
}

#[test]
#[ignore = "slow: make test-full"]
fn ca_rotation_resumes_after_being_killed_at_any_moment() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    streams(&laptop);
    let mut acknowledged = 0;
    for round in 1..=rounds(3, 30) {
        let publisher = Publisher::patient(laptop.addresses("grove", 4222), "on2.new", PATIENCE);
        let mut command = laptop.start(&["rotate-secrets", "grove", "--ca"]);
        random_moment(Duration::from_secs(4));
        let _ = command.kill();
        println!("round {round}: killed at {:?}", laptop.record().progress());
        laptop.done(&["rotate-secrets", "grove", "--ca"]);
        let published = publisher.stop();
        acknowledged += u64::try_from(published.acknowledged.len()).unwrap();
        assert!(stored(&laptop)[0] >= acknowledged, "round {round}: fewer than the {acknowledged} acknowledged messages are stored");
        assert_eq!(encrypts(&laptop), [true; 3], "round {round}");
    }
    laptop.done(&["teardown", "grove"]);
}

fn encrypts(laptop: &Laptop) -> Vec<bool> {
    let (_, status) = laptop.run(&["status", "grove"]);
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["health"]["encrypts"].as_bool().unwrap()).collect()
}

/// Returns whether the server at `address` (its route port) accepts a certificate signed by `ca`.
fn takes(at: SocketAddr, record: &Record, authority: Authority) -> bool {
    let record = Record { authority: Some(authority), ..record.clone() };
    let mut stream = route::dial(at, &record, PATIENCE).unwrap();
    stream.write_all(b"PING\r\n").is_ok() && stream.read(&mut [0; 64]).is_ok_and(|read| read > 0)
}

#[test]
#[ignore = "slow: make test-full"]
fn ca_rotation_replaces_the_ca_without_restarting_servers() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    streams(&laptop);
    let (old, pids) = (laptop.record(), laptop.engines());
    // An interrupted rotation without `--ca` is completed first.
    let mut command = laptop.start(&["rotate-secrets", "grove"]);
    until("the rotation has started", || laptop.record().is_rotating.then_some(()));
    let _ = command.kill();
    laptop.done(&["rotate-secrets", "grove", "--ca"]);
    laptop.went_on(&pids);
    let new = laptop.record();
    let (before, now) = (old.authority.unwrap(), new.authority.clone().unwrap());
    for at in laptop.addresses("grove", 6222) {
        until(&format!("{at} accepts the new CA"), || takes(at, &new, now.clone()).then_some(()));
        let stolen = Authority { key: before.key.clone(), ..now.clone() };
        assert!(!takes(at, &new, stolen), "{at} accepts a certificate signed by the old CA");
    }
    laptop.done(&["teardown", "grove"]);
}
