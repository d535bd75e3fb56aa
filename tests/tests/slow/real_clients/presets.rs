//! Permissions by intent, with the snippets of `morpheus user show` in nats-py and the Node.js client.

use std::fs;
use std::process::Command;

use forest_tests::command::run_with_timeout;
use forest_tests::wait::WAIT_TIMEOUT;
use serde_json::{Value, json};

use super::programs::test_file;
use crate::common::cli_host::LocalForestCliFixture;

const SPEC: &str = "name: grove
nodes: 1
accounts:
  shop:
    streams: { ORDERS: { subjects: ['orders.>'], consumers: { billing: {}, shipping: {} } } }
    kv: { config: {}, other: {} }
    objects: { uploads: {}, other: {} }
    users:
      admin: { unrestricted: true }
      worker: { consume: [ORDERS/billing] }
      kv-writer: { kv: { config: write } }
      kv-reader: { kv: { config: read } }
      uploader: { objects: { uploads: write } }
      downloader: { objects: { uploads: read } }
      neighbor: { consume: [ORDERS/shipping], kv: { other: write }, objects: { other: write } }
";
const ALL_STEPS: [&str; 6] =
    ["consume", "write_kv", "read_kv", "write_objects", "read_objects", "delete_stream"];
/// The steps that each user may take. A writer comes before its reader.
const GRANTED_STEPS: [(&str, &[&str]); 6] = [
    ("worker", &["consume"]),
    ("kv-writer", &["write_kv", "read_kv"]),
    ("kv-reader", &["read_kv"]),
    ("uploader", &["write_objects", "read_objects"]),
    ("downloader", &["read_objects"]),
    ("neighbor", &[]),
];

/// Builds the command that runs the steps of a client with the given snippets.
type ClientCommand = fn(&Value) -> Command;

fn python(snippets: &Value) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command.env("PYTHONPATH", test_file("../.tools/nats-py"));
    command.arg(test_file("clients/presets.py")).arg(snippets["python"].as_str().unwrap());
    command
}

fn node_js(snippets: &Value) -> Command {
    let steps = fs::read_to_string(test_file("clients/presets.mjs")).unwrap();
    let mut command = Command::new("node");
    command.current_dir(test_file("../.tools/nats-js")).args(["--input-type=module", "--eval"]);
    command.arg(format!("{}\n{steps}", snippets["javascript"].as_str().unwrap()));
    command
}

/// Runs `steps` once, and asserts that each has the `outcome`.
#[track_caller]
fn assert_outcome(mut client: Command, steps: &[&str], outcome: &str) {
    // nats-py reports a refusal as a timeout.
    let timeout = if outcome == "ok" { WAIT_TIMEOUT.as_secs() } else { 1 };
    let output = run_with_timeout(client.arg(timeout.to_string()).args(steps));
    let expected: Vec<_> = steps.iter().map(|step| format!("{step} {outcome}")).collect();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(Vec::from_iter(stdout.lines()), expected, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "slow: make test-slow"]
fn each_preset_works_at_the_first_attempt_and_grants_nothing_else() {
    let cli = LocalForestCliFixture::new();
    // The number of tokens in the subject of an acknowledgement tells its two formats apart.
    let rounds = [
        (python as ClientCommand, "", 9),
        (node_js, "server: { feature_flags: { js_ack_fc_v2: true } }", 11),
    ];
    for (round, (client, server_options, ack_tokens)) in rounds.into_iter().enumerate() {
        cli.apply_expecting("applied", &format!("{SPEC}{server_options}"), &[]);
        let admin = cli.connect_as("admin");
        admin.publish_numbered("orders.new", 1);
        for (user, granted) in GRANTED_STEPS {
            println!("client {round} runs as {user}");
            let snippets = cli.run_ok(&["user", "show", "grove", user])["snippets"].take();
            let others: Vec<_> = ALL_STEPS.into_iter().filter(|step| !granted.contains(step)).collect();
            assert_outcome(client(&snippets), granted, "ok");
            assert_outcome(client(&snippets), &others, "refused");
        }
        assert_eq!(
            admin.request("CONSUMER.INFO.ORDERS.billing", &json!({}))["ack_floor"]["stream_seq"],
            round + 1
        );
        assert_eq!(
            admin.fetch_one("ORDERS", "shipping").reply.as_ref().unwrap().split('.').count(),
            ack_tokens
        );
    }
}
