//! Streams, consumers and buckets in the spec.

use std::time::Instant;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};
use crate::common::spec_pairs::{check_pair, check_pairs};

fn spec(orders: &str) -> String {
    format!(
        "name: grove\nkv: {{ config: {{ history: 5 }} }}\nobjects: {{ uploads: {{}} }}\n\
         streams: {{ ORDERS: {{ subjects: ['orders.>'], consumers: {{ billing: {{ ack_wait: 1m }} }}, {orders} }} }}"
    )
}

/// Declarations that only a server or its node can judge, each with a part of the refusal.
const INVALID: [(&str, &str); 9] = [
    ("retention: workqueue, consumers: { c: { deliver_policy: new } }", "deliver all"),
    ("retention: workqueue, consumers: { c: {}, d: {} }", "workqueue"),
    ("consumers: { c: { deliver_subject: push, flow_control: true } }", "heartbeat"),
    (
        "consumers: { c: { ack_wait: 1m, backoff: [1s] } }",
        "ack_wait would be overridden by nats-server with 1s",
    ),
    ("allow_msg_counter: true, allow_msg_ttl: true", "TTL"),
    ("allow_msg_schedules: true, discard: new", "discard new"),
    ("max_age: 1m, duplicate_window: 1h", "max age"),
    ("placement: { tags: [ssd] }", "matches 0 nodes"),
    ("subjects: ['orders.>'], max_bytes: 900TiB", "of file storage on grove-node-1"),
];

/// Declarations that morpheus refuses for a new forest, and a node for an existing one. `SELF` is the stream's name.
const FORESEEN: [&str; 43] = [
    "mirror: { name: VALID }, subjects: [SELF]",
    "mirror: { name: VALID }, sources: [{ name: VALID }]",
    "mirror: { name: VALID }, first_seq: 5",
    "mirror: { name: VALID }, allow_atomic: true",
    "mirror: { name: VALID }, allow_msg_counter: true",
    "mirror: { name: VALID }, allow_msg_schedules: true",
    "mirror: { name: VALID }, subject_delete_marker_ttl: 1m",
    "mirror: { name: SELF }",
    "sources: [{ name: VALID }], allow_msg_schedules: true",
    "sources: [{ name: VALID, filter_subject: VALID, subject_transforms: [{ src: VALID, dest: b }] }]",
    "allow_rollup_hdrs: true, deny_purge: true",
    "allow_msg_counter: true, allow_msg_ttl: true",
    "allow_msg_counter: true, retention: interest, discard: old",
    "allow_msg_counter: true, discard: new",
    "subjects: ['*.orders']",
    "republish: { src: SELF, dest: SELF }",
    "max_age: 1m, duplicate_window: 1h",
    "discard_new_per_subject: true, max_msgs_per_subject: 1",
    "discard_new_per_subject: true, discard: new",
    "persist_mode: async, storage: memory",
    "max_consumers: 1, consumers: { c: {}, d: {} }",
    "placement: { tags: [ssd] }",
    "retention: workqueue, consumers: { c: {}, d: {} }",
    "retention: workqueue, consumers: { c: { filter_subject: '*' }, d: { filter_subject: SELF } }",
    "retention: workqueue, consumers: { c: { ack_policy: all } }",
    "retention: workqueue, consumers: { c: { deliver_policy: new } }",
    "consumer_limits: { max_ack_pending: 5 }, consumers: { c: { max_ack_pending: 6 } }",
    "consumers: { c: { idle_heartbeat: 1s } }",
    "consumers: { c: { rate_limit_bps: 1000 } }",
    "consumers: { c: { deliver_subject: push, flow_control: true } }",
    "consumers: { c: { priority_policy: overflow } }",
    "consumers: { c: { priority_groups: [g] } }",
    "consumers: { c: { filter_subject: SELF, filter_subjects: [b] } }",
    "consumers: { c: { filter_subjects: [SELF, '*'] } }",
    "consumers: { c: { opt_start_seq: 2 } }",
    "consumers: { c: { deliver_policy: by_start_sequence } }",
    "consumers: { c: { deliver_policy: by_start_time } }",
    "consumers: { c: { deliver_policy: last_per_subject } }",
    "consumers: { c: { backoff: [1s, 2s, 3s], max_deliver: 2 } }",
    "consumers: { c: { ack_wait: 1m, backoff: [1s] } }",
    "consumers: { c: { deliver_subject: push, max_waiting: 3 } }",
    "consumers: { c: { deliver_subject: push, priority_groups: [g], priority_policy: overflow } }",
    "consumers: { c: { deliver_subject: SELF } }",
];

/// Applies a spec that replaces all streams with the `invalid` ones, and returns the refusals of each.
fn refusals_of(cli: &LocalForestCliFixture, invalid: &[&str], flags: &[&str]) -> Vec<String> {
    let streams = invalid
        .iter()
        .enumerate()
        .map(|(index, keys)| format!("  SELF: {{ {keys} }}").replace("SELF", &format!("S{index}")));
    let streams = Vec::from_iter(streams).join("\n");
    let spec = format!(
        "name: grove\nstreams:\n  VALID: {{}}\n{streams}\nengine: {{ binary: {} }}",
        nats::server().display()
    );
    let error = cli.apply_error(&spec, flags);
    let message = error["message"].as_str().unwrap();
    assert!(!message.contains("streams.VALID"), "{message}");

    let of_stream = |index: usize| {
        let position = format!("spec.yaml:{}:", index + 4);
        message.lines().filter(|line| line.contains(&position)).collect()
    };
    (0..invalid.len()).map(of_stream).collect()
}

#[track_caller]
fn assert_streams_are_refused(cli: &LocalForestCliFixture, invalid: &[(&str, &str)], flags: &[&str]) {
    let (keys, causes): (Vec<_>, Vec<_>) = invalid.iter().copied().unzip();
    for (refusal, cause) in refusals_of(cli, &keys, flags).iter().zip(causes) {
        assert!(refusal.contains(cause), "{cause}: {refusal}");
    }
}

#[track_caller]
fn assert_dry_run_refuses_the_foreseen_streams(cli: &LocalForestCliFixture) {
    for (refusal, keys) in refusals_of(cli, &FORESEEN, &["--dry-run"]).iter().zip(FORESEEN) {
        assert!(!refusal.is_empty(), "{keys}");
    }
}

/// Returns `count` entries of a YAML map, whose keys are `prefix` and a number.
fn numbered_entries(prefix: &str, count: usize, value: &str) -> String {
    Vec::from_iter((0..count).map(|number| format!("{prefix}{number}: {value}"))).join(", ")
}

fn assert_long_plans_hide_only_routine_rows(cli: &LocalForestCliFixture) {
    let spec = |prefix| {
        format!(
            "name: grove\nserver: {{ max_pending: 80MB }}\nstreams: {{ {} }}",
            numbered_entries(prefix, 12, "{}")
        )
    };
    let dry_run = |line: &str| {
        let mut command = cli.raw_command(&Vec::from_iter(line.split(' ')));
        let output = run_with_timeout(command.arg("--dry-run").current_dir(cli.state.path()));
        String::from_utf8(output.stdout).unwrap()
    };
    cli.apply_expecting("applied", &spec("OLD"), &["--prune", "--accept-data-loss"]);
    let refusal = cli.apply_error(&spec("NEW"), &[]);
    assert_eq!(refusal.to_string().matches("streams.OLD").count(), 12, "{refusal:#}");

    for (line, name, count) in [
        ("apply -f spec.yaml --prune", "streams.OLD", 8),
        ("apply -f spec.yaml --prune -v", "streams.OLD", 12),
        ("apply -f spec.yaml --prune", "streams.NEW", 8),
        ("apply -f spec.yaml --prune -v", "streams.NEW", 12),
        ("node restart grove", "OLD", 8),
        ("node restart grove -v", "OLD", 12),
    ] {
        let plan = dry_run(line);
        assert_eq!(plan.matches(name).count(), count, "{plan}");
        assert_eq!(plan.contains("and 4 more"), !line.ends_with("-v"), "{plan}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn generated_changes_are_refused_or_converge_without_an_unnamed_loss() {
    let node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    check_pairs(&node, 0..8);
    for pair in [
        [
            "A: {subjects: ['*']}",
            "A: {subjects: ['*']}, B: {subjects: [p.a], retention: interest, consumers: {c: {}}}",
        ],
        ["A: {subjects: [p.a, p.b]}", "A: {subjects: [p.a], consumers: {c: {deliver_subject: p.b}}}"],
        ["A: {subjects: [p.a]}, B: {subjects: [p.b]}", "A: {subjects: [p.b]}, B: {subjects: [p.a]}"],
        ["A: {subjects: [p.a]}, B: {mirror: {name: A}}", "A: {}, B: {subjects: [p.a]}"],
        [
            "A: {subjects: [p.a], retention: interest, max_consumers: 1, consumers: {c: {}}}",
            "A: {subjects: [p.a], retention: interest, max_consumers: 1, consumers: {d: {}}}",
        ],
    ] {
        assert_eq!(check_pair(&node, pair), "applied", "{pair:?}");
    }
    for pair in [
        [
            "A: {subjects: [p.a], retention: interest, consumers: {c: {}}}",
            "A: {subjects: [p.a], retention: interest, consumers: {d: {inactive_threshold: 1h}}}",
        ],
        [
            "A: {allow_rollup_hdrs: true}, B: {subjects: [p.a], allow_rollup_hdrs: true}",
            "A: {allow_rollup_hdrs: true}, B: {subjects: [p.a], allow_rollup_hdrs: true, sources: [{name: A}]}",
        ],
    ] {
        assert_eq!(check_pair(&node, pair), "applied with a named loss", "{pair:?}");
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn declared_streams_follow_the_spec_and_others_are_left_alone_until_they_are_adopted() {
    let cli = LocalForestCliFixture::new();
    assert_dry_run_refuses_the_foreseen_streams(&cli);
    // Only a node knows the size of its disk, so this plants the forest.
    assert_streams_are_refused(&cli, &INVALID[8..], &[]);
    cli.apply_expecting("applied", &spec("max_age: 1d"), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let info = |stream: &str| client.request(&format!("STREAM.INFO.{stream}"), &json!({}));
    client.publish_numbered("orders.new", 10);
    client.request(
        "STREAM.CREATE.OWN",
        &json!({"name": "OWN", "max_msgs": 7, "description": "Ours.\nSee `nats stream info OWN`."}),
    );
    client.request(
        "CONSUMER.CREATE.ORDERS.own",
        &json!({"stream_name": "ORDERS", "config": {"durable_name": "own"}}),
    );
    assert_eq!(cli.apply_expecting("unchanged", &spec("max_age: 24h"), &["--check"])["error"], Value::Null);

    let plan = cli.apply_expecting(
        "planned",
        &spec("retention: interest, allow_msg_schedules: true"),
        &["--dry-run"],
    );
    assert!(plan["warnings"].to_string().contains("streams.ORDERS: in an interest stream"), "{plan:#}");

    let mistyped = spec("max_age: 1d").replace("ack_wait: 1m", "filter_subject: order.new");
    let plan = cli.apply_expecting("planned", &mistyped, &["--dry-run"]);
    assert!(plan["warnings"].to_string().contains("matches nothing"), "{plan:#}");

    let trimming = spec("max_age: 1d, max_msgs: 4");
    assert_eq!(cli.apply_expecting("planned", &trimming, &["--check"])["error"]["reason"], "spec_drift");
    let refusal = cli.apply_expecting("refused", &trimming, &[]);
    assert_eq!(planned_subjects(&refusal, "change"), ["streams.ORDERS.max_msgs"]);
    assert!(refusal["streams"].to_string().contains("removes 6 of 10 messages"), "{refusal:#}");
    assert_eq!(cli.apply_error(&spec("storage: memory"), &[])["reason"], "declaration_refused");
    assert_dry_run_refuses_the_foreseen_streams(&cli);
    assert_streams_are_refused(&cli, &INVALID, &["--dry-run"]);
    assert_streams_are_refused(&cli, &INVALID, &["--prune", "--accept-data-loss"]);
    assert_eq!(info("ORDERS")["state"]["messages"], 10);
    cli.apply_expecting("applied", &trimming, &["--accept-data-loss"]);
    assert_eq!(info("ORDERS")["state"]["messages"], 4);

    // A client's change to a declared object is drift too.
    client.request("CONSUMER.DELETE.ORDERS.billing", &Value::Null);
    assert_eq!(
        planned_subjects(&cli.apply_expecting("applied", &trimming, &[]), "add"),
        ["streams.ORDERS.consumers.billing"]
    );

    let exported = run_with_timeout(&mut cli.raw_command(&["export", "grove", "--streams"])).stdout;
    let exported = String::from_utf8(exported).unwrap();
    let own = info("OWN")["config"].take();
    assert_eq!(planned_subjects(&cli.apply_expecting("applied", &exported, &[]), "add"), ["streams.OWN"]);
    cli.apply_expecting("unchanged", &exported, &[]);
    assert_eq!(info("OWN")["config"], own);

    cli.apply_expecting("applied", &trimming, &["--keep-undeclared"]);
    cli.apply_expecting("unchanged", &trimming, &[]);
    assert_eq!(
        planned_subjects(&cli.apply_expecting("applied", &exported, &[]), "change"),
        ["streams.ORDERS"]
    );
    let refusal = cli.apply_expecting("refused", &trimming, &[]);
    assert_eq!(planned_subjects(&refusal, "remove"), ["streams.OWN", "streams.ORDERS.consumers.own"]);
    cli.apply_expecting("applied", &trimming, &["--prune", "--accept-data-loss"]);
    assert_eq!(
        client.request("STREAM.NAMES", &json!({}))["streams"],
        json!(["KV_config", "OBJ_uploads", "ORDERS"])
    );

    // This option needs a restart, which is not to blame for the deleted object store.
    let restarted = trimming.replace("uploads: {}", "") + "\nserver: { max_pending: 80MB }";
    cli.apply_expecting("applied", &restarted, &["--prune"]);
    client.publish_numbered("orders.new", 1);

    assert_deleted_stream_with_a_backup_is_recreated_only_with_consent(&cli, &client, &restarted);
    assert_long_plans_hide_only_routine_rows(&cli);
    assert_limits_of_new_streams_refuse_messages(&cli, &client);
}

fn assert_limits_of_new_streams_refuse_messages(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let spec = "name: grove\nstreams:\n  READ: { max_msgs: 2, consumers: { billing: {} } }\n  \
                JOBS: { retention: workqueue, max_msgs_per_subject: 2 }";
    cli.apply_expecting("applied", spec, &["--prune", "--accept-data-loss"]);
    cli.apply_expecting("unchanged", spec, &[]);

    for subject in ["READ", "JOBS"] {
        client.publish_numbered(subject, 2);
        let third = client.run(async |js| js.publish(subject, "third".into()).await.unwrap().await);
        assert!(third.is_err(), "{subject} has deleted an unread message");
    }

    let scheduled =
        format!("{spec}\n  DUE: {{ retention: workqueue, max_msgs: 2, allow_msg_schedules: true }}");
    assert_eq!(cli.apply_error(&scheduled, &[])["reason"], "declaration_refused");
}

fn assert_deleted_stream_with_a_backup_is_recreated_only_with_consent(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    spec: &str,
) {
    cli.run_ok(&["backup", "create", "grove"]);
    client.request("STREAM.DELETE.ORDERS", &Value::Null);

    let error = cli.apply_error(spec, &[]);

    assert_eq!(error["reason"], "data_at_risk", "{error:#}");
    assert!(error["next"].as_str().unwrap().contains("backup restore grove --from"), "{error:#}");
    cli.apply_expecting("applied", spec, &["--accept-data-loss"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn plan_refuses_a_spec_that_the_nodes_could_not_read() {
    let cli = LocalForestCliFixture::new();
    let described = format!("{{ description: {} }}", "x".repeat(4000));
    let streams = format!("streams: {{ {} }}", numbered_entries("S", 220, &described));
    cli.apply_expecting("planned", &format!("name: grove\n{streams}"), &["--dry-run"]);

    for (keys, cause) in [
        // These two are too large only with the sealed copy of the spec, and with the keys that are yet to be generated.
        (format!("{streams}\nserver: {{ max_payload: 2MB }}"), "too large"),
        (format!("{streams}\nusers: {{ {} }}", numbered_entries("u", 3200, "{}")), "too large"),
        (format!("accounts: {{ {} }}", numbered_entries("a", 1001, "{}")), "the limit is 1000"),
    ] {
        let error = cli.apply_error(&format!("name: grove\n{keys}"), &["--dry-run"]);
        assert!(error["message"].as_str().unwrap().contains(cause), "{error:#}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn lower_max_age_counts_only_the_older_messages_of_a_stream_with_gaps() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = nats::nimsforest_embedded();
    cli.apply_expecting("applied", &spec("duplicate_window: 1s"), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));

    // The plan reads the clock by itself, so it gets a wide interval in which only the first message is too old.
    client.publish_numbered("orders.new", 1);
    let published_at = Instant::now();
    wait_for_value("the first message is old", || published_at.elapsed().as_secs(), |age| *age >= 30);
    client.publish_numbered("orders.new", 9);
    for seq in [5, 6] {
        client.request("STREAM.MSG.DELETE.ORDERS", &json!({"seq": seq}));
    }

    let refusal = cli.apply_expecting("refused", &spec("duplicate_window: 1s, max_age: 30s"), &[]);

    assert!(refusal["streams"].to_string().contains("removes up to 1 of 8 messages"), "{refusal:#}");
    cli.apply_expecting("applied", &spec("duplicate_window: 1s, max_age: 1d"), &[]);
    client.publish_numbered("orders.new", 1);
}
