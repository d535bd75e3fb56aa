//! Nodes rejoin a forest after they have left or were forgotten.

use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{create_stream_with_one_message, message_count};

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
    fn leave_and_keep_the_agent_running(&self, index: usize) {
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
    }
}

/// The meta group rejects a server for five minutes after a peer-remove, so both nodes wait for that together.
#[test]
#[ignore = "slow: make test-slow"]
fn nodes_rejoin_the_cluster_after_leaving_gracefully_and_after_being_removed_as_dead() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 3);
    let share = forest.share.path().join("share");
    let member_count = || signed::read_document(&share, "grove").membership.members.len();
    forest.kill_host(2);
    // The command refuses until the others have noticed that the node is gone.
    forest.nodes[0].retry_until_success(&["forget", "grove-node-3"]);
    let mut forgotten = forest.nodes.remove(2);
    forest.wait_until_healthy();
    create_stream_with_one_message(&forest.nodes[0], "orders");
    forest.leave_and_keep_the_agent_running(1);
    forgotten.start();
    forgotten.wait_for_reason("engine:process", "removed");
    forest.nodes.push(forgotten);
    wait_for_value("both nodes are retired", member_count, |count| *count == 1);

    assert_eq!(forest.run_rejoin(1)["status"], "joining");
    forest.nodes[1].wait_for_reason("nats:jetstream", "not_member");
    assert_eq!(forest.run_rejoin(2)["status"], "joining");

    wait_for_value("both nodes are admitted", member_count, |count| *count == 3);
    for node in &forest.nodes[1..] {
        let status = node.run(&["status", "--wait", "400s"]);
        assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stdout));
    }
    forest.wait_until_healthy();
    assert_eq!(message_count(&forest.nodes[2], "orders"), 1);
}
