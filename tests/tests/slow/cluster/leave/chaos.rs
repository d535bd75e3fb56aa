//! A node leaves while processes are killed at random times. The leave must complete, the remaining nodes must be
//! healthy, and no acknowledged message may be lost.

use std::collections::HashSet;
use std::time::Duration;

use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry,
};
use forest_tests::command::RunningCommand;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{sleep_before_fault, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::chaos::{ChaosKillTarget, kill_and_restart, run_rounds};
use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

#[test]
#[ignore = "slow: make test-slow"]
fn node_leaves_the_cluster_without_data_loss_despite_random_process_kills() {
    run_rounds("leave with random kills", (2, 30), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(2..4);
        let leaving_node = random.random_range(0..count);
        let mut forest = TestForest::with_healthy_nodes(server, count);
        let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
        client.run(|js| async move {
            create_stream_with_retry(&js, replicated_stream_config("orders", 2)).await;
            // This single replica can be on any node, including the one that leaves.
            create_stream_with_retry(&js, replicated_stream_config("single", 1)).await;
            publish_with_retry(&js, "single.x", "1").await;
        });
        let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders.new");
        let leave_command = RunningCommand::new(&mut forest.nodes[leaving_node].command(&["leave"]));
        let mut history = vec![format!("node {} of {count} leaves", leaving_node + 1)];
        for _ in 0..random.random_range(1..4) {
            let wait = Duration::from_millis(random.random_range(0..4000));
            sleep_before_fault(wait);
            let victim = [ChaosKillTarget::Agent, ChaosKillTarget::Engine, ChaosKillTarget::Host]
                [random.random_range(0..3)];
            let victim_node = kill_and_restart(&mut forest, victim, &mut random);
            history.push(format!("{victim:?} of {victim_node} killed after {} ms", wait.as_millis()));
        }
        drop(leave_command.wait_with_output());
        // The first command may have given up while the agent was down, but the node still leaves.
        forest.nodes[leaving_node].retry_until_success(&["leave"]);
        drop(forest.assert_removed(leaving_node));
        forest.wait_until_healthy();
        let published = publisher.stop();
        for name in ["orders", "single"] {
            wait_until(&format!("{name} has a leader"), || {
                client.run(|js| async move {
                    js.get_stream(name).await.ok()?.cached_info().cluster.clone()?.leader
                })
            });
        }
        let stored: HashSet<u64> = client.run(|js| async move { stored_numbers(&js, "orders").await });
        let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
        assert_eq!(lost, [&0; 0], "round {seed}: acknowledged messages were lost");
        assert_eq!(client.run(|js| async move { stored_numbers(&js, "single").await }).len(), 1);
        forest.stop();
        let count = published.acknowledged.len();
        let gap = published.longest_gap;
        format!("{}; {count} acknowledged, none lost, longest gap {gap:.1?}", history.join(", "))
    });
}
