//! Server options in a forest of one node: validation, reloads, and encryption from the first start.

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::command;
use forest_tests::secret_scan::files_containing;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::server_options::{apply_ok, assert_apply_fails, assert_message_passes_ingress};
use crate::common::streams::replicated_stream_config;

fn encrypted_with(option: &str) -> String {
    format!(
        "users: {{ shop: {{ publish: [echo] }} }}\nserver:\n  jetstream: {{ key: '${{STORE_KEY}}' }}\n  {option}"
    )
}

#[test]
#[ignore = "needs nats-server: make test"]
fn encrypted_forest_reloads_a_larger_payload_and_refuses_bad_options_before_any_change() {
    let cli = LocalForestCliFixture::new();
    assert_apply_fails(&cli, &encrypted_with("max_paylod: 8MB"), "max_paylod: unknown field");
    assert!(cli.processes().is_empty());
    apply_ok(&cli, &encrypted_with(""));
    let engines = cli.engine_pids();

    assert_apply_fails(
        &cli,
        &encrypted_with("write_deadline: ${STORE_KEY}"),
        "write_deadline: error parsing",
    );
    assert_apply_fails(&cli, "users: { shop: { publish: [echo] } }", "would be unreadable");
    let new_key =
        command::run_with_timeout(cli.command(&["env", "grove", "STORE_KEY"]).env("STORE_KEY", "other"));
    assert!(String::from_utf8_lossy(&new_key.stdout).contains("store_encryption"), "{new_key:?}");

    assert_eq!(apply_ok(&cli, &encrypted_with("max_payload: 8MB")), ["reload engines"]);
    assert_message_passes_ingress(&cli, 8 << 20);
    cli.assert_engines_not_restarted(&engines);
    assert!(apply_ok(&cli, &encrypted_with("max_payload: 8MB")).is_empty());

    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)).run(async |jetstream| {
        create_stream_with_retry(&jetstream, replicated_stream_config("orders", 1)).await;
        publish_with_retry(&jetstream, "orders.new", "confidential-order").await;
    });
    assert_eq!(files_containing(cli.state.path(), &["confidential-order"]), [""; 0]);
}
