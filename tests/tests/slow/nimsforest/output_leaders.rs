//! The leaders of the streams that NimsForest writes to are kept on its node, and change only while it is idle.

use forest_agent::testing::nimsforest::{HUMUS, SOIL};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::{
    NimsforestFixture, NimsforestLoadPublisher, is_input_paused, payments_in_soil,
};
use forest_tests::wait::{wait_for_value, wait_until};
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
    failed_move_is_reported_and_resumes_the_input(&forest, active);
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
        wait_until("the input is paused", || is_input_paused(&client).then_some(()));

        // No later message follows that would wake the consumer.
        let payment = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 1, true);

        wait_until_leading(forest, active);
        forest.wait_for_tasks(active, &payment.acknowledged);
    }
}

fn failed_move_is_reported_and_resumes_the_input(forest: &NimsforestFixture, active: usize) {
    let client = forest.client(active);
    let compost = json!({"entity": "busy", "action": "create", "data": {}, "nim": "test"}).to_string();
    let keep_busy = || {
        client
            .run(async |js| js.client().publish("humus.test.create", compost.clone().into()).await.unwrap());
    };

    elect(&client, HUMUS, &forest.nodes[other_hosts(active)[0] - 1].id);
    let read_events = || {
        keep_busy();
        forest.get_json(active, 8223, "/events").to_string()
    };
    wait_for_value("the move has failed", read_events, |events| events.contains("did not become idle"));

    let payment = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 1, true);
    wait_until("the payment has a task although the move keeps failing", || {
        keep_busy();
        payments_in_soil(&client).ok()?.contains(&payment.acknowledged[0]).then_some(())
    });

    wait_until_leading(forest, active);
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
