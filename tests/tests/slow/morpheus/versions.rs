//! Upgrades and downgrades between the supported nats-server versions.

use std::collections::BTreeMap;
use std::path::Path;

use async_nats::jetstream::stream;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::nats;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::data_safety::assert_fails;
use super::restart::{create_memory_state, describe, plant};
use crate::common::cli_host::LocalForestCliFixture;

const MESSAGES: u64 = 100;

/// `(name, replicas, compressed)` for each test stream.
const STREAMS: [(&str, usize, bool); 4] =
    [("one", 1, false), ("one-small", 1, true), ("three", 3, false), ("three-small", 3, true)];

fn fill_streams(client: &BlockingJetStreamTestClient) {
    client.run(|js| async move {
        for (name, replicas, compressed) in STREAMS {
            let config = stream::Config {
                name: name.to_owned(),
                subjects: vec![format!("{name}.>")],
                num_replicas: replicas,
                compression: compressed.then_some(stream::Compression::S2),
                ..stream::Config::default()
            };
            create_stream_with_retry(&js, config).await;
            for number in 0..MESSAGES {
                let text = format!("{number} {}", "the same again and again ".repeat(20));
                publish_with_retry(&js, &format!("{name}.new"), &text).await;
            }
        }
    });
}

/// Returns the number of readable messages in each stream.
fn intact_message_counts(client: &BlockingJetStreamTestClient) -> BTreeMap<&'static str, u64> {
    client.run(|js| async move {
        let mut counts = BTreeMap::new();
        for (name, ..) in STREAMS {
            let stream = get_stream_with_retry(&js, name).await;
            let mut intact = 0;
            for sequence in 1..=MESSAGES {
                let message = stream.get_raw_message(sequence).await;
                intact += u64::from(message.is_ok_and(|message| message.payload.len() > 400));
            }
            counts.insert(name, intact);
        }
        counts
    })
}

#[track_caller]
fn assert_no_message_lost(client: &BlockingJetStreamTestClient, stage: &str) {
    let expected = BTreeMap::from(STREAMS.map(|(name, ..)| (name, MESSAGES)));
    wait_for_value(
        &format!("all messages are readable ({stage})"),
        || intact_message_counts(client),
        |counts| *counts == expected,
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn changes_of_the_server_version_lose_nothing() {
    let (cli, client) = plant(nats::server());
    return_from_a_killed_upgrade_restores_the_dead_node_and_touches_no_running_one(&cli);
    downgrade_is_refused_while_a_stream_needs_the_newer_server(&cli, &client);
    downgrade_and_upgrade_keep_messages_and_one_replica_memory_state(&cli, &client);
}

fn return_from_a_killed_upgrade_restores_the_dead_node_and_touches_no_running_one(
    cli: &LocalForestCliFixture,
) {
    let before = cli.engine_pids();
    let mut upgrade = cli.start(&["upgrade", "grove", "--engine-binary", &cli.write_broken_engine()]);
    let dead = wait_until("an engine has stopped", || {
        before.iter().position(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    });
    assert!(!upgrade.kill().success());

    let result = cli.run_ok(&["upgrade", "grove", "--engine-binary", cli.engine.to_str().unwrap()]);

    assert_eq!(result["nodes"][0]["node_id"], format!("grove-node-{}", dead + 1), "{result:#}");
    assert_eq!(cli.engine_pids().iter().filter(|pid| before.contains(pid)).count(), 2);
    cli.wait_until_healthy("grove", 3);
}

fn downgrade_is_refused_while_a_stream_needs_the_newer_server(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let oldest = nats::oldest_supported();
    // Servers before 2.14 do not support `allow_batched`.
    client.request("STREAM.CREATE.fast", &json!({"name": "fast", "num_replicas": 3, "allow_batched": true}));
    let downgrade = ["upgrade", "grove", "--engine-binary", oldest.to_str().unwrap(), "--downgrade"];
    assert_fails(cli, &downgrade, "engine_downgrade", "fast");
    client.request("STREAM.DELETE.fast", &Value::Null);
}

fn downgrade_and_upgrade_keep_messages_and_one_replica_memory_state(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    fill_streams(client);
    let names = create_memory_state(client);
    let describe_all = || names.each_ref().map(|name| describe(client, name));
    let before = describe_all();
    for (engine, version, flags) in [
        (nats::oldest_supported(), nats::OLDEST_SUPPORTED_VERSION, &["--downgrade"][..]),
        (nats::previous(), nats::PREVIOUS_VERSION, &[]),
        (nats::server(), nats::NEWEST_VERSION, &[]),
    ] {
        let upgrade = ["upgrade", "grove", "--engine-binary", engine.to_str().unwrap()];

        let result = cli.run_ok(&[&upgrade, flags].concat());

        assert_eq!(result["data_safety"]["regressions"], json!([]), "{result:#}");
        assert_eq!(cli.engine_versions("grove"), [version; 3]);
        assert_eq!(describe_all(), before, "{version}");
        assert_no_message_lost(client, version);
        // A repetition does not need `--downgrade`.
        assert_eq!(cli.run_ok(&upgrade)["result"], "unchanged");
    }
}
