//! The steps that take a forest of the previous release to this one. Until [`upgrade_under_traffic`], every command and
//! every agent is that of the previous release, so those steps may use only what it offers.
//!
//! Later steps need what earlier ones have left in the operator's home directory, so `FOREST_STEP` cannot select them.

use std::fs;

use forest_basics::binary::Sha256;
use forest_tests::application_probe::{ExternalLogin, REPLICATED_STREAM};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::executables::built_binary;
use forest_tests::nimsforest::{
    PAYMENT_SUBJECT, WebhookLoadSender, WebhookTransport, payment_message, payments_in_soil, shop,
};
use forest_tests::previous_release::programs_dir;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::deploy::{engine_pids, wait_until_in_soil};
use super::external::{pay_during, read_log};
use super::forest::{JourneyForest, OPERATOR_HOST};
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
/// The payments that NimsForest has not taken at the time of the backup.
const WAITING_PAYMENTS: [u64; 3] = [1, 2, 3];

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
    let back_up = || forest.create_backup(&format!("--to {BACKUP_DIR}"));
    if forest.runs_nimsforest {
        with_waiting_payments(forest, back_up);
    } else {
        back_up();
    }
    journey.probe_at_backup = Some(journey.probe.clone());
}

/// Runs `work` while the [`WAITING_PAYMENTS`] are in RIVER.
fn with_waiting_payments(forest: &JourneyForest, work: impl FnOnce() -> Value) {
    let client = forest.connect();
    let pause_observers = |request: Value| {
        for name in client.request("CONSUMER.NAMES.RIVER", &json!({}))["consumers"].as_array().unwrap() {
            client.request(&format!("CONSUMER.PAUSE.RIVER.{}", name.as_str().unwrap()), &request);
        }
    };
    let pay = |number| {
        client.run(async |js| publish_with_retry(&js, PAYMENT_SUBJECT, &payment_message(number)).await);
    };

    pause_observers(json!({"pause_until": "2100-01-01T00:00:00Z"}));
    WAITING_PAYMENTS.into_iter().for_each(pay);
    let count = || forest.stream_info("RIVER")["state"]["messages"].take();
    wait_for_value("the payments wait", count, |count| *count == WAITING_PAYMENTS.len());

    work();

    // A resumed consumer delivers nothing until another message arrives.
    pause_observers(json!({}));
    pay(0);
    wait_until_in_soil(forest, &WAITING_PAYMENTS);
}

/// Follows the upgrade guide. The check after this step finds out whether the probe's traffic has survived.
pub(super) fn upgrade_under_traffic(journey: &mut Journey) {
    journey.forest.previous_programs = None;
    let forest = &journey.forest;
    let engines_before = engine_pids(forest);
    let ingress_starts_before = count_ingress_starts(forest);

    journey.probe.with_traffic(&forest.connect(), || {
        with_payments(forest, || {
            assert_eq!(forest.run_ok("upgrade grove --bundled-agent --timeout 5m")["result"], "applied");
            if forest.runs_nimsforest {
                wait_for_conversion(forest);
            }
        });
    });

    if forest.runs_nimsforest {
        assert_routes_are_encrypted(forest);
    }

    let digest = Sha256::digest(fs::read(built_binary("forest-agent")).unwrap()).to_string();
    for node in forest.nodes() {
        assert_eq!(forest.health(&node)["binaries"]["agent"], digest, "{}", node.id);
    }
    assert_eq!(count_ingress_starts(forest), ingress_starts_before, "an ingress server has restarted");

    // A restart of NimsForest also replaces the standby server of the node to which it moves.
    let allowed = if forest.runs_nimsforest { 2 } else { 0 };
    let engines = engine_pids(forest);
    let replaced = engines.iter().zip(&engines_before).filter(|(now, before)| now != before).count();
    assert!(replaced <= allowed, "the engines have changed from {engines_before:?} to {engines:?}");
}

fn wait_for_conversion(forest: &JourneyForest) {
    let client = forest.connect();
    let names = || client.request("STREAM.NAMES", &json!({}))["streams"].to_string();
    wait_for_value("HELD is deleted", names, |names| names.contains("RIVER") && !names.contains("HELD"));
    assert_eq!(forest.stream_info("RIVER")["config"]["subject_transform"]["dest"], "queued.river.>");
}

/// It would accept events, and process none.
pub(super) fn previous_agent_is_refused(journey: &mut Journey) {
    let agent = programs_dir().join("forest-agent");
    let refusal = journey.forest.run(&format!("upgrade grove --agent-binary {}", agent.display())).json();
    assert_eq!(refusal["error"]["reason"], "state_format", "{refusal:#}");
}

pub(super) fn waiting_events_of_the_old_backup_finish(journey: &mut Journey) {
    let forest = &journey.forest;
    assert!(!payments_in_soil(&forest.connect()).unwrap().contains(&WAITING_PAYMENTS[0]));

    forest.run_ok(&format!(
        "backup restore grove --from {BACKUP_DIR} --stream RIVER --stream HELD --overwrite --no-safety-backup --timeout 5m"
    ));

    wait_until_in_soil(forest, &WAITING_PAYMENTS);
    wait_for_conversion(forest);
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

/// A new forest would refuse this client. The old one must not, even after its spec has been applied again.
pub(super) fn local_client_that_is_not_root_keeps_working(journey: &mut Journey) {
    const PUBLISH: &str = r"exec 3<>/dev/tcp/127.0.0.1/4222
printf 'CONNECT {}\r\nSUB reply 1\r\nPUB orders.local reply 2\r\nhi\r\n' >&3
grep -m1 seq <&3";
    let forest = &journey.forest;
    forest.run_ok(&format!("apply -f {WRITTEN_SPEC}"));

    for node in forest.nodes() {
        // The first host of the network is the operator's.
        let mut client = forest.network().shell_as(forest.machine_of(&node) + 1, "nobody", PUBLISH);
        let reply = run_command(&mut client).assert_exit_code(0).stdout;
        assert!(reply.contains(r#""stream":"ORDERS""#), "{}: {reply}", node.id);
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
