//! A job that has used up `max_deliver` is counted, reported and replayed, and survives a restore. With
//! `max_deliver: 1`, the server does not even count it as redelivered.

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::{AckKind, kv};
use forest_core::diagnosis::suggested_command::find_commands;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

/// Plants three nodes with a work queue, whose first job then fails while its second succeeds.
fn plant_with_a_failed_job(cli: &LocalForestCliFixture, max_deliver: usize) -> BlockingJetStreamTestClient {
    let spec = format!(
        "name: grove\nprovider: local\nnodes: 3\nstreams:\n  JOBS:\n    retention: workqueue\n    \
         consumers: {{ worker: {{ max_deliver: {max_deliver}, ack_wait: 1h }} }}"
    );
    cli.apply_expecting("applied", &spec, &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));

    client.publish_numbered("JOBS", 1);
    for _ in 0..max_deliver {
        answer_next_job(&client, AckKind::Nak(None));
    }
    client.publish_numbered("JOBS", 1);
    answer_next_job(&client, AckKind::Ack);

    wait_for_failed_jobs(cli, 1);
    client
}

/// Fetches a job, answers it, and returns its sequence.
fn answer_next_job(client: &BlockingJetStreamTestClient, answer: AckKind) -> u64 {
    let job = client.fetch_one("JOBS", "worker");
    client.run(async |_| job.double_ack_with(answer).await.unwrap());
    job.info().unwrap().stream_sequence
}

#[track_caller]
fn wait_for_failed_jobs(cli: &LocalForestCliFixture, count: u64) {
    let queue = || cli.run(&["stream", "list", "grove"]).1["streams"][0].take();
    wait_for_value(&format!("{count} jobs have failed"), queue, |queue| queue["failed_jobs"] == count);
}

/// Checks that a restore of a new backup hands the failed job to a worker again.
fn assert_restore_delivers_the_failed_job(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    cli.run_ok(&["backup", "create", "grove"]);
    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]);

    assert_eq!(client.request("STREAM.INFO.JOBS", &Value::Null)["state"]["messages"], 1);
    assert_eq!(answer_next_job(client, AckKind::Ack), 1);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn failed_job_is_counted_without_the_running_ones_and_survives_a_restore() {
    let cli = LocalForestCliFixture::new();
    let client = plant_with_a_failed_job(&cli, 1);

    client.publish_numbered("JOBS", 2);
    let running = client.fetch_one("JOBS", "worker");
    wait_for_failed_jobs(&cli, 1);
    client.run(async |_| running.double_ack().await.unwrap());
    answer_next_job(&client, AckKind::Ack);

    replay_and_fail_again(&cli, &client);
    assert_restore_delivers_the_failed_job(&cli, &client);
    wait_for_failed_jobs(&cli, 0);
    bucket_shows_the_current_value_of_each_key(&cli, &client);
}

/// Returns the `field` of each message that `morpheus stream read` prints with these `arguments`.
fn read(cli: &LocalForestCliFixture, arguments: &str, field: &str) -> Vec<Value> {
    let command = format!("stream read grove {arguments}");
    let output = cli.run_ok(&Vec::from_iter(command.split(' ')));
    output["messages"].as_array().unwrap().iter().map(|message| message[field].clone()).collect()
}

fn replay_and_fail_again(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    assert_eq!(read(cli, "JOBS", "sequence"), [1]);
    assert_eq!(
        cli.run_ok(&["stream", "replay", "grove", "JOBS", "--dry-run"])["consumers"][0]["replayed"],
        1
    );
    wait_for_failed_jobs(cli, 1);

    cli.run_ok(&["stream", "replay", "grove", "JOBS"]);

    assert_eq!(answer_next_job(client, AckKind::Nak(None)), 1);
    // The server gives the job up at the next pull.
    client.publish_numbered("JOBS", 1);
    answer_next_job(client, AckKind::Ack);
    wait_for_failed_jobs(cli, 1);
}

fn bucket_shows_the_current_value_of_each_key(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    client.run(async |jetstream| {
        let config = kv::Config { bucket: "CONFIG".to_owned(), history: 5, ..kv::Config::default() };
        let bucket = jetstream.create_key_value(config).await.unwrap();
        for (key, value) in [("a", &b"old"[..]), ("b", b"\xff"), ("gone", b"1"), ("a", b"new")] {
            bucket.put(key, value.into()).await.unwrap();
        }
        bucket.delete("gone").await.unwrap();
    });

    assert_eq!(read(cli, "CONFIG", "key"), ["b", "a"]);
    assert_eq!(read(cli, "KV_CONFIG", "payload"), ["/w==", "new"]);
    assert_eq!(read(cli, "CONFIG --count 1", "key"), ["a"]);
    assert_eq!(read(cli, "CONFIG --key a --from 1", "payload"), ["old", "new"]);
    assert_eq!(cli.run(&["stream", "read", "grove", "CONFIGS"]).1["error"]["reason"], "usage");
    assert_eq!(cli.run(&["stream", "replay", "grove", "CONFIG"]).1["error"]["reason"], "usage");
}

#[test]
#[ignore = "slow: make test-slow"]
fn failed_job_is_reported_through_a_restart_until_the_printed_command_replays_it() {
    let cli = LocalForestCliFixture::new();
    let client = plant_with_a_failed_job(&cli, 2);
    cli.wait_for_finding("jobs_failed");

    cli.run_ok(&["node", "restart", "grove"]);
    let finding = cli.wait_for_finding("jobs_failed");
    assert_eq!(cli.run_ok(&["status", "grove", "--wait"])["status"], "pass");

    let replay = find_commands(finding["next"].as_str().unwrap())[1].line;
    cli.run_ok(&Vec::from_iter(replay.split(' ').skip(1)));
    assert_eq!(answer_next_job(&client, AckKind::Ack), 1);
    cli.wait_until_doctor_is_clean();
}

#[test]
#[ignore = "slow: make test-slow"]
fn failed_job_survives_a_restore_on_the_oldest_server() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = nats::oldest_supported();
    let client = plant_with_a_failed_job(&cli, 2);

    assert_restore_delivers_the_failed_job(&cli, &client);
    copy_of_a_job_replaces_it_only_once_it_is_stored(&cli, &client);
}

fn copy_of_a_job_replaces_it_only_once_it_is_stored(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let limit_queue = |max_msgs: i64| {
        let mut config = client.request("STREAM.INFO.JOBS", &Value::Null)["config"].take();
        config["max_msgs"] = json!(max_msgs);
        config["discard"] = json!("new");
        client.request("STREAM.UPDATE.JOBS", &config);
    };
    let original = client.run(async |jetstream| {
        let headers = HeaderMap::from_iter([(NATS_MESSAGE_ID, "invoice-7".parse().unwrap())]);
        jetstream.publish_with_headers("JOBS", headers, "".into()).await.unwrap().await.unwrap().sequence
    });
    for _ in 0..2 {
        answer_next_job(client, AckKind::Nak(None));
    }
    client.publish_numbered("JOBS", 1);
    answer_next_job(client, AckKind::Ack);
    wait_for_failed_jobs(cli, 1);

    limit_queue(1);
    assert_eq!(cli.run(&["stream", "replay", "grove", "JOBS"]).1["error"]["reason"], "jobs_failed");
    assert_eq!(read(cli, "JOBS", "sequence"), [original]);

    limit_queue(2);
    cli.run_ok(&["stream", "replay", "grove", "JOBS"]);
    let headers = read(cli, "JOBS", "headers");
    assert!(
        headers.len() == 1 && headers[0].to_string().contains("Original-Msg-Id: invoice-7"),
        "{headers:?}"
    );
    assert!(answer_next_job(client, AckKind::Ack) > original);
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_of_the_oldest_server_warns_of_failed_jobs_and_succeeds() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = nats::oldest_supported();
    let client = plant_with_a_failed_job(&cli, 2);

    let restarted = cli.run_ok(&["node", "restart", "grove"]);

    let effect = &restarted["streams"]["effects"][0];
    assert_eq!(effect["kind"], "failed_jobs_deleted", "{restarted:#}");
    assert!(effect["detail"].as_str().unwrap().starts_with("at least 1 job"), "{effect}");
    client.publish_numbered("JOBS", 1);
    assert_eq!(answer_next_job(&client, AckKind::Ack), 3);
}
