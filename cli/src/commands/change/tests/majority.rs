//! Two devices, partitions, and a share that replays documents: a change that has succeeded must stay.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::testing::sampling;

use super::simulation::{CommandRun, Device, SimulatedForest};
use crate::observe::state::ObservedForest;
use crate::plan::Target;
use crate::plan::summary::PlannedChange;
use crate::plan::tests::model::{Power, node};

fn nodes(numbers: &[usize]) -> Vec<NodeId> {
    numbers.iter().copied().map(node).collect()
}

pub(super) fn set_variable(device: &Device, forest: &SimulatedForest, name: &str) -> CommandRun {
    device.change(forest, &|target: &mut Target, _: &ObservedForest| {
        target.document.env.insert(name.to_owned(), "canary".into());
        target.summary.changes.push(PlannedChange::upload(name));
        Ok(())
    })
}

/// Returns a device and a forest in which a partition separates the nodes `numbers` from that device and from the share.
fn partition(forest: &SimulatedForest, numbers: &[usize]) -> (Device, SimulatedForest) {
    let mut device = Device::new();
    device.unreachable = nodes(numbers);
    (device, cut_off(forest, numbers))
}

fn cut_off(forest: &SimulatedForest, numbers: &[usize]) -> SimulatedForest {
    let mut forest = forest.clone();
    forest.cut_off = nodes(numbers);
    forest
}

/// Asserts that `run` has failed with `reason`, and returns the forest.
#[track_caller]
pub(super) fn assert_fails(run: CommandRun, reason: Reason) -> SimulatedForest {
    assert_eq!(run.result.as_ref().map_err(|error| error.reason), Err(reason), "{:?}", run.result);
    run.forest
}

#[test]
fn successful_changes_outlast_every_pair_of_partitions_with_a_replay_between_them() {
    let start = SimulatedForest::of(3);
    let partitions: [&[usize]; 6] = [&[1], &[2], &[3], &[1, 2], &[1, 3], &[2, 3]];
    // The nodes are alike, so the first partition needs only one case of each size.
    for first_hidden in [partitions[0], partitions[3]] {
        let (device, forest) = partition(&start, first_hidden);
        let first = set_variable(&device, &forest, "FIRST");
        for second_hidden in sampling::one_in(3, partitions) {
            let (device, forest) = partition(&first.forest.clone().with_document_of(&start), second_hidden);
            let second = set_variable(&device, &forest, "SECOND");

            let healed = cut_off(&second.forest, &[]).with_document_of(&start);
            let repaired = Device::new().repair(&healed, "").unwrap();

            for (name, run, hidden) in [("FIRST", &first, first_hidden), ("SECOND", &second, second_hidden)] {
                let case =
                    format!("{name} without {first_hidden:?} and then {second_hidden:?}: {:?}", run.result);
                for stored in repaired.documents.values() {
                    assert_eq!(stored.content().has_engine_variable(name), run.result.is_ok(), "{case}");
                }
                assert_eq!(run.result.is_ok(), hidden.len() == 1, "{case}");
            }
        }
    }
}

#[test]
fn successful_change_beats_an_uncommitted_rival_although_one_of_its_holders_dies() {
    let start = Device::new().repair(&SimulatedForest::of(3), "").unwrap();
    let mut rival = Device::new();
    rival.has_ssh = false;
    let uncommitted =
        assert_fails(set_variable(&rival, &cut_off(&start, &[1, 2]), "RIVAL"), Reason::ChangeUncommitted);
    let (device, forest) = partition(&uncommitted.clone().with_document_of(&start), &[3]);
    let committed = set_variable(&device, &forest, "KEPT").unwrap();

    rival.has_ssh = true;
    let forest = cut_off(&committed, &[]).with_power(1, Power::Dead).with_document_of(&uncommitted);
    let forest = set_variable(&rival, &forest, "LATER").unwrap();

    assert!(forest.document().env.keys().eq(["KEPT", "LATER"]));
}

#[test]
fn uncommitted_document_gets_no_successor_until_it_is_delivered() {
    let start = SimulatedForest::of(3);
    let mut device = Device::new();
    device.has_ssh = false;

    let failed = set_variable(&device, &cut_off(&start, &[1, 2, 3]), "FIRST");
    assert!(failed.result.as_ref().unwrap_err().message.contains("may still take effect"));
    let forest = assert_fails(set_variable(&device, &failed.forest, "SECOND"), Reason::MajorityUnreachable);
    assert_eq!(forest.document().counter, start.document().counter + 1);

    device.has_ssh = true;
    let forest = set_variable(&device, &forest, "THIRD").unwrap();
    assert!(forest.document().env.keys().eq(["FIRST", "THIRD"]));
}

#[test]
fn one_silent_node_of_three_delays_no_change_and_none_needs_ssh() {
    let mut device = Device::new();
    device.has_ssh = false;
    let run = set_variable(&device, &SimulatedForest::of(3).with_power(1, Power::Dead), "TOKEN");
    assert!(run.duration <= Duration::from_secs(1), "{:?} on the paused clock", run.duration);
    run.unwrap();
}

#[test]
fn later_document_that_drops_a_revocation_loses_even_on_a_device_that_knows_no_other() {
    let start = SimulatedForest::of(3);
    let mut fork = start.document().clone();
    fork.counter += 100;
    let forest = Device::new().revoke(&start, &node(3)).unwrap().with_signed(&fork);

    let forest = set_variable(&Device::new(), &forest, "TOKEN").unwrap();

    assert_eq!(forest.document().key_of(&node(3)), None);
    forest.assert_matches_document();
}

#[test]
fn revocation_that_reached_a_minority_is_merged_with_the_changes_of_the_majority() {
    let start = SimulatedForest::of(3);
    let (device, mut forest) = partition(&start, &[2, 3]);
    for _ in 0..3 {
        forest = assert_fails(device.revoke(&forest, &node(3)), Reason::RevocationUnfinished);
    }
    assert_eq!(forest.documents[&node(1)].content().key_of(&node(3)), None);
    let (mut other, forest) = partition(&forest.with_document_of(&start), &[1]);
    let forest = cut_off(&set_variable(&other, &forest, "KEPT").unwrap(), &[]);

    other.unreachable.clear();
    assert_fails(set_variable(&other, &forest, "SECRET"), Reason::DocumentForked);
    let repaired = other.repair(&forest, "").unwrap();

    assert!(repaired.nodes.keys().eq(&nodes(&[1, 2])));
    assert!(repaired.document().env.keys().eq(["KEPT"]));
    repaired.assert_matches_document();
}

#[test]
fn documents_with_the_same_counter_are_resolved_in_favour_of_most_members() {
    let start = SimulatedForest::of(3);
    let mut forest = start.clone();
    for (name, hidden) in [("MAJORITY", &[3][..]), ("MINORITY", &[1, 2])] {
        let mut document = start.document().clone();
        document.counter += 1;
        document.env.insert(name.to_owned(), "canary".into());
        let (device, offered) = partition(&forest.with_signed(&document), hidden);
        // The nodes read the share when they are probed.
        forest = device.repair(&offered, "--dry-run").forest;
    }
    let forest =
        assert_fails(set_variable(&Device::new(), &cut_off(&forest, &[]), "TOKEN"), Reason::DocumentForked);

    let repaired = Device::new().repair(&forest, "").unwrap();

    assert!(repaired.documents.values().all(|stored| stored.content().env.keys().eq(["MAJORITY"])));
}

#[test]
fn forest_of_two_needs_both_members_except_to_start_one() {
    let forest = SimulatedForest::of(2).with_power(2, Power::Stopped);
    let refused = set_variable(&Device::new(), &forest, "TOKEN");
    assert!(refused.stages.is_empty());
    assert_fails(refused, Reason::MajorityUnreachable);

    let repaired = Device::new().repair(&forest, "").unwrap();
    set_variable(&Device::new(), &repaired, "TOKEN").unwrap();
}

#[test]
fn revocation_in_a_forest_of_two_neither_needs_nor_asks_the_compromised_node() {
    let (device, forest) = partition(&SimulatedForest::of(2), &[2]);
    let run = device.revoke(&forest, &node(2));
    assert_eq!(run.duration, Duration::ZERO, "a request to that node would have timed out");
    run.unwrap().assert_matches_document();
}
