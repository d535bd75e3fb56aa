//! The steps that stop NimsForest's standby nodes and agents while webhooks arrive at every node. `FOREST_ROUNDS=long`
//! repeats each restart and death five times.

use std::env::consts::ARCH;
use std::fs;
use std::path::Path;

use forest_basics::binary::Sha256;
use forest_core::streams::{HUMUS, RIVER, SOIL};
use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::nimsforest::WebhookLoadSender;
use forest_tests::wait::{round_count, wait_for_value, wait_until};
use forest_tests::{executables, nats, process};
use rustix::process::Signal;
use serde_json::json;

use super::agreement::Journey;
use super::commands::upgrade_the_agent;
use super::deploy::{engine_pids, wait_until_in_soil};
use super::forest::{JourneyForest, JourneyNode};
use super::webhooks::{DeployedShop, addresses, assert_every_webhook_runs_once};

/// At lower rates, a change of leader rarely meets a write in flight.
const WEBHOOKS_PER_SECOND: u32 = 30;

pub(super) fn rolling_restarts_refuse_no_webhook(journey: &mut Journey) {
    let forest = &journey.forest;
    let sender = start_webhooks(forest);

    // Each restart directly follows a start of NimsForest, so it can find the leaders still on a standby.
    for _ in 0..round_count(1, 5) {
        forest.run_ok("node restart grove --timeout 5m");
    }

    assert_every_webhook_runs_once(forest, sender);
}

pub(super) fn new_agents_refuse_no_webhook(journey: &mut Journey) {
    let sender = start_webhooks(&journey.forest);

    upgrade_the_agent(journey);
    reload_each_agent(&journey.forest, &sender);

    assert_every_webhook_runs_once(&journey.forest, sender);
}

pub(super) fn new_nats_server_refuses_no_webhook_and_restarts_no_nimsforest(journey: &mut Journey) {
    let forest = &journey.forest;
    let sender = start_webhooks(forest);
    let pids_before = engine_pids(forest);

    downgrade_the_standby_servers(forest);

    let download = format!(".cache/morpheus/nats-server-{}-{ARCH}", nats::OLDEST_SUPPORTED_VERSION);
    fs::create_dir_all(forest.home().join(".cache/morpheus")).unwrap();
    executables::copy_executable(&nats::oldest_supported(), &forest.home().join(download));
    let upgrade = |version| forest.run(&format!("upgrade grove --engine-version {version} --timeout 5m"));
    assert_eq!(upgrade(nats::PREVIOUS_VERSION).json()["error"]["reason"], "nimsforest_no_server");
    upgrade(nats::OLDEST_SUPPORTED_VERSION).assert_exit_code(0);

    assert_standby_binary(forest, &nats::oldest_supported());
    assert_eq!(engine_pids(forest), pids_before);
    assert_every_webhook_runs_once(forest, sender);
}

/// In a forest of one, the witness runs the standby binary, and restarts only together with NimsForest.
pub(super) fn new_standby_binary_reaches_the_witness(journey: &mut Journey) {
    downgrade_the_standby_servers(&journey.forest);
}

fn downgrade_the_standby_servers(forest: &JourneyForest) {
    let older = nats::nimsforest_embedded();
    let mut spec = forest.run_ok("export grove");
    spec["engine"]["standby_binary"] = json!(older);
    fs::write(forest.home().join("standby.yaml"), spec.to_string()).unwrap();
    let apply = |flags: &str| forest.run(&format!("apply -f standby.yaml --timeout 5m {flags}")).json();

    assert_eq!(apply("")["error"]["reason"], "engine_downgrade");
    assert_eq!(apply("--downgrade")["result"], "applied");

    assert_standby_binary(forest, &older);
    assert_eq!(apply("")["result"], "unchanged");
}

#[track_caller]
fn assert_standby_binary(forest: &JourneyForest, binary: &Path) {
    let digest = Sha256::digest(fs::read(binary).unwrap()).to_string();
    for node in forest.nodes() {
        assert_eq!(forest.health(&node)["binaries"]["standby"], digest, "{}", node.id);
    }
}

pub(super) fn reload_each_agent(forest: &JourneyForest, sender: &WebhookLoadSender) {
    // The first process of a simulated machine is its agent.
    forest.cloud().for_each_machine(|machine| {
        let count_reloads = || machine.console_log().matches("inherited the instance lock").count();
        let earlier_count = count_reloads();

        process::signal(machine.pid(), Signal::HUP);
        wait_for_value("the agent has reloaded", count_reloads, |count| *count > earlier_count);
        sender.wait_for_more();
    });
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

    // A dead node refuses its share of the webhooks.
    sender.wait_for_more();
    wait_until_in_soil(forest, &sender.stop().accepted());
}

fn start_webhooks(forest: &JourneyForest) -> WebhookLoadSender {
    DeployedShop::open(forest).start_payments(forest, WEBHOOKS_PER_SECOND)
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
