//! The rotation of the root CA in a cloud forest. morpheus reaches the registry and secrets over WebDAV, and the nodes at their
//! addresses.

use forest_core::signed_document::OperatorKey;
use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::nats;
use forest_tests::wait::wait_until;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn second_operator_rotates_the_root_of_a_cloud_forest_over_webdav() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let planted = cli.plant_command(&nats::server(), &["medium", "--name", "grove", "--json"]);
    forest_tests::cloud::cli_host::run_command(&mut { planted }).assert_exit_code(0);
    wait_until("the forest is healthy", || {
        (cli.run(&["status", "grove", "--json"]).code == Some(0)).then_some(())
    });
    // The second key reaches the nodes over SSH, and signs the rotation.
    cloud.grant_ssh_access(&cli);
    let second = OperatorKey::generate().unwrap();
    cli.run(&["auth", "operator", "add", "grove", &second.public_key().to_string(), "--json"])
        .assert_exit_code(0);
    let root = || forest_tests::signed::read_document(&cloud.share_dir(), "grove").root.fingerprint();
    let old = root();
    let mut rotate = cli.command(&["auth", "rotate", "grove", "--ca", "--yes", "--json"]);
    let output = forest_tests::cloud::cli_host::run_command(
        rotate.env("MORPHEUS_OPERATOR_KEY", second.seed().expose()),
    );
    let result = output.assert_exit_code(0).json();
    assert_matches_schema("change", &result);
    assert_eq!(reported_node_ids(&result), ["grove-node-1", "grove-node-2", "grove-node-3"]);
    assert_ne!(root(), old);
    wait_until("the forest is healthy", || {
        (cli.run(&["status", "grove", "--json"]).code == Some(0)).then_some(())
    });
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}
