//! A restore that is stopped or killed leaves no stream that looks complete, and `node repair` finishes it.

use std::path::PathBuf;

use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::{nats, process};
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{cli_with_engine, create_consumer, create_stream, named, plant, request, stream_info};
use crate::common::cli_host::LocalForestCliFixture;

const MESSAGES: usize = 1_000;
const RESTORE: [&str; 5] = ["backup", "restore", "grove", "--from", "latest"];

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_restore_resumes_on_the_newest_server() {
    interrupt_and_resume(nats::server(), &json!({"num_replicas": 3}));
}

/// The server stores a memory stream message by message, and keeps the part that has arrived.
#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_restore_of_a_memory_stream_resumes() {
    interrupt_and_resume(nats::server(), &json!({"num_replicas": 1, "storage": "memory"}));
}

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_restore_resumes_on_the_oldest_supported_server() {
    interrupt_and_resume(nats::oldest_supported(), &json!({"num_replicas": 3}));
}

fn interrupt_and_resume(engine: PathBuf, settings: &Value) {
    let cli = cli_with_engine(engine);
    let client = plant(&cli, "grove", &["medium", "--sync", "2m"]);
    let mut config = settings.clone();
    config["name"] = json!("LARGE");
    create_stream(&client, &config);
    create_consumer(&client, "LARGE", "reader", json!({}));
    create_stream(&client, &json!({"name": "FIRST"}));
    client.run(async |js| {
        let mut noise = vec![0; 30_000];
        for _ in 0..MESSAGES {
            rand::fill(noise.as_mut_slice());
            publish_with_retry(&js, "LARGE", &const_hex::encode(&noise)).await;
        }
    });
    cli.run_ok(&["backup", "create", "grove"]);
    for stream in ["FIRST", "LARGE"] {
        request(&client, &format!("STREAM.DELETE.{stream}"), &json!({}));
    }

    interrupt_restore(&cli, &client, Signal::TERM);
    assert_eq!(request(&client, "STREAM.NAMES", &json!({}))["streams"], json!(["FIRST"]));
    client.run(async |js| publish_with_retry(&js, "FIRST", "written after its restore").await);

    interrupt_restore(&cli, &client, Signal::KILL);
    let publication = client.run(async |js| js.publish("LARGE", "lost".into()).await?.await);
    assert!(publication.is_err(), "the unfinished stream accepted a message");

    let plan = cli.run_ok(&[&RESTORE[..], &["--overwrite", "--dry-run"]].concat());
    assert_eq!(named(&plan["details"]["streams"], "FIRST")["action"], "keep");
    cli.run_ok(&["node", "repair", "grove"]);
    // An application that creates its stream at every start needs the configuration to be unchanged.
    create_stream(&client, &config);
    assert_eq!(stream_info(&client, "FIRST")["state"]["messages"], 1);
    let inventory = cli.run_ok(&["stream", "list", "grove"]);
    let replicas = named(&inventory["streams"], "LARGE")["replication"]["replicas"].as_array().unwrap();
    assert_eq!(settings["num_replicas"], replicas.len());
    assert!(replicas.iter().all(|replica| replica["contents"]["messages"] == MESSAGES), "{replicas:?}");
    assert_eq!(request(&client, "CONSUMER.INFO.LARGE.reader", &json!({}))["num_pending"], MESSAGES);
}

/// Starts a restore, and sends `signal` to the process that performs it once a part of `LARGE` has reached the server.
fn interrupt_restore(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient, signal: Signal) {
    let command = client.run(async |js| {
        let chunks = js.client().subscribe("$JS.SNAPSHOT.RESTORE.LARGE.*").await.unwrap();
        let command = cli.start(&RESTORE);
        chunks.skip(20).next().await.unwrap();
        command
    });
    let job = cli.processes().into_iter().find(|(_, command_line)| command_line.contains("forest-agent rpc"));
    process::signal(job.expect("the restore has already ended").0, signal);
    let output = command.wait_with_output();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    println!("{result}");
    assert!(!output.status.success() && result["error"]["message"].is_string(), "{result:#}");
}
