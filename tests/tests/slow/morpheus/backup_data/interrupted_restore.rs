//! A restore that is stopped or killed leaves no stream that looks complete, and `node repair` finishes it.

use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::command::RunningCommand;
use forest_tests::process;
use forest_tests::wait::wait_for_value;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{create_consumer, create_stream, named, plant, request, stream_info};
use crate::common::backup::assert_failure;
use crate::common::cli_host::LocalForestCliFixture;

const MESSAGES: usize = 1_000;
const RESTORE: [&str; 5] = ["backup", "restore", "grove", "--from", "latest"];

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_restores_of_file_and_memory_streams_resume() {
    let cli = LocalForestCliFixture::new();
    let client = plant(&cli, "grove", &["medium", "--sync", "2m"]);

    interrupt_and_resume(&cli, &client, &json!({"num_replicas": 3}));
    delete_streams(&client);
    frozen_node_is_named(&cli, &client);
    delete_streams(&client);
    // The server stores a memory stream message by message, and keeps the part that has arrived.
    interrupt_and_resume(&cli, &client, &json!({"num_replicas": 1, "storage": "memory"}));
    delete_streams(&client);
    stream_that_disappears_fails_the_restore(&cli, &client);
}

fn stream_that_disappears_fails_the_restore(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let command = start_restore(cli, client);
    request(client, "STREAM.DELETE.FIRST", &json!({}));

    assert_restore_fails(command, "FIRST");

    cli.run_ok(&["node", "repair", "grove"]);
    stream_info(client, "FIRST");
}

fn frozen_node_is_named(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    let command = start_restore(cli, client);
    let processes = cli.processes();
    let signal = |signal| {
        let of_node = processes.iter().filter(|(_, command_line)| command_line.contains("grove-node-3/"));
        of_node.for_each(|(pid, _)| process::signal(*pid, signal));
    };
    signal(Signal::STOP);

    assert_restore_fails(command, "grove-node-3 stopped responding");

    signal(Signal::CONT);
    wait_for_value(
        "the restore has resumed",
        || cli.run(&["node", "repair", "grove"]),
        |(code, _)| *code == Some(0),
    );
}

#[track_caller]
fn assert_restore_fails(command: RunningCommand, cause: &str) {
    let output = command.wait_with_output();
    let message = assert_failure(
        (output.status.code(), serde_json::from_slice(&output.stdout).unwrap()),
        "restore_failed",
    );
    assert!(message.contains(cause), "{message}");
}

fn interrupt_and_resume(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient, settings: &Value) {
    let mut config = settings.clone();
    config["name"] = json!("LARGE");
    create_stream(client, &config);
    create_consumer(client, "LARGE", "reader", json!({}));
    create_stream(client, &json!({"name": "FIRST"}));
    client.run(async |js| {
        let mut noise = vec![0; 30_000];
        for _ in 0..MESSAGES {
            rand::fill(noise.as_mut_slice());
            publish_with_retry(&js, "LARGE", &const_hex::encode(&noise)).await;
        }
    });
    cli.run_ok(&["backup", "create", "grove"]);
    delete_streams(client);

    interrupt_restore(cli, client, Signal::TERM);
    assert_eq!(request(client, "STREAM.NAMES", &json!({}))["streams"], json!(["FIRST"]));
    client.run(async |js| publish_with_retry(&js, "FIRST", "written after its restore").await);

    interrupt_restore(cli, client, Signal::KILL);
    let publication = client.run(async |js| js.publish("LARGE", "lost".into()).await?.await);
    assert!(publication.is_err(), "the unfinished stream accepted a message");

    let plan = cli.run_ok(&[&RESTORE[..], &["--overwrite", "--dry-run"]].concat());
    assert_eq!(named(&plan["details"]["streams"], "FIRST")["action"], "keep");
    cli.run_ok(&["node", "repair", "grove"]);
    // An application that creates its stream at every start needs the configuration to be unchanged.
    create_stream(client, &config);
    assert_eq!(stream_info(client, "FIRST")["state"]["messages"], 1);
    let inventory = cli.run_ok(&["stream", "list", "grove"]);
    let replicas = named(&inventory["streams"], "LARGE")["replication"]["replicas"].as_array().unwrap();
    assert_eq!(settings["num_replicas"], replicas.len());
    assert!(replicas.iter().all(|replica| replica["contents"]["messages"] == MESSAGES), "{replicas:?}");
    assert_eq!(request(client, "CONSUMER.INFO.LARGE.reader", &json!({}))["num_pending"], MESSAGES);
}

fn delete_streams(client: &BlockingJetStreamTestClient) {
    for stream in ["FIRST", "LARGE"] {
        request(client, &format!("STREAM.DELETE.{stream}"), &json!({}));
    }
}

/// Starts a restore, and returns once a part of `LARGE` has reached the server.
fn start_restore(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) -> RunningCommand {
    client.run(async |js| {
        let chunks = js.client().subscribe("$JS.SNAPSHOT.RESTORE.LARGE.*").await.unwrap();
        let command = cli.start(&RESTORE);
        chunks.skip(20).next().await.unwrap();
        command
    })
}

/// Sends `signal` to the process that performs a restore.
fn interrupt_restore(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient, signal: Signal) {
    let command = start_restore(cli, client);
    let job = cli.processes().into_iter().find(|(_, command_line)| command_line.contains("forest-agent rpc"));
    process::signal(job.expect("the restore has already ended").0, signal);
    let output = command.wait_with_output();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    println!("{result}");
    assert!(!output.status.success() && result["error"]["message"].is_string(), "{result:#}");
}
