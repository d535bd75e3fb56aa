//! Has the provider refuse the servers that a command orders.

use forest_basics::reason::Reason;

use super::simulation::{Device, SimulatedForest};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::Target;
use crate::plan::tests::model::{TargetEdit, node};

/// Returns the forest after a command that fails because the provider allows only `limit` servers.
fn refuse(forest: &SimulatedForest, limit: usize, edit: &dyn TargetEdit) -> SimulatedForest {
    let mut limited = forest.clone();
    limited.server_limit = Some(limit);
    let mut run = Device::new().change(&limited, edit);
    assert_eq!(run.result.unwrap_err().reason, Reason::HetznerLimit);
    run.forest.server_limit = None;
    run.forest
}

fn add_two_nodes(target: &mut Target, _: &ObservedForest) -> Result<(), CliError> {
    target.add_members(2)
}

#[test]
fn refused_order_leaves_the_forest_as_it_was() {
    let before = SimulatedForest::of(3);
    let replace = |target: &mut Target, observed: &ObservedForest| target.replace_member(&node(1), observed);
    let edits: [&dyn TargetEdit; 2] = [&add_two_nodes, &replace];
    for edit in edits {
        let after = refuse(&before, 3, edit);

        after.assert_matches_document();
        assert_eq!(after.document().spec, before.document().spec);
        assert_eq!(after.document().unfinished_operations().count(), 0);
        assert!(after.document().former_members().is_empty());
        after.after(edit).assert_matches_document();
    }
}

#[test]
fn partly_refused_order_leaves_the_forest_as_it_was() {
    for before in [SimulatedForest::of(1), SimulatedForest::of(3)] {
        let after = refuse(&before, before.nodes.len() + 1, &add_two_nodes);

        assert_eq!(after.created.difference(&before.created).count(), 1);
        after.assert_matches_document();
        assert_eq!(after.nodes, before.nodes);
        assert_eq!(after.document().spec, before.document().spec);
        assert_eq!(after.document().unfinished_operations().count(), 0);
        after.after(&add_two_nodes).assert_matches_document();
    }
}
