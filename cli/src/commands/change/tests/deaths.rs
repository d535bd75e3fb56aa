//! Kills a node after each effect of a command.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::testing::sampling;

use super::simulation::{Device, SimulatedForest};
use crate::observe::state::ObservedForest;
use crate::plan::Target;
use crate::plan::tests::model::{Power, TargetEdit, apply, node};

/// Asserts that the command soon succeeds or names the node `number`, whenever that dies, and that the forest can be
/// repaired once the node is back.
fn assert_handles_death(forest: &SimulatedForest, number: usize, edit: &dyn TargetEdit) {
    let stages = Device::new().change(forest, edit).stages.len();
    for stage in sampling::one_in(4, 1..stages) {
        let mut device = Device::new();
        device.deaths = vec![(stage, node(number))];
        let run = device.change(forest, edit);
        assert!(
            run.duration < Duration::from_secs(90),
            "stage {stage} took {:?}: {:?}",
            run.duration,
            run.result
        );
        if let Err(error) = &run.result {
            assert!(error.message.contains(node(number).as_str()), "stage {stage}: {error}");
        }
        device.deaths.clear();
        device.repair(&run.forest.with_power(number, Power::Running), "").unwrap().assert_matches_document();
    }
}

#[test]
fn death_of_an_old_node_during_a_growth() {
    for size in [1, 3] {
        assert_handles_death(&SimulatedForest::of(size), 1, &|target: &mut Target, _: &ObservedForest| {
            target.add_members(1)
        });
    }
}

#[test]
fn death_during_a_rolling_change() {
    assert_handles_death(&SimulatedForest::of(3), 2, &apply("server: { max_subs: 9000 }"));
}

#[test]
fn dead_node_prevents_only_the_options_that_need_a_restart() {
    let forest = SimulatedForest::of(3).with_power(3, Power::Dead);

    for keys in ["jetstream: { max_file_store: 1GiB }", "server: { max_connections: 90 }"] {
        let changed = forest.after(&apply(keys));

        let document = changed.document();
        assert!(document.server_rollout.is_finished());
        assert_ne!(document.server_config_of(&node(3)), forest.document().server_config_of(&node(3)));
    }

    let refusal = Device::new().change(&forest, &apply("server: { max_subs: 9000 }")).result.unwrap_err();
    assert_eq!(refusal.reason, Reason::AgentUnreachable);
}

#[test]
fn growth_can_be_cancelled_although_most_machines_are_dead() {
    let growth = Device::new().change(&SimulatedForest::of(1), &apply("nodes: 3"));
    let killed = growth.stages.into_iter().find(|stage| stage.nodes.len() == 3).unwrap();

    let cancelled =
        Device::new().repair(&killed.with_power(2, Power::Dead).with_power(3, Power::Dead), "--cancel");

    assert!(cancelled.unwrap().nodes.keys().eq([&node(1)]));
}

#[test]
fn dead_node_of_two_is_replaced_without_a_majority() {
    let forest = SimulatedForest::of(2).with_power(1, Power::Dead);
    let replace = |target: &mut Target, observed: &ObservedForest| target.replace_member(&node(1), observed);
    forest.after(&replace).assert_matches_document();
}

#[test]
fn incomplete_rescue_is_refused_with_the_whole_command() {
    let forest = SimulatedForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead);

    let refusal = Device::new().repair(&forest, "--lost grove-node-2").result.unwrap_err();

    let command = refusal.next_step().unwrap().split('`').nth(1).unwrap();
    let rescued = Device::new().repair(&forest, command.strip_prefix("morpheus node repair grove").unwrap());
    assert!(rescued.unwrap().nodes.keys().eq([&node(1)]));
}

#[test]
fn replacement_without_a_login_creates_no_machine_even_if_data_may_be_lost() {
    let forest = SimulatedForest::of(3).with_power(3, Power::Dead);
    let replace = |target: &mut Target, observed: &ObservedForest| target.replace_member(&node(3), observed);
    let mut device = Device::new();
    device.has_ssh = false;
    device.options.safety.accept_data_loss = true;

    let run = device.change(&forest, &replace);

    assert_eq!(run.result.unwrap_err().reason, Reason::SshFailed);
    assert_eq!(run.forest.fingerprint(), forest.fingerprint());
}
