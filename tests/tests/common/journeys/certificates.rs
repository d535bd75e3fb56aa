//! The steps in which the agents obtain and renew their certificates from Pebble, while the [`shop`] application takes
//! webhooks.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use forest_core::health::AcmeReport;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::{CachingResolver, CapturedCommandOutput};
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{WebhookConnection, tls_config_trusting};
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;
use jiff::Timestamp;
use rustls::{ClientConnection, StreamOwned};
use serde_json::{Value, json};

use super::accounts::STAGING_PASSWORD;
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

pub(super) fn every_listener_gets_the_certificate_and_a_renewal_closes_no_connection(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    DeployedShop::open(forest);
    let add_listeners = |spec: &mut Value| {
        spec["users"]["app"] = json!({"unrestricted": true, "password": "${STAGING_PASSWORD}"});
        for protocol in ["websocket", "mqtt", "leafnodes"] {
            spec["clients"][protocol] = json!(true);
        }
    };
    forest.apply_edited("5m", add_listeners).assert_exit_code(0);
    let mut login = forest.run_ok("user show grove app");
    login["servers"] = json!(format!("tls://[{}]:4224", nodes[0].ip));
    let login = serde_json::from_value::<ExternalLogin>(login).unwrap().with_password(STAGING_PASSWORD);
    let earlier =
        forest.network().in_namespace(OPERATOR_HOST, || BlockingJetStreamTestClient::connect_as(&login));

    let output = forest.apply_edited("5m", |spec| spec["clients"]["certificate"] = json!("auto"));

    assert_mentions(&output.assert_exit_code(0), "trust only the current CA, as with ca.pem: app at ");
    drop(earlier);
    let presented = || {
        let listeners = nodes.iter().flat_map(|node| [4224, 7422, 8443, 8883].map(|port| (node, port)));
        let connections = listeners.map(|(node, port)| connect_to_listener(forest, node, port).unwrap());
        Vec::from_iter(connections.map(|it| it.get_ref().conn.peer_certificates().unwrap()[0].to_vec()))
    };
    let first = presented();
    let mut lasting = connect_to_listener(forest, &nodes[0], 4224).unwrap();
    let credentials = json!({"user": "app", "pass": STAGING_PASSWORD});
    write!(lasting.get_mut(), "CONNECT {credentials}\r\n").unwrap();

    wait_until("every listener presents a new certificate", || {
        sleep_poll_intervals(100);
        let is_renewed = presented().iter().zip(&first).all(|(now, before)| now != before);
        lasting.get_mut().write_all(b"PONG\r\nPING\r\n").unwrap();
        assert!((&mut lasting).lines().any(|line| line.unwrap() == "PONG"), "the connection was closed");
        is_renewed.then_some(())
    });

    DeployedShop::deploy(forest);
}

/// Completes the handshake at a `port` of the ingress server, as a client that trusts only Pebble's root.
fn connect_to_listener(
    forest: &JourneyForest,
    node: &JourneyNode,
    port: u16,
) -> anyhow::Result<BufReader<StreamOwned<ClientConnection, TcpStream>>> {
    let mut socket = forest.network().in_namespace(OPERATOR_HOST, || TcpStream::connect((node.ip, port)))?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    if matches!(port, 4224 | 7422) {
        BufReader::new(&socket).skip_until(b'\n')?;
    }

    let tls = Arc::new(tls_config_trusting(&forest.pebble().issuing_root));
    let mut session = ClientConnection::new(tls, shop::HOSTNAME.try_into()?)?;
    session.complete_io(&mut socket)?;
    Ok(BufReader::new(StreamOwned::new(session, socket)))
}

pub(super) fn outage_of_the_ca_is_reported_and_resolves(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let shop = DeployedShop::open(forest);
    let network = forest.network();
    let receiver = WebhookReceiver::start(network.listen(OPERATOR_HOST, (network.address(OPERATOR_HOST), 0)));
    forest.apply_edited("5m", |spec| spec["notify"] = json!({"url": receiver.url})).assert_exit_code(0);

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

    let output = forest.apply_edited("45s", |spec| {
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
