//! Nodes rejoin a forest after they have left or were forgotten.

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::nats;
use forest_tests::secret_scan::files_containing;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

impl TestForest {
    /// Runs `rejoin` on node `index` and returns its JSON output.
    #[track_caller]
    fn run_rejoin(&self, index: usize) -> Value {
        let output = self.nodes[index].run(&["rejoin", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let result = serde_json::from_slice(&output.stdout).unwrap();
        assert_matches_schema("rejoin", &result);
        result
    }

    #[track_caller]
    fn leave_and_rejoin(&self, index: usize) {
        assert_eq!(self.run_rejoin(index)["status"], "member");
        let output = self.nodes[index].run(&["leave", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let check = self.nodes[index].wait_for_reason("engine:process", "removed");
        assert!(check["output"].as_str().unwrap().contains("forest-agent rejoin"), "{check:#}");
        let node = &self.nodes[index];
        wait_for_value(
            "the removed node has deleted its copies of the passwords",
            || {
                ["state", "run"]
                    .map(|dir| files_containing(&node.path(dir), &["\"password\":", "password: \""]))
                    .concat()
            },
            Vec::is_empty,
        );
        assert_eq!(self.run_rejoin(index)["status"], "joining");
    }

    /// Waits until node `index` is a member again, which takes more than the meta group's five-minute rejoin delay.
    #[track_caller]
    fn wait_until_member(&mut self, index: usize) {
        let status = self.nodes[index].run(&["status", "--wait", "400s"]);
        assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stdout));
        self.wait_until_healthy();
    }
}

/// The meta group rejects a server for five minutes after a peer-remove. The node must not report healthy during that
/// time.
#[test]
#[ignore = "slow: make test-slow"]
fn rejoining_node_reports_not_member_while_the_meta_group_rejects_it_after_peer_remove() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 2);
    forest.leave_and_rejoin(1);
    forest.nodes[1].wait_for_reason("nats:jetstream", "not_member");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_rejoins_the_cluster_after_leaving_gracefully_and_after_being_removed_as_dead() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 2);
    let client = BlockingJetStreamTestClient::connect(&[forest.nodes[0].client_address()]);
    client.run(|js| async move {
        create_stream_with_retry(&js, replicated_stream_config("orders", 1)).await;
        for number in 1..=10 {
            js.publish("orders.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
    });
    forest.leave_and_rejoin(1);
    forest.wait_until_member(1);

    forest.kill_host(1);
    let dead_id = forest.nodes[1].id.clone();
    let output = forest.nodes[0].run(&["forget", &dead_id, "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    forest.nodes[1].start();
    forest.nodes[1].wait_for_reason("engine:process", "removed");
    assert_eq!(forest.run_rejoin(1)["status"], "joining");
    forest.wait_until_member(1);
    assert_eq!(client.run(|js| async move { stored_numbers(&js, "orders").await }), (1..=10).collect());
    forest.stop();
}
