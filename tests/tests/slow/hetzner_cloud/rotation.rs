//! Credential rotation in a cloud forest. morpheus reaches the registry and secrets over WebDAV, and the nodes at their
//! addresses.

use std::fs;

use forest_core::cluster_record::{ClusterRecordDocument, SharedClusterRecord};
use forest_core::registry::SharedDocument as _;
use forest_tests::cloud::{CloudServerSimulationMode, SimulatedCloud};
use forest_tests::nats;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_until;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

fn record(cloud: &SimulatedCloud) -> SharedClusterRecord {
    let text = fs::read(cloud.share_dir().join("secrets/grove.json")).unwrap();
    ClusterRecordDocument::parse(&text).unwrap().record().unwrap().clone()
}

#[test]
#[ignore = "slow: make test-full"]
fn cloud_forest_credentials_are_rotated_over_webdav() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let planted = cli.plant_command(&nats::server(), &["medium", "--name", "grove", "--json"]);
    forest_tests::cloud::cli_host::run_command(&mut { planted }).assert_exit_code(0);
    wait_until("the forest is healthy", || {
        (cli.run(&["status", "grove", "--json"]).code == Some(0)).then_some(())
    });
    let old = record(&cloud);
    let output = cli.run(&["rotate-secrets", "grove", "--json"]);
    let old_passwords = [old.route.password.expose(), old.sys.password.expose()];
    for text in [&output.stdout, &output.stderr] {
        assert!(!old_passwords.iter().any(|password| text.contains(password)), "{output:?}");
    }
    let result = output.assert_exit_code(0).json();
    assert_matches_schema("action", &result);
    assert_eq!(reported_node_ids(&result), ["grove-node-1", "grove-node-2", "grove-node-3"]);
    let new = record(&cloud);
    assert_eq!((new.rotation_progress().epoch, new.is_rotating), (1, false));
    assert!(new.route != old.route && new.sys != old.sys);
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
