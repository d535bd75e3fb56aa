//! Permissions by intent, with the snippets of `morpheus user show` in nats-py and the Node.js clients, on every path to
//! the JetStream API.

use std::fs;
use std::process::Command;

use async_nats::Request;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value};
use serde_json::{Value, json};

use super::programs::{PrintedLogin, RunningClient, test_file};
use crate::common::cli_host::LocalForestCliFixture;

const SPEC: &str = "name: grove
nodes: 1
clients: { websocket: true, leafnodes: true }
accounts:
  shop:
    streams:
      ORDERS:
        subjects: ['orders.>']
        consumers: { billing: {}, shipping: {}, pinned: { priority_policy: pinned_client, priority_groups: [jobs] } }
    kv: { config: {}, other: {} }
    objects: { uploads: {}, other: {} }
    users:
      admin: { unrestricted: true }
      worker: { consume: [ORDERS/billing, ORDERS/pinned] }
      kv-writer: { kv: { config: write } }
      kv-reader: { kv: { config: read } }
      uploader: { objects: { uploads: write } }
      downloader: { objects: { uploads: read } }
      neighbor: { consume: [ORDERS/shipping], kv: { other: write }, objects: { other: write } }
";
const ALL_STEPS: [&str; 7] =
    ["consume", "unpin", "write_kv", "read_kv", "write_objects", "read_objects", "delete_stream"];
/// The steps that each user may take. A writer comes before its reader.
const GRANTED_STEPS: [(&str, &[&str]); 6] = [
    ("worker", &["consume", "unpin"]),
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

fn node_js_2(snippets: &Value) -> Command {
    node_js(
        &json!({"javascript": snippets["javascript"].as_str().unwrap().replace("@nats-io/transport-node", "nats")}),
    )
}

/// A way in which a client reaches the forest's JetStream.
#[derive(Debug, Clone, Copy, PartialEq)]
enum ClientPath {
    Tls,
    WebSocket,
    Leaf,
    /// Through a leaf node that has its own JetStream, and the forest's domain.
    LeafDomain,
}

impl ClientPath {
    /// Returns the variables that make a client take this path, and the leaf node on it.
    fn open(
        self,
        cli: &LocalForestCliFixture,
        login: &PrintedLogin,
    ) -> (Vec<(&'static str, String)>, Option<RunningClient>) {
        let keys = [("INBOX", "inbox_prefix"), ("KEY_FILE", "key_file"), ("CA_FILE", "ca_file")];
        let mut variables = keys.map(|(name, key)| (name, login.text(key).to_owned())).to_vec();
        let (leaf, subject) = match self {
            Self::Tls => return (variables, None),
            Self::WebSocket => {
                variables.push(("URL", login.text("websocket_servers").to_owned()));
                return (variables, None);
            }
            Self::Leaf => (login.start_leaf(|config| config), "$JS.API.INFO"),
            Self::LeafDomain => {
                variables.push(("DOMAIN", "grove".to_owned()));
                let store = format!(
                    "jetstream {{ domain: edge, store_dir: {} }} #",
                    json!(cli.state.path().join("edge"))
                );
                (login.start_leaf(|config| config.replace("default_js_domain", &store)), "$JS.grove.API.INFO")
            }
        };
        let client = BlockingJetStreamTestClient::connect(&[leaf.leaf_address()]);
        let ask = || {
            let request = Request::new().inbox(format!("{}.ready", login.text("inbox_prefix")));
            client.run(async |jetstream| jetstream.client().send_request(subject, request).await)
        };
        wait_for_value("the leaf node reaches the forest's JetStream", ask, Result::is_ok).unwrap();
        variables.push(("URL", format!("nats://{}", leaf.leaf_address())));
        (variables, Some(leaf))
    }
}

/// Runs `steps` once, and asserts that each has the `outcome`.
#[track_caller]
fn assert_outcome(client: &mut Command, steps: &[&str], outcome: &str) {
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
    use ClientPath::{Leaf, LeafDomain, Tls, WebSocket};
    let cli = LocalForestCliFixture::new();
    let all_paths = [Tls, WebSocket, Leaf, LeafDomain].as_slice();
    // The number of tokens in the subject of an acknowledgement tells its two formats apart.
    let rounds = [
        (python as ClientCommand, all_paths, "", 9),
        // This package has no WebSocket transport.
        (node_js_2, &[Tls, Leaf, LeafDomain], "", 9),
        (node_js, all_paths, "server: { feature_flags: { js_ack_fc_v2: true } }", 11),
    ];
    let mut orders = 0;
    for (round, (client, paths, server_options, ack_tokens)) in rounds.into_iter().enumerate() {
        let applied = run_with_timeout(&mut cli.apply_command(&format!("{SPEC}{server_options}"), &[]));
        assert!(applied.status.success(), "{applied:?}");
        let admin = cli.connect_as("admin");
        admin.publish_numbered("orders.new", paths.len());
        orders += paths.len();
        for (user, granted) in GRANTED_STEPS {
            let login = PrintedLogin::of(&cli, user);
            let snippets = cli.run_ok(&["user", "show", "grove", user])["snippets"].take();
            let others: Vec<_> = ALL_STEPS.into_iter().filter(|step| !granted.contains(step)).collect();
            for &path in paths {
                println!("client {round} runs as {user} over {path:?}");
                let (variables, _leaf) = path.open(&cli, &login);
                assert_outcome(client(&snippets).envs(variables.clone()), granted, "ok");
                // Most refusals take a timeout, so only one client tries them on every path.
                if path == Tls || round == 0 {
                    assert_outcome(client(&snippets).envs(variables), &others, "refused");
                }
            }
        }
        assert_eq!(
            admin.request("CONSUMER.INFO.ORDERS.billing", &json!({}))["ack_floor"]["stream_seq"],
            orders
        );
        assert_eq!(
            admin.fetch_one("ORDERS", "shipping").reply.as_ref().unwrap().split('.').count(),
            ack_tokens
        );
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn each_preset_works_with_the_default_inbox_once_the_user_may_subscribe_to_it() {
    let cli = LocalForestCliFixture::new();
    let users = SPEC.replace(": { consume", ": { subscribe: ['_INBOX.>'], consume");
    let users = users.replace("er: { kv", "er: { subscribe: ['_INBOX.>'], kv");
    let users = users.replace("er: { objects", "er: { subscribe: ['_INBOX.>'], objects");
    for (user, granted) in &GRANTED_STEPS[..5] {
        let private = format!("private: {{ from: [127.0.0.0/8], no_auth_user: {user} }}");
        let spec = users.replace("websocket: true, leafnodes: true", &private);
        let applied = run_with_timeout(&mut cli.apply_command(&spec, &[]));
        assert!(applied.status.success(), "{applied:?}");
        cli.connect_as("admin").publish_numbered("orders.new", 3);

        let login = cli.run_ok(&["user", "show", "grove", user]);
        let variables = [("URL", login["private_port_servers"].as_str().unwrap()), ("INBOX", "_INBOX")];
        for client in [python, node_js_2, node_js] {
            assert_outcome(client(&login["snippets"]).envs(variables), granted, "ok");
        }
        assert_outcome(node_js(&login["snippets"]).envs(variables), &["delete_stream"], "refused");
    }
}
