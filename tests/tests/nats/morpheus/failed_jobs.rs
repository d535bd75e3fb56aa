//! A job that has used up `max_deliver` is counted and reported, and survives a restore. With `max_deliver: 1`, the server
//! does not even count it as redelivered.

use async_nats::jetstream::AckKind;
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

    assert_restore_delivers_the_failed_job(&cli, &client);
    wait_for_failed_jobs(&cli, 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn failed_job_is_reported_through_a_restart_until_the_printed_reset_replays_it() {
    let cli = LocalForestCliFixture::new();
    let client = plant_with_a_failed_job(&cli, 2);
    cli.wait_for_finding("jobs_failed");

    cli.run_ok(&["node", "restart", "grove"]);
    let finding = cli.wait_for_finding("jobs_failed");
    assert_eq!(cli.run_ok(&["status", "grove", "--wait"])["status"], "pass");

    let reset = find_commands(finding["next"].as_str().unwrap())[1].line;
    assert!(reset.starts_with("nats consumer reset JOBS worker --sequence 1 "), "{reset}");
    client.request("CONSUMER.RESET.JOBS.worker", &json!({"seq": 1}));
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
