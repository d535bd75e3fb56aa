//! Counts the requests that commands send to the share, because each costs an operator on a phone a round trip.

use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;

use crate::common::cloud::cloud_with_backing;

#[test]
#[ignore = "slow: make test-slow"]
fn commands_send_few_requests_to_the_share() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let mut plant = cli.plant_command(&nats::server(), &["--nodes", "1", "--name", "grove"]);
    let _ = run_command(&mut plant).assert_exit_code(0);

    change_takes_one_lease_for_each_document_and_does_not_check_the_server(&cloud, &cli);
    status_reads_each_file_once(&cloud, &cli);
    check_of_the_setup_discards_the_earlier_result(&cloud, &cli);
}

fn change_takes_one_lease_for_each_document_and_does_not_check_the_server(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let (code, requests) = requests_of(cloud, cli, "user add grove shop");

    assert_eq!(code, Some(0));
    assert_eq!(count(&requests, "MKCOL /morpheus/.registry.lease."), 2, "{requests:#?}");
    assert_eq!(count(&requests, "PUT /morpheus/secrets/grove.signed.json"), 2, "{requests:#?}");
    assert!(!has_checked_the_server(&requests), "{requests:#?}");
}

/// A command that has stalled for seconds reads the files again, so it gets several attempts.
fn status_reads_each_file_once(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    wait_for_value(
        "status succeeds with at most five requests",
        || requests_of(cloud, cli, "status grove"),
        |(code, requests)| *code == Some(0) && requests.len() <= 5,
    );
}

fn check_of_the_setup_discards_the_earlier_result(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    for line in ["config check storage", "user add grove billing"] {
        let (_, requests) = requests_of(cloud, cli, line);
        assert!(has_checked_the_server(&requests), "{line}: {requests:#?}");
    }
}

/// Runs `morpheus LINE`, and returns its exit code and its requests.
fn requests_of(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
    line: &str,
) -> (Option<i32>, Vec<String>) {
    let earlier = cloud.storage.operator_requests().len();
    let output = cli.run(&Vec::from_iter(line.split(' ')));
    (output.code, cloud.storage.operator_requests().split_off(earlier))
}

fn has_checked_the_server(requests: &[String]) -> bool {
    count(requests, "MKCOL /morpheus/.registry.gone.") > 0
}

fn count(requests: &[String], prefix: &str) -> usize {
    requests.iter().filter(|request| request.starts_with(prefix)).count()
}
