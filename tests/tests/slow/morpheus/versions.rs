//! Upgrades and downgrades between the supported nats-server versions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream;
use forest_core::version::{Succession, Version};
use forest_tests::client::{Client, make};
use forest_tests::nats;
use forest_tests::wait::until_value;
use serde_json::{Value, json};

use crate::common::laptop::Laptop;

const MESSAGES: u64 = 400;

/// `(name, replicas, compressed)` for each test stream.
const STREAMS: [(&str, usize, bool); 4] =
    [("one", 1, false), ("one-small", 1, true), ("three", 3, false), ("three-small", 3, true)];

fn fill(client: &Client) {
    client.run(|js| async move {
        for (name, replicas, small) in STREAMS {
            let config = stream::Config {
                name: name.to_owned(),
                subjects: vec![format!("{name}.>")],
                num_replicas: replicas,
                compression: small.then_some(stream::Compression::S2),
                ..stream::Config::default()
            };
            make(&js, config).await;
            for number in 0..MESSAGES {
                let text = format!("{number} {}", "the same again and again ".repeat(20));
                // Retry, because a new stream is not immediately known to every server.
                while js.publish(format!("{name}.new"), text.clone().into()).await.unwrap().await.is_err() {}
            }
        }
    });
}

/// Returns the number of readable messages in each stream.
fn messages(client: &Client) -> BTreeMap<&'static str, u64> {
    client.run(|js| async move {
        let mut found = BTreeMap::new();
        for (name, ..) in STREAMS {
            let stream = js.get_stream(name).await.unwrap();
            let mut whole = 0;
            for sequence in 1..=MESSAGES {
                let message = stream.get_raw_message(sequence).await;
                whole += u64::from(message.is_ok_and(|message| message.payload.len() > 400));
            }
            found.insert(name, whole);
        }
        found
    })
}

#[track_caller]
fn all_are_there(client: &Client, when: &str) {
    let whole = BTreeMap::from(STREAMS.map(|(name, ..)| (name, MESSAGES)));
    until_value(&format!("all messages are readable ({when})"), || messages(client), |found| *found == whole);
}

/// Plants a forest on version `from`, switches it to `to`, checks the data, and returns a summary.
fn pair((from, old): (Version, &Path), (to, new): (Version, &Path)) -> String {
    let mut laptop = Laptop::new();
    laptop.engine = old.to_owned();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.members("grove");
    let client = Client::connect(&laptop.addresses("grove", 4222));
    fill(&client);
    let upgrade = |engine: &Path, more: &[&str]| {
        let args = ["upgrade", "grove", "--engine", engine.to_str().unwrap(), "--timeout", "120"];
        laptop.run(&[&args[..], more].concat())
    };
    let succeeds = |(code, told): (Option<i32>, Value), version: Version| {
        assert_eq!((code, &told["fewer"]), (Some(0), &json!([])), "{from} to {to}: {told:#}");
        assert_eq!(laptop.versions("grove"), [version.to_string(), version.to_string(), version.to_string()]);
        all_are_there(&client, &format!("{from} to {to}, on {version}"));
    };
    let is_refused = |(code, told): (Option<i32>, Value), names: &str| {
        let message = told["error"]["message"].as_str().unwrap_or_default().to_owned();
        assert_eq!((code, &told["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{told:#}");
        assert!(message.contains(names), "{message}");
        all_are_there(&client, &format!("{from} to {to}, refused"));
    };
    let told = match from.followed_by(to) {
        Succession::Upward => {
            succeeds(upgrade(new, &[]), to);
            "no message lost".to_owned()
        }
        Succession::Downward(_) => {
            is_refused(upgrade(new, &[]), "--downgrade");
            // Servers before 2.14 do not support `allow_batched`.
            client.run(|js| async move {
                let fast =
                    json!({"name": "fast", "subjects": ["fast.>"], "num_replicas": 3, "allow_batched": true});
                let made: Response<Value> = js.request("STREAM.CREATE.fast", &fast).await.unwrap();
                assert!(matches!(&made, Response::Ok(made) if made["error"].is_null()), "{made:?}");
            });
            is_refused(upgrade(new, &["--downgrade"]), "fast");
            client.run(|js| async move { js.delete_stream("fast").await.unwrap() });
            succeeds(upgrade(new, &["--downgrade"]), to);
            // After the downgrade, `--downgrade` is not needed again, and upgrading is allowed.
            succeeds(upgrade(new, &[]), to);
            succeeds(upgrade(old, &[]), from);
            "refused until --downgrade and no stream needs the newer server; no message lost"
                .to_owned()
        }
    };
    laptop.done(&["teardown", "grove"]);
    told
}

#[test]
#[ignore = "slow: make test-full"]
fn upgrade_and_downgrade_between_supported_versions_lose_no_messages() {
    let version = |path: PathBuf| {
        let output = std::process::Command::new(&path).arg("--version").output().unwrap();
        (Version::printed(&String::from_utf8_lossy(&output.stdout)).unwrap(), path)
    };
    let servers = [nats::oldest_supported(), nats::server()].map(version);
    for (from, old) in &servers {
        for (to, new) in servers.iter().filter(|(to, _)| to != from) {
            let streams = STREAMS.len();
            let told = pair((*from, old), (*to, new));
            println!("{from} → {to}: {streams} streams of {MESSAGES} messages: {told}");
        }
    }
}
