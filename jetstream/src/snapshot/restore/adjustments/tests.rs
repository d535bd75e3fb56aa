use serde_json::{Value, from_value};

use super::*;
use crate::snapshot::record::SourcedMessage;

fn target() -> RestoreTarget {
    RestoreTarget {
        cluster_name: "grove".to_owned(),
        server_tags: vec![vec!["node:n1".to_owned()]],
        restarts_sourcing: true,
        max_payload_bytes: 1 << 20,
    }
}

fn plan(configs: &[(&str, Value)]) -> Vec<StreamRestorePlan> {
    let facts = |config: &Value| StreamBackupRecord {
        config: from_value(config.clone()).unwrap(),
        ..Default::default()
    };
    plan_restores(
        &configs.iter().map(|(name, config)| ((*name).to_owned(), facts(config))).collect(),
        &target(),
    )
}

fn start_at(sequence: u64) -> RestoreAdjustment {
    RestoreAdjustment::StartSourceAt { index: 0, origin: "origin".to_owned(), sequence }
}

#[test]
fn origins_are_restored_before_their_mirrors_and_sourcing_streams_even_with_cycles() {
    let plans = plan(&[
        ("a", json!({"sources": [{"name": "b"}, {"name": "absent"}]})),
        ("b", json!({"mirror": {"name": "c"}})),
        ("c", json!({"sources": [{"name": "d", "external": {"api": "hub"}}]})),
        ("d", json!({"sources": [{"name": "e"}]})),
        ("e", json!({"sources": [{"name": "d"}]})),
    ]);
    let names: Vec<_> = plans.iter().map(|plan| plan.name.as_str()).collect();
    assert_eq!(names, ["c", "e", "b", "d", "a"]);
}

#[test]
fn source_resumes_after_the_best_known_position() {
    let source = from_value(json!({"name": "origin"})).unwrap();
    let message = SourcedMessage { origin_seq: 2, identifies_origin: true, precedes_consumed_messages: true };
    let unread = SourceProgress { origin_last_seq: 9, ..Default::default() };
    let by_header = SourceProgress { newest_message: Some(message), ..unread };
    let by_record = SourceProgress { recorded_seq: Some(5), ..by_header };
    assert_eq!(plan_source(0, &source, &unread, &target()), []);
    for (progress, sequence) in [(by_header, 3), (by_record, 6)] {
        assert_eq!(plan_source(0, &source, &progress, &target()), [start_at(sequence)]);
    }
    let older_server = RestoreTarget { restarts_sourcing: false, ..target() };
    assert_eq!(plan_source(0, &source, &by_record, &older_server), []);
    let starts_later = from_value(json!({"name": "origin", "opt_start_seq": 20})).unwrap();
    assert_eq!(plan_source(0, &starts_later, &by_record, &target()), []);
}

#[test]
fn work_queue_that_an_older_server_consumed_out_of_order_gets_a_warning() {
    let message =
        SourcedMessage { origin_seq: 1, identifies_origin: false, precedes_consumed_messages: true };
    let progress =
        SourceProgress { recorded_seq: Some(6), newest_message: Some(message), origin_last_seq: 6 };
    let warning =
        RestoreAdjustment::SourceMayRepeat { origin: "origin".to_owned(), first_seq: 2, last_seq: 6 };
    assert_eq!(
        plan_source(0, &from_value(json!({"name": "origin"})).unwrap(), &progress, &target()),
        [start_at(7), warning]
    );
}

#[test]
fn max_msg_size_is_raised_along_a_chain_of_origins() {
    let plans = plan(&[
        ("a", json!({"max_msg_size": 900})),
        ("b", json!({"max_msg_size": 100, "mirror": {"name": "a"}})),
        ("c", json!({"max_msg_size": 100, "sources": [{"name": "b"}]})),
    ]);
    let raised = RestoreAdjustment::RaiseMaxMsgSize { origin: "b".to_owned(), from: 100, to: 900 };
    assert_eq!(plans[2].adjustments, [raised]);
}

#[test]
fn placement_is_kept_only_if_a_node_matches_it() {
    for (placement, is_kept) in [
        (json!({}), true),
        (json!({"cluster": "grove", "tags": ["node:n1"]}), true),
        (json!({"cluster": "east"}), false),
        (json!({"tags": ["!ssd"]}), true),
        (json!({"tags": ["node:n1", "ssd"]}), false),
    ] {
        assert_eq!(
            is_placement_satisfiable(&from_value(placement.clone()).unwrap(), &target()),
            is_kept,
            "{placement}"
        );
    }
}
