//! Nodes rejoin a forest after they have left or were forgotten.

use forest_tests::client::{Client, make};
use forest_tests::nats;
use forest_tests::stored::numbers;
use serde_json::Value;

use crate::common::cluster::Forest;
use crate::common::schema::check as check_schema;
use crate::common::streams::config;

impl Forest {
    /// Runs `rejoin` on node `index` and returns its JSON output.
    #[track_caller]
    fn rejoins(&self, index: usize) -> Value {
        let output = self.nodes[index].run(&["rejoin", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let told = serde_json::from_slice(&output.stdout).unwrap();
        check_schema("rejoin", &told);
        told
    }

    #[track_caller]
    fn leaves_and_joins(&self, index: usize) {
        assert_eq!(self.rejoins(index)["status"], "member");
        let output = self.nodes[index].run(&["leave", "--json"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let check = self.nodes[index].until_reason("engine:process", "removed");
        assert!(check["output"].as_str().unwrap().contains("forest-agent rejoin"), "{check:#}");
        assert_eq!(self.rejoins(index)["status"], "joins");
    }

    /// Waits until node `index` is a member again, which takes more than the meta group's five-minute rejoin delay.
    #[track_caller]
    fn is_let_in(&mut self, index: usize) {
        let status = self.nodes[index].run(&["status", "--wait", "400s"]);
        assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stdout));
        self.until_well();
    }
}

/// The meta group rejects a server for five minutes after a peer-remove. The node must not report healthy during that
/// time.
#[test]
#[ignore = "slow: make test-full"]
fn rejoining_node_reports_not_member_during_the_rejoin_delay() {
    let mut forest = Forest::grown(&nats::server(), 2);
    forest.leaves_and_joins(1);
    forest.nodes[1].until_reason("nats:jetstream", "not_member");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn node_becomes_a_member_again_after_leave_and_after_forget() {
    let mut forest = Forest::grown(&nats::server(), 2);
    let client = Client::connect(&[forest.nodes[0].client_address()]);
    client.run(|js| async move {
        make(&js, config("orders", 1)).await;
        for number in 1..=10 {
            js.publish("orders.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
    });
    forest.leaves_and_joins(1);
    forest.is_let_in(1);

    forest.kill_host(1);
    let gone = forest.nodes[1].id.clone();
    let output = forest.nodes[0].run(&["forget", &gone, "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    forest.nodes[1].start();
    forest.nodes[1].until_reason("engine:process", "removed");
    assert_eq!(forest.rejoins(1)["status"], "joins");
    forest.is_let_in(1);
    assert_eq!(client.run(|js| async move { numbers(&js, "orders").await }), (1..=10).collect());
    forest.stop();
}
