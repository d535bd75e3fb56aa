//! What `apply` does to the messages of declared streams.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_nats::jetstream::kv;
use async_nats::jetstream::message::PublishMessage;
use forest_core::spec::{CONSUMER_FIELDS, StreamKind};
use forest_host::supervisor::ChildCommand;
use forest_tests::child_guard::ChildGuard;
use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, publish_with_retry,
};
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::spec_pairs::check_pairs;

/// An update of each field in each direction that matters. The columns are the section of the spec, the effect, the field,
/// its old and its new value, and other keys of the object. `@` stands for the name of the object.
const UPDATES: &str = "
streams | harmless | description | | a |
streams | harmless | metadata | | {a: b} |
streams | harmless | subjects | [@] | [@, @.b] |
streams | interrupts clients | subjects | [@, @.b] | [@] |
streams | loses no stored message | retention | | interest |
streams | harmless | retention | interest | |
streams | fixed | retention | | workqueue |
streams | fixed | storage | | memory |
streams | interrupts clients | num_replicas | 1 | 3 |
streams | interrupts clients | num_replicas | 3 | 1 |
streams | loses messages | max_age | | 100ms | duplicate_window: 100ms
streams | loses no stored message | max_age | | 1d |
streams | loses messages | max_bytes | | 200 |
streams | loses messages | max_msgs | | 2 |
streams | harmless | max_msgs | 10 | | discard: old
streams | loses messages | max_msgs_per_subject | | 2 |
streams | interrupts clients | max_msg_size | | 100 |
streams | interrupts clients | max_consumers | | 2 |
streams | interrupts clients | discard | | new |
streams | loses messages | discard | new | old | max_msgs: 5
streams | interrupts clients | discard_new_per_subject | | true | discard: new, max_msgs_per_subject: 9
streams | acts later | duplicate_window | | 1h |
streams | interrupts clients | duplicate_window | | 1m |
streams | acts later | compression | | s2 |
streams | fixed | first_seq | | 9 |
streams | fixed | persist_mode | | async |
streams | interrupts clients | no_ack | | true |
streams | harmless | allow_direct | | true |
streams | interrupts clients | allow_rollup_hdrs | true | |
streams | harmless | allow_atomic | | true |
streams | interrupts clients | allow_batched | true | |
streams | fixed | allow_msg_counter | | true |
streams | loses no stored message | allow_msg_ttl | | true |
streams | fixed | allow_msg_ttl | true | |
streams | harmless | allow_msg_schedules | | true |
streams | interrupts clients | deny_delete | | true |
streams | interrupts clients | deny_purge | | true |
streams | fixed | deny_purge | true | |
streams | loses no stored message | subject_delete_marker_ttl | | 1m |
streams | fixed | placement | | {tags: [ssd]} |
streams | harmless | republish | | {src: @, dest: out} |
streams | interrupts clients | subject_transform | | {src: @, dest: other} |
streams | interrupts clients | consumer_limits | | {max_ack_pending: 1000} |
streams | loses no stored message | sources | | [{name: EMPTY}] | subjects: [@], duplicate_window: 2m
streams | fixed | mirror | | {name: EMPTY} |
consumers | harmless | description | | a |
consumers | harmless | metadata | | {a: b} |
consumers | interrupts clients | filter_subject | | @ |
consumers | acts later | filter_subjects | [@] | [@, other] |
consumers | fixed | deliver_policy | | new |
consumers | fixed | opt_start_seq | 1 | 2 | deliver_policy: by_start_sequence
consumers | fixed | opt_start_time | 2020-01-01T00:00:00Z | 2021-01-01T00:00:00Z | deliver_policy: by_start_time
consumers | fixed | ack_policy | | all |
consumers | interrupts clients | ack_wait | | 5s |
consumers | acts later | backoff | | [1m, 2m] |
consumers | loses no stored message | max_deliver | | 2 |
consumers | interrupts clients | max_ack_pending | | 5 |
consumers | fixed | replay_policy | | original |
consumers | interrupts clients | headers_only | | true |
consumers | loses messages | inactive_threshold | | 1d |
consumers | interrupts clients | num_replicas | | 1 |
consumers | fixed | mem_storage | | true |
consumers | acts later | sample_freq | '50' | |
consumers | harmless | stuck_after | | 26h |
consumers | fixed | max_waiting | | 5 |
consumers | interrupts clients | max_batch | | 5 |
consumers | interrupts clients | max_bytes | | 1MiB |
consumers | interrupts clients | max_expires | | 1m |
consumers | interrupts clients | priority_groups | [a] | [b] | priority_policy: overflow
consumers | interrupts clients | priority_policy | pinned_client | overflow | priority_groups: [a]
consumers | acts later | priority_timeout | | 1m | priority_groups: [a], priority_policy: pinned_client
consumers | interrupts clients | deliver_subject | push | other |
consumers | fixed | deliver_subject | | push |
consumers | interrupts clients | deliver_group | | a | deliver_subject: push
consumers | fixed | flow_control | | true | deliver_subject: push, idle_heartbeat: 5s
consumers | fixed | idle_heartbeat | | 5s | deliver_subject: push
consumers | interrupts clients | rate_limit_bps | | 100000 | deliver_subject: push
kv | loses messages | history | 5 | 2 |
kv | loses no stored message | ttl | | 1d | history: 9
kv | interrupts clients | max_value_size | | 1KiB | history: 9
kv | loses no stored message | limit_marker_ttl | | 1m | history: 9
";

/// The streams whose effects depend on their history, before and after the update.
const HISTORIES: [&str; 2] = [
    "JOBS: {subjects: ['w.*'], retention: workqueue, consumers: {c: {filter_subject: w.a}}}, \
     COPY: {sources: [{name: TTL}]}, IDLE: {retention: interest}, RENAMED: {retention: interest, consumers: {old: {}}}",
    "JOBS: {subjects: ['w.*'], retention: workqueue, consumers: {c: {filter_subject: 'w.>'}}}, \
     COPY: {sources: [{name: TTL}], allow_msg_ttl: true}, RENAMED: {retention: interest, consumers: {c: {}}}, \
     IDLE: {retention: interest, consumer_limits: {inactive_threshold: 1m}}",
];

/// A mirrored interest stream with one replica. The section `streams` is last, so that more can be appended.
const MIRRORED_SPEC: &str = "name: grove
nodes: 3
streams:
  COPY: {mirror: {name: EVENTS}}
  EVENTS: {num_replicas: 1, retention: interest, consumers: {c: {}}}";

/// A row of [`UPDATES`].
struct Update {
    name: String,
    section: &'static str,
    effect: &'static str,
    field: &'static str,
    values: [&'static str; 2],
    others: &'static str,
}

impl Update {
    fn all() -> impl Iterator<Item = Self> {
        UPDATES.trim().lines().enumerate().map(|(index, line)| {
            let [section, effect, field, old, new, others] =
                Vec::from_iter(line.split('|').map(str::trim))[..]
            else {
                panic!("{line}")
            };
            Self { name: format!("S{index}"), section, effect, field, values: [old, new], others }
        })
    }

    fn key(&self) -> String {
        let Self { name, section, field, .. } = self;
        if *section == "consumers" {
            format!("streams.{name}.consumers.c.{field}")
        } else {
            format!("{section}.{name}.{field}")
        }
    }

    fn stream_and_subject(&self) -> (String, String) {
        let name = &self.name;
        if self.section == "kv" {
            (format!("KV_{name}"), format!("$KV.{name}.key"))
        } else {
            (name.clone(), name.clone())
        }
    }

    fn declare(&self, is_updated: bool) -> String {
        let keys = match self.values[usize::from(is_updated)] {
            "" => self.others.to_owned(),
            value => format!("{}: {value}, {}", self.field, self.others),
        };
        let keys = match self.section {
            "consumers" => format!("num_replicas: 1, consumers: {{c: {{{keys}}}}}"),
            "kv" => keys,
            _ if self.field == "num_replicas" => format!("consumers: {{c: {{}}}}, {keys}"),
            _ => format!("num_replicas: 1, consumers: {{c: {{}}}}, {keys}"),
        };
        format!("  @: {{{keys}}},\n").replace('@', &self.name)
    }
}

fn spec(histories: &str, is_updated: impl Fn(&Update) -> bool) -> String {
    let [streams, buckets] = [false, true].map(|is_bucket| {
        let updates = Update::all().filter(|update| (update.section == "kv") == is_bucket);
        updates.map(|update| update.declare(is_updated(&update))).collect::<String>()
    });
    format!(
        "name: grove\nnodes: 3\nkv: {{{buckets}  }}\nstreams: {{{streams}  EMPTY: {{}}, TTL: {{allow_msg_ttl: true}}, {histories}}}"
    )
}

fn messages(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    client.request(&format!("STREAM.INFO.{stream}"), &json!({}))["state"]["messages"].as_u64().unwrap()
}

fn finish_one(client: &BlockingJetStreamTestClient, stream: &str, consumer: &str) {
    let message = client.fetch_one(stream, consumer);
    client.run(async |_| message.double_ack().await).unwrap();
}

fn create_application_consumer(client: &BlockingJetStreamTestClient, stream: &str) {
    let request = json!({"stream_name": stream, "config": {"durable_name": "app", "ack_policy": "explicit"}});
    client.request(&format!("CONSUMER.CREATE.{stream}.app"), &request);
}

fn fill(client: &BlockingJetStreamTestClient) {
    for (stream, subject) in Update::all().map(|update| update.stream_and_subject()) {
        create_application_consumer(client, &stream);
        for number in 0..5 {
            client.run(async |jetstream| {
                publish_with_retry(&jetstream, &subject, &format!("{number:099}")).await;
            });
        }
    }
    create_application_consumer(client, "IDLE");
    for (subject, count) in [("w.b", 5), ("w.a", 1), ("IDLE", 5), ("RENAMED", 6)] {
        client.publish_numbered(subject, count);
    }
    finish_one(client, "JOBS", "c");
    finish_one(client, "RENAMED", "old");
    let expiring = PublishMessage::build().header("Nats-TTL", "10s");
    client.run(async |jetstream| jetstream.send_publish("TTL", expiring).await.unwrap().await).unwrap();
    let counts = || ["TTL", "COPY"].map(|stream| messages(client, stream));
    wait_for_value("only the copy has the expired message", counts, |counts| *counts == [0, 1]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn update_of_each_field_has_the_effect_that_the_plan_states_even_after_a_restart_and_a_restore() {
    let tables =
        StreamKind::ALL.map(|kind| (false, kind.fields())).into_iter().chain([(true, CONSUMER_FIELDS)]);
    for (is_consumer, name) in
        tables.flat_map(|(is_consumer, fields)| fields.iter().map(move |field| (is_consumer, field.name)))
    {
        assert!(
            Update::all()
                .any(|update| update.field == name && (update.section == "consumers") == is_consumer),
            "{name} needs a row"
        );
    }
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", &spec(HISTORIES[0], |_| false), &[]);
    let client = &BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    fill(client);

    let refusal = cli.apply_error(&spec(HISTORIES[0], |_| true), &["--accept-data-loss"]).to_string();
    let target = spec(HISTORIES[1], |update| update.effect != "fixed");
    let plan = cli.apply_expecting("refused", &target, &["--prune"]);
    for update in Update::all() {
        let key = update.key();
        assert_eq!(
            refusal.contains(&format!("{key} is fixed")),
            update.effect == "fixed",
            "{key}: {refusal}"
        );
        let change = plan["changes"].as_array().unwrap().iter().find(|change| change["subject"] == key);
        let detail = change.map_or("(fixed)", |change| change["detail"].as_str().unwrap());
        assert!(detail.ends_with(&format!("({})", update.effect)), "{key}: {detail}");
    }
    let (lossy, safe): (Vec<_>, Vec<_>) = Update::all().partition(|update| update.effect == "loses messages");
    let named = plan["streams"]["effects"]
        .as_array()
        .unwrap()
        .iter()
        .map(|effect| effect["stream"].as_str().unwrap().to_owned());
    let expected =
        lossy.iter().map(|update| update.stream_and_subject().0).chain(["COPY", "IDLE"].map(str::to_owned));
    assert_eq!(BTreeSet::from_iter(named), BTreeSet::from_iter(expected));

    cli.apply_expecting("applied", &target, &["--prune", "--accept-data-loss"]);
    wait_for_value("the copied message expires", || messages(client, "COPY"), |count| *count == 0);
    cli.run_ok(&["node", "restart", "grove"]);
    cli.run_ok(&["backup", "create", "grove"]);
    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]);

    cli.apply_expecting("unchanged", &target, &[]);
    for update in safe {
        let (stream, _) = update.stream_and_subject();
        let list = client.request(&format!("CONSUMER.LIST.{stream}"), &json!({}));
        let pending = Vec::from_iter(
            list["consumers"].as_array().unwrap().iter().map(|info| info["num_pending"].clone()),
        );
        assert_eq!(pending, vec![5; if update.section == "kv" { 1 } else { 2 }], "{}", update.key());
        finish_one(client, &stream, "app");
    }
    for (stream, subject) in [("JOBS", "w.b"), ("RENAMED", "RENAMED")] {
        client.publish_numbered(subject, 1);
        assert_eq!(messages(client, stream), 6);
        (0..6).for_each(|_| finish_one(client, stream, "c"));
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn interest_streams_keep_their_messages_through_a_replacement_and_a_scale_up_under_traffic() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", MIRRORED_SPEC, &[]);
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let before = connect().request("STREAM.INFO.EVENTS", &json!({}));

    let moved = replace_under_traffic(&cli, before["cluster"]["leader"].as_str().unwrap());
    let scaled = change_replica_counts_under_traffic_and_at_the_limit_of_an_account(&cli);
    cli.run_ok(&["node", "restart", "grove"]);

    let client = connect();
    assert_eq!(client.request("STREAM.INFO.EVENTS", &json!({}))["config"], before["config"]);
    assert!(messages(&client, "EVENTS") >= moved);
    finish_one(&client, "EVENTS", "c");

    cli.run_ok(&["stream", "verify", "grove"]);
    assert_eq!(messages(&client, "SCALED"), scaled);
    finish_one(&client, "SCALED", "c");
}

/// Replaces `node`, and returns the number of messages that `EVENTS` has acknowledged meanwhile.
fn replace_under_traffic(cli: &LocalForestCliFixture, node: &str) -> u64 {
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), "EVENTS");
    cli.run_ok(&["node", "replace", "grove", node]);
    publisher.stop().acknowledged.len() as u64
}

/// Returns the number of messages that the stream `SCALED` must keep.
fn change_replica_counts_under_traffic_and_at_the_limit_of_an_account(cli: &LocalForestCliFixture) -> u64 {
    let spec = |replicas: usize, sized: &str| {
        format!(
            "{MIRRORED_SPEC}\n  SCALED: {{num_replicas: {replicas}, retention: interest, consumers: {{c: {{}}}}}}\n\
             accounts: {{small: {{limits: {{max_file: 10MiB}}, streams: {{SIZED: {{{sized}}}}}}}}}"
        )
    };
    cli.apply_expecting("applied", &spec(1, "max_bytes: 3MiB"), &[]);
    let addresses = cli.addresses("grove", 4222);
    let client = BlockingJetStreamTestClient::connect(&addresses);
    let publisher = BackgroundPublisher::start(addresses, "SCALED");

    cli.apply_expecting("applied", &spec(3, "max_bytes: 9MiB, num_replicas: 1"), &[]);

    // A message can be stored although an election has lost its acknowledgement.
    let acknowledged = publisher.stop().acknowledged.len() as u64;
    let stored = client.request("STREAM.INFO.SCALED", &json!({}))["state"]["last_seq"].as_u64().unwrap();
    assert!(stored >= acknowledged);
    finish_one(&client, "SCALED", "c");
    stored - 1
}

/// `FOREST_FIRST_SEED` selects other pairs.
#[test]
#[ignore = "slow: make test-slow"]
fn many_generated_changes_are_refused_or_converge_without_an_unnamed_loss() {
    let node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    let first = std::env::var("FOREST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    check_pairs(&node, first..first + 300);
}

/// Writes the keys 0, 1, … of the bucket `config`, and turns to the other server whenever a write fails.
fn write_keys(addresses: [SocketAddr; 2], written: &AtomicUsize, stop: &AtomicBool) {
    let mut clients = addresses.map(|address| BlockingJetStreamTestClient::connect(&[address]));
    while !stop.load(Ordering::Relaxed) {
        let key = written.load(Ordering::Relaxed);
        wait_until("the key is written", || {
            let result = clients[0].run(async |jetstream| {
                jetstream.publish(format!("$KV.config.{key}"), "x".into()).await?.await
            });
            result.inspect_err(|_| clients.reverse()).ok()
        });
        written.fetch_add(1, Ordering::Relaxed);
    }
}

/// Follows "From a running cluster" in `docs/guides/migration.md`.
#[test]
#[ignore = "slow: make test-slow"]
fn stream_and_bucket_move_from_a_bare_server_into_a_forest_under_traffic() {
    let cli = LocalForestCliFixture::new();
    let dir = cli.state.path();
    let ip = format!("127.0.{}.{}", rand::random_range(2..=254), rand::random_range(2..=254));
    let config = format!(
        "listen: '{ip}:4222', jetstream {{ store_dir: old, domain: old }}, leafnodes {{ listen: '{ip}:7422' }}"
    );
    fs::write(dir.join("old.conf"), config).unwrap();
    let command = ChildCommand::new(nats::server()).args(["-c", "old.conf"]).cwd(dir);
    let old_server = ChildGuard::start(&command, &dir.join("old.log")).unwrap();
    let old_address = format!("{ip}:4222").parse().unwrap();
    let old = BlockingJetStreamTestClient::connect(&[old_address]);
    old.request("STREAM.CREATE.ORDERS", &json!({"name": "ORDERS", "subjects": ["orders.>"]}));
    old.request("STREAM.CREATE.STANDBY", &json!({"name": "STANDBY"}));
    old.publish_numbered("STANDBY", 3);
    let bucket = kv::Config { bucket: "config".to_owned(), history: 5, ..kv::Config::default() };
    old.run(async |jetstream| jetstream.create_key_value(bucket).await).unwrap();
    let mirror = |name: &str| format!("mirror: {{name: {name}, external: {{api: $JS.old.API}}}}");
    let spec = |orders: &str, bucket: &str, standby: &str| {
        format!(
            "name: grove\nnodes: 3\nserver: {{leafnodes: {{remotes: [{{url: 'nats://{ip}:7422'}}]}}}}\n\
             streams: {{ORDERS: {{{orders}}}, STANDBY: {{{standby}}}}}\nkv: {{config: {{history: 5, {bucket}}}}}"
        )
    };
    cli.apply_expecting("applied", &spec(&mirror("ORDERS"), &mirror("KV_config"), &mirror("STANDBY")), &[]);
    let addresses = cli.addresses("grove", 4222);
    let new = BlockingJetStreamTestClient::connect(&addresses);
    let publisher = BackgroundPublisher::start_with_timeout(
        vec![old_address],
        "orders.new",
        std::time::Duration::from_mins(2),
    );
    let progress = Arc::new((AtomicUsize::new(0), AtomicBool::new(false)));
    let shared = Arc::clone(&progress);
    let servers = [old_address, addresses[0]];
    let writer = std::thread::spawn(move || write_keys(servers, &shared.0, &shared.1));
    let (written, stop) = &*progress;
    let await_traffic = || {
        for stream in ["ORDERS", "KV_config"] {
            let before = messages(&new, stream);
            wait_for_value(
                "the forest gets new messages",
                || messages(&new, stream),
                |count| *count > before + 100,
            );
        }
    };
    await_traffic();

    let promoted = spec("subjects: ['orders.>']", "", &mirror("STANDBY"));
    let refusal = cli.apply_expecting("refused", &promoted, &[]);
    assert!(refusal["error"].to_string().contains("its origin still stores orders.>"), "{refusal:#}");
    for stream in ["ORDERS", "KV_config"] {
        let mut config: Value = old.request(&format!("STREAM.INFO.{stream}"), &json!({}))["config"].take();
        config["subjects"] = json!([format!("moved.{stream}")]);
        old.request(&format!("STREAM.UPDATE.{stream}"), &config);
    }
    cli.apply_expecting("applied", &promoted, &[]);

    await_traffic();
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    let stats = publisher.stop();
    println!("{} messages; the publisher paused for {:?}", stats.sent, stats.longest_gap);
    assert_eq!([stats.acknowledged.len() as u64, messages(&new, "ORDERS")], [stats.sent as u64; 2]);
    let reader = BackgroundConsumer::start(addresses, "ORDERS");
    wait_for_value(
        "all messages are delivered",
        || reader.count_missing(&stats.acknowledged),
        |count| *count == 0,
    );
    reader.stop();
    let state = new.request("STREAM.INFO.KV_config", &json!({}))["state"].take();
    assert_eq!([&state["messages"], &state["num_subjects"]], [&written.load(Ordering::Relaxed); 2]);
    let value = new.run(async |jetstream| jetstream.get_key_value("config").await.unwrap().get("0").await);
    assert_eq!(value.unwrap().unwrap(), "x");

    // The mirror of a dead origin reports no lag.
    wait_for_value("the standby has its copy", || messages(&new, "STANDBY"), |count| *count == 3);
    drop(old_server);
    let alone = spec("subjects: ['orders.>']", "", "");
    assert_eq!(cli.apply_expecting("refused", &alone, &[])["error"]["reason"], "data_at_risk");
    cli.apply_expecting("applied", &alone, &["--accept-data-loss"]);
    new.publish_numbered("STANDBY", 1);
    assert_eq!(messages(&new, "STANDBY"), 4);
}
