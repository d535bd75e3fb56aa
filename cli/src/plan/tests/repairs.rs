//! Repairs of forests that have lost nodes.

use forest_basics::reason::Reason;
use forest_core::health::{HealthReport, JetStreamUsageReport};
use forest_core::signed_document::{MemberState, OperationRecord};
use jiff::Timestamp;

use super::model::{ModelForest, Power, node, plan_edit};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::{Operation, Plan, Target, journal};

/// Returns a forest of `size` nodes, in which those with the numbers `lost` have no machines.
fn forest_without(size: usize, lost: &[usize]) -> ModelForest {
    let mut forest = ModelForest::of(size);
    forest.nodes.retain(|id, _| lost.iter().all(|number| node(*number) != *id));
    forest
}

/// Inspects `forest` as one whose servers could be rescued.
fn inspect(forest: &ModelForest) -> ObservedForest {
    let mut observed = forest.inspect();
    for report in observed.nodes.values_mut().filter_map(|node| node.report.as_mut()) {
        report.jetstream = Some(JetStreamUsageReport::default());
        report.engine.version = Some("2.15.1".to_owned());
    }
    observed
}

fn repair(observed: &ObservedForest, lost: &[usize]) -> Result<Plan, CliError> {
    plan_edit(observed, &|target: &mut Target, observed: &ObservedForest| {
        lost.iter().try_for_each(|number| target.give_up(&[node(*number)], observed))?;
        target.resume_all(observed).map(drop)
    })
}

/// Returns the stages of a repair, without those that every repair has.
fn stages(observed: &ObservedForest, lost: &[usize]) -> Result<String, Reason> {
    let mut operations = repair(observed, lost).map_err(|error| error.reason)?.operations;
    operations.retain(|operation| !matches!(operation, Operation::CleanUp(_) | Operation::AwaitRecovery));
    Ok(operations.iter().map(Operation::stage).collect::<String>().replace("grove-node-", ""))
}

/// Returns a forest whose rescue was killed just after it was signed.
pub(crate) fn killed_rescue() -> ModelForest {
    let forest = ModelForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead);
    let plan = repair(&inspect(&forest), &[2, 3]).unwrap();
    interrupt(forest, plan, "node repair", true)
}

/// Returns `forest` after `command` was killed just after it had signed `plan`.
pub(crate) fn interrupt(
    forest: ModelForest,
    plan: Plan,
    command: &str,
    accepts_data_loss: bool,
) -> ModelForest {
    let Plan { mut document, operations, .. } = plan;
    let record = OperationRecord {
        command: command.to_owned(),
        summary: String::new(),
        user: "ana@laptop".to_owned(),
        operator: document.operators[0].to_string(),
        instance: document.instance.clone(),
        started_at: Timestamp::UNIX_EPOCH,
        updated_at: Timestamp::UNIX_EPOCH,
        accepts_data_loss,
        suspends_nimsforest: false,
        rolling_nodes: Vec::new(),
        restore: None,
        stage: String::new(),
        remaining: Vec::new(),
        error: None,
        outcome: None,
    };
    journal::begin(&mut document, record, &operations);
    ModelForest { document, ..forest }
}

#[test]
fn repair_creates_empty_nodes_only_with_a_quorum_or_if_no_store_is_left() {
    for (forest, expected) in [
        (forest_without(3, &[3]), Ok("starting 3")),
        (forest_without(3, &[3]).with_power(2, Power::Stopped), Ok("starting 2, 3")),
        (forest_without(3, &[3]).with_power(2, Power::Dead), Err(Reason::QuorumLost)),
        (forest_without(3, &[2, 3]), Err(Reason::QuorumLost)),
        (forest_without(3, &[2, 3]).with_power(1, Power::Stopped), Ok("starting 1")),
        (forest_without(3, &[2, 3]).with_power(1, Power::Dead), Err(Reason::QuorumLost)),
        (forest_without(3, &[1, 2, 3]), Ok("starting 1, 2, 3")),
    ] {
        assert_eq!(stages(&inspect(&forest), &[]), expected.map(str::to_owned));
    }
}

#[test]
fn one_of_two_nodes_has_a_quorum_only_with_the_witness() {
    for (host, has_quorum) in [(1, true), (2, false)] {
        let mut observed = inspect(&forest_without(2, &[2]));
        observed.nodes.iter_mut().for_each(|(id, state)| state.hosts_witness = *id == node(host));
        assert_eq!(observed.lost_quorum().is_none(), has_quorum);
    }
}

#[test]
fn voter_that_is_being_removed_counts_against_a_quorum_without_a_leader() {
    let mut observed = inspect(&forest_without(2, &[2]));
    for (id, state) in &mut observed.nodes {
        state.hosts_witness = *id == node(1);
        state.report.iter_mut().for_each(|report| report.leader = None);
    }
    assert_eq!(stages(&observed, &[2]), Err(Reason::NotSupported));
    observed.outgoing_voters.insert(node(3));
    assert_eq!(stages(&observed, &[2]).unwrap(), "restoring the quorum without 2");
}

#[test]
fn new_node_that_cannot_join_gives_no_quorum_and_must_be_off_for_a_rescue() {
    let with_joiner = |power| {
        let mut observed = inspect(&forest_without(3, &[2]).with_power(3, power));
        observed.document.membership.set_state(&node(3), MemberState::Joining);
        observed.nodes.values_mut().flat_map(|node| &mut node.report).for_each(|report| report.leader = None);
        observed
    };
    for lost in [&[][..], &[2], &[2, 3]] {
        let refusal = repair(&with_joiner(Power::Running), lost).unwrap_err().to_string();
        assert!(
            refusal.contains("power grove-node-3 off") && refusal.contains("--lost grove-node-3"),
            "{refusal}"
        );
    }
    assert_eq!(stages(&with_joiner(Power::Stopped), &[2, 3]).unwrap(), "restoring the quorum without 2, 3");
}

#[test]
fn rescue_must_be_needed_and_name_exactly_the_nodes_that_do_not_answer() {
    let observed = inspect(&forest_without(5, &[3, 4, 5]));
    assert_eq!(stages(&observed, &[3, 4, 5]).unwrap(), "restoring the quorum without 3, 4, 5");
    assert_eq!(stages(&observed, &[3, 4]), Err(Reason::AgentUnreachable));
    assert_eq!(stages(&observed, &[2, 3, 4, 5]), Err(Reason::NodeAlive));
    assert_eq!(stages(&inspect(&forest_without(3, &[3])), &[3]), Err(Reason::NotSupported));
}

#[test]
fn restore_is_named_where_a_rescue_cannot_work() {
    let obstacles: [fn(&mut HealthReport); 3] = [
        |report| report.engine.kind = "nimsforest".to_owned(),
        |report| report.engine.version = Some("2.12.8".to_owned()),
        |report| report.jetstream.as_mut().unwrap().started_alone = true,
    ];
    for add_obstacle in obstacles {
        let mut observed = inspect(&forest_without(3, &[2, 3]));
        observed.document.spec.engine.kind = None;
        observed.nodes.values_mut().filter_map(|node| node.report.as_mut()).for_each(add_obstacle);
        let remedy = observed.lost_quorum().unwrap().remedy("grove").next;
        assert!(remedy.contains("backup restore grove") && !remedy.contains("--lost"), "{remedy}");
        assert_eq!(stages(&observed, &[2, 3]), Err(Reason::QuorumLost));
    }
}

#[test]
fn resumed_rescue_starts_no_lost_node_and_stops_if_one_answers() {
    let resume = |power| stages(&inspect(&killed_rescue().with_power(3, power)), &[]);
    assert_eq!(resume(Power::Stopped).unwrap(), "restoring the quorum without 2, 3");
    assert_eq!(resume(Power::Running), Err(Reason::NodeAlive));
}

#[test]
fn resumed_rescue_does_not_claim_that_nothing_is_lost() {
    let mut summary = repair(&inspect(&killed_rescue()), &[]).unwrap().summary;
    summary.streams.get_or_insert_default();

    let text = summary.render("grove", false).to_string();

    assert!(text.contains("may already have emptied"), "{text}");
    assert!(!text.contains("no stream or consumer loses data"), "{text}");
}

#[test]
fn record_from_before_a_recovery_is_not_resumed() {
    let mut forest = killed_rescue();
    forest.document.instance = "recovered".to_owned();
    assert_eq!(stages(&inspect(&forest), &[]), Err(Reason::DocumentForeign));
    let cancelled = plan_edit(&forest.observe(), &Target::cancel_all).unwrap();
    assert_eq!(cancelled.document.unfinished_operations().count(), 0);
}

#[test]
fn grow_adds_no_node_to_the_survivor_of_a_lost_quorum() {
    let mut observed = forest_without(3, &[2, 3]).observe();
    observed
        .nodes
        .values_mut()
        .filter_map(|node| node.report.as_mut())
        .for_each(|report| report.leader = None);
    let grow = |target: &mut Target, _: &ObservedForest| target.add_members(1);
    assert_eq!(plan_edit(&observed, &grow).unwrap_err().reason, Reason::QuorumLost);
}

#[test]
fn grow_refuses_to_pass_the_limit_of_nodes() {
    let grow = |target: &mut Target, _: &ObservedForest| target.add_members(98);
    let error = plan_edit(&ModelForest::of(3).observe(), &grow).unwrap_err();
    assert_eq!(error.message, "101 nodes exceed the limit of 100 for one forest");
}
