//! Problems of a running NimsForest appear in `/health`, and webhooks work on every node.

use std::fs;
use std::net::Ipv4Addr;

use aws_lc_rs::hmac;
use forest_tests::nimsforest::{self, NimsforestFixture, NimsforestLoadPublisher, engine_log, shop};
use forest_tests::node::Node;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{executables, nats};
use rustix::process::Signal;
use serde_json::{Value, json};

const WEBHOOK_SOURCE: &str = "sources: { shop: { type: http_webhook, path: /shop, publishes: river.shop.order, secret: \"${SHOP_SECRET}\" } }\n";
const TREE: &str =
    "trees: { shop: { watches: \"river.shop.>\", publishes: general.shop, script: shop.lua } }\n";
const WEBHOOK_SECRET: &str = "webhook-signing-key";

/// Starts the next node, whose NimsForest reads the fixture's `forest.yaml`. The API key is never used, because no test
/// configures a nim that needs one. The last two variables make the agent redact parts of the lines that it parses.
fn start_configured_node(forest: &mut NimsforestFixture) {
    let config = forest.path("forest.yaml");
    let env = format!(
        "env: {{ FOREST_CONFIG: {}, ANTHROPIC_API_KEY: unused-canary, SHOP_SECRET: {WEBHOOK_SECRET}, \
         NIMSFOREST_WEBHOOK_ADDR: '127.0.0.1:8081', APP_NAME: NimsForest }}",
        config.display()
    );
    let node = forest.next_node().engine_config(&env).start();
    forest.nodes.push(node);
}

/// Waits until `engine:process` warns with `reason` and a message that contains `text`.
#[track_caller]
pub(super) fn wait_for_warning(node: &Node, reason: &str, text: &str) {
    wait_for_value(
        &format!("the check warns with {reason} about {text}"),
        || node.check("engine:process"),
        |check| {
            let is_match = |warning: &Value| {
                let message = warning["output"].as_str().or(warning["cause"].as_str());
                warning["reason"] == reason && message.is_some_and(|message| message.contains(text))
            };
            let mut warnings = check["other_warnings"].as_array().into_iter().flatten().chain([check]);
            check["status"] == "warn" && warnings.any(is_match)
        },
    );
}

pub(super) fn reload(node: &Node) {
    let reload_count = || node.log().matches("inherited the instance lock").count();
    let before = reload_count();
    node.signal(Signal::HUP);
    wait_until("the agent has reloaded", || (reload_count() > before).then_some(()));
}

fn wait_for_seconds_of_uptime(node: &Node, seconds: u64) {
    let uptime = || node.health()["uptime_seconds"].as_u64().unwrap_or_default();
    let before = uptime();
    wait_until("the agent has kept running", || (uptime() >= before + seconds).then_some(()));
}

#[test]
#[ignore = "slow: make test-slow"]
fn problems_of_a_running_nimsforest_are_warnings() {
    let mut forest = NimsforestFixture::new(1);
    fs::write(forest.path("forest.yaml"), [WEBHOOK_SOURCE, TREE].concat()).unwrap();
    start_configured_node(&mut forest);
    missing_and_broken_tree_scripts_are_warnings_that_survive_a_reload_after_much_logging(&forest);
    polling_logs_nothing(&forest);
    failed_write_to_humus_is_repeated_and_one_to_soil_is_reported(&forest);
    if nimsforest::is_fake() {
        text_of_a_sender_only_informs_and_is_marked_as_a_quotation(&forest);
    }
}

fn text_of_a_sender_only_informs_and_is_marked_as_a_quotation(forest: &NimsforestFixture) {
    let node = &forest.nodes[0];
    let pid = node.engine_pid();

    // The agent samples the end of the log, where a failing store would repeat its line.
    let mut bodies = shop::bodies_that_write_to_the_log().into_iter().cycle().zip(1..);
    wait_until("the agent has seen the line", || {
        let (body, number) = bodies.next()?;
        assert_eq!(post_webhook(forest, 1, &body, WEBHOOK_SECRET), "200");
        (number >= 7 && node.check("engine:process").to_string().contains("store_error_logged")).then_some(())
    });

    wait_for_warning(node, "store_error_logged", "quoted from the log: \"Filestore [canary]");
    assert_eq!(forest.get_json(1, 8223, "/readyz")["status"], "pass");
    assert_eq!(node.engine_pid(), pid);
}

fn failed_write_to_humus_is_repeated_and_one_to_soil_is_reported(forest: &NimsforestFixture) {
    let node = &forest.nodes[0];
    let client = forest.client(1);
    let pay = || NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 1, true).acknowledged;

    for stream in ["HUMUS", "KV_SOIL"] {
        // A subscriber that never responds takes the place of the stream, like a leader that has just died.
        let update = format!("STREAM.UPDATE.{stream}");
        let config = client.request(&format!("STREAM.INFO.{stream}"), &Value::Null)["config"].take();
        let subjects = config["subjects"][0].as_str().unwrap().to_owned();
        let mut deaf_config = config.clone();
        deaf_config["subjects"] = json!([subjects.replace('>', "unused")]);
        let subscriber = client.run(async |js| js.client().subscribe(subjects).await.unwrap());
        client.request(&update, &deaf_config);

        let payment = pay();
        if stream == "HUMUS" {
            wait_until("the write has failed", || {
                node.log().contains("pausing a tree, because NimsForest cannot write to HUMUS").then_some(())
            });
        } else {
            wait_for_warning(node, "nimsforest_write_lost", "Error processing compost");
        }

        client.run(async |_| drop(subscriber));
        client.request(&update, &config);
        forest.wait_for_tasks(1, &pay());
        assert_eq!(nimsforest::payments_in_soil(&client).unwrap().contains(&payment[0]), stream == "HUMUS");
    }

    // The warning ends after a minute, but the event stays.
    let read_events = || forest.get_json(1, 8223, "/events").to_string();
    wait_for_value("the loss is an event", read_events, |events| events.contains("nimsforest_write_lost"));
}

fn missing_and_broken_tree_scripts_are_warnings_that_survive_a_reload_after_much_logging(
    forest: &NimsforestFixture,
) {
    let node = &forest.nodes[0];
    wait_for_warning(node, "nimsforest_runtime", "failed to read script");

    let backlog = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 200, true);
    forest.wait_for_tasks(1, &backlog.acknowledged);
    let pid = node.engine_pid();
    reload(node);
    wait_for_warning(node, "nimsforest_runtime", "failed to read script");
    assert_eq!(node.engine_pid(), pid);

    fs::write(forest.path("shop.lua"), "function process(").unwrap();
    forest_tests::process::signal(pid, Signal::TERM);
    wait_for_warning(node, "nimsforest_runtime", "syntax error");

    fs::write(forest.path("shop.lua"), "function process(input) return input end").unwrap();
    forest_tests::process::signal(node.engine_pid(), Signal::TERM);
    forest.wait_until_healthy(2);
}

fn polling_logs_nothing(forest: &NimsforestFixture) {
    let node = &forest.nodes[0];
    wait_for_seconds_of_uptime(node, 3);
    let log = engine_log(node);
    assert!(log.contains("Management API at"), "{log}");
    assert!(!log.contains("[API] GET") && !log.contains("[API] OPTIONS"), "{log}");
}

/// Posts `body` to the webhook port of host `n` with a signature made with `secret`, and returns the status code.
fn post_webhook(forest: &NimsforestFixture, n: usize, body: &str, secret: &str) -> String {
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), body.as_bytes());
    let header = format!("X-Signature-256: sha256={}", const_hex::encode(signature));
    let url = "http://127.0.0.1:8081/shop";
    let curl =
        ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", "-H", &header, "--data-binary", body, url];
    forest.network.run(n, &curl).unwrap_or_default()
}

#[test]
#[ignore = "slow: make test-slow"]
fn webhooks_work_on_every_node_once_their_port_is_free() {
    let mut forest = NimsforestFixture::new(2);
    fs::write(forest.path("forest.yaml"), WEBHOOK_SOURCE).unwrap();
    occupied_webhook_port_is_a_warning_on_the_active_and_on_a_standby_node(&mut forest);
    webhooks_sent_to_any_node_reach_nimsforest(&forest);
}

fn occupied_webhook_port_is_a_warning_on_the_active_and_on_a_standby_node(forest: &mut NimsforestFixture) {
    let [_active_port, standby_port] = [1, 2].map(|n| forest.network.listen(n, (Ipv4Addr::LOCALHOST, 8081)));
    start_configured_node(forest);
    wait_for_warning(&forest.nodes[0], "nimsforest_port_taken", "8081");
    start_configured_node(forest);
    wait_for_warning(&forest.nodes[1], "nimsforest_port_taken", "8081");

    drop(standby_port);
    let check = || forest.nodes[1].check("engine:process");
    wait_for_value("the standby node has the port", check, |check| check["status"] == "pass");

    // Only NimsForest checks signatures, so it is reached although its own node's port is still taken.
    let post = || post_webhook(forest, 2, "{}", "wrong");
    wait_for_value("NimsForest rejects the signature", post, |status| status == "401");
}

fn webhooks_sent_to_any_node_reach_nimsforest(forest: &NimsforestFixture) {
    // No tree watches the webhook's subject, so its messages stay in RIVER.
    let stored_count = || {
        let info: Option<Value> = forest
            .client(1)
            .run(async |jetstream| jetstream.request("STREAM.INFO.RIVER", &json!({})).await.ok());
        info.and_then(|info| info["state"]["messages"].as_u64())
    };
    for n in [1, 2] {
        let post = |secret| post_webhook(forest, n, r#"{ "order": 7 }"#, secret);
        wait_for_value("the webhook is accepted", || post(WEBHOOK_SECRET), |status| status == "200");
        wait_for_value("a wrong signature is rejected", || post("wrong"), |status| status == "401");
    }
    wait_for_value("RIVER has every webhook", stored_count, |count| *count >= Some(2));
}

#[test]
#[ignore = "slow: make test-slow"]
fn version_that_logs_its_start_differently_keeps_running_with_a_warning() {
    let mut forest = NimsforestFixture::new(1);
    let mut program = fs::read(nimsforest::binary()).unwrap();
    let (old, new) = (b"is fully operational", b"is ready for service");
    for start in memchr::memmem::find_iter(&program, old).collect::<Vec<_>>() {
        program[start..start + old.len()].copy_from_slice(new);
    }
    fs::write(forest.path("patched"), program).unwrap();
    let later_version = forest.path("later-version");
    executables::copy_executable(&forest.path("patched"), &later_version);
    let env = format!("env: {{ FAKE_NIMSFOREST_NATS_SERVER: {} }}", nats::nimsforest_embedded().display());
    let node = forest.next_node_with_engine(&later_version).engine_config(&env).start();
    forest.nodes.push(node);
    let node = &forest.nodes[0];

    wait_for_warning(node, "nimsforest_untested_version", "does not log");

    let pid = node.engine_pid();
    let backlog = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 20, true);
    forest.wait_for_tasks(1, &backlog.acknowledged);
    // A recognized version that is not operational is replaced after 60 seconds.
    wait_for_seconds_of_uptime(node, 60);
    assert_eq!(node.engine_pid(), pid);
}
