//! A machine that drops all packets, or all but those of the operator.

use forest_tests::cloud::cli_host::stripped_agent_binary;
use forest_tests::node::built_binary;
use forest_tests::silent_machine::{SINGLE_REPLICA_STREAM, SilentMachineForest};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

#[test]
#[ignore = "slow: make test-slow"]
fn silent_machine_is_diagnosed_with_and_without_ssh() {
    let forest = SilentMachineForest::plant(&built_binary("morpheus"), &stripped_agent_binary());

    node_that_is_silent_to_its_peers_is_shown_if_it_accepts_ssh(&forest);
    doctor_names_the_offline_stream_of_a_silent_machine(&forest);
}

fn doctor_names_the_offline_stream_of_a_silent_machine(forest: &SilentMachineForest) {
    forest.silence();

    wait_until("the headline counts the offline stream", || forest.has_correct_headline().then_some(()));
    let doctor = forest.run("doctor grove --json").assert_exit_code(4).json();
    let findings = doctor["findings"].as_array().unwrap();
    assert!(findings[0]["next"].as_str().unwrap().contains("power"), "{doctor:#}");
    assert!(!doctor["findings"].to_string().contains("morpheus node repair"), "{doctor:#}");
    assert!(findings.len() == 1 && findings[0]["command"]["placeholder"] == "USER@HOST", "{doctor:#}");
    let message = findings[0]["effect"].as_str().unwrap();
    assert!(message.contains(SINGLE_REPLICA_STREAM) && !message.contains("REPLICATED"), "{doctor:#}");
    // A command that had waited for the node would report a timeout instead.
    for line in ["status grove -v", "doctor grove -v", "events grove"] {
        let output = forest.run(line).stdout;
        assert!(output.contains("nor to its peers"), "{line}: {output}");
    }
}

fn node_that_is_silent_to_its_peers_is_shown_if_it_accepts_ssh(forest: &SilentMachineForest) {
    let rules = "add table inet strict; add chain inet strict in { type filter hook input priority 0; }; \
                 add rule inet strict in iifname eth0 tcp dport != 22 drop";
    forest.machines.network.run(4, &["nft", rules]).unwrap();

    let reports_silent_peer = |node: &Value| node.to_string().contains(r#""silent":true"#);
    wait_for_value(
        "all three nodes report a silent peer",
        || forest.run("status grove --json").json(),
        |status| (0..3).all(|index| reports_silent_peer(&status["nodes"][index])),
    );
    let status = forest.run("status grove --json").json();
    assert!(reports_silent_peer(&status["nodes"][2]), "{status:#}");

    forest.machines.network.run(4, &["nft", "delete table inet strict"]).unwrap();
    forest.run("status grove --wait").assert_exit_code(0);
}
