//! The failover controller of the active node panics, at first once and then in every run of the agent.

use std::fs;

use forest_tests::node::{Node, built_binary};
use forest_tests::process;
use forest_tests::wait::wait_until;

use super::failover::{
    other_hosts, start_publisher, three_node_forest_with, wait_for_active_host, wait_until_standby,
};

const CONTROLLER: &str = "forest_agent::nimsforest::failover::controller";

fn reload_count(node: &Node) -> usize {
    node.log().matches("inherited the instance lock").count()
}

#[test]
#[ignore = "slow: make test-slow"]
fn repeated_panic_in_the_failover_controller_never_leaves_two_instances_running() {
    let (mut forest, first) = three_node_forest_with(|forest| {
        let mut node = forest.next_node().prepare();
        node.start_with_binary(&built_binary("panicking-agent"));
        forest.nodes.push(node);
    });
    let node = &forest.nodes[first - 1];
    let trigger = node.path("panic");
    let nimsforest = node.engine_pid();

    // The lease outlasts a single panic.
    fs::write(&trigger, CONTROLLER).unwrap();
    wait_until("the panic is logged", || node.log().contains("agent_panicked").then_some(()));
    fs::remove_file(&trigger).unwrap();
    wait_until("the agent has reloaded", || (reload_count(node) > 0).then_some(()));
    wait_for_active_host(&forest, &[first]);
    assert_eq!(node.engine_pid(), nimsforest);

    // It runs out if every new agent panics too.
    fs::write(&trigger, CONTROLLER).unwrap();
    let second = wait_for_active_host(&forest, &other_hosts(first));
    assert!(!process::is_running(nimsforest));
    wait_until("the agent has reloaded repeatedly", || (reload_count(node) > 3).then_some(()));
    node.wait_for_reason("engine:process", "agent_panicked");

    // An agent without its controller can still be stopped.
    let node = &mut forest.nodes[first - 1];
    assert_eq!(node.stop(), Some(0));
    node.start();
    wait_until_standby(&forest, first);

    // This also checks that no two runs have overlapped.
    forest.assert_no_messages_lost(second, &start_publisher(&forest, second).stop());
}
