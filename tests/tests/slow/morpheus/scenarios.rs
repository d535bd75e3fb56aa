//! Forests side by side.

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};

#[test]
#[ignore = "slow: make test-slow"]
fn two_local_forests_run_independently() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    for node in cli.run_ok(&["status", "grove"])["nodes"].as_array().unwrap() {
        let meta_group_size = &node["health"]["checks"]["nats:jetstream"][0]["observedValue"];
        assert_eq!(*meta_group_size, 3, "the meta group should have three members after plant: {node:#}");
    }
    assert_eq!(cli.run_ok(&["status"])["forest_id"], "grove", "the only forest should be the default");
    cli.run_ok(&["plant", "local", "small", "--name", "wood"]);
    assert_eq!(cli.run(&["status"]).0, Some(2), "with two forests, status should require a name");
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    let (code, _) = cli.run(&["status", "grave"]);
    assert_eq!(code, Some(3));
    cli.run_ok(&["teardown", "grove"]);
    cli.wait_until_healthy("wood", 1);
    cli.run_ok(&["teardown", "wood"]);
    assert_eq!(cli.processes(), []);
}
