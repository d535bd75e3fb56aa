//! Runs commands on a forest in which one node refuses the device's ssh key.

use forest_basics::reason::Reason;

use super::simulation::{Device, SimulatedForest};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::Target;
use crate::plan::task::Task;
use crate::plan::tests::model::{Power, TargetEdit, apply, node};

fn forest_without_a_login_to_node_3() -> SimulatedForest {
    let mut forest = SimulatedForest::of(3);
    forest.node_mut(&node(3)).authorized_keys.0.clear();
    forest
}

fn replace_node_3(target: &mut Target, observed: &ObservedForest) -> Result<(), CliError> {
    target.replace_member(&node(3), observed)
}

#[test]
fn command_that_lacks_a_login_signs_nothing() {
    let forest = forest_without_a_login_to_node_3();
    let restart = |target: &mut Target, observed: &ObservedForest| {
        target.restarted = observed.members();
        Ok(())
    };
    let shrink = |target: &mut Target, observed: &ObservedForest| target.remove_members(&[node(3)], observed);
    let rebalance = |target: &mut Target, _: &ObservedForest| {
        target.tasks.push(Task::Rebalance);
        Ok(())
    };
    let edits: [&dyn TargetEdit; 4] = [&restart, &shrink, &rebalance, &replace_node_3];

    for edit in edits {
        let run = Device::new().change(&forest, edit);

        let error = run.result.unwrap_err();
        assert_eq!(error.reason, Reason::SshFailed, "{error}");
        assert!(error.message.contains("grove-node-3") && run.stages.is_empty(), "{error}");
    }
}

#[test]
fn missing_login_blocks_no_command_that_works_without_it() {
    let forest = forest_without_a_login_to_node_3();

    forest.after(&apply("nodes: 4\nusers: { shop: {} }")).assert_matches_document();
    forest
        .after(&|target: &mut Target, observed: &ObservedForest| target.replace_member(&node(1), observed))
        .assert_matches_document();
    forest.with_power(3, Power::Dead).after(&replace_node_3).assert_matches_document();
}
