//! The steps that check what a command shows and asks before it changes anything.

use std::fs;

use forest_tests::cloud::cli_host::run_command;
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use serde_json::{Value, json};

use super::agreement::Journey;
use super::commands::copy_with_another_digest;
use super::forest::JourneyForest;
use crate::common::cli_host::planned_subjects;
use crate::common::cloud::reported_node_ids;
use crate::common::schema::assert_matches_schema;

pub(super) fn shortcuts_plan_the_same_as_apply(journey: &mut Journey) {
    let forest = &journey.forest;
    let document = || signed::read_document(&forest.share_dir(), "grove");
    let before = document();
    copy_with_another_digest(&nats::server(), &forest.home().join("new-engine"));
    let engine = json!({"binary": "new-engine"});
    let users = json!({"probe": {"unrestricted": true}, "shop": {"publish": ["orders"]}});
    let clients = json!({"mqtt": true, "leafnodes": true, "from": ["127.0.0.0/8"]});
    for (shortcut, key, value) in [
        ("grow grove --nodes 2", "nodes", json!(5)),
        ("shrink grove grove-node-3", "nodes", json!(2)),
        ("upgrade grove --engine-binary new-engine", "engine", engine.clone()),
        ("user add grove shop --publish orders", "users", users),
        ("user remove grove probe", "users", json!({})),
        ("user from grove 127.0.0.0/8", "clients", clients),
    ] {
        let mut spec = json!(before.spec);
        spec[key] = value;
        assert_same_plan(forest, shortcut, &spec);
    }
    let elm = json!({"name": "elm", "nodes": 3, "engine": engine});
    assert_same_plan(forest, "plant local medium --name elm --engine-binary new-engine", &elm);
    assert_eq!(document(), before);
}

/// Only a list of machines can say which node is to be replaced.
pub(super) fn replace_plans_the_same_as_apply(journey: &mut Journey) {
    let forest = &journey.forest;
    let machine = forest.take_machines(1).remove(0);
    let shortcut = format!("node replace grove {} --machine {machine}", forest.nodes()[0].id);
    assert_same_plan(forest, &shortcut, &json!({"name": "grove", "machines": [machine]}));
}

pub(super) fn upgrade_asks_and_ends_at_the_leader(journey: &mut Journey) {
    let forest = &journey.forest;
    let cli = forest.local();
    let engine = forest.home().join("new-engine");
    copy_with_another_digest(&nats::server(), &engine);
    let upgrade = ["upgrade", "grove", "--engine-binary", engine.to_str().unwrap()];
    let engines = cli.engine_pids();

    let unconfirmed = run_command(&mut cli.raw_command(&upgrade)).assert_exit_code(2);
    assert!(unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    let mut declined = PtySession::start(&mut cli.raw_command(&upgrade));
    declined.wait_for_text("apply this plan? [y/N] ");
    declined.type_line("n");
    assert_eq!(declined.wait_with_output().0.code(), Some(2));

    cli.assert_engines_not_restarted(&engines);

    // If the last node led, the order of the names would pass too.
    let first = &forest.nodes()[0];
    while forest.health(first)["leader"] == "grove-node-3" {
        forest.run_ok("node restart grove grove-node-3 --timeout 5m");
    }
    let leader = forest.health(first)["leader"].take();
    let planned = cli.run_ok(&[&upgrade[..], &["--dry-run"]].concat());
    let applied = cli.run_ok(&upgrade);

    let order = reported_node_ids(&applied);
    assert_eq!(order[2], leader, "{applied:#}");
    assert_eq!(planned_subjects(&planned, "restart"), ["engines"]);
    assert!(planned["changes"].to_string().contains(&order.join(", then ")), "{planned:#}");
}

#[track_caller]
fn assert_same_plan(forest: &JourneyForest, shortcut: &str, spec: &Value) {
    fs::write(forest.home().join("spec.yaml"), spec.to_string()).unwrap();
    let plan_of = |line: &str| {
        let mut plan = forest.run_ok(&format!("{line} --dry-run"));
        // Only `apply` gives this advice, because it is about the spec file.
        let is_about_file = |note: &str| note.contains("; in CI,") || note.starts_with("not checked until");
        plan["notes"].as_array_mut().unwrap().retain(|note| !is_about_file(note.as_str().unwrap()));
        plan
    };
    let plans = || [shortcut, "apply -f spec.yaml --prune"].map(plan_of);
    // A leader may change, or a client's consumer may expire, between the two dry runs.
    let [plan, _] = wait_for_value("both plans are the same", plans, |[first, second]| first == second);
    assert_matches_schema("change", &plan);
    assert_eq!(plan["result"], "planned", "{plan:#}");
}
