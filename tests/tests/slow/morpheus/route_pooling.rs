//! New servers of a large forest have one route connection to each other server, and no running server changes its pooling.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient};
use forest_tests::http;
use forest_tests::wait::wait_for_value;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::streams::{assert_none_lost, create_orders_stream};

/// Waits until the server at `monitor` has `count` route connections to the node `number`, and returns their ids.
fn wait_for_connections(monitor: SocketAddr, number: usize, count: usize) -> BTreeSet<u64> {
    let peer = format!("grove-node-{number}");
    let connections = || -> BTreeSet<u64> {
        let routez = http::get(monitor, "/routez").unwrap().json();
        let routes = routez["routes"].as_array().unwrap().iter();
        routes
            .filter(|route| route["remote_name"] == peer)
            .map(|route| route["rid"].as_u64().unwrap())
            .collect()
    };
    wait_for_value(&format!("{count} connections lead to {peer}"), connections, |ids| ids.len() == count)
}

#[test]
#[ignore = "slow: make test-slow"]
fn growing_and_shrinking_across_the_pooling_threshold_closes_no_route_and_loses_no_message() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "--nodes", "7", "--name", "grove"]);
    let monitor = cli.addresses("grove", 8222)[0];
    let first_node = cli.addresses("grove", 4222)[..1].to_vec();
    let client = BlockingJetStreamTestClient::connect(&first_node);
    create_orders_stream(&client);
    let pooled = wait_for_connections(monitor, 2, 4);

    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    let single = wait_for_connections(monitor, 8, 1);
    // The agent must not derive the pooling of a running server from the forest's size when it rewrites a lost file.
    let is_config =
        |argument: &&str| argument.contains("/grove-node-1/") && argument.ends_with("nats-server.conf");
    let processes = cli.processes();
    let mut arguments = processes.iter().flat_map(|(_, command)| command.split([' ', '\0']));
    std::fs::remove_file(arguments.find(is_config).unwrap()).unwrap();
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222)[7..].to_vec(), "orders.new");
    cli.run_ok(&["shrink", "grove", "grove-node-7"]);
    cli.wait_until_healthy("grove", 7);

    assert_eq!(wait_for_connections(monitor, 2, 4), pooled);
    assert_eq!(wait_for_connections(monitor, 8, 1), single);
    assert_none_lost(&client, &publisher.stop().acknowledged);

    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    cli.wait_until_healthy("grove", 7);
    assert_eq!(wait_for_connections(monitor, 8, 1), single);
}
