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

fn plan_with_source(source: &Value, progress: &SourceProgress, target: &RestoreTarget) -> StreamRestorePlan {
    let config = from_value(json!({"sources": [source]})).unwrap();
    let mut plan = StreamRestorePlan { config, ..Default::default() };
    plan_source(&mut plan, 0, progress, target);
    plan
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
    let source = json!({"name": "origin"});
    let message = SourcedMessage { origin_seq: 2, identifies_origin: true, precedes_consumed_messages: true };
    let unread = SourceProgress { origin_last_seq: 9, ..Default::default() };
    let by_header = SourceProgress { newest_message: Some(message), ..unread };
    let by_record = SourceProgress { recorded_seq: Some(5), ..by_header };
    let older_server = RestoreTarget { restarts_sourcing: false, ..target() };
    let starts_later = json!({"name": "origin", "opt_start_seq": 20});
    for (source, progress, target, start, changes) in [
        (&source, unread, target(), None, 0),
        (&source, by_header, target(), Some(3), 1),
        (&source, by_record, target(), Some(6), 1),
        (&source, by_record, older_server, None, 0),
        (&starts_later, by_record, target(), Some(20), 0),
    ] {
        let plan = plan_with_source(source, &progress, &target);
        assert_eq!(plan.config.sources[0].opt_start_seq, start);
        assert_eq!((plan.config_changes.len(), plan.warnings.len()), (changes, 0));
    }
}

#[test]
fn work_queue_that_an_older_server_consumed_out_of_order_gets_a_warning() {
    let message =
        SourcedMessage { origin_seq: 1, identifies_origin: false, precedes_consumed_messages: true };
    let progress =
        SourceProgress { recorded_seq: Some(6), newest_message: Some(message), origin_last_seq: 6 };
    let plan = plan_with_source(&json!({"name": "origin"}), &progress, &target());
    assert_eq!(plan.config.sources[0].opt_start_seq, Some(7));
    assert!(plan.warnings[0].contains("messages 2 to 6 of origin again"), "{plan:?}");
}

#[test]
fn max_msg_size_is_raised_along_a_chain_of_origins() {
    let plans = plan(&[
        ("a", json!({"max_msg_size": 900})),
        ("b", json!({"max_msg_size": 100, "mirror": {"name": "a"}})),
        ("c", json!({"max_msg_size": 100, "sources": [{"name": "b"}]})),
    ]);
    assert_eq!(plans[2].config.max_msg_size, 900);
    let change = "max_msg_size was raised from 100 to 900, because it must not be below that of origin b";
    assert_eq!(plans[2].config_changes, [change]);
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
