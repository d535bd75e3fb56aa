use super::*;
use crate::streams::test_inventory::{forest, set_messages, stream};

/// Returns `ORDERS` with the messages up to `last_seq`, as the server that started at the second `epoch` has stored them.
fn orders(replicas: &str, last_seq: u64, epoch: u64) -> InventoryStream {
    let mut stream = stream("ORDERS", replicas);
    set_messages(&mut stream, 1, last_seq, epoch);
    stream.replication.created = Some(Timestamp::UNIX_EPOCH);
    stream.replication.raft_group = Some("first".to_owned());
    stream.replication.leader_server_id = Some(epoch.to_string());
    stream
}

/// Shows `history` each of the `readings`, ten seconds apart, and describes its rollbacks.
fn observe(
    history: &mut StreamHistory,
    evidence: &StreamHistoryEvidence,
    readings: &[&InventoryStream],
) -> Vec<String> {
    let mut now = Instant::now();
    for &reading in readings {
        history.observe(&forest("+++", vec![reading.clone()]), evidence, now);
        now += Duration::from_secs(10);
    }
    history.rollbacks.values().map(StreamRollback::describe).collect()
}

/// Returns the history of an agent that saw 200 messages and has restarted since.
fn history_at_200(replicas: &str) -> StreamHistory {
    let mut history = StreamHistory::default();
    observe(&mut history, &StreamHistoryEvidence::default(), &[&orders(replicas, 200, 0)]);
    serde_json::from_value(serde_json::to_value(history).unwrap()).unwrap()
}

fn message_at(second: Option<i64>) -> StreamHistoryEvidence {
    let time = second.map(|second| Timestamp::from_second(second).unwrap());
    StreamHistoryEvidence { message_times: [("ORDERS".to_owned(), time)].into(), ..Default::default() }
}

#[test]
fn rollback_is_reported_until_it_is_acknowledged_even_if_the_stream_grows_again() {
    let mut history = history_at_200("+");
    let mut evidence = StreamHistoryEvidence::default();
    let old = orders("+", 100, 0);
    let grown = orders("+", 300, 0);
    let reported = observe(&mut history, &evidence, &[&stream("ORDERS", "x"), &old, &old, &old, &grown]);
    assert_eq!(reported, ["its last sequence fell from 200 to 100"]);
    evidence.acknowledgement = 1;
    assert_eq!(observe(&mut history, &evidence, &[&grown; 3]), [""; 0]);
    assert_eq!(observe(&mut history, &evidence, &[&old; 3]), ["its last sequence fell from 300 to 100"]);
}

#[test]
fn rollback_that_new_messages_have_covered_shows_in_the_time_of_the_marked_message() {
    let grown = orders("+", 300, 1000);
    let mut history = history_at_200("+");
    // The first reading of the message fails.
    observe(&mut history, &StreamHistoryEvidence::default(), &[&grown]);
    assert_eq!(history.messages_to_check(&forest("+", vec![grown.clone()])), [("ORDERS", 200)]);
    assert_eq!(observe(&mut history.clone(), &message_at(Some(200)), &[&grown; 3]), [""; 0]);
    let reported = observe(&mut history, &message_at(Some(1200)), &[&grown; 3]);
    assert_eq!(reported, ["sequence 200 now belongs to another message"]);
}

#[test]
fn message_that_the_previous_leader_skipped_may_be_slightly_newer_than_its_mark() {
    for (retention, second, rollbacks) in [("interest", 201, 0), ("interest", 210, 1), ("limits", 201, 1)] {
        let mut moved = orders("+++", 200, 1);
        moved.settings.as_mut().unwrap().retention = serde_json::from_value(retention.into()).unwrap();

        let reported = observe(&mut history_at_200("+++"), &message_at(Some(second)), &[&moved; 3]);
        assert_eq!(reported.len(), rollbacks, "{retention} at {second}");
    }
}

#[test]
fn stream_that_is_briefly_behind_has_gone_back_only_if_it_reused_a_sequence_number() {
    for (replicas, epoch, rollbacks) in [("+++", 0, 0), ("+", 1000, 1)] {
        let grown = orders(replicas, 300, epoch);
        let readings = [&orders(replicas, 150, epoch), &grown, &grown];
        assert_eq!(observe(&mut history_at_200(replicas), &message_at(None), &readings).len(), rollbacks);
    }
}

#[test]
fn recreated_stream_and_abandoned_store_explain_a_step_backwards() {
    let mut recreated = orders("+", 5, 1000);
    recreated.replication.created = Timestamp::from_second(201).ok();
    recreated.replication.raft_group = Some("second".to_owned());
    let emptied = StreamHistoryEvidence {
        store_generations: [("n1".to_owned(), "new".to_owned())].into(),
        ..Default::default()
    };
    let none = StreamHistoryEvidence::default();
    for (stream, evidence) in
        [(recreated, &none), (orders(".+", 5, 1000), &none), (orders("+", 5, 1000), &emptied)]
    {
        assert_eq!(observe(&mut history_at_200("+"), evidence, &[&stream; 3]), [""; 0]);
    }
    let replicated = orders("+++", 5, 1000);
    assert_eq!(observe(&mut history_at_200("+++"), &emptied, &[&replicated; 3]).len(), 1);
}

#[test]
fn acknowledgement_does_not_cover_a_stream_that_was_offline() {
    let evidence = StreamHistoryEvidence { acknowledgement: 1, ..Default::default() };
    let old = orders("+", 100, 0);
    let readings = [&stream("ORDERS", "x"), &old, &old, &old];
    assert_eq!(observe(&mut history_at_200("+"), &evidence, &readings).len(), 1);
}

#[test]
fn repeated_creation_does_not_explain_a_step_backwards_but_being_a_mirror_does() {
    let count =
        |stream: &InventoryStream| observe(&mut history_at_200("+"), &message_at(None), &[stream; 3]).len();
    let mut old = orders("+", 100, 1);
    old.replication.created = Timestamp::from_second(201).ok();
    assert_eq!(count(&old), 1);
    old.settings.as_mut().unwrap().mirror = Some("ORIGIN".to_owned());
    assert_eq!(count(&old), 0);
}

#[test]
fn accepted_loss_covers_only_the_named_stream_and_only_once() {
    let evidence = StreamHistoryEvidence::default();
    let old = orders("+", 100, 0);
    // The acceptance arrives before the loss is seen, while it is suspected, or after it is confirmed.
    for readings in [0, 1, 3] {
        let mut history = history_at_200("+");
        observe(&mut history, &evidence, &vec![&old; readings]);
        let mut other = history.clone();
        other.forget_accepted_losses(1, |name| u64::from(name == "OTHER"));
        assert_eq!(observe(&mut other, &evidence, &[&old; 3]).len(), 1);

        history.forget_accepted_losses(1, |name| u64::from(name == "ORDERS"));
        assert_eq!(observe(&mut history, &evidence, &[&old; 3]), [""; 0]);
        history.forget_accepted_losses(2, |name| u64::from(name == "ORDERS"));
        assert_eq!(observe(&mut history, &evidence, &[&orders("+", 50, 0); 3]).len(), 1);
    }
}
