//! The steps in which the agents obtain and renew their certificates from Pebble, while the [`shop`] application takes
//! webhooks.

use std::fs;
use std::time::Duration;

use forest_core::health::AcmeReport;
use forest_tests::cloud::{CachingResolver, CapturedCommandOutput};
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{WebhookConnection, tls_config_trusting};
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};
use super::standbys::reload_each_agent;
use super::webhooks::{DeployedShop, assert_every_webhook_runs_once, pay_at_each_node};

/// The lifetime of the certificates. The warning starts when 35% of it is left, and must last 30 s to be notified.
pub(super) const SHORT_LIFETIME: Duration = Duration::from_secs(140);
/// The part of the lifetime before which no certificate may be renewed. It is a half, less some rounding.
const EARLIEST_RENEWAL: f64 = 0.45;
const WEBHOOKS_PER_SECOND: u32 = 6;

/// A zone whose records morpheus cannot change, and a name in it.
const FOREIGN_ZONE: &str = "example.net";
const FOREIGN_HOSTNAME: &str = "shop.example.net";
/// A name in that zone that is an alias for the first.
const FOREIGN_ALIAS: &str = "www.example.net";

pub(super) fn nodes_renew_three_times_without_morpheus(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let sender = DeployedShop::open(forest).start_payments(forest, WEBHOOKS_PER_SECOND);

    // morpheus does not run again before the last renewal.
    let mut lasting = connect(forest, &nodes[0], shop::HOSTNAME).unwrap();
    let mut pay = || lasting.post(&Webhook::payment(rand::random())).unwrap();
    wait_for_renewals(forest, &nodes, &mut pay);
    pay();

    let before_restart = issue_times(forest, &nodes);
    reload_each_agent(forest, &sender);
    wait_for_renewals(forest, &nodes, || ());
    for (earlier, later) in before_restart.into_iter().zip(issue_times(forest, &nodes)) {
        let age = later.duration_since(earlier).unsigned_abs();
        assert!(age >= SHORT_LIFETIME.mul_f64(EARLIEST_RENEWAL), "a certificate was renewed after {age:?}");
    }

    wait_for_renewals(forest, &nodes, || ());
    assert_every_webhook_runs_once(forest, sender);
}

pub(super) fn outage_of_the_ca_is_reported_and_resolves(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let shop = DeployedShop::open(forest);
    let network = forest.network();
    let receiver = WebhookReceiver::start(network.listen(OPERATOR_HOST, (network.address(OPERATOR_HOST), 0)));
    apply_edited(forest, "5m", |spec| spec["notify"] = json!({"url": receiver.url})).assert_exit_code(0);

    forest.pebble().begin_outage();
    wait_for_reason(forest, &nodes[0], "acme_renewal_failing");
    assert_mentions(&forest.run("status grove"), "acme_renewal_failing");
    assert_mentions(&forest.run("doctor grove"), "acme_renewal_failing");
    shop.post(forest, &nodes[0], Webhook::payment(rand::random())).unwrap();
    wait_for_notification(&receiver, "firing", "acme_renewal_failing");

    for node in &nodes {
        wait_for_reason(forest, node, "acme_certificate_expired");
        assert!(forest.is_ready(node), "an expired certificate has failed /readyz of {}", node.id);
    }
    // A client still accepts a certificate during its last second.
    let post = || shop.post(forest, &nodes[0], Webhook::payment(rand::random()));
    wait_for_value("a sender rejects the certificate", post, Result::is_err).unwrap_err();
    assert_mentions(&forest.run("status grove").assert_exit_code(4), "acme_certificate_expired");
    assert_mentions(&forest.run("doctor grove").assert_exit_code(4), "acme_certificate_expired");
    wait_for_notification(&receiver, "firing", "acme_certificate_expired");
    forest.run_ok(&format!("node restart grove {} --timeout 5m", nodes[1].id));

    forest.pebble().end_outage();
    wait_for_notification(&receiver, "resolved", "acme_certificate_expired");
    wait_for_value("every problem has ended", || unresolved_problems(&receiver), Vec::is_empty);
    forest.run_ok("status grove --wait 2m");

    // This removes `notify`, whose receiver ends with the step.
    pay_at_each_node(forest, &DeployedShop::deploy(forest));
}

pub(super) fn agents_finish_once_a_foreign_zone_has_the_records(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let zone = forest.cloud().api.project().add_secondary_zone(FOREIGN_ZONE);
    let resolver = CachingResolver::start(forest.cloud());
    assert!(!resolver.resolves(FOREIGN_HOSTNAME) && !resolver.resolves(FOREIGN_ALIAS));

    let output = apply_edited(forest, "45s", |spec| {
        spec["clients"]["hostnames"] = json!([FOREIGN_HOSTNAME, FOREIGN_ALIAS]);
    });

    assert_ne!(output.code, Some(0), "{output:?}");
    assert_mentions(&output, &format!("does not maintain the DNS records of {FOREIGN_HOSTNAME}"));
    let error = output.json()["error"].to_string();
    assert!(error.contains(FOREIGN_HOSTNAME) && error.contains("AAAA"), "{error}");
    for node in &nodes {
        assert!(error.contains(&node.ip.to_string()), "{error}");
        forest.cloud().api.project().add_record_set(zone, "shop", "AAAA", &node.ip.to_string());
    }
    forest.cloud().api.project().add_record_set(zone, "www", "CNAME", FOREIGN_HOSTNAME);
    println!("{} the records exist", Timestamp::now());

    for node in &nodes {
        let open = || connect(forest, node, FOREIGN_HOSTNAME);
        wait_for_value("the node has a certificate for the name", open, Result::is_ok).unwrap();
    }
    println!("{} every node has its certificate", Timestamp::now());
    assert!(
        !resolver.resolves(FOREIGN_HOSTNAME),
        "the resolver should still remember that the name was missing"
    );
}

/// Connects to `node` as a client that trusts only Pebble's root.
fn connect(forest: &JourneyForest, node: &JourneyNode, hostname: &str) -> anyhow::Result<WebhookConnection> {
    let tls = tls_config_trusting(&forest.pebble().issuing_root);
    forest.network().in_namespace(OPERATOR_HOST, || WebhookConnection::open(&tls, node.ip, hostname))
}

/// Waits until each of `nodes` presents another certificate than it does now, and calls `meanwhile` about once a second.
#[track_caller]
fn wait_for_renewals(forest: &JourneyForest, nodes: &[JourneyNode], mut meanwhile: impl FnMut()) {
    let presented = |node| connect(forest, node, shop::HOSTNAME).unwrap().certificate;
    let previous: Vec<_> = nodes.iter().map(presented).collect();

    for (node, previous) in nodes.iter().zip(previous) {
        wait_until(&format!("{} has renewed its certificate", node.id), || {
            meanwhile();
            sleep_poll_intervals(50);
            (presented(node) != previous).then_some(())
        });
    }
    println!("{} every node has renewed its certificate", Timestamp::now());
}

/// Returns the time from which the certificate of each of `nodes` is valid.
fn issue_times(forest: &JourneyForest, nodes: &[JourneyNode]) -> Vec<Timestamp> {
    let read = |node| {
        // The report can lag behind the port, and would then describe a certificate that is due.
        wait_until("the node reports a certificate that is not due yet", || {
            let report: AcmeReport = serde_json::from_value(forest.health(node)["acme"].take()).ok()?;
            let issued_at = report.certificate?.not_before;
            (report.next_attempt_at > Timestamp::now()).then_some(issued_at)
        })
    };
    nodes.iter().map(read).collect()
}

/// Applies the forest's current spec after `edit` has changed it.
fn apply_edited(
    forest: &JourneyForest,
    timeout: &str,
    edit: impl FnOnce(&mut Value),
) -> CapturedCommandOutput {
    let mut spec = forest.run_ok("export grove");
    edit(&mut spec);
    fs::write(forest.home().join("edited.yaml"), spec.to_string()).unwrap();
    forest.run(&format!("apply -f edited.yaml --prune --timeout {timeout}"))
}

#[track_caller]
fn wait_for_reason(forest: &JourneyForest, node: &JourneyNode, reason: &str) {
    let read_check = || forest.health(node)["checks"]["peers:reachable"][0].take();
    wait_for_value(&format!("{} reports {reason}", node.id), read_check, |check| check["reason"] == reason);
    println!("{} {} reports {reason}", Timestamp::now(), node.id);
}

#[track_caller]
fn assert_mentions(output: &CapturedCommandOutput, reason: &str) {
    assert!(output.stdout.contains(reason), "the output lacks {reason}: {}", output.stdout);
}

#[track_caller]
fn wait_for_notification(receiver: &WebhookReceiver, status: &str, reason: &str) {
    let is_match = |message: &Value| message["status"] == status && message["reason"] == reason;
    wait_for_value(
        &format!("a notification says that {reason} is {status}"),
        || receiver.state().messages.clone(),
        |messages| messages.iter().any(is_match),
    );
}

/// Returns the ids of the problems whose last notification is `firing`.
fn unresolved_problems(receiver: &WebhookReceiver) -> Vec<Value> {
    let mut problems = Vec::new();
    for message in &receiver.state().messages {
        problems.retain(|id| *id != message["problem_id"]);
        // The probe has a stream with one replica on purpose.
        if message["status"] == "firing" && message["problem_id"] != "stream_single_copy" {
            problems.push(message["problem_id"].clone());
        }
    }
    problems
}
