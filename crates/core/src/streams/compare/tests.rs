use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::streams::test_inventory::{configured_stream, consumer, forest, set_messages, stream};
use crate::streams::{ConsumerSettings, ServerOperation};

const ELAPSED: Duration = Duration::from_secs(120);

fn regressions(before: Vec<InventoryStream>, after: Vec<InventoryStream>) -> Vec<String> {
    let regressions =
        forest("+", before).regressions_in(&forest("+", after), &DataSafetyPlan::default(), ELAPSED);
    let describe = |found: &DataRegression| {
        format!("{} {}", format_subject(&found.stream, found.consumer.as_deref()), found.detail)
    };
    regressions.iter().map(describe).collect()
}

/// Compares a stream of the messages 1 to 100 with the same stream after [`set_messages`].
fn compare_messages(config: &Value, first_seq: u64, last_seq: u64, epoch: u64) -> Vec<String> {
    let before = configured_stream("S", "+", config.clone());
    let mut after = before.clone();
    set_messages(&mut after, first_seq, last_seq, epoch);
    regressions(vec![before], vec![after])
}

fn compare_consumers(before: InventoryConsumer, after: Option<InventoryConsumer>) -> Vec<String> {
    let with = |consumers| vec![InventoryStream { consumers, ..stream("S", "+") }];
    regressions(with(vec![before]), with(after.into_iter().collect()))
}

fn removing_config() -> impl Strategy<Value = Value> {
    prop::sample::select(vec![
        json!({"max_msgs": 100}),
        json!({"max_bytes": 1000}),
        json!({"max_msgs_per_subject": 1}),
        json!({"max_age": 1}),
        json!({"allow_msg_ttl": true}),
        json!({"allow_rollup_hdrs": true}),
        json!({"retention": "workqueue"}),
        json!({"retention": "interest"}),
    ])
}

proptest! {
    #[test]
    fn traffic_and_limits_are_no_regression(
        config in removing_config(),
        published in 1..500_u64,
        removed in 0..600_u64,
    ) {
        let last_seq = 100 + published;
        prop_assert_eq!(compare_messages(&config, 1 + removed.min(last_seq), last_seq, 0), [""; 0]);
        prop_assert_eq!(compare_messages(&json!({}), 1, last_seq, 0), [""; 0]);
    }

    #[test]
    fn emptied_stream_is_found_however_many_messages_follow(config in removing_config(), published in 0..500_u64) {
        for config in [config, json!({})] {
            prop_assert_eq!(compare_messages(&config, 1, published, 1000).len(), 1);
        }
    }
}

#[test]
fn ended_mqtt_session_is_no_regression_but_the_lost_consumer_of_an_offline_one_is() {
    let sessions = configured_stream("$MQTT_sess", "+", json!({"max_msgs_per_subject": 1}));
    let mut fewer_sessions = sessions.clone();
    set_messages(&mut fewer_sessions, 2, 100, 0);

    let mut connected = consumer("connected", "+", 100);
    connected.progress.as_mut().unwrap().push_bound = true;
    let mut messages = stream("$MQTT_msgs", "+");
    messages.consumers = vec![connected, consumer("offline", "+", 100)];

    let found = regressions(vec![messages, sessions], vec![stream("$MQTT_msgs", "+"), fewer_sessions]);

    assert_eq!(found, ["$MQTT_msgs > offline no longer exists"]);
}

#[test]
fn messages_released_from_the_holding_stream_are_no_regression_but_an_emptied_one_is() {
    let before = configured_stream(crate::streams::HELD, "+", json!({"retention": "workqueue"}));
    for (first_seq, last_seq, expected_count) in [(101, 100, 0), (1, 0, 1)] {
        let mut after = before.clone();
        set_messages(&mut after, first_seq, last_seq, 0);
        assert_eq!(regressions(vec![before.clone()], vec![after]).len(), expected_count);
    }
}

#[test]
fn missing_messages_are_a_regression_unless_they_can_have_expired() {
    assert_eq!(compare_messages(&json!({}), 33, 400, 0), ["S lacks 32 messages"]);
    assert_eq!(compare_messages(&json!({"max_msgs": 100}), 33, 100, 0), ["S lacks 32 messages"]);
    assert_eq!(compare_messages(&json!({"retention": "workqueue"}), 101, 100, 0), ["S lacks 100 messages"]);
    assert_eq!(compare_messages(&json!({"max_age": 1}), 101, 100, 0), [""; 0]);
    assert_eq!(regressions(vec![stream("S", "+")], Vec::new()), ["S no longer exists"]);
    assert_eq!(regressions(vec![stream("S", "+")], vec![stream("S", "-")]), ["S is offline"]);
}

#[test]
fn finished_jobs_are_no_regression_until_the_queue_reads_them_again() {
    let streams = |acknowledged: u64, queued: u64, published: u64| {
        let config = json!({"retention": "workqueue", "sources": [{"name": "ORIGIN"}]});
        let mut queue = configured_stream("JOBS", "+", config);
        set_messages(&mut queue, acknowledged + 1, queued, 0);
        queue.consumers.push(consumer("worker", "+", acknowledged));
        let mut origin = stream("ORIGIN", "+");
        set_messages(&mut origin, 1, published, 0);
        vec![queue, origin]
    };
    assert_eq!(regressions(streams(10, 100, 100), streams(100, 100, 100)), [""; 0]);
    assert_eq!(regressions(streams(10, 60, 100), streams(100, 150, 150)), [""; 0]);
    assert_eq!(
        regressions(streams(100, 100, 100), streams(100, 205, 105)),
        ["JOBS has read at least 100 finished messages from its sources again"]
    );
}

#[test]
fn consumer_that_moved_back_is_a_regression_unless_it_had_only_skipped_filtered_messages() {
    let before = consumer("mail", "+", 12);
    assert_eq!(compare_consumers(before.clone(), Some(consumer("mail", "+", 40))), [""; 0]);
    assert!(compare_consumers(before.clone(), Some(consumer("mail", "+", 0)))[0].contains("0 instead of 12"));
    let mut skipped = before.clone();
    skipped.progress = skipped.progress.map(|progress| ConsumerProgress {
        delivered_seq: 99,
        ack_floor_seq: 99,
        ..progress
    });
    assert_eq!(compare_consumers(skipped, Some(before)), [""; 0]);
}

#[test]
fn missing_consumer_is_a_regression_unless_it_is_transient_or_can_have_expired() {
    let is_reported = |durable, inactive_threshold_ms, is_ordered: bool| {
        let mut before = consumer("mail", "+", 12);
        before.settings = before.settings.map(|settings| ConsumerSettings {
            durable,
            inactive_threshold_ms,
            memory_storage: is_ordered,
            expects_acks: !is_ordered,
            ..settings
        });
        compare_consumers(before, None) == ["S > mail no longer exists"]
    };
    assert!(is_reported(true, None, false));
    assert!(is_reported(false, Some(3_600_000), false));
    assert!(!is_reported(true, Some(100_000), false));
    assert!(!is_reported(false, Some(5000), false));
    assert!(!is_reported(false, Some(300_000), true));
}

#[test]
fn loss_that_the_plan_announced_is_no_regression() {
    let before = forest("+", vec![configured_stream("S", "+", json!({"storage": "memory"}))]);
    let plan = DataSafetyPlan::new(&before, &ServerOperation::Restart { nodes: vec!["n1".to_owned()] });
    assert_eq!(before.regressions_in(&forest("+", Vec::new()), &plan, ELAPSED), []);
}

/// Returns an interest stream with the messages `first_seq` to `last_seq`. Its consumer has finished those up to `finished`.
fn interest_stream(first_seq: u64, last_seq: u64, finished: u64) -> InventoryStream {
    let mut stream = configured_stream("S", "+", json!({"retention": "interest"}));
    set_messages(&mut stream, first_seq, last_seq, 0);

    let mut reader = consumer("reader", "+", finished);
    reader.progress.as_mut().unwrap().undelivered = last_seq - finished.max(first_seq - 1);
    stream.consumers.push(reader);
    stream
}

#[test]
fn interest_stream_may_drop_the_messages_that_no_consumer_needs() {
    let exhausted = interest_stream(10, 100, 10);
    assert_eq!(regressions(vec![exhausted.clone()], vec![interest_stream(11, 100, 10)]), [""; 0]);
    assert_eq!(regressions(vec![exhausted], vec![interest_stream(151, 300, 150)]), [""; 0]);

    let mut filtered = interest_stream(1, 5, 0);
    filtered.consumers[0].filters.push("S.a".to_owned());
    let with_contents = |messages, last_seq| {
        let contents = Some(StreamContents { messages, bytes: 0, first_seq: 1, last_seq });
        vec![InventoryStream { contents, ..filtered.clone() }]
    };
    assert_eq!(regressions(with_contents(6, 6), with_contents(5, 6)), [""; 0]);
    assert_eq!(regressions(with_contents(5, 5), with_contents(5, 90)), [""; 0]);
    assert_eq!(regressions(vec![interest_stream(1, 90, 0)], with_contents(5, 90)), [""; 0]);
}

#[test]
fn interest_stream_must_keep_unread_messages_unless_a_limit_removes_them() {
    let before = interest_stream(1, 100, 0);
    for (last_seq, finished, lost) in [(100, 0, 90), (216, 0, 90), (100, 20, 70)] {
        let after = interest_stream(91, last_seq, finished);
        assert_eq!(regressions(vec![before.clone()], vec![after]), [format!("S lacks {lost} messages")]);
    }

    for (limit, last_seq, is_lost) in
        [("max_age", 100, false), ("max_msgs", 190, false), ("max_msgs", 100, true)]
    {
        let settings = configured_stream("S", "+", json!({"retention": "interest", limit: 100})).settings;
        let limited = |stream| vec![InventoryStream { settings: settings.clone(), ..stream }];
        let found = regressions(limited(before.clone()), limited(interest_stream(91, last_seq, 0)));
        assert_eq!(found.len(), usize::from(is_lost), "{limit} {last_seq}");
    }
}

#[test]
fn restart_of_old_servers_announces_the_loss_of_failed_jobs_but_not_that_of_waiting_ones() {
    let queue = |first_seq| {
        let mut queue = configured_stream("JOBS", "+++", json!({"retention": "workqueue"}));
        let mut worker = consumer("worker", "+++", 10);
        worker.progress.as_mut().unwrap().undelivered = 90;
        queue.consumers.push(worker);
        queue.may_hold_failed_jobs = first_seq <= 10;
        set_messages(&mut queue, first_seq, 100, 0);
        queue
    };
    let count_regressions = |api_level, first_seq_after| {
        let before = StreamInventory { api_level: Some(api_level), ..forest("+++", vec![queue(1)]) };
        let plan = DataSafetyPlan::new(&before, &ServerOperation::Restart { nodes: vec!["n1".to_owned()] });
        assert!(!plan.requires_accept_data_loss);
        before.regressions_in(&forest("+++", vec![queue(first_seq_after)]), &plan, ELAPSED).len()
    };

    assert_eq!(count_regressions(3, 11), 0);
    assert_eq!(count_regressions(3, 12), 1);
    assert_eq!(count_regressions(4, 11), 1);
}
