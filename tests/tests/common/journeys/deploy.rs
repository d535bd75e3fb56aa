//! The steps that deploy NimsForest's files, and that bring them back from a backup.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::error::next_step;
use forest_tests::nimsforest::{NimsforestLoadPublisher, payments_in_soil, shop};
use forest_tests::terminal::PtySession;
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use forest_tests::webhook::{SECRET_PATH, WebhookReceiver};
use forest_tests::{http, nimsforest};
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::external::node_with_role;
use super::forest::{JourneyForest, JourneyNode, OPERATOR_HOST};
use super::interrupted::{KillStage, follow_doctor, kill_at};

const FOREST_YAML_PATH: &str = "config/forest.yaml";
const SCRIPT_PATH: &str = "scripts/orders.lua";
const FOREST_YAML: &str = "trees:
  orders: { watches: river.orders, publishes: order.placed, script: ../scripts/orders.lua }
";
const ENGINE_KEYS: &str = "engine: { kind: nimsforest, files: [app/config/forest.yaml] }";
const USER_KEYS: &str = "users: { probe: { unrestricted: true } }";
const BROKEN_SCRIPT: &str = "function process(input\n";
const WEBHOOK_SOURCE: &str = "sources: { shop: { type: http_webhook, path: /shop/5c0e7a1d93b84f26a7d1c3e90b5f8a42, publishes: river.shop } }\n";
const TIMER_SOURCE: &str = "sources: { clock: { type: ceremony, interval: 1h, publishes: river.orders } }\n";
/// Its path, which is random, because the source has no secret.
const WEBHOOK_PATH: &str = "/shop/5c0e7a1d93b84f26a7d1c3e90b5f8a42";
/// The port on which the agent takes webhooks by default.
const WEBHOOK_PORT: u16 = 8081;
/// The port on which NimsForest takes webhooks from its agent.
const INTERNAL_WEBHOOK_PORT: u16 = 8225;
/// Time after which an order that got no result is sent again.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn deployments_lose_no_payment(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(1)).assert_exit_code(0);
    assert_eq!(running_version(forest), 1);
    let publisher = start_external_publisher(forest);

    let pids = engine_pids(forest);
    let active = node_with_role(forest, "active");
    let changed = deploy(forest, &script(2)).assert_exit_code(0);
    assert_ne!(node_with_role(forest, "active").id, active.id, "NimsForest should switch over");
    assert_eq!(changes(&changed), ["change scripts/orders.lua", "restart NimsForest"]);
    assert_eq!(running_version(forest), 2);
    assert!(
        engine_pids(forest).iter().any(|pid| pids.contains(pid)),
        "the third node should keep its server"
    );

    assert_rolled_back(deploy(forest, BROKEN_SCRIPT), "failed to create tree orders");
    assert_eq!(running_version(forest), 2);

    assert_refused_as_outdated(forest, &script(1));
    forest.run_ok("rollback grove --timeout 5m");
    forest.run_ok(&format!("node promote grove {}", last_standby(forest).id));
    assert_eq!(running_version(forest), 1);
    assert_all_payments_finish(forest, publisher);
}

pub(super) fn files_that_do_not_work_are_rolled_back(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(1)).assert_exit_code(0);
    assert_rolled_back(deploy(forest, "os.exit(1)\n"), "has not started");
    assert_eq!(running_version(forest), 1);

    let apply_with_token = || {
        let keys = "engine: { kind: nimsforest, files: [app/config/forest.yaml], env: [TOKEN] }";
        run_command(forest.apply_command(keys).env("TOKEN", "canary"))
    };
    let has_token = || {
        fs::read_to_string(format!("/proc/{}/environ", engine_pids(forest)[0]))
            .unwrap()
            .contains("TOKEN=canary")
    };
    write_file(forest, FOREST_YAML_PATH, "trees: [");
    assert_rolled_back(apply_with_token(), "Failed to load runtime config");
    assert_eq!((running_version(forest), has_token()), (1, false));

    write_file(forest, FOREST_YAML_PATH, &FOREST_YAML.replace("orders.lua", "renamed.lua"));
    write_file(forest, "scripts/renamed.lua", &script(2));
    assert_eq!(
        changes(&apply_with_token().assert_exit_code(0)),
        [
            "change config/forest.yaml",
            "add scripts/renamed.lua",
            "remove scripts/orders.lua",
            "add ${TOKEN}",
            "restart NimsForest"
        ]
    );
    assert_eq!((running_version(forest), has_token()), (2, true));

    let exported = forest.run_ok("export grove --dir exported")["engine"].take();
    assert_eq!(exported["files"], json!(["files/config/forest.yaml", "files/scripts/renamed.lua"]));
    assert!(exported["env"].as_array().unwrap().contains(&json!("TOKEN")), "{exported}");
    assert_eq!(forest.run_ok("apply -f exported/grove.yaml")["result"], "unchanged");
    forest.run("export grove --dir exported").assert_exit_code(2);

    assert_taken_webhook_port_is_rolled_back(forest);
    assert_text_of_a_sender_causes_no_rollback(forest);
    // No tree watches those webhooks, and the warnings that their lines have caused would last for minutes.
    forest.run_ok("queue discard grove --state waiting --source shop");
    forest.run_ok("node restart grove --timeout 5m");
}

/// The forest must be local, so that the test can reach its webhook port.
fn assert_text_of_a_sender_causes_no_rollback(forest: &JourneyForest) {
    let version = running_version(forest);
    write_file(forest, FOREST_YAML_PATH, &[WEBHOOK_SOURCE, FOREST_YAML].concat());
    write_file(forest, SCRIPT_PATH, &script(version + 1));
    let mut apply = forest.apply_command(ENGINE_KEYS);

    let mut accepted = 0;
    let output = std::thread::scope(|scope| {
        let deployment = scope.spawn(|| run_command(&mut apply));
        wait_until("the deployment has ended", || {
            for body in shop::bodies_that_write_to_the_log() {
                let response = http::post((Ipv4Addr::LOCALHOST, WEBHOOK_PORT).into(), WEBHOOK_PATH, &body);
                accepted += usize::from(response.is_ok_and(|response| response.code == 200));
            }
            deployment.is_finished().then_some(())
        });
        deployment.join().unwrap()
    });

    output.assert_exit_code(0);
    assert!(accepted > 0, "no webhook has reached NimsForest during the deployment");
    assert_eq!(running_version(forest), version + 1);
}

/// The forest must be local, so that it shares its ports with the test.
fn assert_taken_webhook_port_is_rolled_back(forest: &JourneyForest) {
    let version = running_version(forest);
    let _other_program = TcpListener::bind((Ipv4Addr::UNSPECIFIED, INTERNAL_WEBHOOK_PORT)).unwrap();
    write_file(forest, FOREST_YAML_PATH, &[WEBHOOK_SOURCE, FOREST_YAML].concat());
    write_file(forest, SCRIPT_PATH, &script(version + 1));

    assert_rolled_back(forest.apply(ENGINE_KEYS), "address already in use");
    assert_eq!(running_version(forest), version);
}

/// Each device is a directory of files. The third has neither files nor any state of morpheus.
pub(super) fn outdated_device_is_refused_and_a_third_one_rolls_back(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(21)).assert_exit_code(0);
    forest.run_ok("export grove --dir phone");
    let phone_script = forest.home().join("phone/files").join(SCRIPT_PATH);
    fs::write(&phone_script, script(22)).unwrap();
    let phone_config = forest.home().join("phone/files").join(FOREST_YAML_PATH);
    fs::write(phone_config, [TIMER_SOURCE, FOREST_YAML].concat()).unwrap();
    forest.run_ok("apply -f phone/grove.yaml --timeout 5m");

    assert_refused_as_outdated(forest, &script(21));
    write_file(forest, FOREST_YAML_PATH, &format!("# A fresh checkout.\n{FOREST_YAML}"));
    write_file(forest, SCRIPT_PATH, &script(23));
    let error = run_command(&mut apply_command(forest)).assert_exit_code(2).json()["error"].take();
    assert!(error["message"].as_str().unwrap().contains("source clock requires --prune"), "{error}");
    assert_eq!(running_version(forest), 22);

    let state = forest.is_remote().then_some(".local/state");
    for dir in ["app", "phone"].into_iter().chain(state) {
        fs::remove_dir_all(forest.home().join(dir)).unwrap();
    }
    forest.run_ok("rollback grove --timeout 5m");
    assert_eq!(running_version(forest), 21);

    forest.run_ok("export grove --dir phone --earlier 1");
    assert_eq!(fs::read_to_string(phone_script).unwrap(), script(22));
    forest.run("rollback grove --earlier 6").assert_exit_code(2);
}

/// The forest must be local, so that the test can run morpheus on a terminal.
pub(super) fn dry_run_names_typing_errors_and_shows_the_change(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(31)).assert_exit_code(0);
    let bot = include_str!("../../../../examples/webhook/telegram/forest.yaml");
    for name in ["telegram.lua", "reply.lua", "chat.md"] {
        write_file(forest, &format!("config/{name}"), "");
    }
    for (right, wrong, nearest) in [
        ("subscribes: song.incoming", "subscribes: song.incomming", "song.incoming"),
        ("songbirds:", "songbird:", "songbirds"),
        ("watches: river.telegram", "watches: river.telegam", "river.telegram"),
    ] {
        write_file(forest, FOREST_YAML_PATH, &bot.replace(right, wrong));
        let report = run_command(apply_command(forest).arg("--dry-run")).json().to_string();
        assert!(report.contains(&format!("did you mean {nearest}?")), "{report}");
    }

    write_file(forest, FOREST_YAML_PATH, &[WEBHOOK_SOURCE, FOREST_YAML].concat());
    write_file(forest, SCRIPT_PATH, &script(32));
    let dry_run = || {
        let mut command = forest.local().raw_command(&["apply", "-f", "spec.yaml", "--dry-run"]);
        command.current_dir(forest.home()).env_remove("CI");
        command
    };
    let (_, on_terminal) = PtySession::start(&mut dry_run()).wait_with_output();
    println!("{on_terminal}");
    assert!(on_terminal.contains("+  input.version = 32") && on_terminal.contains("+sources.shop.path: ***"));
    assert!(!on_terminal.contains(WEBHOOK_PATH));
    assert!(!run_command(&mut dry_run()).assert_exit_code(0).stdout.contains("input.version"));
}

/// The forest must be local, so that its nodes reach the receiver.
pub(super) fn replaced_token_reaches_the_alerts(journey: &mut Journey) {
    let forest = &journey.forest;
    let receiver = WebhookReceiver::start(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let old = "outdated-token";
    let new = SECRET_PATH.rsplit('/').next().unwrap();
    let apply = |token: &str| {
        let keys = "engine: { kind: nimsforest, env: [BOT_TOKEN] }\nnotify: { url: '${ALERTS}' }";
        let url = receiver.url.replace(new, token);
        run_command(forest.apply_command(keys).env("BOT_TOKEN", token).env("ALERTS", url))
    };
    apply(old).assert_exit_code(0);
    forest.run("notify grove").assert_exit_code(1);

    run_command(forest.command("env grove BOT_TOKEN").env("BOT_TOKEN", new)).assert_exit_code(0);

    wait_until("a test message arrives", || {
        let _ = forest.run("notify grove");
        receiver.state().messages.pop()
    });
    apply(old).assert_exit_code(2);
    run_command(forest.apply_command("").arg("--prune")).assert_exit_code(0);
    forest.run_ok("node restart grove --timeout 5m");
}

/// The second device has the configuration and the keys, but neither the first one's state nor any version of the files.
pub(super) fn second_device_ends_killed_deployments(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(1)).assert_exit_code(0);
    let kill_deployment = |script: &str| {
        write_application(forest, script);
        kill_at(forest, "apply -f spec.yaml", KillStage::Signed);
        for dir in ["app", ".local/state"] {
            fs::remove_dir_all(forest.home().join(dir)).unwrap();
        }
    };
    kill_deployment(&script(2));
    follow_doctor(forest);
    assert_eq!(running_version(forest), 2);

    kill_deployment(BROKEN_SCRIPT);
    assert_rolled_back(forest.run("node repair grove --timeout 5m"), "failed to create tree orders");
    assert_eq!(running_version(forest), 2);

    let pids = engine_pids(forest);
    kill_deployment(&script(3));
    forest.run_ok("node repair grove --cancel");
    assert_eq!(engine_pids(forest), pids, "files that were never loaded should need no restart");

    forest.run_ok(&format!("grow grove --nodes 1 {} --timeout 5m", forest.take_machine_flags(1)));
    forest.run_ok("node promote grove grove-node-4");
    assert_eq!(running_version(forest), 2);
}

pub(super) fn backup_brings_the_application_back(journey: &mut Journey) {
    deploy(&journey.forest, &script(1)).assert_exit_code(0);
    journey.forest.run_ok("backup create grove");
    journey.forest.run_ok("backup restore grove --from latest --overwrite --timeout 5m");
    assert_eq!(running_version(&journey.forest), 1);
    journey.assert_agreement();

    // The streams are copied one after another while payments move through them.
    let forest = &journey.forest;
    let is_local = !forest.is_remote();
    let publisher = (!is_local).then(|| start_external_publisher(forest));
    let count_before_backup = publisher.as_ref().map_or(0, wait_for_more_payments);
    forest.run_ok("backup create grove");
    let payments = publisher.map(|publisher| publisher.stop().acknowledged).unwrap_or_default();
    let nodes = forest.nodes();
    forest.run_ok(&format!("teardown grove {}", forest.if_ssh("--data")));
    forest.renew_wireguard(&nodes);
    fs::remove_dir_all(forest.home().join("app")).unwrap();

    let agent = format!("--agent-binary {}", stripped_agent_binary().display());
    let restore = format!(
        "backup restore grove --from latest --timeout 5m --accept-exposure {}",
        forest.if_ssh(&agent)
    );
    // Another device would not have the binaries that the teardown has kept.
    let state_dir = forest.home().join(forest.if_ssh(".local/state"));
    let [cache, kept_cache] = ["morpheus/artifacts", "kept-artifacts"].map(|dir| state_dir.join(dir));
    fs::rename(&cache, &kept_cache).unwrap();
    let error = forest.run(&restore).json()["error"].take();
    assert!(next_step(&error).contains("--forest-binary"), "{error}");
    let binaries = format!("--forest-binary {}", nimsforest::binary().display());
    if is_local {
        fs::rename(&kept_cache, &cache).unwrap();
    }
    forest.run_ok(&format!("{restore} {}", forest.if_ssh(&binaries)));
    assert_eq!(running_version(forest), 1);
    wait_until_in_soil(forest, &payments[..count_before_backup]);
}

/// The device that tears the forest down has never had its binaries, so only the share has them.
pub(super) fn teardown_keeps_nimsforest_for_a_restore(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok("backup create grove");
    fs::remove_dir_all(forest.home().join(".local/state/morpheus/artifacts")).unwrap();
    forest.run_ok("teardown grove");

    let agent = stripped_agent_binary().display().to_string();
    let output =
        forest.run(&format!("backup restore grove --from latest --timeout 5m --agent-binary {agent}"));
    // The simulated ssh does not know the new server yet, so the first run ends after it has recreated the forest.
    assert!(output.json()["error"].to_string().contains("morpheus node repair grove"), "{output:?}");
    forest.run_ok("node repair grove --timeout 5m");
}

pub(super) fn killed_restore_keeps_nimsforest_stopped(journey: &mut Journey) {
    let forest = &journey.forest;
    deploy(forest, &script(1)).assert_exit_code(0);
    suspend_by_killing_a_restore(forest);
    let publisher = start_external_publisher(forest);
    wait_for_more_payments(&publisher);

    // This is what a kill in the middle of the restore leaves.
    forest.connect().run(async |jetstream| jetstream.delete_stream("KV_SOIL").await.unwrap());
    let error = forest.run("node repair grove --cancel").assert_exit_code(1).json()["error"].take();
    assert!(error["message"].as_str().unwrap().contains("come back empty: KV_SOIL"), "{error}");

    forest.run_ok("node repair grove --timeout 5m");
    wait_until_in_soil(forest, &publisher.stop().acknowledged);
}

pub(super) fn start_fails_while_nimsforest_is_suspended(journey: &mut Journey) {
    let forest = &journey.forest;
    suspend_by_killing_a_restore(forest);

    let error = forest.run("node start grove --timeout 5m").assert_exit_code(4).json()["error"].to_string();
    assert!(error.contains("NimsForest stays stopped") && error.contains("node repair grove"), "{error}");

    forest.run_ok("node repair grove --timeout 5m");
}

fn suspend_by_killing_a_restore(forest: &JourneyForest) {
    forest.run_ok("backup create grove");
    kill_at(forest, "backup restore grove --from latest --overwrite", KillStage::Signed);
    wait_until("NimsForest is suspended", || {
        forest.run("status grove").json().to_string().contains("nimsforest_suspended").then_some(())
    });
}

/// Returns a script that marks each order with `version`.
fn script(version: u64) -> String {
    format!("function process(input)\n  input.version = {version}\n  return input\nend\n")
}

fn write_file(forest: &JourneyForest, path: &str, text: &str) {
    let path = forest.home().join("app").join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn write_application(forest: &JourneyForest, script: &str) {
    // Without a source, `doctor` would find no application behind the TLS port.
    let source = if forest.pebble.is_some() { WEBHOOK_SOURCE } else { "" };
    write_file(forest, FOREST_YAML_PATH, &[source, FOREST_YAML].concat());
    write_file(forest, SCRIPT_PATH, script);
}

fn deploy(forest: &JourneyForest, script: &str) -> CapturedCommandOutput {
    println!("{} deploying {script:?}", jiff::Timestamp::now());
    write_application(forest, script);
    // An earlier step may have deployed the same script, or other sources.
    run_command(apply_command(forest).args(["--accept-old-files", "--prune"]))
}

fn apply_command(forest: &JourneyForest) -> Command {
    forest.apply_command(&format!("{ENGINE_KEYS}\n{}", if forest.is_remote() { USER_KEYS } else { "" }))
}

#[track_caller]
fn assert_refused_as_outdated(forest: &JourneyForest, script: &str) {
    write_application(forest, script);
    let report = run_command(&mut apply_command(forest)).assert_exit_code(2).json();
    assert_eq!(report["result"], "refused", "{report:#}");
    let next = next_step(&report["error"]);
    assert!(next.contains("export grove --dir") && next.contains("--accept-old-files"), "{next}");
}

/// Returns the action and the subject of each line of the plan.
pub(super) fn changes(output: &CapturedCommandOutput) -> Vec<String> {
    let line = |change: &Value| ["action", "subject"].map(|key| change[key].as_str().unwrap()).join(" ");
    output.json()["changes"].as_array().unwrap().iter().map(line).collect()
}

#[track_caller]
fn assert_rolled_back(output: CapturedCommandOutput, cause: &str) {
    let report = output.assert_exit_code(1).json();
    let message = report["error"]["message"].to_string();
    println!("{} {message}", jiff::Timestamp::now());
    assert!(message.contains(cause) && message.contains("was rolled back"), "{message}");
    assert!(report["nodes"].as_array().unwrap().iter().all(|node| node["status"] == "pass"), "{report:#}");
}

pub(super) fn engine_pids(forest: &JourneyForest) -> Vec<u64> {
    let status = forest.run("status grove").json();
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["health"]["engine"]["pid"].as_u64().unwrap())
        .collect()
}

fn last_standby(forest: &JourneyForest) -> JourneyNode {
    forest.nodes().into_iter().rfind(|node| forest.health(node)["role"] == "standby").unwrap()
}

/// Sends an order through the tree, and returns the version of the script that has processed it.
#[track_caller]
fn running_version(forest: &JourneyForest) -> u64 {
    let client = forest.connect();
    let order = json!({"subject": "river.orders", "data": BASE64.encode("{}")}).to_string();
    wait_until("the tree has processed an order", || {
        client.run(async |js| {
            let mut leaves = js.client().subscribe("order.placed").await.ok()?;
            js.publish("river.orders", order.clone().into()).await.ok()?.await.ok()?;
            let leaf = tokio::time::timeout(ORDER_TIMEOUT, leaves.next()).await.ok()??;
            serde_json::from_slice::<Value>(&leaf.payload).ok()?["data"]["version"].as_u64()
        })
    })
}

/// Starts sending payments from the operator's host through the ingress servers.
fn start_external_publisher(forest: &JourneyForest) -> NimsforestLoadPublisher {
    let mut login = forest.run_ok("user add grove probe --unrestricted --no-test")["details"].take();
    // The login then has the shop's name, which only the simulated hosts can resolve.
    if forest.pebble.is_some() {
        let urls: Vec<_> = forest.nodes().iter().map(|node| format!("tls://[{}]:4224", node.ip)).collect();
        login["servers"] = urls.join(",").into();
    }

    NimsforestLoadPublisher::start_external(
        forest.network(),
        OPERATOR_HOST,
        &serde_json::from_value(login).unwrap(),
    )
}

/// Waits until the forest has acknowledged further payments, and returns the total.
fn wait_for_more_payments(publisher: &NimsforestLoadPublisher) -> usize {
    let awaited = publisher.acknowledged_count() + 50;
    wait_for_value("payments are acknowledged", || publisher.acknowledged_count(), |count| *count >= awaited)
}

#[track_caller]
fn assert_all_payments_finish(forest: &JourneyForest, publisher: NimsforestLoadPublisher) {
    wait_for_more_payments(&publisher);
    let stats = publisher.stop();
    println!(
        "{} payments were acknowledged, at most {:?} apart",
        stats.acknowledged.len(),
        stats.longest_gap
    );
    wait_until_in_soil(forest, &stats.acknowledged);
}

#[track_caller]
pub(super) fn wait_until_in_soil(forest: &JourneyForest, payments: &[u64]) {
    let client = forest.connect();
    let count_missing = || {
        let finished = payments_in_soil(&client).inspect_err(|err| println!("{err:#}")).unwrap_or_default();
        payments.iter().filter(|number| !finished.contains(number)).count()
    };
    // The backlog is larger on a busy machine, and takes longer there.
    let mut missing = usize::MAX;
    while missing > 0 {
        missing =
            wait_for_value("more payments have their task in KV_SOIL", count_missing, |now| *now < missing);
        sleep_poll_intervals(10);
    }
}
