//! Keys are admitted for nodes that have lost theirs, and are retired when the nodes go.

use std::fs;

use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::command::run_with_timeout;
use forest_tests::signed;
use forest_tests::wait::wait_for_value;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, planned_subjects};
use crate::common::streams::replicated_stream_config;

#[test]
#[ignore = "slow: make test-slow"]
fn repair_admits_a_machine_again_that_has_lost_its_key_and_shrink_retires_that_key() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    connect().run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 3)).await;
        publish_with_retry(&js, "ORDERS.new", "before").await;
    });
    let state = cli.share_dir().join("forests/grove/grove-node-3/state");
    let lost_key = signed::read_node_key(&state);
    kill_matching(&cli, "grove-node-3");
    fs::remove_file(state.join("node.key")).unwrap();

    wait_for_value(
        "doctor names the key",
        || cli.run(&["doctor", "grove"]).1,
        |doctor| doctor["findings"][0]["reason"] == "not_admitted",
    );
    let repaired = cli.run_ok(&["node", "repair", "grove"]);

    assert_eq!(planned_subjects(&repaired, "change"), ["grove-node-3"]);
    assert_eq!(cli.wait_for_members("grove").len(), 3);
    let new_key = signed::read_node_key(&state);
    cli.run_ok(&["shrink", "grove", "grove-node-3"]);
    let document = signed::read_document(&cli.share_dir(), "grove");
    let retired: Vec<_> = document.former_members().iter().map(|former| &former.key).collect();
    assert_eq!(retired, [lost_key.public_key(), new_key.public_key()]);
    assert_second_message_is_stored(&connect());
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_logs_in_with_its_new_key_while_its_engine_waits_for_a_restart() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    connect().run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 1)).await;
        publish_with_retry(&js, "ORDERS.new", "before").await;
    });
    let output = run_with_timeout(cli.command(&["env", "grove", "TOKEN"]).env("TOKEN", "canary"));
    assert!(output.status.success(), "{output:?}");
    let first_reason = || cli.run(&["doctor", "grove"]).1["findings"][0]["reason"].clone();
    wait_for_value("a restart is pending", first_reason, |reason| reason == "engine_restart_needed");

    fs::remove_file(cli.share_dir().join("forests/grove/grove-node-1/state/node.key")).unwrap();
    wait_for_value("doctor names the key", first_reason, |reason| reason == "not_admitted");
    cli.run_ok(&["node", "repair", "grove"]);

    // The restart is refused unless the agent can read the streams.
    cli.run_ok(&["node", "restart", "grove"]);
    assert_second_message_is_stored(&connect());
}

fn assert_second_message_is_stored(client: &BlockingJetStreamTestClient) {
    client.run(async |js| {
        publish_with_retry(&js, "ORDERS.new", "after").await;
        assert!(get_stream_with_retry(&js, "ORDERS").await.cached_info().state.messages >= 2);
    });
}
