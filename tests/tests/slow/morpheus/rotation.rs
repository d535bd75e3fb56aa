//! Credential rotation in a running forest: no publish fails, and the old credentials are rejected afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_core::cluster_record::rotation::CredentialRotationStage;
use forest_core::cluster_record::{Credentials, SharedClusterRecord};
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, PublishStats, create_stream_with_retry,
};
use forest_tests::process::signal;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::{round_count, sleep_before_fault, wait_until};
use forest_tests::{http, rogue_server};
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

/// The usual acknowledgement timeout of NATS clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalForestCliFixture {
    pub(super) fn with_engine(server: &Path) -> Self {
        let mut cli = Self::new();
        cli.engine = server.to_owned();
        cli
    }

    pub(super) fn record(&self) -> SharedClusterRecord {
        forest_tests::signed::read_record(&self.state.path().join("morpheus/local"), "grove")
    }

    /// Returns the pids of one node's processes.
    pub(super) fn node_pids(&self, node: &str) -> Vec<u32> {
        let dir = format!("/{node}/");
        self.processes().into_iter().filter(|(_, line)| line.contains(&dir)).map(|(pid, _)| pid).collect()
    }

    /// Returns all files of the CLI and the nodes that contain one of the passwords in `credentials`.
    fn files_with(&self, credentials: [&Credentials; 2]) -> Vec<String> {
        files_containing(self.state.path(), &credentials.map(|credentials| credentials.password.expose()))
    }
}

/// Returns the ids of each server's open routes.
fn routes(monitors: &[SocketAddr]) -> BTreeMap<SocketAddr, Vec<u64>> {
    let routes_of = |address: &SocketAddr| {
        let routez = http::get(*address, "/routez").unwrap().json();
        let mut rids: Vec<u64> =
            routez["routes"].as_array().unwrap().iter().map(|route| route["rid"].as_u64().unwrap()).collect();
        rids.sort_unstable();
        (*address, rids)
    };
    monitors.iter().map(routes_of).collect()
}

/// Returns whether the server at `address` (its route port) accepts a route handshake with these credentials.
fn accepts_route(address: SocketAddr, record: &SharedClusterRecord, credentials: &Credentials) -> bool {
    // Retry, because the server's authentication timeout is two seconds and either side may be descheduled for longer.
    wait_until(&format!("{address} accepts or rejects the route"), || try_route(address, record, credentials))
}

/// Attempts one route handshake. Returns `None` if the result is inconclusive.
fn try_route(address: SocketAddr, record: &SharedClusterRecord, credentials: &Credentials) -> Option<bool> {
    let mut stream = rogue_server::connect_to_cluster_port(address, record, REQUEST_TIMEOUT).ok()?;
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
fn accepts_client(address: SocketAddr, credentials: &Credentials) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    wait_until(&format!("{address} accepts or rejects the client"), || {
        let seed = credentials.system_nkey(address.port()).seed;
        let options = async_nats::ConnectOptions::with_nkey(seed.expose().to_owned());
        match runtime.block_on(options.connect(format!("nats://{address}"))) {
            Ok(_) => Some(true),
            Err(err) if err.to_string().contains("authorization violation") => Some(false),
            Err(_) => None,
        }
    })
}

/// Creates one stream with three replicas, and a single-replica stream on each node.
fn create_streams(client: &BlockingJetStreamTestClient) {
    let stream = |name: &'static str, replicas, tag: Option<String>| stream::Config {
        name: name.to_owned(),
        subjects: vec![format!("{name}.>")],
        num_replicas: replicas,
        placement: tag.map(|tag| stream::Placement { tags: vec![tag], ..stream::Placement::default() }),
        ..stream::Config::default()
    };
    client.run(|js| async move {
        create_stream_with_retry(&js, stream("all", 3, None)).await;
        for (n, name) in (1..).zip(["one", "two", "three"]) {
            create_stream_with_retry(&js, stream(name, 1, Some(format!("node:grove-node-{n}")))).await;
        }
    });
}

/// Starts a publisher for each combination of server and stream.
fn start_publishers(clients: &[SocketAddr]) -> Vec<BackgroundPublisher> {
    let subjects = ["all.new", "one.new", "two.new", "three.new"];
    let all = clients.iter().flat_map(|address| subjects.map(|subject| (*address, subject)));
    all.map(|(address, subject)| {
        BackgroundPublisher::start_with_timeout(vec![address], subject, REQUEST_TIMEOUT)
    })
    .collect()
}

/// Asserts that every message was acknowledged at the first attempt.
#[track_caller]
fn assert_no_publish_failed(publishers: Vec<BackgroundPublisher>, label: &str) {
    let published: Vec<_> = publishers.into_iter().map(BackgroundPublisher::stop).collect();
    let sum = |metric: fn(&PublishStats) -> usize| published.iter().map(metric).sum::<usize>();
    let sent = sum(|it| it.sent);
    let lost = sum(|it| it.lost);
    let acknowledged = sum(|it| it.acknowledged.len());
    let gap = published.iter().map(|published| published.longest_gap).max().unwrap();
    println!(
        "{label}: {sent} published, {acknowledged} acknowledged, {lost} acks lost, longest gap {gap:.1?}"
    );
    assert_eq!(sent, acknowledged, "{label}: publishes failed");
    assert!(acknowledged > 10, "{label}: nothing was published");
    assert_eq!(lost, 0, "{label}: acknowledgements were lost");
}

/// Asserts that every server rejects the old credentials and accepts the new ones, and that no file has the old ones.
#[track_caller]
fn assert_only_new_credentials_work(
    cli: &LocalForestCliFixture,
    clients: &[SocketAddr],
    clusters: &[SocketAddr],
    old: &SharedClusterRecord,
) {
    let new = cli.record();
    for address in clients {
        assert!(
            !accepts_client(*address, &old.credentials.sys),
            "{address} accepts the old system account credentials"
        );
        assert!(
            accepts_client(*address, &new.credentials.sys),
            "{address} rejects the new system account credentials"
        );
    }
    for address in clusters {
        assert!(
            !accepts_route(*address, &new, &old.credentials.route),
            "{address} accepts the old route password"
        );
        assert!(
            accepts_route(*address, &new, &new.credentials.route),
            "{address} rejects the new route password"
        );
    }
    // The old route URLs can appear in a config file for a few milliseconds during a reload.
    wait_until("no file contains the old passwords", || {
        cli.files_with([&old.credentials.route, &old.credentials.sys]).is_empty().then_some(())
    });
    for file in cli.files_with([&new.credentials.route, &new.credentials.sys]) {
        // A temporary file may be gone by now.
        let Ok(metadata) = fs::metadata(&file) else { continue };
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{file}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn no_publish_fails_during_credential_rotation() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let clients = cli.addresses("grove", 4222);
    let clusters = cli.addresses("grove", 6222);
    let monitors = cli.addresses("grove", 8222);
    create_streams(&BlockingJetStreamTestClient::connect(&clients));
    let pids = cli.engine_pids();
    let routes_before = routes(&monitors);
    // Rotate twice, because state that the first rotation leaves in the servers must not break the second.
    for n in 1..=2 {
        let old = cli.record();
        let publishers = start_publishers(&clients);
        let result = cli.run_ok(&["rotate-secrets", "grove"]);
        assert_no_publish_failed(publishers, &format!("rotation {n}"));
        assert_matches_schema("change", &result);
        assert_eq!(result["nodes"].as_array().unwrap().len(), 3, "{result:#}");
        assert_eq!(cli.record().rotation_progress().epoch, n);
        assert_only_new_credentials_work(&cli, &clients, &clusters, &old);
    }
    cli.assert_engines_not_restarted(&pids);
    // Only a subset must remain, because the routes to the witness are gone if it has left.
    for (address, rids) in routes(&monitors) {
        assert!(
            rids.len() >= 2 && rids.iter().all(|rid| routes_before[&address].contains(rid)),
            "{address}: {rids:?}, {routes_before:?}"
        );
    }
    // A new node and a restarted server both connect with the new credentials.
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    cli.wait_until_healthy("grove", 4);
    let engine_pid = cli.engine_pids()[1].as_u64().unwrap();
    signal(u32::try_from(engine_pid).unwrap(), Signal::KILL);
    cli.wait_until_healthy("grove", 4);
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn credential_rotation_covers_a_single_node_and_its_quorum_witness() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    cli.wait_until_healthy("grove", 1);
    let clients = cli.addresses("grove", 4222);
    let mut clusters = cli.addresses("grove", 6222);
    clusters.extend(cli.addresses("grove", 6223));
    let old = cli.record();
    BlockingJetStreamTestClient::connect(&clients).run(|js| async move {
        let config = stream::Config {
            name: "all".to_owned(),
            subjects: vec!["all.>".to_owned()],
            ..stream::Config::default()
        };
        create_stream_with_retry(&js, config).await;
    });
    let pids = cli.engine_pids();
    let publisher = BackgroundPublisher::start_with_timeout(clients.clone(), "all.new", REQUEST_TIMEOUT);
    cli.run_ok(&["rotate-secrets", "grove"]);
    assert_no_publish_failed(vec![publisher], "one node");
    cli.assert_engines_not_restarted(&pids);
    cli.wait_until_healthy("grove", 1);
    assert_only_new_credentials_work(&cli, &clients, &clusters, &old);
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn killed_credential_rotation_is_resumed_instead_of_starting_a_new_one() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let clients = cli.addresses("grove", 4222);
    let clusters = cli.addresses("grove", 6222);
    let mut random = rand::rngs::StdRng::seed_from_u64(7);
    for round in 1..=round_count(3, 30) {
        let old = cli.record();
        let mut command = cli.start(&["rotate-secrets", "grove"]);
        sleep_before_fault(Duration::from_millis(random.random_range(20..1000)));
        let _ = command.kill();
        let after_kill = cli.record();
        println!(
            "round {round}: killed at {:?}, in progress: {}",
            after_kill.rotation_progress(),
            after_kill.credentials.is_rotating
        );
        // Do not rerun a rotation that had already finished.
        if after_kill.credentials.is_rotating || after_kill.rotation_progress().epoch < round {
            cli.run_ok(&["rotate-secrets", "grove"]);
        } else {
            cli.run_ok(&["repair", "grove"]);
        }
        let record = cli.record();
        assert_eq!((record.rotation_progress().epoch, record.credentials.is_rotating), (round, false));
        assert_only_new_credentials_work(&cli, &clients, &clusters, &old);
    }
    cli.wait_until_healthy("grove", 3);
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn credential_rotation_names_an_unreachable_node_and_completes_once_it_is_back() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let clients = cli.addresses("grove", 4222);
    let clusters = cli.addresses("grove", 6222);
    let old = cli.record();
    let node = "grove-node-3";
    // If the node is down from the start, nothing is changed.
    cli.node_pids(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    let (code, result) = cli.run(&["rotate-secrets", "grove"]);
    let error = &result["error"];
    assert_eq!((code, &error["reason"]), (Some(1), &"agent_unreachable".into()), "{result:#}");
    assert!(error["message"].as_str().unwrap().contains(node), "{result:#}");
    assert_eq!(cli.record().credentials.route, old.credentials.route);
    assert!(!cli.record().credentials.is_rotating);
    cli.run_ok(&["repair", "grove"]);
    cli.wait_for_members("grove");
    // The node goes down during the rotation.
    let mut command = cli.start(&["rotate-secrets", "grove", "--timeout", "8"]);
    wait_until("the rotation has started", || cli.record().credentials.is_rotating.then_some(()));
    cli.node_pids(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    assert_eq!(command.try_wait(), None);
    let output = command.wait_with_output();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (output.status.code(), &result["error"]["reason"]),
        (Some(4), &"rotation_unfinished".into()),
        "{result:#}"
    );
    assert_matches_schema("change", &result);
    let message = result["error"]["message"].as_str().unwrap();
    assert!(message.contains(node) && message.contains("resume with `morpheus repair grove`"), "{message}");
    let progress = cli.record().rotation_progress();
    assert!(progress.stage < CredentialRotationStage::Done, "{progress:?}");
    cli.run_ok(&["repair", "grove"]);
    cli.wait_for_members("grove");
    assert!(!cli.record().credentials.is_rotating);
    assert_eq!(cli.record().rotation_progress().epoch, 1);
    assert_only_new_credentials_work(&cli, &clients, &clusters, &old);
    cli.run_ok(&["teardown", "grove"]);
}
