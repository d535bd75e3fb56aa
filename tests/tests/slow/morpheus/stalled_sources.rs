//! `doctor` names the streams that have stopped reading their origins, and its remedy makes them resume.
//!
//! The stall is that of `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::consumer_positions::{api, consume, create_consumer, try_api};

fn info(client: &BlockingJetStreamTestClient, stream: &str) -> Value {
    api(client, &format!("STREAM.INFO.{stream}"), &json!({}))
}

fn last_sequence(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    info(client, stream)["state"]["last_seq"].as_u64().unwrap()
}

/// Changes the replica count of `stream` while messages arrive in its origin.
fn scale_under_traffic(client: &BlockingJetStreamTestClient, stream: &str, replicas: usize) {
    let mut config = info(client, stream)["config"].take();
    config["num_replicas"] = replicas.into();
    client.run(async |js| {
        let publish = async { while js.publish("origin", "job".into()).await.unwrap().await.is_ok() {} };
        tokio::select! {
            () = publish => panic!("the origin refused a message"),
            _ = js.request::<_, _, Value>(format!("STREAM.UPDATE.{stream}"), &config) => {}
        }
    });
    wait_for_value(
        "the stream is scaled",
        || info(client, stream)["cluster"].take(),
        |group| {
            let followers = group["replicas"].as_array().into_iter().flatten();
            group["leader"].is_string()
                && group["desired"].is_null()
                && followers.map(|peer| peer["current"] == true).eq(vec![true; replicas - 1])
        },
    );
}

/// Creates a stalled stream with two replicas. That takes a message during an election, so it may need several attempts.
fn create_stalled_stream(client: &BlockingJetStreamTestClient, config: &Value) {
    const SILENCE_NANOS: u64 = 5_000_000_000;
    let name = config["name"].as_str().unwrap();
    let publish =
        || client.run(async |js| js.publish("origin", "job".into()).await.unwrap().await.unwrap().sequence);
    wait_until("the stream stalls", || {
        try_api(client, &format!("STREAM.DELETE.{name}"), &json!({}));
        api(client, &format!("STREAM.CREATE.{name}"), config);
        let sequence = publish();
        wait_for_value(
            "the stream reads its origin",
            || last_sequence(client, name),
            |last| *last >= sequence,
        );
        scale_under_traffic(client, name, 2);
        let sequence = publish();
        let is_stalled = wait_until("the stream reads on or falls silent", || {
            let info = info(client, name);
            let silence = info["mirror"]["active"].as_u64().or(info["sources"][0]["active"].as_u64());
            let is_behind = info["state"]["last_seq"].as_u64() < Some(sequence);
            (!is_behind || silence > Some(SILENCE_NANOS)).then_some(is_behind)
        });
        is_stalled.then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn stalled_sources_are_reported_and_resume() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    api(&client, "STREAM.CREATE.origin", &json!({"name": "origin", "num_replicas": 3, "storage": "memory"}));
    let origin = json!({"name": "origin"});
    for (config, replicas) in [
        (json!({"name": "copy", "sources": [origin]}), 1),
        (json!({"name": "jobs", "sources": [origin], "retention": "workqueue"}), 1),
        (json!({"name": "mirror", "mirror": origin}), 1),
        (json!({"name": "tasks", "sources": [origin], "retention": "workqueue"}), 2),
    ] {
        let name = config["name"].as_str().unwrap();
        create_stalled_stream(&client, &config);
        scale_under_traffic(&client, name, replicas);
        if config["retention"] == "workqueue" {
            let count = usize::try_from(last_sequence(&client, name)).unwrap();
            create_consumer(&client, name, "worker", &json!({"durable_name": "worker"}));
            consume(&client, name, "worker", count, count);
        }
    }
    let findings = wait_for_value(
        "doctor names the stalled streams",
        || cli.run(&["doctor", "grove"]).1["findings"].to_string(),
        |findings| {
            findings.contains("stream_source_stalled") && findings.contains("tasks, copy, jobs and 1 more")
        },
    );
    assert!(findings.contains("step-down tasks"), "{findings}");

    let published = last_sequence(&client, "origin");
    let wait_for_jobs = |name: &str| {
        wait_for_value(
            &format!("{name} receives jobs again"),
            || info(&client, name),
            |info| info["state"]["messages"] != 0 && info["sources"][0]["lag"] == 0,
        );
    };
    api(&client, "STREAM.LEADER.STEPDOWN.tasks", &json!({}));
    wait_for_jobs("tasks");
    let findings = cli.run(&["doctor", "grove"]).1["findings"].to_string();
    assert!(findings.contains("morpheus node restart grove"), "{findings}");
    cli.run_ok(&["node", "restart", "grove"]);
    wait_for_jobs("jobs");
    assert!(last_sequence(&client, "jobs") <= published, "finished jobs were repeated");
    for name in ["copy", "mirror"] {
        wait_for_value(
            &format!("{name} is complete"),
            || last_sequence(&client, name),
            |last| *last == published,
        );
    }
    cli.wait_until_healthy("grove", 3);
}
