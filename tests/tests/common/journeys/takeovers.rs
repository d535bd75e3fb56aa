//! The steps in which a held NimsForest takes over, on ssh machines. `FOREST_ROUNDS=long` runs 20 deaths.

use std::ops::Range;
use std::time::Instant;

use forest_core::streams::{HUMUS, RIVER, SOIL};
use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{HumusTaskCounter, WebhookLoadSender, WebhookTransport};
use forest_tests::wait::{round_count, wait_until};
use serde_json::Value;

use super::agreement::Journey;
use super::commands::replace;
use super::deploy::{engine_pids, wait_until_in_soil};
use super::external::{node_with_role, read_log};
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};
use super::webhooks::{addresses, assert_every_webhook_runs_once};

const WEBHOOK_PORT_KEY: &str = "ports: { webhooks: { port: 8081, from: [any] } }";
const WEBHOOKS_PER_SECOND: u32 = 10;

pub(super) fn nodes_have_no_nats_server(journey: &mut Journey) {
    let forest = &journey.forest;
    for node in forest.nodes() {
        let health = forest.health(&node);
        assert!(health["binaries"]["standby"].is_null(), "{health:#}");

        let programs = forest
            .run_on(&node, &format!("readlink /proc/{}/exe; ls /opt/nimsforest/bin", pid_of(forest, &node)));
        assert!(
            programs.starts_with("/opt/nimsforest/bin/forest\n") && !programs.contains("nats-server"),
            "{programs}"
        );
    }
}

pub(super) fn switchover_restarts_only_the_server_that_nimsforest_leaves(journey: &mut Journey) {
    let forest = &journey.forest;
    let sender = start_webhooks(forest);
    let active = node_with_role(forest, "active");
    let before = engine_pids(forest);

    forest.run_ok(&format!("node promote grove {} --timeout 5m", node_with_role(forest, "standby").id));

    let is_restarted = before.iter().zip(engine_pids(forest)).map(|(before, now)| *before != now);
    assert!(is_restarted.eq(forest.nodes().iter().map(|node| *node == active)));
    assert_every_webhook_runs_once(forest, sender);
}

pub(super) fn deaths_of_the_active_node_cost_no_event_and_no_replica(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let sender = start_webhooks(forest);

    for _ in 0..round_count(1, 20) {
        let (victim, survivors) = split_off_the_active_node(forest);
        let pids = |forest: &JourneyForest| Vec::from_iter(survivors.iter().map(|node| pid_of(forest, node)));
        let before = pids(forest);
        let died_at = Instant::now();

        forest.kill(&victim);
        let successor = wait_for_successor(forest, &survivors);

        println!("{} works {:.1?} after the death of {}", successor.id, died_at.elapsed(), victim.id);
        // On a busy machine, the successor's first start can time out, which restarts its server.
        for ((node, before), now) in survivors.iter().zip(before).zip(pids(forest)) {
            assert!(now == before || *node == successor, "the server of {} has restarted", node.id);
        }
        let client = forest.connect_to(&successor);
        for stream in [RIVER, HUMUS, SOIL] {
            let info = client.request(&format!("STREAM.INFO.{stream}"), &Value::Null);
            assert_eq!(info["config"]["num_replicas"], 3, "{stream}");
        }
        sender.wait_for_more();
        bring_back(forest, &victim);
    }

    // A dead node refuses its share of the webhooks.
    let accepted = sender.stop().accepted();
    wait_until_in_soil(forest, &accepted);
    println!("all {} accepted webhooks have a task", accepted.len());
}

pub(super) fn second_loss_keeps_the_waiting_events(journey: &mut Journey) {
    let forest = &mut journey.forest;
    deploy_shop(forest);
    // The probe's single replica must survive.
    let keeper = forest.leader_of(SINGLE_STREAM);
    forest.run_ok(&format!("node promote grove {} --timeout 5m", keeper.id));
    let (first, survivors) = split_off_the_active_node(forest);

    forest.kill(&first);
    let second = wait_for_successor(forest, &survivors);
    let payments = queue_slow_payments(forest, &second, 200_000..200_400);
    forest.power_on(&first);
    wait_until("the first node is back", || forest.is_ready(&first).then_some(()));
    let waiting = forest.health(&second)["nimsforest_events"]["waiting"].as_u64();
    forest.kill(&second);
    std::fs::remove_dir_all(forest.data_dir(&second)).unwrap();

    assert!(waiting > Some(0));
    let remaining = Vec::from_iter(forest.nodes().into_iter().filter(|node| *node != second));
    wait_for_successor(forest, &remaining);
    replace(forest, &second);
    wait_until_in_soil(forest, &payments);
}

pub(super) fn nimsforest_without_its_agent_never_works_beside_another(journey: &mut Journey) {
    let forest = &journey.forest;
    for signal in ["STOP", "KILL"] {
        let (active, standbys) = split_off_the_active_node(forest);
        let nimsforest = pid_of(forest, &active);
        let agent = std::fs::read_to_string(forest.state_dir(&active).join("agent.lock")).unwrap();
        let agent = agent.trim();
        let count_lines = |text: &str| -> usize {
            let search =
                |node: &JourneyNode| forest.run(&format!("logs grove {} --grep {text}", node.id)).stdout;
            standbys.iter().map(|node| search(node).matches(text).count()).sum()
        };
        let count_releases = || {
            standbys
                .iter()
                .map(|node| read_log(forest, node, "engine").matches("server started at").count())
                .sum::<usize>()
        };
        let count_waits = || count_lines("DecomposerBound");
        let releases = count_releases();
        let waits = count_waits();

        if signal == "KILL" {
            // An agent that is restarted at once adopts its NimsForest and keeps the lease.
            forest.run_on(&active, "rm /run/units/forest-agent.wanted");
        }
        forest.run_on(&active, &format!("kill -{signal} {agent}"));
        wait_until("a successor waits for the consumer", || (count_waits() > waits).then_some(()));

        forest.run_on(&active, &format!("kill -0 {nimsforest}"));
        assert_eq!(count_releases(), releases);

        forest.run_on(&active, &format!("kill -CONT {agent} || true"));
        forest.run_ok("node repair grove --timeout 5m");
        wait_for_successor(forest, &standbys);
        assert_ne!(pid_of(forest, &active), nimsforest);
    }
}

pub(super) fn first_user_brings_a_nats_server(journey: &mut Journey) {
    let forest = &journey.forest;
    let before = engine_pids(forest);

    let plan = forest.run_ok("user add grove reader");

    assert!(plan["notes"].to_string().contains("`users` need it as their ingress server"), "{plan:#}");
    assert!(forest.nodes().iter().all(|node| forest.health(node)["binaries"]["standby"].is_string()));
    assert_eq!(engine_pids(forest), before);
}

/// Gives `node` payments that take a tenth of a second each, and returns their numbers.
pub(super) fn queue_slow_payments(
    forest: &JourneyForest,
    node: &JourneyNode,
    numbers: Range<u64>,
) -> Vec<u64> {
    let network = forest.network();
    let numbers = Vec::from_iter(numbers);
    let post = |number: &u64| WebhookTransport::Http.post(node.ip, Webhook::slow_payment(*number)).unwrap();
    std::thread::scope(|scope| {
        for part in numbers.chunks(200) {
            scope.spawn(|| network.in_namespace(OPERATOR_HOST, || part.iter().for_each(post)));
        }
    });
    numbers
}

/// Waits until each of `payments` has a task, and asserts that none has two.
pub(super) fn assert_each_runs_once(forest: &JourneyForest, payments: &[u64]) {
    wait_until_in_soil(forest, payments);
    let client = forest.connect();
    let mut tasks = HumusTaskCounter::default();
    wait_until("HUMUS is readable", || tasks.refresh(&client).then_some(()));
    assert_eq!(tasks.duplicates(payments), 0);
}

fn deploy_shop(forest: &JourneyForest) {
    shop::write_files(&forest.home().join("shop"));
    let keys = format!("{}\n{WEBHOOK_PORT_KEY}\n{}", forest.member_keys(0), shop::ENGINE_KEYS);
    run_command(forest.apply_command(&keys).envs(shop::VARIABLES)).assert_exit_code(0);
}

fn start_webhooks(forest: &JourneyForest) -> WebhookLoadSender {
    deploy_shop(forest);
    let network = forest.network();
    let transport = WebhookTransport::Http;
    let sender =
        WebhookLoadSender::start(network, OPERATOR_HOST, transport, addresses(forest), WEBHOOKS_PER_SECOND);
    sender.wait_for_more();
    sender
}

fn split_off_the_active_node(forest: &JourneyForest) -> (JourneyNode, Vec<JourneyNode>) {
    let active = node_with_role(forest, "active");
    let others = forest.nodes().into_iter().filter(|node| *node != active).collect();
    (active, others)
}

fn pid_of(forest: &JourneyForest, node: &JourneyNode) -> u32 {
    serde_json::from_value(forest.health(node)["engine"]["pid"].take()).unwrap()
}

fn wait_for_successor(forest: &JourneyForest, candidates: &[JourneyNode]) -> JourneyNode {
    let is_working = |node: &&JourneyNode| {
        let health = forest.health(node);
        health["role"] == "active" && health["nimsforest_start"].is_object()
    };
    wait_until("another node runs NimsForest", || candidates.iter().find(is_working).cloned())
}

fn bring_back(forest: &mut JourneyForest, node: &JourneyNode) {
    forest.power_on(node);
    forest.run_ok("node repair grove --timeout 5m");
}
