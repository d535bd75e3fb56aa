//! Backups with the streams of release 0.1 restore into a new forest of each engine. tests/formats/README.md describes them.

use std::path::PathBuf;

use forest_basics::testing::{read_sample, sample_path};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nats;
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::nimsforest::{self, HumusTaskCounter};
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

/// The number of payments in the NimsForest backup. A third each is finished, in `RIVER` and in `HELD`.
const PAYMENT_COUNT: u64 = 360;

/// Runs `morpheus LINE` as the operator of the samples.
#[track_caller]
fn run_as_sample_operator(cli: &LocalForestCliFixture, line: &str) {
    let args: Vec<_> = line.split_whitespace().chain(["--json", "--yes", "--timeout", "5m"]).collect();
    let mut command = cli.raw_command(&args);
    command.env("MORPHEUS_OPERATOR_KEY", read_sample("0.1/operator/throwaway-operator.key").trim());
    command
        .env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded())
        .env("ANTHROPIC_API_KEY", "unused");
    run_command(&mut command).assert_exit_code(0);
}

fn sample_dir(name: &str) -> PathBuf {
    sample_path(name).canonicalize().unwrap()
}

#[test]
#[ignore = "needs nats-server: make test-system"]
fn backup_of_release_0_1_recreates_a_forest_of_nats_servers() {
    let cli = LocalForestCliFixture::new();
    let backup = sample_dir("0.1/share/backups/grove");

    run_as_sample_operator(
        &cli,
        &format!("backup restore grove --from {} --engine-binary {}", backup.display(), cli.engine.display()),
    );

    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    assert_eq!(client.request("STREAM.INFO.ORDERS", &Value::Null)["state"]["messages"], 3);
    assert_eq!(client.request("CONSUMER.INFO.ORDERS.billing", &Value::Null)["name"], "billing");
}

#[test]
#[ignore = "needs root: make test-system"]
fn backup_with_the_streams_of_release_0_1_gives_nimsforest_each_waiting_event_once() {
    // NimsForest binds fixed ports on all addresses.
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, || {
        let cli = LocalForestCliFixture::new();
        run_as_sample_operator(
            &cli,
            &format!(
                "plant local --name grove --accept-exposure --forest-binary {} --standby-binary {} \
                 --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY",
                nimsforest::binary().display(),
                nats::oldest_supported().display()
            ),
        );
        let backup = sample_dir("0.1-nimsforest/grove");

        run_as_sample_operator(
            &cli,
            &format!("backup restore grove --from {} --overwrite --no-safety-backup", backup.display()),
        );

        let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
        let names = || client.request("STREAM.NAMES", &json!({}))["streams"].to_string();
        wait_for_value("HELD is deleted", names, |names| names.contains("RIVER") && !names.contains("HELD"));
        let river = || client.request("STREAM.INFO.RIVER", &Value::Null);
        let river = wait_for_value("RIVER is empty", river, |river| river["state"]["messages"] == 0);
        assert_eq!(river["config"]["subject_transform"]["dest"], "queued.river.>");

        let payments = Vec::from_iter(1..=PAYMENT_COUNT);
        let mut tasks = HumusTaskCounter::default();
        wait_for_value("HUMUS is readable", || tasks.refresh(&client), |is_read| *is_read);
        assert_eq!(tasks.missing(&payments), [0; 0]);
        assert_eq!(tasks.duplicates(&payments), 0);
    });
}
