use forest_core::nats::monitor::StreamInfo;
use forest_core::rpc::PendingChanges;
use forest_core::streams::declared::DeclarationChange;
use forest_core::streams::{AssignedStreams, StreamInventory, StreamServerResponses};
use serde_json::json;

use super::plan::StreamStep;
use super::*;

fn request(keys: &str, nodes: usize) -> PlanDeclarations {
    let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap().into();
    PlanDeclarations { spec, removed: Vec::new(), nodes, pending: PendingChanges::default() }
}

/// Returns the streams that a forest of `nodes` nodes has after it has created the declarations in `keys`.
fn created(keys: &str, nodes: usize) -> BTreeMap<String, ExistingStream> {
    let plan = plan::plan(
        &request(keys, nodes),
        &BTreeMap::new(),
        BTreeSet::new(),
        JetStreamServerLimits::default(),
    );
    let to_stream = |step: StreamStep| {
        let consumers = step.consumers.into_iter().map(|(name, (_, config))| {
            (name.clone(), ConsumerInfo { name, config, ..ConsumerInfo::default() })
        });
        let info = StreamInfo { config: step.config, ..StreamInfo::default() };
        (step.stream, ExistingStream { info, consumers: consumers.collect() })
    };
    plan.steps.into_iter().map(to_stream).collect()
}

fn compare(before: &str, after: &str) -> DeclarationSteps {
    plan::plan(&request(after, 3), &created(before, 3), BTreeSet::new(), JetStreamServerLimits::default())
}

#[test]
fn replicas_default_to_three_where_the_forest_has_three_nodes() {
    let replicas = |nodes| created("kv: { config: {} }", nodes)["KV_config"].info.config.num_replicas;
    assert_eq!([1, 2, 3, 5].map(replicas), [1, 1, 3, 3]);
}

#[test]
fn full_stream_refuses_new_messages_by_default_if_its_old_ones_are_unfinished_work() {
    for (keys, discard) in [
        ("retention: workqueue", "new"),
        ("retention: interest", "new"),
        ("retention: workqueue, discard: old", "old"),
        ("retention: workqueue, allow_msg_schedules: true", "old"),
        ("retention: limits", "old"),
    ] {
        let keys = format!("streams: {{ A: {{ {keys} }} }}");
        let config = &created(&keys, 1)["A"].info.config;
        assert_eq!(serde_json::json!(config.discard), discard, "{keys}");

        // Neither an export of the spec nor one of the stream changes the policy.
        let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
        let adopted = config::Defaults::default().declare_stream(StreamKind::Stream, "A", config);
        for exported in [json!(spec.default_account.streams["A"]), json!(adopted)] {
            let recreated = created(&format!("streams: {{ A: {exported} }}"), 1);
            assert_eq!(serde_json::json!(recreated["A"].info.config.discard), discard, "{exported}");
        }
    }
}

#[test]
fn stored_work_queue_without_a_discard_policy_changes_only_with_the_next_file() {
    let existing = created("streams: { A: { retention: workqueue, discard: old } }", 1);
    let count_changes = |request: &PlanDeclarations| {
        plan::plan(request, &existing, BTreeSet::new(), JetStreamServerLimits::default()).changes.len()
    };
    let from_file = request("streams: { A: { retention: workqueue } }", 1);
    let stored = json!({"name": "grove", "streams": {"A": {"retention": "workqueue"}}});
    let stored: ForestSpec = serde_json::from_value(stored).unwrap();

    assert_eq!(count_changes(&from_file), 1);
    assert_eq!(count_changes(&PlanDeclarations { spec: stored.into(), ..from_file }), 0);
}

#[test]
fn retention_is_compared_with_the_one_that_a_move_has_suspended() {
    let mut existing = created("streams: { A: { retention: interest, discard: new } }", 3);
    existing.get_mut("A").unwrap().info.config.suspend_interest();

    let count_changes = |retention: &str| {
        let request = request(&format!("streams: {{ A: {{ retention: {retention}, discard: new }} }}"), 3);
        plan::plan(&request, &existing, BTreeSet::new(), JetStreamServerLimits::default()).changes.len()
    };
    assert_eq!(["interest", "limits"].map(count_changes), [0, 1]);
}

#[test]
fn plan_names_each_changed_field_and_ignores_other_spellings() {
    let plan = compare(
        "streams: { A: { max_age: 1d, max_bytes: 1GiB, consumers: { c: { max_deliver: 3 } } } }",
        "streams: { A: { max_age: 24h, max_bytes: 2GiB, discard: old, consumers: { c: { ack_wait: 30s } } } }",
    );
    let describe = |DeclarationChange { key, field, detail, .. }| {
        format!("{key}.{}: {detail}", field.unwrap_or_default())
    };
    assert_eq!(
        Vec::from_iter(plan.changes.into_iter().map(describe)),
        [
            "streams.A.max_bytes: 1GiB → 2GiB (harmless)",
            "streams.A.consumers.c.max_deliver: 3 → unlimited (acts later)"
        ]
    );
}

#[test]
fn change_that_the_server_cannot_make_safely_is_refused() {
    for (before, after, key) in [
        ("", "storage: memory", "storage"),
        ("", "first_seq: 10", "first_seq"),
        ("", "num_replicas: 1, consumers: { c: { num_replicas: 3 } }", "consumers.c.num_replicas"),
        ("", "retention: interest, consumers: { c: { num_replicas: 1 } }", "consumers.c.num_replicas"),
        ("", "subjects: ['>'], no_ack: true", "num_replicas"),
        ("consumers: { c: {}, d: {} }", "max_consumers: 1", "max_consumers"),
        ("", "mirror: { name: B }", "mirror"),
        ("deny_delete: true", "", "deny_delete"),
        ("retention: workqueue", "", "retention"),
        ("consumers: { c: {} }", "consumers: { c: { ack_policy: none } }", "consumers.c.ack_policy"),
        (
            "consumers: { c: {} }",
            "consumers: { c: { deliver_subject: push } }",
            "consumers.c.deliver_subject",
        ),
    ] {
        let [before, after] = [before, after].map(|keys| format!("streams: {{ A: {{ {keys} }} }}"));
        let refusals = compare(&before, &after).refusals;
        assert!(refusals.iter().any(|refusal| refusal.path() == format!("streams.A.{key}")), "{refusals:?}");
    }
}

#[test]
fn undeclared_stream_keeps_its_subjects_but_only_within_its_account() {
    let existing = "streams: { OWN: { subjects: ['orders.*'] } }";
    let declared = "streams: { ORDERS: { subjects: ['orders.>'] } }";
    assert!(compare(existing, declared).refusals[0].problem.contains("OWN"));
    let plan = compare(existing, &format!("accounts: {{ staging: {{ {declared} }} }}"));
    assert!(plan.refusals.is_empty() && plan.deletions.is_empty(), "{plan:?}");
}

#[test]
fn stream_that_cannot_be_replicated_keeps_its_replica_when_the_forest_grows() {
    let keys = "streams: { DEFERRED: { persist_mode: async }, SEALED: {} }";
    let mut existing = created(keys, 1);
    existing.get_mut("SEALED").unwrap().info.config.other.insert("sealed".to_owned(), true.into());
    assert_eq!(
        plan::plan(&request(keys, 3), &existing, BTreeSet::new(), JetStreamServerLimits::default()).changes,
        []
    );
}

#[test]
fn scale_down_that_the_mover_has_not_made_is_still_a_change() {
    let mut existing = created("streams: { A: {} }", 3);
    let request = request("streams: { A: { num_replicas: 1 } }", 3);
    for _attempt in 0..2 {
        let mut plan = plan::plan(&request, &existing, BTreeSet::new(), JetStreamServerLimits::default());
        assert_eq!(
            Vec::from_iter(plan.changes.iter().map(|change| &change.detail)),
            ["3 → 1 (interrupts clients)"]
        );
        let step = plan.steps.remove(0);
        assert!(step.changes_replicas);
        existing.get_mut("A").unwrap().info.config = step.config;
    }
}

#[test]
fn inventory_shows_the_differences_that_apply_would_remove() {
    let keys = "streams: { A: { compression: s2, consumers: { c: { max_deliver: 3 } } } }";
    let ExistingStream { info, consumers } = &created(keys, 1)["A"];
    let report = json!({"name": "A", "config": info.config, "consumer_detail": [{"name": "c", "config": consumers["c"].config}]});
    let jsz = json!({"account_details": [{"stream_detail": [report]}]}).to_string();
    let servers = [("n1".to_owned(), serde_json::from_str(&jsz).unwrap())].into();
    let responses = StreamServerResponses { servers, ..StreamServerResponses::default() };
    let inventory = StreamInventory::build(
        &responses,
        &AssignedStreams::Listed([("OFFLINE".to_owned(), Vec::new())].into()),
    );
    for (from, to, expected) in [
        ("A:", "OFFLINE: {}, A:", None),
        ("A:", "B:", Some((Reason::StreamMissing, "B", false))),
        ("c:", "d:", Some((Reason::DeclaredConsumerMissing, "A > d", false))),
        ("3", "4", Some((Reason::DeclarationDrift, "A > c", false))),
        ("s2", "s2, storage: memory", Some((Reason::DeclarationDrift, "A", true))),
        ("s2", "s2, num_replicas: 3", Some((Reason::StreamUnderReplicated, "A", false))),
    ] {
        let found = find_drift(&request(&keys.replace(from, to), 1).spec, &inventory, &responses);
        let found =
            Vec::from_iter(found.iter().map(|drift| (drift.reason, drift.name.as_str(), drift.is_refused)));
        assert_eq!(found, expected.as_slice(), "{to}");
    }
}

#[test]
fn bucket_gets_the_subjects_and_the_duplicate_window_that_it_cannot_declare() {
    assert_eq!(
        compare("kv: { a: {} }", "kv: { a: { ttl: 1s } }").steps[0].config.duplicate_window,
        1_000_000_000
    );
    let fenced = "streams: { KV_a: { subjects: [other], max_msgs_per_subject: 1 } }";
    assert_eq!(compare(fenced, "kv: { a: {} }").steps[0].config.subjects, ["$KV.a.>"]);
}

#[test]
fn origin_loses_the_messages_that_only_its_copy_reads() {
    let source = "sources: [{ name: A }]";
    for (retention, before, after) in [("interest", source, ""), ("workqueue", "", source)] {
        let [before, after] = [before, after]
            .map(|keys| format!("streams: {{ A: {{ retention: {retention} }}, B: {{ {keys} }} }}"));
        let mut existing = created(&before, 1);
        existing.get_mut("A").unwrap().info.state.messages = 5;
        let plan =
            plan::plan(&request(&after, 1), &existing, BTreeSet::new(), JetStreamServerLimits::default());
        assert_eq!(
            Vec::from_iter(plan.effects.iter().map(|effect| (effect.kind, &*effect.stream))),
            [(DataEffectKind::Lost, "A")]
        );
    }
}

#[test]
fn export_keeps_the_duplicate_window_of_a_stream_with_subjects_and_sources() {
    let streams =
        created("streams: { A: { subjects: [a], sources: [{ name: B }], duplicate_window: 2m } }", 1);

    let values =
        config::Defaults::default().declare_stream(StreamKind::Stream, "A", &streams["A"].info.config);

    assert_eq!(values.get("duplicate_window"), Some(&json!("2m")));
}
