//! The agents pass webhooks on unchanged, report those that are refused, and store them during a failover.

use std::net::IpAddr;
use std::time::Instant;
use std::{fs, thread};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forest_agent::testing::nimsforest::WEBHOOK_STREAM;
use forest_tests::client::publish_with_retry;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{MAX_REPEATED_EVENTS, NimsforestFixture, WebhookLoadSender, WebhookTransport};
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value, wait_until};
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::failover::{HOSTS, kill_and_wait_for_restart, wait_for_active_host, wait_until_replicated};
use super::health::wait_for_warning;

/// A source without a tree, and one whose secret differs from that of its sender.
const MORE_SOURCES: &str = "sources:
  audit: { type: http_webhook, path: /audit, publishes: river.audit, headers: [X-Title] }
  branch: { type: http_webhook, path: /branch, publishes: river.shop, secret: mistyped }
  broken: { type: http_webhook, path: /broken, publishes: river..invalid }
";
/// The subject of a stored request for `audit` that takes its whole quota.
const FULL_QUOTA_SUBJECT: &str = "_FOREST_AGENT.webhook.stored.6175646974.waiting.-.65535";
/// The subject of a refused request for `shop` that takes more than the room for those.
const JUNK_SUBJECT: &str = "_FOREST_AGENT.webhook.stored.73686f70.refused.401.65535";
/// The number of the payment that the source `branch` refuses at first.
const BRANCH_PAYMENT: u64 = 7;

#[test]
#[ignore = "slow: make test-slow"]
fn webhooks_are_relayed_unchanged_and_stored_while_the_active_node_has_no_power() {
    let mut forest = start_shop();
    let active = wait_for_active_host(&forest, &HOSTS);
    let survivors: Vec<usize> = HOSTS.into_iter().filter(|n| *n != active).collect();

    header_that_is_not_ascii_arrives(&forest, survivors[0]);
    leader_of_the_stream_leaves_the_active_node(&forest, active);
    junk_is_dropped_only_after_its_source_has_accepted_a_request(&forest, active);
    request_that_the_active_node_cannot_read_is_set_aside(&forest, active);
    only_webhooks_in_flight_fail_when_the_power_does(&mut forest, active, &survivors);
    webhook_that_keeps_getting_a_server_error_is_parked(&forest, &survivors);
    refused_webhook_is_delivered_after_its_secret_is_corrected(&forest, &survivors);
    bodies_that_never_fit_get_a_client_error_and_are_reported(&forest, survivors[0]);
    stream_keeps_its_requests_when_the_forest_shrinks(&mut forest, active, survivors[0]);
}

fn start_shop() -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    shop::write_files(&forest.path("shop"));
    edit_config(&forest, "sources:\n", MORE_SOURCES);

    let variables = shop::VARIABLES.map(|(name, value)| format!("{name}: '{value}'")).join(", ");
    let config = forest.path("shop/forest.yaml");
    let env =
        format!("env: {{ FOREST_CONFIG: {}, ANTHROPIC_API_KEY: unused, {variables} }}", config.display());
    for _ in HOSTS {
        let node = forest.next_node().engine_config(&env).start();
        forest.nodes.push(node);
        wait_until("NimsForest is operational", || (forest.operational_count() > 0).then_some(()));
    }

    wait_until_replicated(&forest, 1);
    forest.wait_until_healthy(HOSTS.len());
    forest
}

fn edit_config(forest: &NimsforestFixture, old: &str, new: &str) {
    let path = forest.path("shop/forest.yaml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace(old, new)).unwrap();
}

/// Posts `webhook` to host `n` from that host, and returns the status.
fn post(forest: &NimsforestFixture, n: usize, webhook: Webhook) -> u16 {
    let address = forest.network.address(n).into();
    forest.network.in_namespace(n, || WebhookTransport::Http.post_for_status(address, webhook)).unwrap()
}

/// Runs `forest-agent queue COMMAND` on host `n`, and returns whether it has succeeded and its output.
fn run_command(forest: &NimsforestFixture, n: usize, command: &[&str]) -> (bool, Value) {
    let output = forest.nodes[n - 1].run(&[&["queue"], command, &["--json"]].concat());
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// Waits until the parked webhooks have the `expected` sources and causes.
#[track_caller]
fn wait_until_stored(forest: &NimsforestFixture, n: usize, expected: &Value) {
    let list = || {
        let (_, output) = run_command(forest, n, &["list", "--state", "parked"]);
        Some(Value::from_iter(
            output["events"].as_array()?.iter().map(|event| json!([event["source"], event["cause"]])),
        ))
    };
    wait_for_value("the expected webhooks are stored", list, |list| list.as_ref() == Some(expected));
}

/// Returns the host among `survivors` on which NimsForest has started, even if it has a warning.
#[track_caller]
fn wait_for_successor(forest: &NimsforestFixture, survivors: &[usize]) -> usize {
    let has_started = |n: &usize| forest.nodes[n - 1].health()["nimsforest_start"].is_object();
    wait_until("a survivor runs NimsForest", || survivors.iter().copied().find(has_started))
}

fn header_that_is_not_ascii_arrives(forest: &NimsforestFixture, n: usize) {
    let client = forest.client(n);
    let mut events = client.run(async |js| js.client().subscribe("river.audit").await.unwrap());
    // The subscription has reached the active node once a later message on the same route has been answered.
    assert_eq!(post(forest, n, Webhook::payment(1)), 200);

    assert_eq!(post(forest, n, Webhook::new("/audit", "{}").with_header("x-title", "Größe")), 200);

    let message =
        client.run(async |_| tokio::time::timeout(WAIT_TIMEOUT, events.next()).await.unwrap().unwrap());
    let envelope: Value = serde_json::from_slice(&message.payload).unwrap();
    let event = BASE64_STANDARD.decode(envelope["data"].as_str().unwrap()).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&event).unwrap()["headers"]["X-Title"], "Größe");
    client.run(async move |_| drop(events));
}

fn leader_of_the_stream_leaves_the_active_node(forest: &NimsforestFixture, active: usize) {
    let client = forest.client(active);
    let active_id = forest.nodes[active - 1].id.as_str();
    let request = |verb: &str, body: Value| -> Value {
        client.run(async |js| {
            js.request(format!("STREAM.{verb}.{WEBHOOK_STREAM}"), &body).await.unwrap_or_default()
        })
    };
    let cluster = || request("INFO", json!({}))["cluster"].take();

    wait_until("the active node leads the stream", || {
        request("LEADER.STEPDOWN", json!({"placement": {"preferred": active_id}}));
        (cluster()["leader"] == active_id).then_some(())
    });

    wait_for_value("another of three replicas leads the stream", cluster, |cluster| {
        let followers = cluster["replicas"].as_array().into_iter().flatten();
        cluster["leader"].as_str().is_some_and(|leader| leader != active_id)
            && followers.filter(|follower| follower["current"] == true).count() == 2
    });
}

fn junk_is_dropped_only_after_its_source_has_accepted_a_request(forest: &NimsforestFixture, active: usize) {
    let node = &forest.nodes[active - 1];
    forest.client(active).run(async |js| publish_with_retry(&js, JUNK_SUBJECT, "junk").await);
    wait_for_warning(node, "nimsforest_webhooks_refused", "1 for shop (refused with status 401)");
    wait_until_stored(forest, active, &json!([["shop", "refused"]]));

    assert_eq!(post(forest, active, Webhook::payment(2)), 200);

    wait_until_stored(forest, active, &json!([]));
    let is_counted = |health: &Value| health.to_string().contains("\"dropped_webhooks\":1");
    wait_for_value("the drop is counted", || node.health(), is_counted);
}

fn request_that_the_active_node_cannot_read_is_set_aside(forest: &NimsforestFixture, n: usize) {
    forest.client(n).run(async |js| publish_with_retry(&js, FULL_QUOTA_SUBJECT, "sealed to others").await);

    wait_until_stored(forest, n, &json!([["audit", "unreadable"]]));
}

fn only_webhooks_in_flight_fail_when_the_power_does(
    forest: &mut NimsforestFixture,
    active: usize,
    survivors: &[usize],
) {
    let addresses: Vec<IpAddr> = survivors.iter().map(|n| forest.network.address(*n).into()).collect();
    let sender =
        WebhookLoadSender::start(&forest.network, survivors[0], WebhookTransport::Http, addresses, 10);
    sender.wait_for_more();

    forest.network.silence(active).unwrap();
    let died_at = Instant::now();
    forest.nodes[active - 1].kill();

    let forest = &*forest;
    let others = [
        Webhook::payment(BRANCH_PAYMENT).with_path("/branch"),
        Webhook::payment(2).with_path("/undeclared"),
        Webhook::payment(3).with_header("stripe-signature", "t=1,v1=00"),
        Webhook::new("/audit", "{}"),
        Webhook::new("/broken", "{}"),
    ];
    let statuses = thread::scope(|scope| {
        let posts = others.map(|webhook| scope.spawn(|| post(forest, survivors[0], webhook)));
        posts.map(|post| post.join().unwrap())
    });
    assert_eq!(statuses, [202, 503, 503, 503, 202]);

    let successor = wait_for_successor(forest, survivors);
    sender.wait_for_more();
    let all = sender.stop();
    let later = all.sent_after(died_at);
    eprintln!(
        "{} webhooks were accepted, {} of them stored, and {} failed; the slowest took {:.1?} after the death",
        all.accepted().len(),
        all.stored().len(),
        all.refused_count(),
        later.slowest_request()
    );
    assert_eq!(later.refusals(), [""; 0]);
    assert!(!later.stored().is_empty());
    assert!(forest.wait_for_tasks(successor, &all.accepted()) <= MAX_REPEATED_EVENTS);
    assert_eq!(forest.wait_for_tasks(successor, &later.accepted()), 0, "some webhooks have run twice");
}

fn webhook_that_keeps_getting_a_server_error_is_parked(forest: &NimsforestFixture, survivors: &[usize]) {
    let active = wait_for_successor(forest, survivors);

    // One has been stored during the failover, and this one is stored because NimsForest fails on it.
    assert_eq!(post(forest, active, Webhook::new("/broken", "{}")), 202);

    wait_for_warning(
        &forest.nodes[active - 1],
        "nimsforest_webhooks_refused",
        "2 for broken (refused with status 500)",
    );

    assert_eq!(
        run_command(forest, active, &["list", "--source", "broken"]).1["events"][0]["cause"],
        "server_errors"
    );
    assert_eq!(run_command(forest, active, &["discard", "--source", "broken"]).1["count"], 2);
}

fn refused_webhook_is_delivered_after_its_secret_is_corrected(
    forest: &NimsforestFixture,
    survivors: &[usize],
) {
    let n = survivors[0];
    let active = wait_for_successor(forest, survivors);
    wait_for_warning(
        &forest.nodes[active - 1],
        "nimsforest_webhooks_refused",
        "1 for branch (refused with status 401)",
    );

    let last_refused = json!({"last_by_subj": "_FOREST_AGENT.webhook.stored.*.refused.401.*"});
    let message =
        forest.client(n).request(&format!("STREAM.MSG.GET.{WEBHOOK_STREAM}"), &last_refused)["message"]
            .take();
    let decode = |key: &str| {
        String::from_utf8_lossy(&BASE64_STANDARD.decode(message[key].as_str().unwrap()).unwrap()).into_owned()
    };
    assert!(decode("hdrs").contains("Nats-TTL: 24h"));
    assert!(decode("data").starts_with("age-encryption.org/") && !decode("data").contains("/branch"));

    let deliver = || {
        let (is_success, output) = run_command(forest, n, &["replay"]);
        (
            is_success,
            json!([output["count"], output["refused"], output["unreadable"].as_array().map(Vec::len)]),
        )
    };
    assert_eq!(deliver(), (false, json!([0, 1, 1])));
    assert_eq!(run_command(forest, n, &["discard", "--source", "audit"]).1["count"], 1);
    let shown = run_command(forest, n, &["show"]).1.to_string();
    assert!(shown.contains(&BRANCH_PAYMENT.to_string()) && !shown.contains("/branch"), "{shown}");

    edit_config(forest, "mistyped", "\"${SHOP_SECRET}\"");
    kill_and_wait_for_restart(forest, active);
    let post_payment = || post(forest, n, Webhook::payment(4).with_path("/branch"));
    wait_for_value("the source has the right secret", post_payment, |status| *status == 200);

    assert_eq!(deliver(), (true, json!([1, 0, 0])));
    assert_eq!(forest.wait_for_tasks(n, &[BRANCH_PAYMENT]), 0);
    wait_until_stored(forest, n, &json!([]));

    wait_for_warning(&forest.nodes[active - 1], "nimsforest_events_unwatched", "river.audit");
    assert_eq!(run_command(forest, n, &["discard", "--state", "waiting", "--source", "audit"]).1["count"], 1);
    wait_for_active_host(forest, &[active]);
}

fn bodies_that_never_fit_get_a_client_error_and_are_reported(forest: &NimsforestFixture, n: usize) {
    let post_body = |body: &str| post(forest, n, Webhook::new("/audit", body));
    let tags = |count| json!("<p></p>".repeat(count)).to_string();

    assert_eq!(post_body(&tags(28_000)), 200);
    assert_eq!(post_body(&tags(42_000)), 413);
    assert_eq!(post_body(&"1".repeat(2_000_000)), 413);
    assert_eq!(post_body("payload=form"), 400);
    assert_eq!(
        post(forest, n, Webhook::new("/audit", "{}").with_header("x-title", &"a".repeat(17 << 10))),
        431
    );

    // The body never follows, so the response cannot have waited for it.
    let announce =
        ["curl", "-s", "-m", "20", "-H", "Content-Length: 2000000", "-d", "", "http://[::1]:8081/audit"];
    assert_eq!(forest.network.run(n, &announce).unwrap().trim(), "the body exceeds 768 KiB");

    let node = &forest.nodes[n - 1];
    wait_for_warning(node, "nimsforest_webhook_unfit", "audit");
    assert!(node.log().contains("a webhook for audit was refused with status 413"));
    let metrics = forest.network.run(n, &["curl", "-s", "http://localhost:8223/metrics"]).unwrap();
    for (status, count) in [(400, 1), (413, 3), (431, 1)] {
        let sample = format!("forest_agent_webhook_responses_total{{status=\"{status}\"}} {count}\n");
        assert!(metrics.contains(&sample), "{sample} is missing:\n{metrics}");
    }
}

fn stream_keeps_its_requests_when_the_forest_shrinks(forest: &mut NimsforestFixture, dead: usize, n: usize) {
    forest.network.reconnect(dead).unwrap();
    forest.nodes[dead - 1].start();
    wait_until_replicated(forest, n);
    request_that_the_active_node_cannot_read_is_set_aside(forest, n);

    forest.nodes[dead - 1].retry_until_success(&["leave"]);

    let client = forest.client(n);
    let count_replicas = || {
        let info: Option<Value> =
            client.run(async |js| js.request(format!("STREAM.INFO.{WEBHOOK_STREAM}"), &json!({})).await.ok());
        info?["config"]["num_replicas"].as_u64()
    };
    wait_for_value("the stream has one replica", count_replicas, |count| *count == Some(1));
    wait_until_stored(forest, n, &json!([["audit", "unreadable"]]));
}
