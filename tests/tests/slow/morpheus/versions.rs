//! Upgrades and downgrades between the supported nats-server versions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream;
use forest_core::version::{NatsVersion, StoreVersionCompatibility};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

const MESSAGES: u64 = 400;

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
                // Retry, because a new stream is not immediately known to every server.
                while js.publish(format!("{name}.new"), text.clone().into()).await.unwrap().await.is_err() {}
            }
        }
    });
}

/// Returns the number of readable messages in each stream.
fn intact_message_counts(client: &BlockingJetStreamTestClient) -> BTreeMap<&'static str, u64> {
    client.run(|js| async move {
        let mut counts = BTreeMap::new();
        for (name, ..) in STREAMS {
            let stream = js.get_stream(name).await.unwrap();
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

/// Plants a forest on nats-server version `from`, switches it to `to`, checks the data, and returns a summary.
fn change_version((from, old): (NatsVersion, &Path), (to, new): (NatsVersion, &Path)) -> String {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = old.to_owned();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    fill_streams(&client);
    let upgrade = |engine: &Path, extra_args: &[&str]| {
        let args = ["upgrade", "grove", "--engine-binary", engine.to_str().unwrap(), "--timeout", "120"];
        cli.run(&[&args[..], extra_args].concat())
    };
    let assert_succeeds = |(code, result): (Option<i32>, Value), version: NatsVersion| {
        assert_eq!(
            (code, &result["data_safety"]["regressions"]),
            (Some(0), &json!([])),
            "{from} to {to}: {result:#}"
        );
        assert_eq!(
            cli.engine_versions("grove"),
            [version.to_string(), version.to_string(), version.to_string()]
        );
        assert_no_message_lost(&client, &format!("{from} to {to}, on {version}"));
    };
    let assert_refused = |(code, result): (Option<i32>, Value), expected: &str| {
        let message = result["error"]["message"].as_str().unwrap_or_default().to_owned();
        assert_eq!((code, &result["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{result:#}");
        assert!(message.contains(expected), "{message}");
        assert_no_message_lost(&client, &format!("{from} to {to}, refused"));
    };
    let result = match from.compatibility_of(to) {
        StoreVersionCompatibility::SameOrNewer => {
            assert_succeeds(upgrade(new, &[]), to);
            "no message lost".to_owned()
        }
        StoreVersionCompatibility::Downgrade(_) => {
            assert_refused(upgrade(new, &[]), "--downgrade");
            // Servers before 2.14 do not support `allow_batched`.
            client.run(|js| async move {
                let fast =
                    json!({"name": "fast", "subjects": ["fast.>"], "num_replicas": 3, "allow_batched": true});
                let response: Response<Value> = js.request("STREAM.CREATE.fast", &fast).await.unwrap();
                assert!(
                    matches!(&response, Response::Ok(response) if response["error"].is_null()),
                    "{response:?}"
                );
            });
            assert_refused(upgrade(new, &["--downgrade"]), "fast");
            client.run(|js| async move { js.delete_stream("fast").await.unwrap() });
            assert_succeeds(upgrade(new, &["--downgrade"]), to);
            // After the downgrade, `--downgrade` is not needed again, and upgrading is allowed.
            assert_eq!(upgrade(new, &[]).1["result"], "unchanged");
            assert_succeeds(upgrade(old, &[]), from);
            "refused until --downgrade and no stream needs the newer server; no message lost".to_owned()
        }
    };
    cli.run_ok(&["teardown", "grove"]);
    result
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_and_downgrade_between_supported_versions_lose_no_messages() {
    let version = |path: PathBuf| {
        let output = std::process::Command::new(&path).arg("--version").output().unwrap();
        (NatsVersion::from_version_output(&String::from_utf8_lossy(&output.stdout)).unwrap(), path)
    };
    let servers = [nats::oldest_supported(), nats::server()].map(version);
    for (from, old) in &servers {
        for (to, new) in servers.iter().filter(|(to, _)| to != from) {
            let streams = STREAMS.len();
            let result = change_version((*from, old), (*to, new));
            println!("{from} → {to}: {streams} streams of {MESSAGES} messages: {result}");
        }
    }
}
