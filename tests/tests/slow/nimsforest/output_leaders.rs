//! The leaders of the streams that NimsForest writes to are kept on its node, and change only while it is idle.
//! The same forest also hosts the three-node restarts of `payments`.

use forest_agent::testing::nimsforest::{HUMUS, SOIL};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::wait::wait_until;
use serde_json::json;

use super::failover::{
    other_hosts, run_ok, start_publisher, start_three_nodes, wait_for_more_acks, wait_until_leading,
};
use super::payments::every_payment_becomes_a_task_through_restarts_in_a_forest_of_three;

#[test]
#[ignore = "slow: make test-slow"]
fn leaders_of_the_output_streams_follow_nimsforest() {
    let mut forest = NimsforestFixture::new(4);
    let active = start_three_nodes(&mut forest, NimsforestFixture::start_node);

    leaders_return_after_an_election_and_waiting_payments_are_delivered(&forest, active);
    every_payment_becomes_a_task_through_restarts_in_a_forest_of_three(&forest);
    fourth_node_gets_their_replicas_when_it_takes_over(&mut forest);
    leaders_stay_while_tasks_wait_to_be_written(&forest, 4);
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

fn fourth_node_gets_their_replicas_when_it_takes_over(forest: &mut NimsforestFixture) {
    forest.wait_until_healthy(3);
    let active = 4;
    forest.start_node();
    forest.wait_until_healthy(4);
    let publisher = start_publisher(forest, active);

    run_ok(forest, active, &["promote"]);

    wait_until_leading(forest, active);
    for stream in [HUMUS, SOIL] {
        let info = forest.client(active).request(&format!("STREAM.INFO.{stream}"), &json!({}));
        assert_eq!(info["config"]["num_replicas"], 3, "{stream}");
    }
    wait_for_more_acks(&publisher);
    forest.assert_no_messages_lost(active, &publisher.stop());
}

fn leaders_stay_while_tasks_wait_to_be_written(forest: &NimsforestFixture, active: usize) {
    let client = forest.client(active);
    let info = || client.request(&format!("STREAM.INFO.{SOIL}"), &json!({}));
    let update = format!("STREAM.UPDATE.{SOIL}");

    // A subscriber that never responds takes the place of the stream, so that each write takes seconds.
    let config = info()["config"].take();
    let subjects = config["subjects"][0].as_str().unwrap().to_owned();
    let mut deaf_config = config.clone();
    deaf_config["subjects"] = json!([subjects.replace('>', "unused")]);
    let subscriber = client.run(async |js| js.client().subscribe(subjects).await.unwrap());
    client.request(&update, &deaf_config);
    drop(NimsforestLoadPublisher::publish_backlog(&forest.network, active, 50, true));

    let standby = info()["cluster"]["replicas"][0]["name"].as_str().unwrap().to_owned();
    elect(&client, SOIL, &standby);

    let node = &forest.nodes[active - 1];
    wait_until("the transfer is postponed", || node.log().contains("is still writing tasks").then_some(()));
    assert_ne!(info()["cluster"]["leader"], node.id.as_str());

    client.run(async |_| drop(subscriber));
    client.request(&update, &config);
    wait_until_leading(forest, active);
}
