use serde_json::json;

use super::*;
use crate::streams::test_inventory::{configured_stream, consumer, forest, set_messages};
use crate::streams::{DataEffectKind, PlannedDataEffect};

/// Returns the stream `ORDERS`, whose running replicas hold the messages 1 to 100.
fn orders(replicas: &str) -> InventoryStream {
    holding(configured_stream("ORDERS", replicas, json!({"storage": "file"})), 1, 100)
}

fn holding(mut stream: InventoryStream, first_seq: u64, last_seq: u64) -> InventoryStream {
    set_messages(&mut stream, first_seq, last_seq, 0);
    for replica in stream.replication.replicas.iter_mut().filter(|replica| replica.is_running()) {
        replica.contents = stream.contents;
    }
    stream
}

/// Changes only the replica of `n3`, the node under test.
fn with_own(mut stream: InventoryStream, first_seq: u64, last_seq: u64) -> InventoryStream {
    stream.replication.replicas[2].contents = holding(stream.clone(), first_seq, last_seq).contents;
    stream
}

fn baseline(stream: InventoryStream) -> GateBaseline {
    GateBaseline::new("n3", &forest("+++", vec![stream]), Timestamp::UNIX_EPOCH)
}

/// Reads `after` once a second for a minute. Returns whether the gate passed and at which second, if it decided.
fn outcome(baseline: &GateBaseline, after: impl Fn(u64) -> Vec<InventoryStream>) -> Option<(bool, u64)> {
    let start = Instant::now();
    let mut check = GateCheck::new("n3", baseline, start);
    (0..60).find_map(|second| {
        match check.observe(&forest("+++", after(second)), start + Duration::from_secs(second)) {
            GateVerdict::Passed => Some((true, second)),
            GateVerdict::Failed(_) => Some((false, second)),
            GateVerdict::Waiting(_) => None,
        }
    })
}

fn change(before: InventoryStream, after: &InventoryStream) -> Option<(bool, u64)> {
    outcome(&baseline(before), |_| vec![after.clone()])
}

const PASSES_AT_ONCE: Option<(bool, u64)> = Some((true, 0));
const FAILS_AS_LOST: Option<(bool, u64)> = Some((false, LOSS_CONFIRMATION.as_secs()));
const FAILS_TO_RECOVER: Option<(bool, u64)> = Some((false, RECOVERY_TIME.as_secs()));

#[test]
fn clients_may_publish_purge_delete_and_recreate() {
    for replicas in ["+++", "..+"] {
        let mut recreated = holding(orders(replicas), 1, 2);
        recreated.replication.created = Some(Timestamp::MAX);
        for after in [holding(orders(replicas), 50, 900), holding(orders(replicas), 101, 100), recreated] {
            assert_eq!(change(orders(replicas), &after), PASSES_AT_ONCE);
        }
        assert_eq!(outcome(&baseline(orders(replicas)), |_| Vec::new()), PASSES_AT_ONCE);
    }
}

#[test]
fn replica_that_lacks_messages_fails_unless_it_did_before_or_the_loss_was_announced() {
    let emptied = with_own(orders("+++"), 101, 100);
    assert_eq!(change(orders("+++"), &emptied), FAILS_AS_LOST);
    assert_eq!(change(orders("+++"), &orders("++!")), FAILS_AS_LOST);
    assert_eq!(change(orders("++!"), &orders("++!")), PASSES_AT_ONCE);
    assert_eq!(change(orders("+++"), &orders("+!+")), PASSES_AT_ONCE);

    let mut accepted = baseline(orders("+++"));
    let stream = "ORDERS".to_owned();
    accepted.announced.effects.push(PlannedDataEffect {
        kind: DataEffectKind::Lost,
        stream,
        consumer: None,
        detail: String::new(),
    });
    assert_eq!(outcome(&accepted, |_| vec![emptied.clone()]), PASSES_AT_ONCE);
}

#[test]
fn stopped_replica_fails_unless_it_was_stopped_before_or_has_moved() {
    assert_eq!(change(orders("+++"), &orders("++-")), FAILS_TO_RECOVER);
    assert_eq!(change(orders("..+"), &orders("..-")), FAILS_TO_RECOVER);
    assert_eq!(change(orders("++-"), &orders("++-")), PASSES_AT_ONCE);
    assert_eq!(change(orders("..+"), &orders("+..")), PASSES_AT_ONCE);
    let with_mail =
        |replicas| InventoryStream { consumers: vec![consumer("mail", replicas, 5)], ..orders("+++") };
    assert_eq!(change(with_mail("+++"), &with_mail("++-")), FAILS_TO_RECOVER);
}

#[test]
fn slow_catch_up_is_awaited_but_a_replica_that_stays_below_its_old_sequence_fails() {
    let refilling = |second| vec![with_own(orders("+++"), 1, second)];
    assert_eq!(outcome(&baseline(orders("+++")), refilling), None);
    assert_eq!(change(orders("+++"), &with_own(orders("+++"), 5, 4)), FAILS_TO_RECOVER);
    let in_memory = holding(configured_stream("ORDERS", "+++", json!({"storage": "memory"})), 1, 100);
    assert_eq!(change(in_memory.clone(), &with_own(in_memory, 1, 0)), None);
}

#[test]
fn single_replica_fails_if_it_or_its_consumer_goes_back_or_first_seq_empties_it() {
    assert_eq!(change(orders("..+"), &holding(orders("..+"), 1, 90)), FAILS_AS_LOST);
    let raised = configured_stream("ORDERS", "..+", json!({"first_seq": 5}));
    assert_eq!(change(orders("..+"), &holding(raised, 101, 100)), FAILS_AS_LOST);
    let read_to = |seq| InventoryStream { consumers: vec![consumer("mail", "..+", seq)], ..orders("..+") };
    assert_eq!(change(read_to(50), &read_to(0)), FAILS_AS_LOST);
}

#[test]
fn work_queue_may_drop_finished_jobs_but_not_waiting_ones() {
    let mut queue = holding(configured_stream("ORDERS", "+++", json!({"retention": "workqueue"})), 1, 100);
    queue.consumers.push(consumer("worker", "+++", 100));
    let mut emptied = with_own(queue.clone(), 101, 100);
    assert_eq!(change(queue.clone(), &emptied), PASSES_AT_ONCE);
    emptied.consumers[0].progress.as_mut().unwrap().undelivered = 7;
    assert_eq!(change(queue, &emptied), FAILS_AS_LOST);
}
