//! The steps that take a forest of the previous release to this one. Until [`upgrade_under_traffic`], every command and
//! every agent is that of the previous release, so those steps may use only what it offers.
//!
//! Later steps need what earlier ones have left in the operator's home directory, so `FOREST_STEP` cannot select them.

use std::fs;
use std::ops::Range;

use forest_basics::binary::Sha256;
use forest_core::nats::quirks::must_advertise_to_old_leaf_nodes;
use forest_tests::application_probe::{ExternalLogin, REPLICATED_STREAM};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::executables::built_binary;
use forest_tests::nats;
use forest_tests::nimsforest::{
    PAYMENT_SUBJECT, WebhookLoadSender, WebhookTransport, payment_message, payments_in_soil, shop,
};
use forest_tests::ports::reserve_port;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use super::agreement::{Journey, doctor_findings};
use super::deploy::{engine_pids, wait_until_in_soil};
use super::external::{pay_during, read_log};
use super::forest::{JourneyForest, OPERATOR_HOST};
use super::takeovers::{assert_each_runs_once, queue_slow_payments};
use super::tunnel::assert_routes_are_encrypted;
use super::webhooks::{addresses, assert_every_webhook_runs_once};

/// The spec as the operator wrote it.
const WRITTEN_SPEC: &str = "previous.yaml";
/// The directory of the spec as the previous morpheus exported it.
const EXPORT_DIR: &str = "previous-export";
/// The login of the user `probe` as the previous morpheus printed it.
const LOGIN_FILE: &str = "previous-login.json";
const BACKUP_DIR: &str = "./previous-backups";

const DECLARATIONS: &str = "streams: { ORDERS: { subjects: ['orders.>'], consumers: { billing: {} } } }
kv: { settings: { history: 5 } }";
/// A forest of nats-servers has the user already.
const NIMSFOREST_KEYS: &str =
    "users: { probe: { unrestricted: true } }\nports: { webhooks: { port: 8081, from: [any] } }";
const WEBHOOKS_PER_SECOND: u32 = 10;
/// The payments that are parked at the time of the backup, and of the upgrade.
const BACKED_UP_PAYMENTS: [u64; 3] = [1, 2, 3];
const UPGRADED_PAYMENTS: [u64; 3] = [4, 5, 6];
/// The payments that wait when the upgrade begins.
const SLOW_PAYMENTS: Range<u64> = 200_000..201_500;
/// Precedes the subject of an event that the previous release has parked.
const PARKED_PREFIX: &str = "_FOREST_AGENT.parked.exits.";

/// Declares streams and a user, and gives NimsForest an application that takes webhooks.
pub(super) fn apply_a_spec(journey: &mut Journey) {
    let forest = &journey.forest;
    let mut keys = format!("{}\n{DECLARATIONS}", forest.member_keys(0));
    if forest.runs_nimsforest {
        shop::write_files(&forest.home().join("shop"));
        keys = format!("{keys}\n{NIMSFOREST_KEYS}\n{}", shop::ENGINE_KEYS);
    }
    run_command(forest.apply_command(&keys).envs(shop::VARIABLES)).assert_exit_code(0);

    fs::copy(forest.home().join("spec.yaml"), forest.home().join(WRITTEN_SPEC)).unwrap();
    forest.run_ok(&format!("export grove --dir {EXPORT_DIR}"));
    let login = forest.run_ok("user add grove probe")["details"].take();
    fs::write(forest.home().join(LOGIN_FILE), login.to_string()).unwrap();
}

pub(super) fn take_a_backup(journey: &mut Journey) {
    let forest = &journey.forest;
    if forest.runs_nimsforest {
        park(forest, &BACKED_UP_PAYMENTS);
    }

    forest.create_backup(&format!("--to {BACKUP_DIR}"));

    if forest.runs_nimsforest {
        assert_eq!(forest.run_ok("parked discard grove")["count"], BACKED_UP_PAYMENTS.len());
        wait_until_nothing_is_parked(forest);
    }
    journey.probe_at_backup = Some(journey.probe.clone());
}

/// Stores `payments` in RIVER, where no tree takes them.
fn park(forest: &JourneyForest, payments: &[u64]) {
    let client = forest.connect();
    let subject = format!("{PARKED_PREFIX}{PAYMENT_SUBJECT}");
    for number in payments {
        client.run(async |js| publish_with_retry(&js, &subject, &payment_message(*number)).await);
    }
}

/// Asserts that exactly `payments` are parked, and that NimsForest finishes them after a replay.
fn replay(forest: &JourneyForest, payments: &[u64]) {
    assert!(!payments_in_soil(&forest.connect()).unwrap().contains(&payments[0]));

    assert_eq!(forest.run_ok("queue replay grove")["count"], payments.len());

    wait_until_in_soil(forest, payments);
    wait_until_nothing_is_parked(forest);
}

fn wait_until_nothing_is_parked(forest: &JourneyForest) {
    let is_parked = |finding: &Value| finding["reason"] == "nimsforest_events_parked";
    wait_for_value("no event is parked", || doctor_findings(forest), |all| !all.iter().any(is_parked));
}

/// Follows the upgrade guide. The check after this step finds out whether the probe's traffic has survived.
pub(super) fn upgrade_under_traffic(journey: &mut Journey) {
    let mut backlog = Vec::new();
    if journey.forest.runs_nimsforest {
        park(&journey.forest, &UPGRADED_PAYMENTS);
        backlog = queue_slow_payments(&journey.forest, &journey.forest.nodes()[0], SLOW_PAYMENTS);
    }
    journey.forest.previous_programs = None;
    let forest = &journey.forest;
    let engines_before = engine_pids(forest);
    let ingress_starts_before = count_ingress_starts(forest);

    journey.probe.with_traffic(&forest.connect(), || {
        with_payments(forest, || {
            assert_eq!(forest.run_ok("upgrade grove --bundled-agent --timeout 5m")["result"], "applied");
        });
    });

    if forest.runs_nimsforest {
        assert_each_runs_once(forest, &backlog);
        assert_routes_are_encrypted(forest);
        replay(forest, &UPGRADED_PAYMENTS);
    }

    let digest = Sha256::digest(fs::read(built_binary("forest-agent")).unwrap()).to_string();
    for node in forest.nodes() {
        assert_eq!(forest.health(&node)["binaries"]["agent"], digest, "{}", node.id);
    }

    // Only the forest of nats-servers accepts leaf nodes, and no reload makes a server advertise.
    let restarts =
        !forest.runs_nimsforest && must_advertise_to_old_leaf_nodes(nats::NEWEST_VERSION.parse().unwrap());
    let expected_starts: Vec<_> =
        ingress_starts_before.iter().map(|count| count + usize::from(restarts)).collect();
    assert_eq!(count_ingress_starts(forest), expected_starts, "the starts of the ingress servers");

    // A held NimsForest replaces each standby's nats-server, and the active one keeps running.
    let expected = if forest.runs_nimsforest { 2 } else { 0 };
    let engines = engine_pids(forest);
    let replaced = engines.iter().zip(&engines_before).filter(|(now, before)| now != before).count();
    assert_eq!(replaced, expected, "the engines have changed from {engines_before:?} to {engines:?}");
}

pub(super) fn parked_events_of_the_old_backup_finish(journey: &mut Journey) {
    let forest = &journey.forest;

    forest.run_ok(&format!(
        "backup restore grove --from {BACKUP_DIR} --stream RIVER --overwrite --no-safety-backup --timeout 5m"
    ));

    replay(forest, &BACKED_UP_PAYMENTS);
}

/// Runs `work` while NimsForest gets payments as webhooks and from an external client. None of them may be lost, and no
/// webhook may be refused or repeated.
fn with_payments(forest: &JourneyForest, work: impl FnOnce()) {
    if !forest.runs_nimsforest {
        return work();
    }

    let transport = WebhookTransport::Http;
    let sender = WebhookLoadSender::start(
        forest.network(),
        OPERATOR_HOST,
        transport,
        addresses(forest),
        WEBHOOKS_PER_SECOND,
    );
    sender.wait_for_more();

    let published = pay_during(forest, &previous_login(forest), work);

    wait_until_in_soil(forest, &published);
    assert_every_webhook_runs_once(forest, sender);
}

/// Returns how often the ingress server of each node has started.
fn count_ingress_starts(forest: &JourneyForest) -> Vec<usize> {
    let count = |node| read_log(forest, node, "ingress").matches("Starting nats-server").count();
    forest.nodes().iter().map(count).collect()
}

/// The servers then run with nothing that the previous agents have generated.
pub(super) fn restart_every_node(journey: &mut Journey) {
    journey.forest.run_ok("node restart grove --timeout 5m");
}

/// The next check finds the messages and consumer positions as they were at the backup.
pub(super) fn old_backup_restores(journey: &mut Journey) {
    let forest = &journey.forest;
    let count_messages = || forest.stream_info(REPLICATED_STREAM)["state"]["messages"].as_u64().unwrap();
    let count_before = count_messages();

    forest.run_ok(&format!(
        "backup restore grove --from {BACKUP_DIR} --overwrite --no-safety-backup --timeout 5m"
    ));

    assert!(count_messages() < count_before, "the messages since the backup should be gone");
    journey.probe = journey.probe_at_backup.take().expect("an earlier step takes the backup");
}

pub(super) fn old_credentials_work(journey: &mut Journey) {
    let forest = &journey.forest;
    let login = previous_login(forest);

    forest.network().in_namespace(OPERATOR_HOST, || {
        BlockingJetStreamTestClient::connect_as(&login).publish_numbered("orders.new", 3);
    });

    assert_eq!(forest.stream_info("ORDERS")["state"]["messages"], 3);
}

/// The previous release hung up on it, so the ingress servers must have loaded the new configuration.
pub(super) fn leaf_node_of_the_oldest_version_connects(journey: &mut Journey) {
    let port = reserve_port();
    let (_leaf, address) =
        previous_login(&journey.forest).start_leaf_node(&nats::oldest_supported(), port.number).unwrap();

    BlockingJetStreamTestClient::connect(&[address]).publish_numbered("orders.leaf", 1);
}

/// The spec omits `clients.local_users`, so the forest must keep the default that the previous release has stored.
pub(super) fn local_client_that_is_not_root_stays_refused(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok(&format!("apply -f {WRITTEN_SPEC}"));

    for node in forest.nodes() {
        // The first host of the network is the operator's.
        let connects =
            |user| forest.network().can_connect_as(forest.machine_of(&node) + 1, user, "127.0.0.1", 4222);
        assert!(connects("root") && !connects("nobody"), "{}", node.id);
    }
}

/// The changelog must name the subject of each change, in backticks and in the section of this version.
pub(super) fn old_specs_plan_only_what_the_changelog_announces(journey: &mut Journey) {
    let changelog = include_str!("../../../../CHANGELOG.md");
    let this_version = changelog.split("\n## ").nth(1).unwrap();
    let is_announced =
        |change: &Value| this_version.contains(&format!("`{}`", change["subject"].as_str().unwrap()));

    for spec in [WRITTEN_SPEC, &format!("{EXPORT_DIR}/grove.yaml")] {
        let mut apply = journey.forest.command(&format!("apply -f {spec} --dry-run"));
        let plan = run_command(apply.envs(shop::VARIABLES)).assert_exit_code(0).json();
        assert!(plan["changes"].as_array().unwrap().iter().all(is_announced), "{spec}: {plan:#}");
    }
}

fn previous_login(forest: &JourneyForest) -> ExternalLogin {
    serde_json::from_slice(&fs::read(forest.home().join(LOGIN_FILE)).unwrap()).unwrap()
}
