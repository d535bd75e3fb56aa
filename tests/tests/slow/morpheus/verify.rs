//! Damaged replicas are noticed, are never copied, and are found and repaired by `morpheus stream verify`.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use async_nats::jetstream::stream::{self, RetentionPolicy};
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry,
};
use forest_tests::http;
use forest_tests::process::{self, signal};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

/// Number of messages of 50 kB in a stream. They fill three block files, so the second one is not the last.
const MESSAGES: u64 = 400;

/// A forest of three nodes, with a client.
struct VerifiedForest {
    cli: LocalForestCliFixture,
    client: BlockingJetStreamTestClient,
}

#[derive(Clone, Copy)]
enum BlockDamage<'a> {
    FlippedBit,
    Truncation,
    /// The block is replaced by this one, whose checksums are valid.
    OtherMessages(&'a [u8]),
}

impl VerifiedForest {
    fn plant() -> Self {
        let cli = LocalForestCliFixture::new();
        cli.run_ok(&["plant", "local", "medium", "--name", "grove", "--sync", "2m"]);
        cli.wait_for_members("grove");
        let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
        Self { cli, client }
    }

    /// Creates a stream with [`MESSAGES`] messages, and waits until every replica has them.
    fn fill(&self, config: stream::Config) {
        self.fill_with(config, "x");
    }

    /// Like [`Self::fill`], with payloads that repeat `letter`.
    fn fill_with(&self, config: stream::Config, letter: &str) {
        let name = config.name.clone();
        self.client.run(async |js| {
            create_stream_with_retry(&js, config).await;
            let payload = letter.repeat(50_000);
            for _ in 0..MESSAGES {
                publish_with_retry(&js, &format!("{name}.new"), &payload).await;
            }
        });
        self.wait_for_stream(&name, "all replicas are complete", |stream| {
            replica_counts(stream) == [MESSAGES; 3]
        });
    }

    fn delete_streams(&self, names: &[&str]) {
        for name in names {
            self.client.request(&format!("STREAM.DELETE.{name}"), &Value::Null);
        }
    }

    /// Sends a JetStream API request until it succeeds.
    fn request(&self, subject: &str, body: &Value) -> Value {
        let send =
            || self.client.run(async |js| js.request(subject.to_owned(), body).await.unwrap_or(Value::Null));
        wait_for_value(subject, send, |response| response.is_object() && response["error"].is_null())
    }

    #[track_caller]
    fn wait_for_stream(&self, name: &str, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for_value(
            description,
            || named(&self.cli.run(&["stream", "list", "grove"]).1["streams"], name),
            condition,
        )
    }

    fn make_leader(&self, name: &str, node: &str) {
        let subject = format!("STREAM.LEADER.STEPDOWN.{name}");
        wait_until("the preferred replica leads", || {
            let request = json!({"placement": {"preferred": node}});
            let _: Result<Value, _> = self.client.run(async |js| js.request(subject.clone(), &request).await);
            (self.request(&format!("STREAM.INFO.{name}"), &json!({}))["cluster"]["leader"] == node)
                .then_some(())
        });
    }

    /// Stops node `number` cleanly, damages the second block file of some streams, and starts the node again.
    fn damage(&self, number: usize, damages: &[(&str, BlockDamage<'_>)]) {
        let node = format!("grove-node-{number}");
        let engine = u32::try_from(self.cli.engine_pids()[number - 1].as_u64().unwrap()).unwrap();
        kill_matching(&self.cli, &format!("{node}/agent.yaml"));
        signal(engine, Signal::TERM);
        wait_until("the server has exited", || (!process::is_running(engine)).then_some(()));
        let data = self.cli.state.path().join(format!("morpheus/local/forests/grove/{node}/data"));
        for (stream, damage) in damages {
            let path = find_file(&data, Path::new(&format!("streams/{stream}/msgs/2.blk"))).unwrap();
            let mut block = fs::read(&path).unwrap();
            let middle = block.len() / 2;
            match damage {
                BlockDamage::Truncation => block.truncate(middle),
                BlockDamage::OtherMessages(other) => block = other.to_vec(),
                BlockDamage::FlippedBit => {
                    let in_payload =
                        block[middle..].windows(64).position(|bytes| bytes == [b'x'; 64]).unwrap();
                    block[middle + in_payload + 32] ^= 1;
                }
            }
            fs::write(path, block).unwrap();
        }
        self.cli.run_ok(&["node", "repair", "grove"]);
        for (stream, _) in damages {
            let is_available = |stream: &Value| stream["replication"]["availability"] == "available";
            self.wait_for_stream(stream, "the damaged replica runs", is_available);
        }
    }

    /// Returns the name, configuration and position of each consumer of a stream, once all `count` of them respond.
    fn consumers(&self, name: &str, count: usize) -> Vec<Value> {
        let summarize = |info: &Value| {
            let positions = [
                &info["ack_floor"]["stream_seq"],
                &info["delivered"]["stream_seq"],
                &info["num_ack_pending"],
            ];
            json!([info["name"], info["config"], positions])
        };
        let list = || {
            let response = self.request(&format!("CONSUMER.LIST.{name}"), &json!({}));
            response["consumers"].as_array().into_iter().flatten().map(summarize).collect::<Vec<_>>()
        };
        wait_for_value("exactly the expected consumers exist", list, |consumers| consumers.len() == count)
    }

    /// Creates a consumer that has acknowledged the first message and still owes the acknowledgement of the second.
    fn add_consumer(&self, stream: &str, config: &Value) {
        let name = config["name"].as_str().unwrap();
        self.request(
            &format!("CONSUMER.CREATE.{stream}.{name}"),
            &json!({"stream_name": stream, "config": config}),
        );
        for is_acknowledged in [true, false] {
            wait_until("the consumer delivers a message", || {
                self.client.run(async |js| {
                    let consumer: async_nats::jetstream::consumer::PullConsumer =
                        js.get_consumer_from_stream(name, stream).await.ok()?;
                    let message =
                        consumer.fetch().max_messages(1).messages().await.ok()?.next().await?.ok()?;
                    if is_acknowledged {
                        message.double_ack().await.unwrap();
                    }
                    Some(())
                })
            });
        }
    }
}

fn find_file(dir: &Path, suffix: &Path) -> Option<PathBuf> {
    let mut paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    paths.find_map(|path| if path.ends_with(suffix) { Some(path) } else { find_file(&path, suffix) })
}

fn named(list: &Value, name: &str) -> Value {
    list.as_array().into_iter().flatten().find(|item| item["name"] == name).cloned().unwrap_or_default()
}

fn replica_counts(stream: &Value) -> Vec<u64> {
    let replicas = stream["replication"]["replicas"].as_array().into_iter().flatten();
    replicas.filter_map(|replica| replica["contents"]["messages"].as_u64()).collect()
}

/// Returns the outcome of a stream's verification, and the number of messages that each replica lacks.
fn findings(report: &Value, name: &str) -> (Value, Vec<u64>) {
    let stream = named(&report["streams"], name);
    let replicas = stream["replicas"].as_array().into_iter().flatten();
    (stream["outcome"].clone(), replicas.map(|replica| replica["missing"].as_u64().unwrap()).collect())
}

fn consumer_config(name: &str, replicas: usize, is_durable: bool) -> Value {
    let hour = 3_600_000_000_000_u64;
    json!({
        "name": name, "durable_name": is_durable.then_some(name), "num_replicas": replicas,
        "ack_policy": "explicit", "ack_wait": hour, "inactive_threshold": hour,
    })
}

#[test]
#[ignore = "slow: make test-slow"]
fn damaged_replicas_are_repaired_only_from_an_intact_majority() {
    let forest = VerifiedForest::plant();
    only_replica_with_the_messages_that_a_stale_leader_has_replaced_is_kept(&forest);
    forest.delete_streams(&["forked"]);
    flipped_bit_and_truncated_block_are_found_and_repaired_with_consumers_intact(&forest);
    forest.delete_streams(&["flipped", "truncated", "jobs"]);
    repair_is_refused_without_a_majority_that_has_every_message(&forest);
}

fn only_replica_with_the_messages_that_a_stale_leader_has_replaced_is_kept(forest: &VerifiedForest) {
    // A block of an earlier stream with the same name has other messages under the same sequence numbers.
    forest.fill_with(replicated_stream_config("forked", 3), "y");
    let path = find_file(forest.cli.state.path(), Path::new("streams/forked/msgs/2.blk")).unwrap();
    let block = fs::read(path).unwrap();
    forest.delete_streams(&["forked"]);
    forest.fill(replicated_stream_config("forked", 3));
    forest.damage(3, &[("forked", BlockDamage::OtherMessages(&block))]);

    let (code, report) = forest.cli.run(&["stream", "verify", "grove"]);
    assert_eq!(code, Some(4), "{report:#}");
    assert!(!report["error"].to_string().contains("--repair"), "{report:#}");

    let (code, refusal) = forest.cli.run(&["stream", "verify", "grove", "--repair"]);
    assert_eq!(code, Some(4), "{refusal:#}");
    assert_eq!(findings(&refusal["details"], "forked"), findings(&report, "forked"));

    forest.cli.run_ok(&["stream", "verify", "grove", "--repair", "--accept-data-loss"]);
    forest.client.publish_numbered("forked.new", 1);
}

fn flipped_bit_and_truncated_block_are_found_and_repaired_with_consumers_intact(forest: &VerifiedForest) {
    for name in ["flipped", "truncated"] {
        forest.fill(replicated_stream_config(name, 3));
    }
    forest.fill(stream::Config {
        retention: RetentionPolicy::WorkQueue,
        ..replicated_stream_config("jobs", 3)
    });
    forest.add_consumer("jobs", &consumer_config("worker", 3, true));
    // The server places these at random, so that some are very likely on the damaged node.
    for (number, replicas) in [1, 1, 1, 1, 1, 1, 2, 3, 0].into_iter().enumerate() {
        forest.add_consumer("truncated", &consumer_config(&format!("c{number}"), replicas, number % 3 != 0));
    }
    let truncations = [("truncated", BlockDamage::Truncation), ("jobs", BlockDamage::Truncation)];
    forest.damage(3, &[&[("flipped", BlockDamage::FlippedBit)], &truncations[..]].concat());
    let state = || {
        let configs = ["flipped", "truncated", "jobs"]
            .map(|name| forest.request(&format!("STREAM.INFO.{name}"), &json!({}))["config"].clone());
        (configs, forest.consumers("truncated", 9), forest.consumers("jobs", 1))
    };
    let before = state();
    let publisher = BackgroundPublisher::start(forest.cli.addresses("grove", 4222), "truncated.live");

    let (code, report) = forest.cli.run(&["stream", "verify", "grove"]);
    assert_eq!((code, &report["error"]["reason"]), (Some(4), &json!("stream_diverged")), "{report:#}");
    assert_matches_schema("verify", &report);
    assert_eq!(findings(&report, "flipped"), (json!("diverged"), vec![0, 0, 1]), "{report:#}");
    for name in ["truncated", "jobs"] {
        let (outcome, missing) = findings(&report, name);
        assert!(outcome == "diverged" && matches!(missing[..], [0, 0, 10..MESSAGES]), "{report:#}");
    }

    let report = forest.cli.run_ok(&["stream", "verify", "grove", "--repair"])["details"].take();
    for name in ["flipped", "truncated", "jobs"] {
        assert_eq!(findings(&report, name).0, "repaired", "{report:#}");
    }
    let acknowledged = u64::try_from(publisher.stop().acknowledged.len()).unwrap();
    let report = forest.cli.run_ok(&["stream", "verify", "grove"]);
    let messages = |name| named(&report["streams"], name)["replicas"][2]["messages"].as_u64().unwrap();
    assert_eq!((messages("flipped"), messages("jobs")), (MESSAGES, MESSAGES - 1), "{report:#}");
    assert!(messages("truncated") >= MESSAGES + acknowledged, "{acknowledged}: {report:#}");
    assert_eq!(state(), before);
    forest.cli.wait_until_healthy("grove", 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn short_replicas_are_reported_and_never_copied() {
    let forest = VerifiedForest::plant();
    short_replica_of_an_interest_stream_is_found_although_it_leads_the_filtered_consumer(&forest);
    forest.delete_streams(&["events"]);
    forest.cli.wait_until_healthy("grove", 3);
    truncated_block_is_reported_by_health_and_a_replacement_node_copies_no_damage(&forest);
}

fn truncated_block_is_reported_by_health_and_a_replacement_node_copies_no_damage(forest: &VerifiedForest) {
    let cli = &forest.cli;
    for name in ["flipped", "truncated"] {
        forest.fill(replicated_stream_config(name, 3));
    }
    forest.damage(3, &[("flipped", BlockDamage::FlippedBit), ("truncated", BlockDamage::Truncation)]);

    let names_the_stream = |(code, doctor): &(Option<i32>, Value)| {
        let finding = &doctor["findings"][0];
        *code == Some(4)
            && finding["reason"] == "stream_diverged"
            && finding["nodes"] == json!(["grove-node-3"])
    };
    let (_, doctor) =
        wait_for_value("doctor reports the gap", || cli.run(&["doctor", "grove"]), names_the_stream);
    let finding = doctor["findings"][0].to_string();
    assert!(finding.contains("truncated") && finding.contains("verify grove --repair"), "{finding}");
    wait_for_value(
        "the metrics count the diverged stream",
        || http::get(cli.addresses("grove", 8223)[0], "/metrics").unwrap().body,
        |metrics| metrics.contains("forest_agent_stream_problems{reason=\"stream_diverged\"} 1"),
    );

    let (code, report) = cli.run(&["stream", "verify", "grove", "--stream", "flipped"]);
    assert_eq!(code, Some(4), "{report:#}");
    for name in ["flipped", "truncated"] {
        forest.make_leader(name, "grove-node-3");
        wait_until("the agents replace the suspect leader", || {
            let info = forest.request(&format!("STREAM.INFO.{name}"), &json!({}));
            info["cluster"]["leader"].as_str().filter(|leader| *leader != "grove-node-3").map(drop)
        });
        let has_intact_leader = |stream: &Value| {
            stream["replication"]["leader"].as_str().is_some_and(|node| node != "grove-node-3")
        };
        forest.wait_for_stream(name, "the inventory shows the new leader", has_intact_leader);
    }
    // Any replica can come to lead while a running node is evacuated, so that is refused.
    let (code, refusal) = cli.run(&["node", "replace", "grove", "grove-node-1"]);
    assert!(code != Some(0) && refusal.to_string().contains("diverged"), "{refusal:#}");
    assert_eq!(cli.addresses("grove", 4222).len(), 3);
    kill_matching(cli, "grove-node-1");
    for name in ["flipped", "truncated"] {
        forest.wait_for_stream(name, "the intact replica leads", |stream| {
            stream["replication"]["leader"] == "grove-node-2"
        });
    }
    cli.run_ok(&["node", "replace", "grove", "grove-node-1"]);

    let (_, report) = cli.run(&["stream", "verify", "grove"]);
    assert_eq!(findings(&report, "flipped").1, [0, 1, 0], "{report:#}");
    assert!(matches!(findings(&report, "truncated").1[..], [0, 10..MESSAGES, 0]), "{report:#}");
}

fn repair_is_refused_without_a_majority_that_has_every_message(forest: &VerifiedForest) {
    for name in ["copied", "split"] {
        forest.fill(replicated_stream_config(name, 3));
    }
    forest.damage(2, &[("copied", BlockDamage::Truncation), ("split", BlockDamage::FlippedBit)]);
    forest.damage(3, &[("copied", BlockDamage::Truncation), ("split", BlockDamage::Truncation)]);

    let (code, report) = forest.cli.run(&["stream", "verify", "grove", "--repair"]);
    let report = report["details"].clone();
    assert_eq!(code, Some(4), "{report:#}");
    let detail = |name| named(&report["streams"], name)["detail"].to_string();
    assert!(
        detail("split").contains("no majority") && detail("copied").contains("the majority lacks"),
        "{report:#}"
    );
    let (_, unchanged) = forest.cli.run(&["stream", "verify", "grove"]);
    for name in ["copied", "split"] {
        assert_eq!(findings(&unchanged, name), findings(&report, name));
    }

    let (code, report) = forest.cli.run(&["stream", "verify", "grove", "--repair", "--accept-data-loss"]);
    let report = report["details"].clone();
    let outcomes = [findings(&report, "copied").0, findings(&report, "split").0];
    assert_eq!((code, outcomes), (Some(4), [json!("repaired"), json!("diverged")]), "{report:#}");
}

/// Stops a background thread when the test ends, also by a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn verification_raises_an_alarm_only_while_there_is_a_problem() {
    let forest = VerifiedForest::plant();
    manual_verification_ends_the_warning_about_an_incomplete_scheduled_one(&forest.cli);
    busy_bucket_and_expiring_stream_raise_no_alarm_and_queues_are_not_consumed(&forest);
    forest.delete_streams(&["bucket", "expiring", "jobs", "single"]);
    scheduled_verification_finds_a_damaged_replica_and_the_operator_is_told(&forest);
}

fn busy_bucket_and_expiring_stream_raise_no_alarm_and_queues_are_not_consumed(forest: &VerifiedForest) {
    let cli = &forest.cli;
    let replicated = |name| replicated_stream_config(name, 3);
    forest.client.run(async |js| {
        for config in [
            stream::Config { max_messages_per_subject: 1, ..replicated("bucket") },
            stream::Config { max_age: std::time::Duration::from_secs(1), ..replicated("expiring") },
            stream::Config { retention: RetentionPolicy::WorkQueue, ..replicated("jobs") },
            replicated_stream_config("single", 1),
        ] {
            create_stream_with_retry(&js, config).await;
        }
        publish_with_retry(&js, "jobs.new", "1").await;
    });
    forest.wait_for_stream("jobs", "all replicas have the job", |stream| replica_counts(stream) == [1; 3]);

    let is_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                forest.client.run(async |js| {
                    let keys = (0..50).map(|_| format!("bucket.{}", rand::random::<u8>()));
                    let subjects: Vec<_> = keys.chain(["expiring.new".to_owned()]).collect();
                    futures::future::join_all(
                        subjects.iter().map(|subject| publish_with_retry(&js, subject, "value")),
                    )
                    .await;
                });
            }
        });
        forest.wait_for_stream("bucket", "keys are overwritten", |stream| {
            stream["contents"]["last_seq"].as_u64() > Some(1000)
        });
        for _ in 0..3 {
            let report = cli.run_ok(&["stream", "verify", "grove"]);
            let outcomes = ["bucket", "expiring", "jobs", "single"].map(|name| findings(&report, name).0);
            assert_eq!(outcomes, ["identical", "identical", "skipped", "skipped"], "{report:#}");
            let inventory = cli.run_ok(&["stream", "list", "grove"]);
            assert!(!inventory.to_string().contains("\"suspicion\":\""), "{inventory:#}");
        }
    });

    for name in ["bucket", "expiring", "jobs"] {
        assert_eq!(forest.request(&format!("CONSUMER.NAMES.{name}"), &json!({}))["total"], 0, "{name}");
    }
    assert_eq!(forest.request("STREAM.INFO.jobs", &json!({}))["state"]["messages"], 1);
    let (code, refusal) = cli.run(&["stream", "verify", "grove", "--stream", "absent"]);
    assert_eq!(code, Some(3), "{refusal:#}");

    kill_matching(cli, "grove-node-3");
    let names_the_node = |(code, report): &(Option<i32>, Value)| {
        *code == Some(1) && report["streams"][0]["detail"].to_string().contains("grove-node-3")
    };
    wait_for_value(
        "the check is incomplete",
        || cli.run(&["stream", "verify", "grove", "--stream", "bucket"]),
        names_the_node,
    );
    cli.run_ok(&["node", "repair", "grove"]);
}

fn scheduled_verification_finds_a_damaged_replica_and_the_operator_is_told(forest: &VerifiedForest) {
    let cli = &forest.cli;
    let webhook = WebhookReceiver::start(TcpListener::bind("127.0.0.1:0").unwrap());
    forest.fill(replicated_stream_config("orders", 3));
    forest.damage(3, &[("orders", BlockDamage::FlippedBit)]);
    let spec = format!(
        "name: grove\njetstream: {{ sync: 2m }}\nverify: {{ every: 20s }}\nnotify: {{ url: '{}' }}",
        webhook.url
    );

    cli.apply_expecting("applied", &spec, &[]);

    let events = || cli.run_ok(&["events", "grove"]).to_string();
    wait_for_value("a node has compared the replicas", events, |text| text.contains("failed: the replicas"));
    wait_for_value(
        "the divergence is reported",
        || webhook.summary(),
        |sent| *sent == ["firing stream_diverged"],
    );
    cli.run_ok(&["stream", "verify", "grove", "--repair"]);
    wait_for_value("a later comparison passes", events, |text| text.contains("1 stream has passed"));
    wait_for_value(
        "the repair is reported",
        || webhook.summary(),
        |sent| sent[1..] == ["resolved stream_diverged"],
    );
    forest.client.publish_numbered("orders.new", 1);
}

fn manual_verification_ends_the_warning_about_an_incomplete_scheduled_one(cli: &LocalForestCliFixture) {
    kill_matching(cli, "grove-node-1");
    let history = json!({"finished_at": jiff::Timestamp::now(), "error": "1 stream could not be verified"});
    let path = cli.share_dir().join("forests/grove/grove-node-1/state/verification-history.json");
    fs::write(path, history.to_string()).unwrap();
    cli.run_ok(&["node", "repair", "grove"]);
    let findings = || cli.run(&["doctor", "grove"]).1.to_string();
    wait_for_value("doctor warns", findings, |text| text.contains("scheduled_verification_failed"));

    cli.run_ok(&["stream", "verify", "grove"]);

    wait_for_value("the warning ends", findings, |text| !text.contains("scheduled_verification_failed"));
}

fn short_replica_of_an_interest_stream_is_found_although_it_leads_the_filtered_consumer(
    forest: &VerifiedForest,
) {
    const DAMAGED_NODE: &str = "grove-node-3";
    let read_consumer = || forest.request("CONSUMER.INFO.events.absent", &json!({}));
    let hide_gap = || {
        wait_until("the damaged replica leads the consumer", || {
            let request = json!({"placement": {"preferred": DAMAGED_NODE}});
            let subject = "CONSUMER.LEADER.STEPDOWN.events.absent";
            let _: Result<Value, _> = forest.client.run(async |js| js.request(subject, &request).await);
            (read_consumer()["cluster"]["leader"] == DAMAGED_NODE).then_some(())
        });
    };

    // The stream gets interest retention last, because the node's repair would otherwise rebuild the replica.
    forest.fill(replicated_stream_config("events", 3));
    let mut consumer = consumer_config("absent", 0, true);
    consumer["filter_subject"] = "events.new".into();
    forest.request("CONSUMER.CREATE.events.absent", &json!({"stream_name": "events", "config": consumer}));
    forest.damage(3, &[("events", BlockDamage::Truncation)]);
    hide_gap();
    let mut config = forest.request("STREAM.INFO.events", &json!({}))["config"].take();
    config["retention"] = "interest".into();
    forest.request("STREAM.UPDATE.events", &config);
    forest.wait_for_stream("events", "the retention has changed", |stream| {
        stream["settings"]["retention"] == "interest"
    });

    let (code, doctor) = forest.cli.run(&["doctor", "grove"]);
    let names_the_replica =
        |finding: &Value| finding["reason"] == "stream_diverged" && finding["nodes"] == json!([DAMAGED_NODE]);
    assert_eq!(code, Some(4), "{doctor:#}");
    assert!(doctor["findings"].as_array().unwrap().iter().any(names_the_replica), "{doctor:#}");
    assert_eq!(read_consumer()["num_pending"], MESSAGES);

    hide_gap();
    let (_, report) = forest.cli.run(&["stream", "verify", "grove"]);
    let replicas = report["streams"][0]["replicas"].as_array().unwrap();
    let damaged: Vec<_> = replicas.iter().map(|replica| replica["needs_rebuild"] == true).collect();
    assert_eq!(findings(&report, "events").0, "diverged", "{report:#}");
    assert_eq!(damaged, [false, false, true], "{report:#}");

    hide_gap();
    forest.cli.run_ok(&["stream", "verify", "grove", "--repair"]);

    forest.client.publish_numbered("events.new", 1);
    forest.wait_for_stream("events", "all replicas are complete", |stream| {
        replica_counts(stream) == [MESSAGES + 1; 3]
    });
    for sequence in 1..=MESSAGES + 1 {
        assert_eq!(forest.client.fetch_one("events", "absent").info().unwrap().stream_sequence, sequence);
    }
}
