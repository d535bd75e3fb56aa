//! Server options in a forest of one node: validation, reloads, secrets, and encryption from the first start.

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::command;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_until;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};
use crate::common::server_options::{
    apply_command, apply_ok, assert_apply_fails, assert_message_passes_ingress,
};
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
    assert_apply_fails(&cli, &encrypted_with("server_tags: ['${HCLOUD_TOKEN}']"), "name is reserved");
    assert_options_that_only_parse_are_refused(&cli);
    assert!(cli.processes().is_empty());
    let planted =
        apply_with(&cli, &encrypted_with("\nengine: { env: [API_KEY] }"), &[("API_KEY", "engine-canary")]);
    assert_eq!(planted["result"], "applied", "{planted:#}");
    assert_eq!(
        planned_subjects(&planted, "add"),
        ["${API_KEY}", "${STORE_KEY}", "server.jetstream.key", "users.shop", "grove-node-1"]
    );
    let engines = cli.engine_pids();
    assert_other_value_of_a_variable_is_pointed_out(&cli);

    assert_apply_fails(
        &cli,
        &encrypted_with("write_deadline: ${STORE_KEY}"),
        "write_deadline: error parsing",
    );
    assert_options_that_only_parse_are_refused(&cli);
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

    assert_secret_is_stored_only_while_options_use_it(&cli);
    assert_engine_restarts_without_an_unset_variable(&cli);
}

/// `nats-server -t` accepts each of these.
fn assert_options_that_only_parse_are_refused(cli: &LocalForestCliFixture) {
    for (option, cause) in [
        ("lame_duck_grace_period: 60s", "lame duck grace period"),
        ("leafnodes: { remotes: [{ url: 'nats://127.0.0.1:9', account: absent }] }", "absent"),
        ("leafnodes: { remotes: [{ urls: ['wss://127.0.0.1:9', 'tls://127.0.0.1:9'] }] }", "websocket"),
    ] {
        assert_apply_fails(cli, &encrypted_with(option), cause);
    }
}

fn apply_with(cli: &LocalForestCliFixture, keys: &str, variables: &[(&str, &str)]) -> Value {
    let output = command::run_with_timeout(apply_command(cli, keys).envs(variables.iter().copied()));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn assert_other_value_of_a_variable_is_pointed_out(cli: &LocalForestCliFixture) {
    for (value, is_other) in [("engine-canary", false), ("corrected-canary", true)] {
        let applied = apply_with(cli, &encrypted_with("\nengine: { env: [API_KEY] }"), &[("API_KEY", value)]);

        let warnings = applied["warnings"].to_string();
        assert_eq!(applied["result"], "unchanged", "{applied:#}");
        assert_eq!(warnings.contains("`morpheus env grove API_KEY`"), is_other, "{applied:#}");
        assert!(!warnings.contains("canary"), "{warnings}");
    }
}

fn assert_secret_is_stored_only_while_options_use_it(cli: &LocalForestCliFixture) {
    let tagged = encrypted_with("server_tags: ['${RACK}', '${API_KEY}']");
    let refused = apply_with(cli, &tagged, &[("RACK", "token-canary"), ("HCLOUD_TOKEN", "token-canary")]);
    assert!(refused["error"].to_string().contains("own credential HCLOUD_TOKEN"), "{refused:#}");

    let applied = apply_with(cli, &tagged, &[("RACK", "rack-canary")]);
    assert_eq!(planned_subjects(&applied, "add"), ["${RACK}"]);
    for (name, expected) in [("RACK", "still use it"), ("API_KEY", "still use it"), ("TYPO", "does not have")]
    {
        let (_, refused) = cli.run(&["env", "grove", "--unset", name]);
        assert!(refused["error"].to_string().contains(expected), "{refused:#}");
    }

    let applied = apply_with(cli, &encrypted_with(""), &[]);
    assert!(planned_subjects(&applied, "change").contains(&"${RACK}"), "{applied:#}");
    assert_eq!(cli.run_ok(&["env", "grove"])["variables"], json!(["API_KEY", "STORE_KEY"]));
}

fn assert_engine_restarts_without_an_unset_variable(cli: &LocalForestCliFixture) {
    let engine_has_variable = || {
        std::fs::read_to_string(format!("/proc/{}/environ", cli.engine_pids()[0]))
            .unwrap()
            .contains("API_KEY")
    };
    assert!(engine_has_variable());
    assert_eq!(
        cli.run_ok(&["env", "grove", "--unset", "API_KEY"])["details"]["variables"],
        json!(["STORE_KEY"])
    );
    wait_until("the node reports engine_restart_needed", || {
        cli.run(&["status", "grove"]).1.to_string().contains("engine_restart_needed").then_some(())
    });
    cli.run_ok(&["node", "restart", "grove"]);
    assert!(!engine_has_variable());
    assert_eq!(
        files_containing(cli.state.path(), &["token-canary", "rack-canary", "engine-canary"]),
        [""; 0]
    );
}
