use serde_json::{Value, json};

use super::*;
use crate::streams::AssignedStreams;

/// Returns the report of a queue that holds `messages` of the jobs from `first_seq` to `last_seq`. Its only consumer has
/// nothing to do.
fn queue(messages: u64, first_seq: u64, last_seq: u64) -> Value {
    json!({
        "name": "JOBS",
        "config": {"retention": "workqueue", "subjects": ["jobs.>"]},
        "state": {"messages": messages, "first_seq": first_seq, "last_seq": last_seq},
        "consumer_detail": [{"name": "worker", "config": {"max_deliver": 3}}],
    })
}

fn with_worker(mut queue: Value, ack_floor: u64, ack_pending: u64, undelivered: u64) -> Value {
    let worker = &mut queue["consumer_detail"][0];
    worker["ack_floor"]["stream_seq"] = ack_floor.into();
    worker["num_ack_pending"] = ack_pending.into();
    worker["num_pending"] = undelivered.into();
    queue
}

fn responses(queue: &Value) -> StreamServerResponses {
    let jsz = json!({"account_details": [{"name": "$G", "stream_detail": [queue]}]});
    let servers = [("n1".to_owned(), serde_json::from_value(jsz).unwrap())].into();
    StreamServerResponses { servers, ..StreamServerResponses::default() }
}

/// Builds the queue's entry as an agent does, which reads the servers again only if it has to.
fn read(earlier: &Value, later: &Value) -> InventoryStream {
    read_with_selections(earlier, later, &[])
}

/// `stored` has the number and the first sequence of the messages of each selection that can be read.
fn read_with_selections(earlier: &Value, later: &Value, stored: &[(u64, u64)]) -> InventoryStream {
    let earlier = responses(earlier);
    let mut selections = earlier.selections_to_read();
    for (selection, &(messages, first_seq)) in selections.iter_mut().zip(stored) {
        let last_seq = later["state"]["last_seq"].as_u64().unwrap();
        selection.state = Some(StreamState { messages, first_seq, last_seq, ..StreamState::default() });
    }
    let later = earlier.may_show_failed_jobs().then(|| responses(later));
    let mut inventory = StreamInventory::build(&earlier, &AssignedStreams::Listed(BTreeMap::new()));
    inventory.count_failed_jobs(&earlier, later.as_ref(), &selections);
    inventory.streams.remove(0)
}

#[test]
fn idle_queue_has_an_exact_count_without_its_running_and_waiting_jobs() {
    let idle = with_worker(queue(57, 1, 100), 0, 2, 5);
    assert_eq!(read(&idle, &idle).failed_jobs, Some(50));
}

#[test]
fn finished_jobs_whose_deletion_is_under_way_do_not_count() {
    let earlier = with_worker(queue(20, 81, 100), 100, 0, 0);
    let later = queue(30, 101, 130);
    assert_eq!(read(&earlier, &later).failed_jobs, Some(0));
}

#[test]
fn delayed_job_at_the_start_of_a_busy_queue_does_not_count() {
    let earlier = with_worker(queue(21, 7, 100), 6, 1, 0);
    let later = queue(11, 7, 130);
    assert_eq!(read(&earlier, &later).failed_jobs, Some(0));
}

#[test]
fn single_failed_job_in_a_busy_queue_counts() {
    let earlier = with_worker(queue(11, 7, 100), 90, 10, 0);
    let later = queue(11, 7, 600);
    assert_eq!(read(&earlier, &later).failed_jobs, Some(1));
}

#[test]
fn failed_jobs_of_filtered_consumers_are_counted_without_the_messages_that_none_selects() {
    let consumer = |name: &str, max_deliver: i64, waiting: u64| {
        json!({
            "name": name, "num_pending": waiting,
            "config": {"max_deliver": max_deliver, "filter_subject": format!("jobs.{name}")},
        })
    };
    let mut report = queue(20, 1, 20);
    report["consumer_detail"] =
        json!([consumer("fax", -1, 4), consumer("sms", 3, 2), consumer("smtp", 3, 0)]);

    let failing = read_with_selections(&report, &report, &[(3, 9), (2, 5)]);
    assert_eq!(failing.failed_jobs, Some(3));
    assert_eq!(failing.oldest_failed_job, Some(OldestFailedJob { consumer: "smtp".to_owned(), seq: 5 }));

    assert_eq!(read_with_selections(&report, &report, &[(2, 9), (0, u64::MAX)]).failed_jobs, Some(0));
    assert_eq!(read_with_selections(&report, &report, &[(3, 9)]).failed_jobs, None);
}

#[test]
fn count_is_unknown_if_a_message_can_stay_for_another_reason() {
    let other_consumer = json!({"name": "other", "config": {"max_deliver": -1, "filter_subject": "jobs.b"}});
    let changes = [
        ("/consumer_detail/0/config", json!({"max_deliver": 3, "filter_subject": "jobs.a"})),
        ("/consumer_detail", json!([{"name": "worker", "config": {"max_deliver": 3}}, other_consumer])),
        ("/config", json!({"retention": "workqueue", "allow_msg_schedules": true})),
    ];
    for (path, value) in changes {
        let mut report = queue(5, 1, 5);
        *report.pointer_mut(path).unwrap() = value;

        let stream = read(&report, &report);

        assert_eq!(stream.failed_jobs, None, "{report}");
        assert!(stream.may_hold_failed_jobs, "{report}");
    }
}

#[test]
fn nothing_is_known_without_a_work_queue_a_limit_or_a_leader() {
    let changes = [
        ("/config/retention", json!("limits")),
        ("/consumer_detail/0/config/max_deliver", json!(-1)),
        ("/consumer_detail/0", json!({"name": "worker", "config": {"max_deliver": 3}, "cluster": {}})),
    ];
    for (path, value) in changes {
        let mut report = queue(5, 1, 5);
        *report.pointer_mut(path).unwrap() = value;

        let stream = read(&report, &report);

        assert_eq!(stream.failed_jobs, None, "{report}");
        assert!(!stream.may_hold_failed_jobs, "{report}");
    }
}
