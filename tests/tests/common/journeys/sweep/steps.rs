//! The commands of the journeys' steps. The steps themselves assert a success, which a fault may prevent.

use std::fs;
use std::io::Write as _;
use std::time::Duration;

use forest_core::keys::OperatorKey;
use forest_tests::application_probe::BUCKET_STREAM;
use forest_tests::executables;
use serde_json::{Value, json};

use crate::common::streams::publish_until_refused;
use crate::journeys::forest::JourneyForest;

/// Prepares a command and returns its arguments. It is given a random node, and the round's seed for unique names.
type PrepareCommand = fn(&JourneyForest, &str, u64) -> String;

/// A command that a fault can interrupt.
pub(super) struct SweepStep {
    /// The number of nodes that the forest has before the command.
    pub(super) nodes: usize,
    /// The usual duration of the command, within which the fault strikes.
    pub(super) duration: Duration,
    pub(super) survives_a_lost_node: bool,
    pub(super) prepare: PrepareCommand,
}

impl SweepStep {
    const fn new(nodes: usize, seconds: u64, prepare: PrepareCommand) -> Self {
        Self { nodes, duration: Duration::from_secs(seconds), survives_a_lost_node: true, prepare }
    }

    /// Marks a step before or after which the forest has two nodes. It may need a backup if it loses one of them.
    const fn with_two_nodes(self) -> Self {
        Self { survives_a_lost_node: false, ..self }
    }
}

pub(super) static STEPS: [SweepStep; 16] = [
    SweepStep::new(3, 2, |_, _, seed| format!("user add grove shop-{seed} --publish orders.>")),
    SweepStep::new(2, 8, |_, _, _| "grow grove --nodes 1".to_owned()).with_two_nodes(),
    SweepStep::new(3, 6, |_, _, _| "grow grove --nodes 1".to_owned()),
    SweepStep::new(3, 12, |_, node, _| format!("shrink grove {node} --accept-address-change"))
        .with_two_nodes(),
    SweepStep::new(4, 12, |_, node, _| format!("shrink grove {node} --accept-address-change")),
    SweepStep::new(3, 20, |_, node, _| format!("node replace grove {node} --accept-address-change")),
    SweepStep::new(4, 5, |_, _, _| "stream rebalance grove".to_owned()),
    SweepStep::new(3, 20, |_, _, _| "node restart grove".to_owned()),
    SweepStep::new(3, 20, |forest, _, seed| upgrade_the_engine(forest, seed)),
    SweepStep::new(3, 20, |forest, _, seed| apply_an_option_that_needs_a_restart(forest, seed)),
    SweepStep::new(3, 5, |forest, _, _| switch_the_root_ca(forest)),
    SweepStep::new(3, 2, |_, _, _| add_an_operator()),
    SweepStep::new(3, 3, |_, _, _| "stream verify grove --repair".to_owned()),
    SweepStep::new(3, 2, |_, _, _| "backup create grove".to_owned()),
    SweepStep::new(3, 5, |forest, _, _| restore_the_bucket(forest)),
    SweepStep::new(4, 20, |forest, _, _| raise_the_limit_of_a_full_store(forest)),
];

fn upgrade_the_engine(forest: &JourneyForest, seed: u64) -> String {
    let path = forest.home().join("new-engine");
    executables::copy_executable(&forest.local().engine, &path);
    // These bytes change the digest, and the loader ignores them.
    fs::OpenOptions::new().append(true).open(path).unwrap().write_all(&seed.to_be_bytes()).unwrap();
    "upgrade grove --engine-binary new-engine".to_owned()
}

fn apply_an_option_that_needs_a_restart(forest: &JourneyForest, seed: u64) -> String {
    let mut spec = forest.run_ok("export grove");
    spec["server"]["max_subscriptions"] = (10_000 + seed % 10_000).into();
    fs::write(forest.home().join("changed.yaml"), spec.to_string()).unwrap();
    "apply -f changed.yaml".to_owned()
}

fn raise_the_limit_of_a_full_store(forest: &JourneyForest) -> String {
    let mut spec = forest.run_ok("export grove");
    if spec["streams"]["FILLER"].is_object() {
        forest.connect().request("STREAM.PURGE.FILLER", &Value::Null);
    }
    spec["streams"]["FILLER"] = json!({"subjects": ["filler"]});
    spec["jetstream"]["max_file_store"] = "64MiB".into();
    fs::write(forest.home().join("changed.yaml"), spec.to_string()).unwrap();
    forest.run_ok("apply -f changed.yaml --timeout 5m");
    publish_until_refused(&forest.connect(), "filler");

    raise_store_limit(&mut spec);
    fs::write(forest.home().join("changed.yaml"), spec.to_string()).unwrap();
    "apply -f changed.yaml".to_owned()
}

/// Edits `spec` as an operator would whose store is full.
pub(super) fn raise_store_limit(spec: &mut Value) {
    spec["jetstream"]["max_file_store"] = "1GiB".into();
}

fn switch_the_root_ca(forest: &JourneyForest) -> String {
    forest.run_ok("auth rotate grove --ca --timeout 5m");
    "auth rotate grove --switch-ca".to_owned()
}

fn add_an_operator() -> String {
    format!("auth operator add grove {}", OperatorKey::generate().unwrap().public_key())
}

/// The traffic does not write to the bucket, so the backup has all of its keys.
fn restore_the_bucket(forest: &JourneyForest) -> String {
    let created = forest.create_backup(&format!("--stream {BUCKET_STREAM}"));
    format!("backup restore grove --from {} --overwrite", created["backup"]["id"].as_str().unwrap())
}
