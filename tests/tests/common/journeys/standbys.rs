//! The steps that stop NimsForest's standby nodes while webhooks arrive at every node. `FOREST_ROUNDS=long` repeats each
//! five times.

use std::collections::HashSet;
use std::fs;
use std::net::IpAddr;

use forest_core::streams::{HUMUS, RIVER, SOIL};
use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nimsforest::{WebhookLoadSender, payments_in_soil};
use forest_tests::wait::{round_count, wait_for_value, wait_until};

use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};

const FOREST_YAML: &str = "sources:
  shop: { type: http_webhook, path: /shop, publishes: river.shop }
trees:
  shop: { watches: river.shop, publishes: payment.completed, script: shop.lua }
";
const SCRIPT: &str = "function process(input)\n  return input.body\nend\n";
const SPEC_KEYS: &str = "ports: { webhooks: { port: 8081, from: [any] } }
engine: { kind: nimsforest, files: [forest.yaml], env: [NIMSFOREST_WEBHOOK_ADDR] }";

pub(super) fn rolling_restarts_lose_no_webhook(journey: &mut Journey) {
    let forest = &journey.forest;
    let sender = start_webhooks(forest);

    // Each restart directly follows a start of NimsForest, so it can find the leaders still on a standby.
    for _ in 0..round_count(1, 5) {
        forest.run_ok("node restart grove --timeout 5m");
    }

    assert_webhooks_become_tasks(forest, sender);
}

pub(super) fn deaths_of_a_standby_lose_no_webhook(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let sender = start_webhooks(forest);

    for _ in 0..round_count(1, 5) {
        let active = wait_until_the_active_node_leads(forest);
        let victim = choose_victim(forest, &active);
        sender.wait_for_more();

        forest.kill(&victim);
        sender.wait_for_more();

        wait_until("the survivors have a meta leader", || {
            let health = forest.health(&active);
            (health["leader"].as_str()? != victim.id).then_some(())
        });
        forest.run_ok(&format!("node replace grove {} --timeout 5m", victim.id));
        sender.set_nodes(addresses(forest));
    }

    assert_webhooks_become_tasks(forest, sender);
}

fn start_webhooks(forest: &JourneyForest) -> WebhookLoadSender {
    fs::write(forest.home().join("forest.yaml"), FOREST_YAML).unwrap();
    fs::write(forest.home().join("shop.lua"), SCRIPT).unwrap();
    let mut apply = forest.apply_command(SPEC_KEYS);
    run_command(apply.env("NIMSFOREST_WEBHOOK_ADDR", "[::]:8081")).assert_exit_code(0);

    let sender = WebhookLoadSender::start(forest.network(), OPERATOR_HOST, addresses(forest));
    sender.wait_for_more();
    sender
}

fn addresses(forest: &JourneyForest) -> Vec<IpAddr> {
    forest.nodes().iter().map(|node| node.ip).collect()
}

/// Waits until the active node leads both streams that NimsForest writes to, and returns it.
fn wait_until_the_active_node_leads(forest: &JourneyForest) -> JourneyNode {
    let find_leaders = || [HUMUS, SOIL].map(|stream| forest.leader_of(stream));
    let [active, _] = wait_for_value("the active node leads HUMUS and KV_SOIL", find_leaders, |leaders| {
        leaders.iter().all(|node| forest.health(node)["role"] == "active")
    });
    active
}

/// Returns a standby node, if possible the one through which all input passes. The probe's single replica must survive.
fn choose_victim(forest: &JourneyForest, active: &JourneyNode) -> JourneyNode {
    let keeper = forest.leader_of(SINGLE_STREAM);
    let mut candidates = forest.nodes();
    candidates.insert(0, forest.leader_of(RIVER));
    candidates.into_iter().find(|node| node != active && *node != keeper).unwrap()
}

/// Asserts that every accepted webhook gets a task, unless it went directly to a starting NimsForest.
#[track_caller]
fn assert_webhooks_become_tasks(forest: &JourneyForest, sender: WebhookLoadSender) {
    sender.wait_for_more();
    let stats = sender.stop();

    let client = forest.connect();
    let find_missing = || -> HashSet<u64> {
        let finished = payments_in_soil(&client).unwrap_or_default();
        stats.accepted.difference(&finished).copied().collect()
    };
    let lost = wait_for_value("every accepted webhook has a task in KV_SOIL", find_missing, |missing| {
        missing.is_subset(&stats.accepted_during_start)
    });

    println!(
        "{} of {} webhooks were accepted; {} went directly to a starting NimsForest, and {} of those were lost",
        stats.accepted.len(),
        stats.sent,
        stats.accepted_during_start.len(),
        lost.len()
    );
}
