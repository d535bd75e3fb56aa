//! Credential rotation in a cloud forest. morpheus reaches the registry and secrets over WebDAV, and the nodes at their
//! addresses.

use forest_core::cluster_record::SharedClusterRecord;
use forest_core::signed_document::OperatorKey;
use forest_tests::cloud::{CloudServerSimulationMode, SimulatedCloud};
use forest_tests::nats;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_until;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

fn record(cloud: &SimulatedCloud) -> SharedClusterRecord {
    forest_tests::signed::read_record(&cloud.share_dir(), "grove")
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_forest_credentials_are_rotated_over_webdav() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let planted = cli.plant_command(&nats::server(), &["medium", "--name", "grove", "--json"]);
    forest_tests::cloud::cli_host::run_command(&mut { planted }).assert_exit_code(0);
    wait_until("the forest is healthy", || {
        (cli.run(&["status", "grove", "--json"]).code == Some(0)).then_some(())
    });
    // The second key reaches the nodes over SSH, and signs the rotation.
    cloud.grant_ssh_access(&cli);
    let second = OperatorKey::generate().unwrap();
    cli.run(&["operator", "add", "grove", &second.public_key().to_string(), "--json"]).assert_exit_code(0);
    let old = record(&cloud);
    let mut rotate = cli.command(&["rotate-secrets", "grove", "--yes", "--json"]);
    let output = forest_tests::cloud::cli_host::run_command(
        rotate.env("MORPHEUS_OPERATOR_KEY", second.seed().expose()),
    );
    let old_passwords = [old.credentials.route.password.expose(), old.credentials.sys.password.expose()];
    for text in [&output.stdout, &output.stderr] {
        assert!(!old_passwords.iter().any(|password| text.contains(password)), "{output:?}");
    }
    let result = output.assert_exit_code(0).json();
    assert_matches_schema("change", &result);
    assert_eq!(reported_node_ids(&result), ["grove-node-1", "grove-node-2", "grove-node-3"]);
    let new = record(&cloud);
    assert_eq!((new.rotation_progress().epoch, new.credentials.is_rotating), (1, false));
    assert!(new.credentials.route != old.credentials.route && new.credentials.sys != old.credentials.sys);
    assert_eq!(
        files_containing(&cloud.share_dir(), &old_passwords),
        [""; 0],
        "an old password remains on the share"
    );
    cloud.for_each_machine(|machine| {
        assert_eq!(
            files_containing(machine.disk_dir(), &old_passwords),
            [""; 0],
            "an old password remains on a node"
        );
    });
    wait_until("the forest is healthy", || {
        (cli.run(&["status", "grove", "--json"]).code == Some(0)).then_some(())
    });
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}
