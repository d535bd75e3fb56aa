//! The leaders of the streams that NimsForest writes to are kept on its node, and change only while it is idle.

use forest_agent::testing::nimsforest::{HUMUS, SOIL};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use serde_json::json;

use super::failover::{
    leader_host, other_hosts, run_ok, start_publisher, start_three_nodes, wait_for_more_acks,
    wait_until_leading, wait_until_replicated,
};

#[test]
#[ignore = "slow: make test-slow"]
fn leaders_of_the_output_streams_follow_nimsforest() {
    let mut forest = NimsforestFixture::new(4);
    let active = start_three_nodes(&mut forest, NimsforestFixture::start_node);

    leaders_return_after_an_election_and_waiting_payments_are_delivered(&forest, active);
    standby_hands_over_to_another_if_the_active_node_has_no_replica(&mut forest);
}

fn elect(client: &BlockingJetStreamTestClient, stream: &str, node: &str) {
    client.request(&format!("STREAM.LEADER.STEPDOWN.{stream}"), &json!({"placement": {"preferred": node}}));
}

fn leaders_return_after_an_election_and_waiting_payments_are_delivered(
    forest: &NimsforestFixture,
    active: usize,
) {
    let client = forest.client(active);
    for (stream, standby) in [HUMUS, SOIL].into_iter().zip(other_hosts(active)) {
        elect(&client, stream, &forest.nodes[standby - 1].id);
        let payment = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 1, true);

        wait_until_leading(forest, active);
        forest.wait_for_tasks(active, &payment.acknowledged);
    }
}

fn standby_hands_over_to_another_if_the_active_node_has_no_replica(forest: &mut NimsforestFixture) {
    let active = 4;
    forest.start_node();
    forest.wait_until_healthy(4);
    run_ok(forest, active, &["promote"]);
    let publisher = start_publisher(forest, active);
    let client = forest.client(active);
    let count_moves = |forest: &NimsforestFixture| {
        forest.nodes[active - 1].log().matches("moved the leader of HUMUS").count()
    };

    run_ok(forest, leader_host(forest, &client, HUMUS), &["restart"]);
    assert_eq!(count_moves(forest), 1);

    wait_until_replicated(forest, active);
    let leader = leader_host(forest, &client, HUMUS);
    assert_eq!(forest.nodes[leader - 1].stop(), Some(0));
    assert_eq!(count_moves(forest), 2);

    wait_for_more_acks(&publisher);
    forest.assert_no_messages_lost(active, &publisher.stop());
}
