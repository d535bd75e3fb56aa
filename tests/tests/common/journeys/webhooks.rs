//! The step that follows the section on webhooks in the NimsForest guide, and the helpers of all steps that send webhooks
//! to the [`shop`] application. They go over HTTPS from the operator's host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Instant;

use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::certificate::{CERTIFICATE_FILE, ExternalCa};
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{
    self, HumusTaskCounter, NimsforestEventLog, WebhookLoadSender, WebhookLoadStats, WebhookTransport,
    tls_config_trusting,
};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::json;

use super::agreement::Journey;
use super::commands::replace;
use super::deploy::{changes, wait_until_in_soil};
use super::external::node_with_role;
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};
use crate::common::schema::assert_matches_schema;

pub(super) fn webhooks_become_tasks_before_and_after_a_failover(journey: &mut Journey) {
    let forest = &journey.forest;
    let shop = DeployedShop::deploy(forest);
    pay_by_name_and_by_address(forest, &shop);
    let plain_port = (forest.nodes()[0].ip, 8081);
    assert_eq!(forest.network().try_connect(OPERATOR_HOST, plain_port), TcpConnectOutcome::Dropped);

    switchover_drops_no_chat_and_refuses_no_webhook(forest, &shop);

    fail_over_under_webhooks_and_replace_the_active_node(journey, &shop);
    forged_webhook_is_reported_until_it_is_discarded(&journey.forest);
    pay_by_name_and_by_address(&journey.forest, &shop);
}

/// Leaves one forged webhook stored.
fn fail_over_under_webhooks_and_replace_the_active_node(journey: &mut Journey, shop: &DeployedShop) {
    let forest = &mut journey.forest;
    // The probe's single replica must survive.
    let keeper = forest.leader_of(SINGLE_STREAM);
    let mut survivors = forest.nodes();
    let active = survivors.remove(survivors.iter().rposition(|node| *node != keeper).unwrap());
    forest.run_ok(&format!("node promote grove {} --timeout 5m", active.id));
    let sender = shop.start_payments(forest, 10);
    sender.set_nodes(survivors.iter().map(|node| node.ip).collect());

    forest.kill(&active);
    let died_at = Instant::now();
    shop.post(forest, &survivors[0], Webhook::payment(0).with_header("x-signature-256", "sha256=00"))
        .unwrap();

    wait_until("a survivor runs NimsForest", || {
        let mut reports = survivors.iter().map(|node| forest.health(node));
        reports.find(|health| health["role"] == "active" && health["nimsforest_start"].is_object())
    });
    sender.wait_for_more();
    let all = sender.stop();
    wait_until_in_soil(forest, &all.accepted());
    let stats = all.sent_after(died_at);
    assert!(!stats.stored().is_empty());
    assert_each_was_accepted_and_has_run_once(forest, &stats);

    journey.assert_applications_work_on(&survivors);
    journey.forest.run("doctor grove").assert_exit_code(4);
    replace(&journey.forest, &active);
}

fn forged_webhook_is_reported_until_it_is_discarded(forest: &JourneyForest) {
    let find_problem = || {
        let doctor = forest.run("doctor grove").json();
        let mut findings = doctor["findings"].as_array()?.iter();
        findings.find(|finding| finding["reason"] == "nimsforest_webhooks_refused").map(ToString::to_string)
    };
    let problem = wait_until("doctor reports the refused webhook", find_problem);
    let [replay, list] = ["queue replay grove", "queue list grove --state parked"];
    assert!([replay, list].iter().all(|line| problem.contains(&format!("`morpheus {line}`"))), "{problem}");

    let list = forest.run_ok(list);
    assert_matches_schema("queue", &list);
    let stored = &list["events"][0];
    assert_eq!(
        json!([list["count"], stored["source"], stored["error"]]),
        json!([1, "shop", "refused with status 401"])
    );
    assert_eq!(forest.run(replay).assert_exit_code(1).json()["refused"], 1);
    assert_eq!(forest.run_ok("queue discard grove --source shop")["count"], 1);

    wait_for_value("doctor no longer reports it", find_problem, Option::is_none);
}

/// Asserts that DNS lists exactly the nodes, and that each has a certificate from Pebble for the name and its address.
fn pay_by_name_and_by_address(forest: &JourneyForest, shop: &DeployedShop) {
    let records = forest.cloud().api.project().resolve(shop::HOSTNAME, "AAAA");
    let published: BTreeSet<IpAddr> = records.iter().map(|record| record.parse().unwrap()).collect();
    assert_eq!(published, addresses(forest).into_iter().collect());

    pay_at_each_node(forest, shop);

    let tls = tls_config_trusting(&forest.pebble().issuing_root);
    pay_at_each_node(forest, &DeployedShop { transport: WebhookTransport::HttpsByAddress(Box::new(tls)) });
}

fn switchover_drops_no_chat_and_refuses_no_webhook(forest: &JourneyForest, shop: &DeployedShop) {
    let standby = node_with_role(forest, "standby");
    let sender = shop.start_payments(forest, 15);
    // The real NimsForest would need an AI service. The last reply is sent well after the nim has finished.
    let chats = if nimsforest::is_fake() { 1..5 } else { 0..0 };
    shop.send_chats(forest, chats.clone(), "DELAY=1.5 SEND_DELAY=2");

    forest.run_ok(&format!("node promote grove {} --timeout 5m", standby.id));

    assert_eq!(wait_for_replies(forest, chats.clone()), Vec::from_iter(chats), "a chat got several replies");
    assert_every_webhook_runs_once(forest, sender);
}

pub(super) fn pay_at_each_node(forest: &JourneyForest, shop: &DeployedShop) {
    for node in forest.nodes() {
        let number = rand::random();
        let post = || shop.post(forest, &node, Webhook::payment(number));
        wait_for_value("the node accepts the webhook", post, Result::is_ok).unwrap();
        wait_until_in_soil(forest, &[number]);
    }
}

/// The [`shop`] application on a forest in the cloud.
pub(super) struct DeployedShop {
    transport: WebhookTransport,
}

impl DeployedShop {
    /// Deploys the application with a DNS record, which changes nothing if an earlier step has. Its certificate is a
    /// supplied one unless the forest has a Pebble.
    pub(super) fn deploy(forest: &JourneyForest) -> Self {
        shop::write_files(&forest.home().join("shop"));
        let Some(pebble) = &forest.pebble else { return Self::deploy_with_a_supplied_certificate(forest) };

        apply_with_variables(forest, shop::ENGINE_KEYS);
        Self { transport: WebhookTransport::Https(Box::new(tls_config_trusting(&pebble.issuing_root))) }
    }

    fn deploy_with_a_supplied_certificate(forest: &JourneyForest) -> Self {
        let certificate = forest.home().join(CERTIFICATE_FILE);
        let is_first_deployment = !certificate.exists();
        if is_first_deployment {
            ExternalCa::create(forest.home()).issue(shop::HOSTNAME, 89);
        }

        let planned = changes(&apply_with_variables(forest, &shop::spec_keys()));
        if is_first_deployment {
            for change in ["add ports.webhooks", "change cloud firewall"] {
                assert!(planned.iter().any(|line| line == change), "{planned:?}");
            }

            // Senders need a DNS record too.
            let doctor = forest.run("doctor grove").assert_exit_code(4).json();
            assert_eq!(doctor["findings"][0]["reason"], "client_url_failed", "{doctor:#}");
        }

        publish_hostname(forest);
        Self { transport: WebhookTransport::https(&certificate) }
    }

    /// Deploys the application, and waits until every node takes its webhooks.
    pub(super) fn open(forest: &JourneyForest) -> Self {
        let shop = Self::deploy(forest);
        pay_at_each_node(forest, &shop);
        shop
    }

    /// Posts `webhook` to `node` once.
    pub(super) fn post(
        &self,
        forest: &JourneyForest,
        node: &JourneyNode,
        webhook: Webhook,
    ) -> anyhow::Result<()> {
        forest.network().in_namespace(OPERATOR_HOST, || self.transport.post(node.ip, webhook))
    }

    /// Returns a function that posts to `node` from any thread, and panics unless the webhook is accepted.
    pub(super) fn poster<'a>(
        &'a self,
        forest: &'a JourneyForest,
        node: &JourneyNode,
    ) -> impl Fn(Webhook) + Sync + use<'a> {
        let network = forest.network();
        let address = node.ip;
        move |webhook| network.in_namespace(OPERATOR_HOST, || self.transport.post(address, webhook)).unwrap()
    }

    /// Sends `text` in each of `chats`, to the nodes in turn.
    pub(super) fn send_chats(&self, forest: &JourneyForest, chats: Range<u64>, text: &str) {
        for (chat, node) in chats.zip(forest.nodes().iter().cycle()) {
            self.post(forest, node, Webhook::chat(chat, text)).unwrap();
        }
    }

    /// Starts sending payments to all nodes, and waits until they flow.
    pub(super) fn start_payments(&self, forest: &JourneyForest, per_second: u32) -> WebhookLoadSender {
        let transport = self.transport.clone();
        let sender = WebhookLoadSender::start(
            forest.network(),
            OPERATOR_HOST,
            transport,
            addresses(forest),
            per_second,
        );
        sender.wait_for_more();
        sender
    }
}

#[track_caller]
fn apply_with_variables(forest: &JourneyForest, keys: &str) -> CapturedCommandOutput {
    // Webhooks need no NATS user, so that of an earlier step is pruned. Such a step may also have replaced a file.
    run_command(forest.apply_command(keys).args(["--prune", "--accept-old-files"]).envs(shop::VARIABLES))
        .assert_exit_code(0)
}

/// Points the application's name at the node of the probe's single replica, which survives every step.
fn publish_hostname(forest: &JourneyForest) {
    forest.set_dns_records(shop::HOSTNAME, &[forest.leader_of(SINGLE_STREAM).ip]);
}

pub(super) fn addresses(forest: &JourneyForest) -> Vec<IpAddr> {
    forest.nodes().iter().map(|node| node.ip).collect()
}

/// Waits until each of `chats` has a reply, and returns the chat of each reply in ascending order.
#[track_caller]
pub(super) fn wait_for_replies(forest: &JourneyForest, chats: Range<u64>) -> Vec<u64> {
    let read_log = |node| NimsforestEventLog::read(&forest.data_dir(node).join("fake-nimsforest.jsonl"));
    let nodes = forest.nodes();
    let read_replies = || {
        let mut replies: Vec<u64> = nodes.iter().flat_map(|node| read_log(node).replied_chats()).collect();
        replies.retain(|chat| chats.contains(chat));
        replies.sort_unstable();
        replies
    };

    for chat in chats.clone() {
        wait_for_value("the chat has a reply", read_replies, |replies| replies.contains(&chat));
    }
    read_replies()
}

/// Stops `sender`, and asserts that none of its webhooks was refused, lost or run twice.
#[track_caller]
pub(super) fn assert_every_webhook_runs_once(forest: &JourneyForest, sender: WebhookLoadSender) {
    sender.wait_for_more();
    assert_each_was_accepted_and_has_run_once(forest, &sender.stop());
}

#[track_caller]
fn assert_each_was_accepted_and_has_run_once(forest: &JourneyForest, stats: &WebhookLoadStats) {
    let accepted = stats.accepted();
    println!(
        "{} webhooks were accepted, {} of them stored, and the slowest took {:.1?}",
        accepted.len(),
        stats.stored().len(),
        stats.slowest_request()
    );

    // Beside other journeys, a few requests can get status 503 after nine seconds, as on any overloaded machine.
    let refusals = stats.avoidable_refusals();
    assert!(refusals.is_empty(), "{} webhooks were refused: {refusals:#?}", refusals.len());
    wait_until_in_soil(forest, &accepted);

    // Duplicates within one second have the same key in KV_SOIL, so only HUMUS shows them all.
    let client = forest.connect();
    let mut tasks = HumusTaskCounter::default();
    wait_until("HUMUS is readable", || tasks.refresh(&client).then_some(()));
    assert_eq!(tasks.duplicates(&accepted), 0, "some webhooks have run twice");
}
