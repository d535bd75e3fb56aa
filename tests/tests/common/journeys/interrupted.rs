//! The steps that kill every changing command at two stages, and then do only what `doctor` suggests. The
//! planner's model test covers all other stages.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::keys::OperatorKey;
use forest_core::signed_document::{ForestDocument, OperationOutcome};
use forest_tests::application_probe::{REPLICATED_STREAM, SINGLE_STREAM};
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::command::RunningCommand;
use forest_tests::wait::{WAIT_TIMEOUT, sleep_before_fault};
use forest_tests::{nats, signed};
use serde_json::{Value, json};

use self::KillStage::{
    EngineStopped, Locked, NodeRegistered, ProcessStarted, Signed, SignedAgain, SignedOrDone,
};
use super::agreement::{Journey, MAX_REMEDIES, doctor_findings, is_single_copy, remedy_line};
use super::commands::{
    copy_with_another_digest, damage_a_replica, expendable_node, wait_for_replicated_mqtt_feeds,
};
use super::faults::{add_messages, kill_restore_while_it_replicates};
use super::forest::JourneyForest;
use crate::common::server_options::varz_values;
use crate::common::ssh::dir_entry_names;

/// Some stages are shorter than the usual interval between polls.
const STAGE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The event at which a command is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KillStage {
    /// The command has taken the forest's lock.
    Locked,
    /// It has signed its target.
    Signed,
    /// The same, for a command that ends milliseconds later and may therefore escape the kill.
    SignedOrDone,
    /// It has also signed its first progress.
    SignedAgain,
    NodeRegistered,
    EngineStopped,
    ProcessStarted,
}

pub(super) fn killed_changes_of_members(journey: &mut Journey) {
    kill_and_recover(
        journey,
        &[
            ("grow grove --nodes 1", Signed),
            ("grow grove --nodes 1", NodeRegistered),
            ("stream rebalance grove", Locked),
            ("stream rebalance grove", Signed),
            ("shrink grove grove-node-1", Signed),
            ("shrink grove grove-node-2", EngineStopped),
            ("node replace grove grove-node-3 --accept-address-change", NodeRegistered),
            ("node replace grove grove-node-4", SignedAgain),
        ],
    );
    let nodes: Vec<_> = journey.forest.nodes().into_iter().map(|node| node.id).collect();
    assert_eq!(nodes, ["grove-node-5", "grove-node-6", "grove-node-7"]);
    assert_eq!(journey.forest.run_ok("status grove")["orphans"], json!([]));
}

pub(super) fn killed_changes_of_the_host(journey: &mut Journey) {
    let [added, replacement] = [(); 2].map(|()| journey.forest.take_machine_flags(1));
    kill_and_recover(
        journey,
        &[
            (&format!("grow grove --nodes 1 {added}"), NodeRegistered),
            ("shrink grove grove-node-1", SignedAgain),
            (&format!("node replace grove grove-node-2 {replacement}"), SignedAgain),
        ],
    );
    let nodes: Vec<_> = journey.forest.nodes().into_iter().map(|node| node.id).collect();
    assert_eq!(nodes, ["grove-node-3", "grove-node-4", "grove-node-5"]);
    assert_eq!(journey.forest.share_host().unwrap().id, "grove-node-3");
}

pub(super) fn killed_rolling_changes(journey: &mut Journey) {
    let home = journey.forest.home().to_owned();
    copy_with_another_digest(&nats::server(), &home.join("engine-2"));
    copy_with_another_digest(&home.join("engine-2"), &home.join("engine-3"));
    for limit in [8000, 9000] {
        let mut spec = json!(document(&journey.forest).unwrap().spec);
        spec["server"] = json!({"max_subs": limit});
        fs::write(home.join(format!("{limit}.yaml")), spec.to_string()).unwrap();
    }
    for case in [
        ("apply -f 8000.yaml", Signed),
        ("apply -f 9000.yaml", EngineStopped),
        ("node restart grove", EngineStopped),
        ("node restart grove", SignedAgain),
        ("upgrade grove --engine-binary engine-2", EngineStopped),
        ("upgrade grove --engine-binary engine-3", SignedAgain),
    ] {
        let before = journey.forest.local().engine_pids();
        kill_and_recover(journey, &[case]);
        assert!(journey.forest.local().engine_pids().iter().all(|pid| !before.contains(pid)), "{case:?}");
    }
    assert_eq!(varz_values(journey.forest.local(), "/max_subscriptions"), [9000; 3]);
    assert_eq!(journey.forest.run_ok("upgrade grove --engine-binary engine-3")["result"], "unchanged");
}

/// The repair needs two plans, of which the first gives up the data.
pub(super) fn store_is_lost_after_a_killed_restart(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = forest.leader_of(SINGLE_STREAM);
    kill_at(forest, "node restart grove", Signed);
    forest.destroy(&node);

    let repair = forest.run_ok("node repair grove --accept-data-loss --timeout 5m");

    let mut effects = repair["streams"]["effects"].as_array().unwrap().iter();
    assert!(
        effects.any(|effect| effect["kind"] == "lost" && effect["stream"] == SINGLE_STREAM),
        "{repair:#}"
    );
    journey.probe.accept_loss_in_single_stream();
}

pub(super) fn leaving_node_loses_its_store(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = forest.leader_of(SINGLE_STREAM);
    wait_for_replicated_mqtt_feeds(forest);
    kill_at(forest, &format!("shrink grove {}", node.id), Signed);
    forest.destroy(&node);

    let remedy = remedy_line(&doctor_findings(forest)[0]).unwrap();
    assert_eq!(remedy, "node repair grove --accept-data-loss");
    forest.run_ok(&remedy);

    assert!(!forest.nodes().contains(&node));
    journey.probe.recreate_single_stream(&forest.connect());
}

pub(super) fn killed_changes_of_credentials(journey: &mut Journey) {
    let key = OperatorKey::generate().unwrap().public_key().to_string();
    kill_and_recover(
        journey,
        &[
            ("user add grove shop", Locked),
            ("user add grove shop", Signed),
            ("user remove grove shop", Locked),
            ("user remove grove shop", Signed),
            ("env grove ANTHROPIC_API_KEY", Locked),
            (&format!("auth operator add grove {key}"), Locked),
            (&format!("auth operator add grove {key}"), SignedOrDone),
            (&format!("auth operator remove grove {key}"), SignedOrDone),
            ("auth rotate grove --ca", SignedOrDone),
        ],
    );
    // The killed command may not have written the bundle that the probe needs.
    journey.forest.run_ok("auth rotate grove --ca");
    let prepared = document(&journey.forest).unwrap().next_root;
    kill_at(&journey.forest, "auth rotate grove --switch-ca", Signed);
    kill_and_recover(journey, &[("node repair grove", SignedOrDone)]);

    let ForestDocument { root, spec, operators, .. } = document(&journey.forest).unwrap();
    assert_eq!(Some(root), prepared);
    assert_eq!((spec.users().len(), operators.len()), (1, 1));

    // Even a finished `env` leaves the restart of the engines to the operator.
    kill_and_recover(journey, &[("env grove ANTHROPIC_API_KEY", SignedOrDone)]);
}

pub(super) fn killed_changes_of_streams(journey: &mut Journey) {
    damage_a_replica(&journey.forest);
    let verify = format!("stream verify grove --stream {REPLICATED_STREAM}");
    kill_at(&journey.forest, &format!("{verify} --repair"), Locked);
    kill_and_recover(journey, &[(&format!("{verify} --repair"), Signed)]);
    journey.forest.run_ok(&verify);

    let kills: [fn(&JourneyForest); 2] = [
        |forest| kill_at(forest, "backup restore grove --from latest --overwrite", Signed),
        kill_restore_while_it_replicates,
    ];
    for kill in kills {
        let forest = &journey.forest;
        let messages = || forest.stream_info(REPLICATED_STREAM)["state"]["messages"].take();
        let backed_up = messages();
        forest.run_ok(&format!("backup create grove --stream {REPLICATED_STREAM}"));
        add_messages(forest, REPLICATED_STREAM, 10);
        kill(forest);
        follow_doctor(forest);
        assert_eq!(messages(), backed_up);
        journey.assert_agreement();
    }
    undo_of_a_resumed_restore_names_the_first_safety_backup(&journey.forest);
}

fn undo_of_a_resumed_restore_names_the_first_safety_backup(forest: &JourneyForest) {
    forest.run_ok(&format!("backup create grove --stream {REPLICATED_STREAM}"));
    kill_restore_while_it_replicates(forest);
    let safety_backup = forest.run_ok("backup list grove")["backups"][0]["id"].take();

    let mut repair = forest.local().raw_command(&["node", "repair", "grove", "--yes"]);
    let output = run_command(&mut repair).assert_exit_code(0);

    let undo = output.stdout.lines().find(|line| line.starts_with("undo:"));
    assert!(undo.is_some_and(|line| line.contains(safety_backup.as_str().unwrap())), "{output:?}");

    let id = safety_backup.as_str().unwrap();
    let is_only_one = output.stdout.contains(&format!("saved in {id} ("));
    assert_eq!(output.stdout.contains(&format!("--from {id} --overwrite")), is_only_one, "{output:?}");
}

pub(super) fn killed_revocations(journey: &mut Journey) {
    for stage in [Signed, SignedAgain] {
        let forest = &mut journey.forest;
        let node = expendable_node(forest);
        forest.kill(&node);
        kill_at(forest, &format!("auth revoke grove {}", node.id), stage);
        follow_doctor(forest);
        assert!(!forest.nodes().contains(&node));
        journey.assert_agreement();
    }
}

pub(super) fn killed_stops_teardowns_and_plants(journey: &mut Journey) {
    kill_and_recover(journey, &[("node stop grove", Locked), ("node stop grove", EngineStopped)]);
    for stage in [Locked, ProcessStarted] {
        journey.forest.run_ok("node stop grove");
        kill_and_recover(journey, &[("node start grove", stage)]);
    }
    let plant = format!("plant local medium --name grove --engine-binary {}", nats::server().display());
    for (teardown_stage, plant_stage) in [(Signed, ProcessStarted), (EngineStopped, NodeRegistered)] {
        let forest = &journey.forest;
        kill_at(forest, "teardown grove", teardown_stage);
        follow_doctor(forest);
        assert_eq!(forest.run_ok("list")["forests"], json!([]));
        assert_eq!(forest.local().processes(), []);

        kill_at(forest, &plant, plant_stage);
        follow_doctor(forest);
        assert_eq!(forest.nodes().len(), 3);
        forest.apply("").assert_exit_code(0);
        journey.install_new_probe(3);
        journey.assert_agreement();
    }
}

pub(super) fn killed_promotions(journey: &mut Journey) {
    let forest = &journey.forest;
    let standby = forest.nodes().into_iter().find(|node| forest.health(node)["role"] == "standby").unwrap();
    let promote = format!("node promote grove {}", standby.id);
    kill_and_recover(journey, &[(&promote, Locked), (&promote, Signed)]);
    assert_eq!(journey.forest.health(&standby)["role"], "active");
}

/// The second device has the configuration and the keys, but neither the first one's state nor the new binary.
pub(super) fn second_device_resumes_an_upgrade(journey: &mut Journey) {
    let forest = &journey.forest;
    let agent = forest.home().join("new-agent");
    copy_with_another_digest(&stripped_agent_binary(), &agent);
    kill_at(forest, "upgrade grove --agent-binary new-agent", SignedAgain);
    fs::remove_file(&agent).unwrap();
    let spec = format!("name: grove\n{}\n", forest.member_keys(0));
    fs::remove_dir_all(forest.home().join(".local")).unwrap();
    if forest.has_built_in_share() {
        fs::write(forest.home().join("grove.yaml"), spec).unwrap();
        forest.run("status grove.yaml").assert_exit_code(4);
    }

    follow_doctor(forest);

    copy_with_another_digest(&stripped_agent_binary(), &agent);
    assert_eq!(forest.run_ok("upgrade grove --agent-binary new-agent")["result"], "unchanged");
}

fn document(forest: &JourneyForest) -> Option<ForestDocument> {
    signed::try_read_document(&forest.share_dir(), "grove")
}

#[track_caller]
fn kill_and_recover(journey: &mut Journey, cases: &[(&str, KillStage)]) {
    for (line, stage) in cases {
        kill_at(&journey.forest, line, *stage);
        follow_doctor(&journey.forest);
        journey.assert_agreement();
    }
}

/// Starts `morpheus LINE`, and kills it at `stage`.
#[track_caller]
pub(super) fn kill_at(forest: &JourneyForest, line: &str, stage: KillStage) {
    println!("{} morpheus {line}, until {stage:?}", jiff::Timestamp::now());
    let has_reached_stage = watch_for(forest, stage);
    let mut command = RunningCommand::new(&mut forest.command(line));
    let started_at = Instant::now();
    while !has_reached_stage() && command.try_wait().is_none() {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "the command has not reached the stage");
        sleep_before_fault(STAGE_POLL_INTERVAL);
    }
    let status = command.kill();
    assert!(
        status.code().is_none() || status.success() && stage == SignedOrDone,
        "the command ended by itself: {:?}",
        wait_for_output(command)
    );
}

/// Returns the condition that a command which starts now has reached `stage`.
pub(super) fn watch_for(forest: &JourneyForest, stage: KillStage) -> Box<dyn Fn() -> bool + '_> {
    match stage {
        Locked => {
            let names = || dir_entry_names(&forest.share_dir());
            let before = names();
            Box::new(move || {
                names().iter().any(|name| name.starts_with("grove.operation-") && !before.contains(name))
            })
        }
        Signed | SignedOrDone | SignedAgain => {
            let counter = || document(forest).map_or(0, |document| document.counter);
            let awaited = counter() + if stage == SignedAgain { 2 } else { 1 };
            Box::new(move || counter() >= awaited)
        }
        NodeRegistered => {
            let entries = || {
                let text = fs::read(forest.share_dir().join("registry.json")).unwrap();
                serde_json::from_slice::<Value>(&text).unwrap()["nodes"]["grove"]
                    .as_array()
                    .map_or(0, Vec::len)
            };
            let before = entries();
            Box::new(move || entries() > before)
        }
        EngineStopped => {
            let pids: Vec<u64> = forest.local().engine_pids().iter().filter_map(Value::as_u64).collect();
            Box::new(move || pids.iter().any(|pid| !Path::new(&format!("/proc/{pid}")).exists()))
        }
        ProcessStarted => {
            Box::new(|| forest.local().processes().iter().any(|(_, line)| line.contains(" run --config ")))
        }
    }
}

/// Runs the first suggestion of `doctor` until it finds nothing, or the forest is gone.
#[track_caller]
pub(super) fn follow_doctor(forest: &JourneyForest) {
    let is_unfinished =
        || document(forest).is_some_and(|document| document.unfinished_operations().next().is_some());
    let was_unfinished = is_unfinished();
    for count in 0.. {
        let doctor = forest.run("doctor grove");
        if is_unfinished() {
            assert!(doctor.stdout.contains("operation_interrupted"), "{}", doctor.stdout);
            forest.run("status grove").assert_exit_code(4);
        } else if matches!(doctor.code, Some(0 | 3)) || is_single_copy(&doctor.json()["findings"][0]) {
            break;
        }
        let report = doctor.json();
        let finding = &report["findings"][0];
        let line = remedy_line(finding).unwrap_or_else(|| panic!("doctor suggests no command: {report:#}"));
        assert!(
            count < MAX_REMEDIES && !report["findings"].to_string().contains("--accept-data-loss"),
            "{report:#}"
        );
        let error = forest.run(&line).json()["error"].take();
        println!("{} morpheus {line}, as doctor suggested; error: {error}", jiff::Timestamp::now());
    }
    if was_unfinished {
        let record = document(forest).unwrap().operations.pop().unwrap();
        assert_eq!(record.outcome, Some(OperationOutcome::Finished), "{record:?}");
    }
}
