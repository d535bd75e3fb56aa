//! The steps that cause a fault, which the forest must report. Some then follow the remedy that
//! `doctor` names. Once the product prevents or repairs a fault, its step expects a healthy forest instead.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::pull;
use forest_core::keys::OperatorKey;
use forest_tests::application_probe::{REPLICATED_STREAM, RETAINED_STREAM, SINGLE_STREAM};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use forest_tests::wait::{sleep_before_fault, wait_for_value};
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::json;

use super::agreement::{Expectation, Journey, doctor_findings, remedy_line};
use super::commands::wait_for_replicated_mqtt_feeds;
use super::forest::JourneyForest;
use crate::common::backup::add_large_messages;
use crate::common::cli_host::kill_matching;

const RESTORE: &str = "backup restore grove --from latest --overwrite";
/// With more streams than this, an agent counts the consumers before it lists them. See its `runs_all_consumers`.
const MAX_STREAMS_WITHOUT_COUNTING: usize = 32;

/// The default duplicate window of a stream is two minutes, and a server does not load a stream above its limit.
pub(super) fn limit_keeps_streams_from_loading(journey: &mut Journey) {
    let since = Instant::now();
    restart_with_limit(&journey.forest, "duplicate_window: 30s");
    journey.assert_reported("stream_offline", SINGLE_STREAM, since);
    journey.expect(Expectation::Broken(SINGLE_STREAM));
}

/// No server reports a consumer whose only replica has failed to load. In a forest with many streams, the agents list the
/// consumers only after they have noticed that one is missing.
pub(super) fn limit_stops_a_consumer_replica(journey: &mut Journey) {
    let client = journey.forest.connect();
    let tag = format!("node:{}", journey.forest.nodes().pop().unwrap().id);
    client.request("STREAM.CREATE.PINNED", &json!({"name": "PINNED", "placement": {"tags": [tag]}}));
    let config =
        pull::Config { durable_name: Some("bulk".to_owned()), max_ack_pending: 20_000, ..<_>::default() };
    client.run(async |js| {
        for stream in [REPLICATED_STREAM, "PINNED"] {
            retry("create the consumer", || js.create_consumer_on_stream(config.clone(), stream)).await;
        }
    });
    for number in 0..MAX_STREAMS_WITHOUT_COUNTING {
        let name = format!("IDLE_{number}");
        client.request(&format!("STREAM.CREATE.{name}"), &json!({"name": name}));
    }
    // The meta leader stops listing a consumer that fails within seconds of its creation.
    sleep_before_fault(Duration::from_secs(5));
    let since = Instant::now();
    restart_with_limit(&journey.forest, "max_ack_pending: 10000");
    journey.assert_reported("consumer_replica_down", &format!("{REPLICATED_STREAM} > bulk"), since);
    journey.assert_reported("consumer_unavailable", "PINNED > bulk", since);
    journey.expect(Expectation::Degraded);
}

pub(super) fn killed_restore_leaves_a_stream_closed(journey: &mut Journey) {
    // The replication of these messages takes long enough for the kill to interrupt it.
    add_large_messages(&journey.forest.connect(), REPLICATED_STREAM, 3, 4);
    journey.forest.run_ok(&format!("backup create grove --stream {REPLICATED_STREAM}"));
    kill_restore_while_it_replicates(&journey.forest);

    journey.assert_reported("stream_closed", REPLICATED_STREAM, Instant::now());
    journey.expect(Expectation::Broken(REPLICATED_STREAM));
    journey.assert_agreement();

    journey.forest.run_ok(RESTORE);
    journey.expect(Expectation::Healthy);
}

pub(super) fn client_deletes_the_mqtt_consumers(journey: &mut Journey) {
    let client = journey.forest.connect();
    let names = client.request(&format!("CONSUMER.NAMES.{RETAINED_STREAM}"), &json!({}));
    for name in names["consumers"].as_array().unwrap() {
        client
            .request(&format!("CONSUMER.DELETE.{RETAINED_STREAM}.{}", name.as_str().unwrap()), &json!(null));
    }
    journey.assert_reported("consumer_missing", RETAINED_STREAM, Instant::now());
    journey.expect(Expectation::Broken(RETAINED_STREAM));
    journey.assert_agreement();

    let without_mqtt = "name: grove\nusers: { probe: { unrestricted: true } }";
    journey.forest.local().apply_expecting("applied", without_mqtt, &[]);
    journey.forest.apply("").assert_exit_code(0);
    journey.expect(Expectation::Healthy);
}

/// A reload of the agents must not look like a recovery.
pub(super) fn consumer_stays_stuck_through_a_reload(journey: &mut Journey) {
    let forest = &journey.forest;
    let client = forest.connect();
    client.request("STREAM.CREATE.JOBS", &json!({"name": "JOBS", "num_replicas": 3}));
    let config = json!({
        "durable_name": "worker", "ack_policy": "explicit", "max_ack_pending": 1, "ack_wait": 1_000_000_000,
        "metadata": {"forest.stuck_after": "25s"},
    });
    client.request("CONSUMER.CREATE.JOBS.worker", &json!({"stream_name": "JOBS", "config": config}));
    client.publish_numbered("JOBS", 2);
    let _unacknowledged = client.fetch_one("JOBS", "worker");
    journey.assert_reported("consumer_stuck", "JOBS > worker", Instant::now());

    forest.run_ok(&format!("auth operator add grove {}", OperatorKey::generate().unwrap().public_key()));

    assert_eq!(doctor_findings(forest)[0]["reason"], "consumer_stuck");
    forest.run_ok("status grove");
    client.request("STREAM.DELETE.JOBS", &json!(null));
}

pub(super) fn dead_node_loses_only_its_store(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = forest.leader_of(SINGLE_STREAM);
    wait_for_replicated_mqtt_feeds(forest);
    forest.kill(&node);
    fs::remove_dir_all(forest.data_dir(&node)).unwrap();

    let remedy = remedy_line(&doctor_findings(forest)[0]).unwrap();

    assert_eq!(remedy, "node repair grove --accept-data-loss");
    assert_eq!(forest.run("node repair grove").json()["error"]["reason"], "data_at_risk");
    forest.run_ok(&remedy);
    journey.probe.accept_loss_in_single_stream();
}

pub(super) fn old_disk_snapshot_rolls_a_stream_back(journey: &mut Journey) {
    let forest = &journey.forest;
    let node = forest.leader_of(SINGLE_STREAM);
    // The node's own history goes back with its disk, so only its peers can notice the loss.
    let snapshots = [
        (forest.data_dir(&node), forest.home().join("old-data")),
        (forest.state_dir(&node), forest.home().join("old-state")),
    ];
    forest.while_frozen(&node, || snapshots.iter().for_each(|(dir, snapshot)| copy_dir(dir, snapshot)));
    add_messages(forest, SINGLE_STREAM, 100);
    journey.assert_agreement();
    journey.forest.wait_until_sequence_is_recorded(SINGLE_STREAM);

    journey.forest.kill(&node);
    snapshots.iter().for_each(|(dir, snapshot)| replace_dir(dir, snapshot));
    let since = Instant::now();
    journey.forest.repair(&[node]);
    journey.assert_reported("stream_rolled_back", SINGLE_STREAM, since);

    // The report outlasts the reuse of the lost sequence numbers, and a restart of all agents.
    add_messages(&journey.forest, SINGLE_STREAM, 200);
    journey.forest.wait_until_sequence_is_recorded(SINGLE_STREAM);
    kill_matching(journey.forest.local(), "agent.yaml");
    journey.forest.repair(&[]);
    journey.assert_reported("stream_rolled_back", SINGLE_STREAM, Instant::now());
    journey.expect(Expectation::Broken(SINGLE_STREAM));
    journey.assert_agreement();

    journey.forest.run_ok("doctor grove --acknowledge");
    journey.probe.accept_loss_in_single_stream();
    journey.expect(Expectation::Healthy);
}

/// The pauses are too short for an election, so the server keeps leading. The report must end when they do.
pub(super) fn frozen_leader_answers_late(journey: &mut Journey) {
    let leader = journey.forest.leader_of(REPLICATED_STREAM);
    let engine_pid =
        || u32::try_from(journey.forest.health(&leader)["engine"]["pid"].as_u64().unwrap()).unwrap();
    let pid = engine_pid();
    std::thread::scope(|scope| {
        // The sender is also dropped by a failed assertion, which must end the thread.
        let (_keep_freezing, freezing) = mpsc::channel::<()>();
        scope.spawn(move || {
            while freezing.try_recv() == Err(TryRecvError::Empty) {
                signal(pid, Signal::STOP);
                sleep_before_fault(Duration::from_millis(2500));
                signal(pid, Signal::CONT);
                sleep_before_fault(Duration::from_millis(500));
            }
        });
        journey.assert_reported("server_slow", &leader.id, Instant::now());
    });
    // The agent judges a server by its recent responses, so a few quick ones do not end the report.
    let check = || journey.forest.health(&leader)["checks"]["nats:server"][0].take();
    wait_for_value("the server is no longer slow", check, |check| check["status"] == "pass");
    assert_eq!(engine_pid(), pid, "a slow server should not be restarted");
}

/// Adds `count` messages to one of the probe's streams. The probe neither records nor consumes them.
pub(super) fn add_messages(forest: &JourneyForest, stream: &str, count: usize) {
    forest.connect().run(async |js| {
        for _ in 0..count {
            publish_with_retry(&js, &format!("{stream}.other"), "other").await;
        }
    });
}

/// Sets a JetStream limit in the last node's agent.yaml, where no plan can refuse it, and stops that node's server. Its
/// agent starts it again with the limit.
fn restart_with_limit(forest: &JourneyForest, limit: &str) {
    let node = forest.nodes().pop().unwrap();
    let path = forest.state_dir(&node).with_file_name("agent.yaml");
    let config = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("{config}\n{}\n", super::gate::server_limit(limit))).unwrap();
    let mut processes = forest.local().processes().into_iter();
    let (agent, _) = processes.find(|(_, line)| line.contains(path.to_str().unwrap())).unwrap();
    signal(agent, Signal::HUP);
    let awaits_restart = |health: &serde_json::Value| health["server_config"]["state"] == "restart_needed";
    let health = wait_for_value("the agent has read the limit", || forest.health(&node), awaits_restart);
    signal(u32::try_from(health["engine"]["pid"].as_u64().unwrap()).unwrap(), Signal::TERM);
}

/// Starts a restore, and kills it when it asks for more replicas of the stream that it has restored with one.
pub(super) fn kill_restore_while_it_replicates(forest: &JourneyForest) {
    forest.connect().run(async |js| {
        let mut requests =
            js.client().subscribe(format!("$JS.API.STREAM.*.{REPLICATED_STREAM}")).await.unwrap();
        let mut restore = RunningCommand::new(&mut forest.command(RESTORE));
        while !requests.next().await.unwrap().subject.contains(".RESTORE.") {}
        let job = forest.local().processes().into_iter().find(|(_, line)| line.contains("forest-agent rpc"));
        while !requests.next().await.unwrap().subject.contains(".UPDATE.") {}
        signal(job.expect("the restore has already ended").0, Signal::KILL);
        assert!(!restore.kill().success(), "the restore has already ended");
    });
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

pub(super) fn replace_dir(dir: &Path, replacement: &Path) {
    fs::remove_dir_all(dir).unwrap();
    fs::rename(replacement, dir).unwrap();
}

pub(super) fn frozen_node_stops_getting_reads(journey: &mut Journey) {
    /// The shortest time for which nats-server keeps a silent route by default.
    const DEFAULT_ROUTE_TIMEOUT: Duration = Duration::from_secs(60);
    /// Each read goes to a random replica, so one of this many would reach the frozen node.
    const READS: usize = 50;

    let forest = &journey.forest;
    let nodes = forest.nodes();
    let client = forest.connect_to(&nodes[0]);
    client.request("STREAM.CREATE.READS", &json!({"name": "READS", "num_replicas": 3, "allow_direct": true}));
    client.publish_numbered("READS", 1);

    // An ingress server has no replica of its own that it could prefer.
    let login = serde_json::from_value(forest.run_ok("user show grove probe")).unwrap();
    forest.while_frozen(&nodes[2], || {
        let frozen_at = Instant::now();
        let reader = BlockingJetStreamTestClient::connect_as(&login);
        let read = || {
            reader.run(async |js| {
                let request = async_nats::Request::new().timeout(Some(Duration::from_secs(1)));
                js.client().send_request("$JS.API.DIRECT.GET.READS.READS", request).await.is_ok()
            })
        };

        wait_for_value("all reads succeed", || (0..READS).all(|_| read()), |have_succeeded| *have_succeeded);
        println!("reads worked again after {:?}", frozen_at.elapsed());
        assert!(frozen_at.elapsed() < DEFAULT_ROUTE_TIMEOUT);
    });
    forest.delete_streams(&["READS"]);
}
