use super::*;

/// Compares replicas that are written with one character for each message: its content, or a space if it is absent.
fn scan(mut comparison: ReplicaComparison, replicas: &[&str]) -> ReplicaComparison {
    for (seq, index) in (1..).zip(0..replicas[0].len()) {
        let digest =
            |replica: &&str| Some(replica.as_bytes()[index]).filter(|byte| *byte != b' ').map(u64::from);
        comparison.record(seq, &replicas.iter().map(digest).collect::<Vec<_>>());
    }
    comparison
}

fn judge(first_pass: &[&str], second_pass: &[&str]) -> Vec<ReplicaVerification> {
    let mut tally = DivergenceTally::default();
    tally.add(scan(scan(ReplicaComparison::default(), first_pass).confirming(), second_pass));
    let nodes = [("n1", 0), ("n2", 0), ("n3", 0)];
    tally.judge(&nodes[..first_pass.len()], 3)
}

fn damage(replicas: &[ReplicaVerification]) -> Vec<String> {
    replicas.iter().filter_map(ReplicaVerification::describe_damage).collect()
}

fn plan(contents: &[&str], accept_data_loss: bool) -> Result<String, ReplicaRepairRefusal> {
    let replicas = judge(contents, contents);
    let plan = ReplicaRepairPlan::new(&replicas, 3, accept_data_loss)?;
    Ok(plan.discarded.into_iter().collect())
}

#[test]
fn missing_messages_are_attributed_to_the_replica_outside_the_majority() {
    let contents = ["abcdef", "a  def", "abcdef"];
    assert_eq!(damage(&judge(&contents, &contents)), ["n2 lacks 2 messages from sequence 2"]);
    assert_eq!(plan(&contents, false), Ok("n2".to_owned()));
}

#[test]
fn only_replica_with_messages_whose_sequence_numbers_were_reused_is_not_overwritten() {
    let contents = ["abXYZ", "abXYZ", "abcdZ"];
    assert_eq!(
        damage(&judge(&contents, &contents)),
        [
            "n1 lacks 2 messages from sequence 3",
            "n2 lacks 2 messages from sequence 3",
            "n3 differs in 2 messages from sequence 3"
        ]
    );
    assert_eq!(plan(&contents, false), Err(ReplicaRepairRefusal::WouldLoseMessages(2)));
    assert_eq!(plan(&contents, true), Ok("n3".to_owned()));
}

#[test]
fn messages_that_are_removed_during_either_pass_are_no_divergence() {
    let replicas = judge(&["abcdef", "a cd f", "abcd f"], &["a c  f", "a cd f", "a    f"]);
    assert!(replicas.iter().all(|replica| replica.in_majority && !replica.is_damaged()), "{replicas:?}");
}

#[test]
fn repair_is_refused_without_a_complete_majority_that_has_every_message() {
    assert_eq!(plan(&["abc", " bc", "ab "], true), Err(ReplicaRepairRefusal::NoMajority));
    assert_eq!(plan(&["abc", "aXc", "aYc"], true), Err(ReplicaRepairRefusal::NoMajority));
    assert_eq!(plan(&["abc", "a c"], true), Err(ReplicaRepairRefusal::ReplicaDown));
    assert_eq!(plan(&["abc", "a c", "a c"], false), Err(ReplicaRepairRefusal::WouldLoseMessages(1)));
    assert_eq!(plan(&["abc", "a c", "a c"], true), Ok("n1".to_owned()));
}

#[test]
fn long_gap_takes_one_range_but_scattered_damage_fills_a_pass() {
    let mut gap = ReplicaComparison::default();
    let mut scattered = ReplicaComparison::default();
    for seq in 1..=100_000 {
        gap.record(seq, &[Some(1), None]);
        scattered.record(seq, &[Some(1), Some(seq % 2)]);
    }
    assert_eq!((gap.disputed.len(), gap.disputed_sequences()), (1, Some(1..=100_000)));
    assert!(scattered.is_full() && !gap.is_full());
}

#[test]
fn only_divergence_and_incomplete_checks_need_attention() {
    use VerificationOutcome::{Diverged, Failed, Identical, Repaired, Skipped};
    let reason = |outcomes: &[VerificationOutcome]| {
        let stream = |outcome: &VerificationOutcome| StreamVerification {
            name: "ORDERS".to_owned(),
            outcome: *outcome,
            detail: None,
            replicas: Vec::new(),
        };
        let report =
            VerificationReport { listing_error: None, streams: outcomes.iter().map(stream).collect() };
        report.problem().map(|(reason, _)| reason)
    };
    assert_eq!(reason(&[Identical, Repaired, Skipped]), None);
    assert_eq!(reason(&[Identical, Failed]), Some(Reason::VerificationIncomplete));
    assert_eq!(reason(&[Failed, Diverged]), Some(Reason::StreamDiverged));
}
