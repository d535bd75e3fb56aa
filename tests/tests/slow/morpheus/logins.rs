//! Passwords, existing keys, deny lists, queue groups and protocols, and a CI runner that has only a checkout.

use std::fs;
use std::sync::{Arc, Mutex};

use async_nats::{Client, ConnectOptions, Event};
use forest_core::keys::OperatorKey;
use forest_tests::command::run_with_timeout;
use forest_tests::error::next_step;
use forest_tests::wait::wait_for_value;
use forest_tests::{logs, signed};
use nkeys::KeyPair;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};

/// A forest of one node, and the errors that its server has sent to the test's clients.
struct LoginFixture {
    runtime: Runtime,
    cli: LocalForestCliFixture,
    errors: Arc<Mutex<String>>,
}

impl LoginFixture {
    fn new() -> Self {
        Self { runtime: Runtime::new().unwrap(), cli: LocalForestCliFixture::new(), errors: Arc::default() }
    }

    fn apply(&self, spec: &str, password: &str) -> Value {
        let output =
            run_with_timeout(self.cli.apply_command(spec, &["--prune"]).env("SHOP_PASSWORD", password));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn connect(&self, options: ConnectOptions) -> Option<Client> {
        let shown = self.cli.run_ok(&["user", "show", "grove", "shop"]);
        let errors = Arc::clone(&self.errors);
        let options = options
            .add_root_certificates(shown["ca_file"].as_str().unwrap().into())
            .event_callback(move |event| {
                if let Event::ServerError(error) = event {
                    errors.lock().unwrap().push_str(&error.to_string());
                }
                async {}
            });
        self.runtime.block_on(options.connect(shown["servers"].as_str().unwrap())).ok()
    }

    fn connect_with_password(&self, user: &str, password: &str) -> Option<Client> {
        self.connect(ConnectOptions::with_user_and_password(user.into(), password.into()))
    }

    fn connect_with_key(&self, key: &KeyPair) -> Option<Client> {
        self.connect(ConnectOptions::with_nkey(key.seed().unwrap()))
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn users_log_in_with_passwords_and_their_own_keys() {
    let forest = LoginFixture::new();
    password_is_stored_as_a_hash_that_stays_while_it_matches(&forest);
    only_user_add_brings_back_a_replaced_or_removed_password(&forest);
    key_is_rotated_without_an_outage_and_its_user_keeps_to_its_queue_group_and_deny_list(&forest);
    only_user_add_brings_back_a_rotated_key(&forest);
}

fn password_is_stored_as_a_hash_that_stays_while_it_matches(forest: &LoginFixture) {
    let spec = "name: grove\nusers:\n  shop: { password: '${SHOP_PASSWORD}', publish: [a] }\n  \
        browser: { password: '${SHOP_PASSWORD}', protocols: [websocket] }";
    assert_eq!(forest.apply(spec, "")["error"]["reason"], "usage");
    assert_eq!(forest.apply(spec, "first-canary")["result"], "applied");
    assert!(forest.connect_with_password("shop", "first-canary").is_some());
    assert!(forest.connect_with_password("shop", "wrong").is_none());
    assert!(forest.connect_with_password("browser", "first-canary").is_none());
    for password in ["first-canary", ""] {
        assert_eq!(forest.apply(spec, password)["result"], "unchanged");
    }
    let mut search = std::process::Command::new("grep");
    let found =
        run_with_timeout(search.args(["-rl", "-D", "skip", "first-canary"]).arg(forest.cli.state.path()))
            .stdout;
    assert_eq!(String::from_utf8_lossy(&found), "");

    let changed = forest.apply(spec, "second");
    assert_eq!(planned_subjects(&changed, "change"), ["users.browser.password", "users.shop.password"]);
    assert!(forest.connect_with_password("shop", "first-canary").is_none());
    assert!(forest.connect_with_password("shop", "second").is_some());

    // The agent has probed the port after each of these changes.
    let log = forest.cli.state.path().join("morpheus/local/forests/grove/grove-node-1/state/log/ingress.log");
    let log = fs::read_to_string(log).unwrap();
    assert!(!log.contains("TLS handshake error"), "{}", logs::relevant_tail(&log));
}

fn only_user_add_brings_back_a_replaced_or_removed_password(forest: &LoginFixture) {
    const HASH: &str = "$2a$04$abcdefghijklmnopqrstuumuMZP0/2KFOBUWck8Dj0NtSFisABKHC";
    let spec = "name: grove\nusers: { shop: { password: '${SHOP_PASSWORD}', publish: [a] } }";
    let add_user = |password: &str| {
        let mut command =
            forest.cli.command(&["user", "add", "grove", "shop", "--password-env", "SHOP_PASSWORD"]);
        let output = run_with_timeout(command.env("SHOP_PASSWORD", password));
        assert!(output.status.success(), "{output:?}");
    };
    let assert_refused = |spec: &str, password: &str| {
        let output = forest.apply(spec, password);
        assert_eq!(output["error"]["reason"], "usage", "{output:#}");
        let text = output.to_string();
        assert!(text.contains("SHOP_PASSWORD") && !text.contains(password), "{text}");
    };

    // The user `browser` had the same password, and its removal does not concern `shop`.
    assert_eq!(forest.apply(spec, "second")["result"], "applied");
    assert_eq!(forest.apply(spec, "second")["result"], "unchanged");

    add_user("third");
    assert_refused(spec, "second");
    assert_refused(spec, "first-canary");
    assert!(forest.connect_with_password("shop", "second").is_none());

    forest.cli.run_ok(&["user", "remove", "grove", "shop"]);
    assert_refused(spec, "third");
    assert_refused(&spec.replace("shop", "renamed"), "third");
    assert_eq!(forest.apply(spec, HASH)["result"], "applied");

    add_user("third");
    assert_refused(spec, HASH);
    assert_eq!(forest.apply(spec, "third")["result"], "unchanged");
    assert!(forest.connect_with_password("shop", "third").is_some());

    // The advised command brings a removed user back as the spec has it.
    forest.cli.run_ok(&["user", "remove", "grove", "shop"]);
    let refusal = forest.apply(spec, "third");
    let advice = refusal["error"]["next"].as_str().unwrap().split('`').nth(1).unwrap().replace('\'', "");
    let mut command = forest.cli.command(&Vec::from_iter(advice.split(' ').skip(1)));
    let output = run_with_timeout(command.env("SHOP_PASSWORD", "third"));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(forest.apply(spec, "third")["result"], "unchanged");
}

fn only_user_add_brings_back_a_rotated_key(forest: &LoginFixture) {
    let [old, new] = [(); 2].map(|()| KeyPair::new_user());
    let apply = |key: &KeyPair| {
        let spec =
            format!("name: grove\nusers: {{ shop: {{ keys: [{}], unrestricted: true }} }}", key.public_key());
        forest.apply(&spec, "")
    };
    assert_eq!([apply(&old), apply(&new)].map(|report| report["result"].clone()), ["applied"; 2]);

    let next = apply(&old)["error"]["next"].as_str().unwrap().to_owned();
    assert!(forest.connect_with_key(&old).is_none());

    let command = next.rsplit('`').nth(1).unwrap().replace('\'', "");
    forest.cli.run_ok(&command.split(' ').skip(1).collect::<Vec<_>>());
    assert!(forest.connect_with_key(&old).is_some());
    assert_eq!(apply(&old)["result"], "unchanged");
}

fn key_is_rotated_without_an_outage_and_its_user_keeps_to_its_queue_group_and_deny_list(
    forest: &LoginFixture,
) {
    let [old, new] = [(); 2].map(|()| KeyPair::new_user());
    let apply = |keys: &[&KeyPair]| {
        let keys: Vec<_> = keys.iter().map(|key| key.public_key()).collect();
        let grants = "publish: { allow: ['jobs.>'], deny: [jobs.secret] }, subscribe: ['jobs.* workers']";
        let spec = format!("name: grove\nusers: {{ shop: {{ keys: [{}], {grants} }} }}", keys.join(", "));
        assert_eq!(forest.apply(&spec, "")["result"], "applied");
    };
    apply(&[&old]);
    forest.errors.lock().unwrap().clear();
    let first = forest.connect_with_key(&old).unwrap();
    assert!(forest.connect_with_key(&new).is_none());
    apply(&[&old, &new]);
    let second = forest.connect_with_key(&new).unwrap();
    let client_ids = || [&first, &second].map(|client| client.server_info().client_id);
    let connected = client_ids();
    assert_eq!(*forest.errors.lock().unwrap(), "");

    apply(&[&new]);

    assert!(forest.connect_with_key(&old).is_none());
    forest.runtime.block_on(async {
        let mut jobs = second.queue_subscribe("jobs.*", "workers".into()).await.unwrap();
        let _denied = second.subscribe("jobs.*").await.unwrap();
        for subject in ["jobs.secret", "jobs.open"] {
            second.publish(subject, "x".into()).await.unwrap();
        }
        assert_eq!(futures::StreamExt::next(&mut jobs).await.unwrap().subject.as_str(), "jobs.open");
    });
    assert_eq!(client_ids()[1], connected[1]);
    let errors = || forest.errors.lock().unwrap().to_lowercase();
    wait_for_value("the subscription without a group is denied", errors, |errors| {
        errors.contains("subscription to \"jobs.*\"")
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn stateless_runner_applies_a_checkout_whoever_has_signed_last() {
    let cli = LocalForestCliFixture::new();
    let [laptop, runner, unlisted] = [(); 3].map(|()| OperatorKey::generate().unwrap());
    let spec = |operators: &[&OperatorKey], max_msgs: u32| {
        let listed = operators.iter().enumerate().map(|(n, key)| format!("op{n}: {}", key.public_key()));
        let listed = listed.collect::<Vec<_>>().join(", ");
        format!("name: grove\noperators: {{ {listed} }}\nstreams: {{ ORDERS: {{ max_msgs: {max_msgs} }} }}")
    };
    let apply = |key: &OperatorKey, spec: &str, flags: &[&str]| -> Value {
        // A local forest has its share in the state directory, so only the copies of documents can go.
        let _ = fs::remove_dir_all(cli.state.path().join("morpheus/documents"));
        let output = run_with_timeout(
            cli.apply_command(spec, flags).env("MORPHEUS_OPERATOR_KEY", key.seed().expose()),
        );
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let both = [&laptop, &runner];
    assert_eq!(apply(&laptop, &spec(&[&runner], 1), &[])["error"]["reason"], "operator_key");
    assert_eq!(apply(&laptop, &spec(&both, 1), &[])["result"], "applied");
    assert_eq!(signed::read_document(&cli.share_dir(), "grove").operators.len(), 2);

    assert_eq!(apply(&runner, &spec(&[], 1), &["--check"])["error"]["reason"], "unsigned_change");
    assert_eq!(apply(&runner, &spec(&both, 1), &["--check"])["result"], "unchanged");
    assert_eq!(apply(&runner, &spec(&both, 2), &["--check"])["error"]["reason"], "spec_drift");
    assert_eq!(apply(&runner, &spec(&both, 2), &[])["result"], "applied");
    assert_eq!(apply(&laptop, &spec(&both, 3), &[])["result"], "applied");

    for (operators, command) in
        [(&[&laptop, &runner, &unlisted][..], "auth operator add"), (&[&laptop], "auth operator remove")]
    {
        let error = apply(&runner, &spec(operators, 3), &[])["error"].take();
        assert!(next_step(&error).contains(command), "{error}");
    }
    assert_eq!(apply(&unlisted, &spec(&both, 4), &[])["error"]["reason"], "operator_key");
}
