use forest_core::nats::monitor::Jsz;
use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::{AssignedStreams, StreamContents, StreamServerResponses};
use serde_json::{Value, from_value, json};

use super::*;
use crate::snapshot::record::SourceProgress;

/// Returns a stream of 400 bytes with `settings`.
fn record(name: &str, settings: &Value) -> StreamBackupRecord {
    let mut config =
        json!({"name": name, "subjects": [format!("{name}.>")], "storage": "file", "num_replicas": 1});
    config.as_object_mut().unwrap().extend(settings.as_object().cloned().unwrap_or_default());
    StreamBackupRecord {
        name: name.to_owned(),
        fingerprint: "f1".to_owned(),
        server_version: "2.15.1".to_owned(),
        config: from_value(config).unwrap(),
        contents: StreamContents { messages: 4, bytes: 400, first_seq: 1, last_seq: 4 },
        ..Default::default()
    }
}

fn plain(name: &str) -> StreamBackupRecord {
    record(name, &Value::Null)
}

/// Returns a forest of one node that has the streams `live` in stores of 1,000 bytes.
fn forest(live: &[StreamBackupRecord]) -> RestoreDestination {
    let details = live.iter().map(|stream| {
        json!({"name": stream.name, "config": stream.config, "state": stream.contents, "cluster": {"leader": "n1"}})
    });
    let jsz: Jsz = from_value(json!({
        "config": {"max_storage": 1000, "max_memory": 1000},
        "account_details": [{"name": "$G", "stream_detail": details.collect::<Vec<_>>()}],
    }))
    .unwrap();
    let tags = vec!["node:n1".to_owned(), "ssd".to_owned()];
    let jsz = Jsz { tags: tags.clone(), ..jsz };
    let responses = StreamServerResponses { servers: [("n1".to_owned(), jsz)].into(), ..Default::default() };
    let assigned =
        AssignedStreams::Listed(live.iter().map(|stream| (stream.name.clone(), Vec::new())).collect());
    RestoreDestination {
        accounts: [("default".to_owned(), AccountLimits::default())].into(),
        is_resumed: false,
        limits: JetStreamServerLimits::default(),
        target: RestoreTarget {
            cluster_name: "grove".to_owned(),
            server_tags: vec![tags],
            restarts_sourcing: true,
            max_payload_bytes: 100,
        },
        version: NatsVersion::new(2, 15, 0),
        inventory: StreamInventory::build(&responses, &assigned),
        existing: live.iter().map(|stream| (stream.name.clone(), stream.config.clone())).collect(),
        now: Timestamp::UNIX_EPOCH,
    }
}

#[track_caller]
fn assert_blocked(
    records: &[StreamBackupRecord],
    destination: &RestoreDestination,
    overwrite: bool,
    text: &str,
) {
    let blockers = plan_backup_restore(records, destination, overwrite).0.blockers;
    assert!(matches!(&blockers[..], [blocker] if blocker.contains(text)), "{blockers:?}");
}

#[test]
fn existing_stream_blocks_the_restore_even_if_it_is_unavailable_or_from_another_backup() {
    let mut destination = forest(&[plain("A")]);
    for config in [json!(plain("A").config), json!({}), json!({"metadata": {"forest.restored_from": "f0"}})] {
        destination.existing.insert("A".to_owned(), from_value(config).unwrap());
        assert_blocked(&[plain("A")], &destination, false, "--overwrite");
    }
}

#[test]
fn repeated_restore_keeps_finished_streams_and_deletes_the_unfinished_one() {
    let finished = record("A", &json!({"metadata": {"forest.restored_from": "f1"}}));
    let unfinished =
        record("B", &json!({"metadata": {"forest.restored_from": "f1", "forest.restoring": "7"}}));

    let (plan, steps) =
        plan_backup_restore(&[plain("A"), plain("B")], &forest(&[finished, unfinished]), false);

    assert_eq!(plan.blockers, [""; 0]);
    assert_eq!(plan.streams[0].action, StreamRestoreAction::Keep);
    assert_eq!(steps[0].delete_first, [""; 0]);
    assert_eq!(steps[1].delete_first, ["B"]);
}

#[test]
fn origin_is_replaced_only_together_with_its_readers_which_are_deleted_first() {
    let mut reader = record("A", &json!({"sources": [{"name": "B"}]}));
    reader.sources.insert(0, SourceProgress { recorded_seq: Some(3), ..Default::default() });
    let both = [reader, plain("B")];
    assert_blocked(&[plain("B")], &forest(&both), true, "is an origin of A");

    let (plan, steps) = plan_backup_restore(&both, &forest(&both), true);

    assert_eq!(plan.blockers, [""; 0]);
    assert_eq!(steps[0].delete_first, ["A", "B"]);
    assert_eq!(steps[1].delete_first, [""; 0]);
    assert_eq!(steps[1].restored.config.sources[0].opt_start_seq, Some(4));
}

#[test]
fn origin_of_a_stream_in_another_account_is_not_replaced_alone() {
    let reader = record("A", &json!({"mirror": {"name": "B", "external": {"api": "hub"}}}));
    let mut destination = forest(&[reader, plain("B")]);
    destination.inventory.streams[0].name = "Audit/A".to_owned();
    assert_blocked(&[plain("B")], &destination, true, "is an origin of Audit/A");
}

#[test]
fn limits_of_the_account_count_the_kept_streams_but_not_the_replaced_ones() {
    let with_limits = |limits: Value| RestoreDestination {
        accounts: [("default".to_owned(), from_value(limits).unwrap())].into(),
        ..forest(&[plain("A"), plain("B")])
    };
    for (limits, key) in [
        (json!({"max_storage": 799}), "max_file"),
        (json!({"max_storage": 800}), "during the restore exceed max_file"),
        (json!({"max_streams": 1}), "max_streams"),
        (json!({"max_bytes_required": true}), "max_bytes_required"),
    ] {
        assert_blocked(&[plain("A")], &with_limits(limits), true, key);
    }
    let sufficient = with_limits(json!({"max_storage": 8000, "max_streams": 2, "max_consumers": -1}));
    assert_eq!(plan_backup_restore(&[plain("A")], &sufficient, true).0.blockers, [""; 0]);
}

#[test]
fn consumer_above_a_server_limit_blocks_the_restore() {
    let mut stream = plain("A");
    let config = from_value(json!({"max_ack_pending": 1000, "max_batch": 10})).unwrap();
    stream.consumers.push(ConsumerBackupRecord { name: "worker".to_owned(), config, ..Default::default() });
    let mut destination = forest(&[]);
    destination.limits.max_ack_pending = 999;
    destination.limits.max_request_batch = 10;
    assert_blocked(&[stream], &destination, false, "worker with max_ack_pending 1000");
}

#[test]
fn only_the_consumer_of_a_restored_source_is_advanced_past_the_sourced_messages() {
    let mut reader = record("A", &json!({"sources": [{"name": "B", "filter_subject": "B.new"}]}));
    reader.sources.insert(0, SourceProgress { recorded_seq: Some(3), ..Default::default() });
    let mut queue = record("B", &json!({"retention": "workqueue"}));
    for (stream, filter) in [("A", "B.new"), ("A", "B.old"), ("C", "B.new")] {
        let config =
            from_value(json!({"filter_subject": filter, "metadata": {"_nats.src.stream": stream}})).unwrap();
        queue.consumers.push(ConsumerBackupRecord { config, last_delivered_seq: 4, ..Default::default() });
    }

    let (_, steps) = plan_backup_restore(&[reader.clone(), queue.clone()], &forest(&[]), false);

    let floors = steps[0].restored.consumers.iter().map(|consumer| consumer.state.ack_floor.stream_seq);
    assert_eq!(floors.collect::<Vec<_>>(), [3, 0, 0]);

    // The reader's position is from before the queue was recreated.
    queue.consumers[0].last_delivered_seq = 2;
    let (_, steps) = plan_backup_restore(&[reader, queue], &forest(&[]), false);
    assert_eq!(steps[0].restored.consumers[0].state.ack_floor.stream_seq, 0);
}

#[test]
fn overlapping_subjects_block_the_restore_even_with_overwrite() {
    let other = record("B", &json!({"subjects": ["*.new"]}));
    assert_blocked(&[plain("A")], &forest(&[other]), true, "overlap with those of B");
}

#[test]
fn space_check_counts_earlier_streams_and_reservations() {
    assert_blocked(&[plain("A"), plain("B")], &forest(&[plain("C")]), false, "stream B needs");
    assert_blocked(&[record("A", &json!({"max_bytes": 1001}))], &forest(&[]), false, "stream A needs");
}

#[test]
fn backup_of_a_newer_minor_version_is_refused() {
    let older = RestoreDestination { version: NatsVersion::new(2, 12, 8), ..forest(&[]) };
    assert_blocked(&[plain("A")], &older, false, "upgrade to 2.15");
}

#[test]
fn message_above_max_payload_blocks_only_a_memory_stream() {
    let records = [plain("A"), record("B", &json!({"storage": "memory"}))]
        .map(|record| StreamBackupRecord { largest_message_bytes: 101, ..record });
    assert_blocked(&records, &forest(&[]), false, "stream B has a message of 101 bytes");
}

#[test]
fn smaller_forest_lowers_and_remembers_the_replicas_of_streams_and_consumers() {
    let mut stream = record("A", &json!({"num_replicas": 3}));
    let consumer = |count: u8| ConsumerBackupRecord {
        config: from_value(json!({"num_replicas": count})).unwrap(),
        ..Default::default()
    };
    stream.consumers = vec![consumer(2), consumer(0)];

    let (_, steps) = plan_backup_restore(&[stream], &forest(&[]), false);

    let restored = &steps[0].restored;
    assert_eq!(restored.config.replica_setting(), ReplicaSetting::new(1, 3));
    assert_eq!(restored.consumers[0].config.replica_setting(), ReplicaSetting::new(1, 2));
    assert_eq!(restored.consumers[1], consumer(0));
}

#[test]
fn placement_is_kept_only_if_a_node_has_its_tags() {
    let placed = |name, tag| record(name, &json!({"placement": {"tags": [tag]}}));
    let (_, steps) =
        plan_backup_restore(&[placed("A", "ssd"), placed("B", "node:gone")], &forest(&[]), false);
    assert!(steps[0].restored.config.placement.is_some());
    assert!(steps[1].restored.config.placement.is_none());
}

#[test]
fn restored_stream_that_has_lost_its_last_messages_does_not_count_as_finished() {
    let mut truncated = record("A", &json!({"metadata": {"forest.restored_from": "f1"}}));
    truncated.contents.last_seq = 3;
    assert_blocked(&[plain("A")], &forest(&[truncated]), false, "already exists");
}

#[test]
fn work_queue_redelivers_no_more_failed_jobs_than_it_holds() {
    let mut queue = record("JOBS", &json!({"retention": "workqueue"}));
    queue.contents.messages = 3;
    let consumer = ConsumerBackupRecord {
        name: "w".to_owned(),
        repeated: 3191,
        unacknowledged: 1,
        ..Default::default()
    };

    assert_eq!(
        describe_redeliveries(&queue, &consumer).unwrap(),
        "consumer w redelivers up to 2 failed jobs in addition to 1 unacknowledged message"
    );
}
