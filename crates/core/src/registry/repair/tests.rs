use forest_shared_file::content::SharedFile as _;
use proptest::prelude::*;
use serde_json::json;

use super::*;

fn parse(value: &Value) -> Registry {
    Registry::parse(value.to_string().as_bytes()).unwrap()
}

fn node_ids(registry: &Registry) -> Vec<String> {
    registry.entries(&"grove".parse().unwrap()).into_iter().map(|entry| entry.id).collect()
}

fn sample_registry() -> Value {
    json!({
        "version": 1, "revision": "a.12",
        "forests": {"grove": {"id": "grove", "created_at": "t", "next_node": 4, "members": ["n1", "n2"], "removed": {"n3": "then"}}},
        "nodes": {"grove": [{"id": "n1", "ip": "::1"}, {"id": "n2", "ip": "::2"}]},
    })
}

#[test]
fn registry_repair_restores_keys_another_program_dropped_and_keeps_its_other_changes() {
    let copy = parse(&sample_registry());
    // NimsForest writes only the nodes, here including one that it added.
    let stripped = parse(
        &json!({"version": 1, "updated_at": "x", "nodes": {"grove": [{"id": "n1", "ip": "::1"}, {"id": "go", "ip": "::9"}]}}),
    );
    let repaired = stripped.repaired_from(&copy).unwrap();
    assert_eq!(repaired.forest(&"grove".parse().unwrap()), copy.forest(&"grove".parse().unwrap()));
    assert_eq!(node_ids(&repaired), ["n1", "go"]);
    assert_eq!(repaired.repaired_from(&copy), None);
    // The same happens to a registry of the Go tool, which has no revision.
    let mut old = sample_registry();
    old.as_object_mut().unwrap().remove("revision");
    assert!(stripped.repaired_from(&parse(&old)).unwrap().forest(&"grove".parse().unwrap()).is_some());
}

#[test]
fn repairing_a_registry_rolled_back_to_an_old_revision_does_not_revive_removed_nodes() {
    let older = parse(&json!({
        "version": 1, "revision": "a.9",
        "forests": {"grove": {"id": "grove", "created_at": "t", "next_node": 4, "members": ["n1", "n3"]}},
        "nodes": {"grove": [{"id": "n1", "ip": "::1"}, {"id": "n3", "ip": "::3"}]},
    }));
    let repaired = older.repaired_from(&parse(&sample_registry())).unwrap();
    assert_eq!(node_ids(&repaired), ["n1", "n2"]);
    assert_eq!(repaired.forest(&"grove".parse().unwrap()).unwrap()["members"], json!(["n1", "n2"]));
    assert!(repaired.tombstone(&"grove".parse().unwrap(), &"n3".parse().unwrap()).is_some());
}

#[test]
fn emptied_registry_is_fully_restored_from_its_last_good_copy() {
    let copy = parse(&sample_registry());
    for empty in [json!({}), json!({"version": 1, "updated_at": null, "forests": {}, "nodes": {}})] {
        let repaired = parse(&empty).repaired_from(&copy).unwrap();
        assert_eq!(
            (repaired.forest_names(), node_ids(&repaired)),
            (vec!["grove".to_owned()], node_ids(&copy))
        );
        assert_eq!(repaired.repaired_from(&copy), None);
    }
}

#[test]
fn registry_repair_from_backup_does_not_undo_manual_edits_or_a_cluster_teardown() {
    let copy = parse(&sample_registry());
    // A manual edit removes the tombstone and leaves the revision unchanged.
    let mut edited = sample_registry();
    edited["forests"]["grove"]["removed"] = json!({});
    assert_eq!(parse(&edited).repaired_from(&copy), None);
    // The forest was torn down, or this is a different registry.
    for revision in ["a.13", "b.1"] {
        let emptied = json!({"version": 1, "revision": revision, "forests": {}, "nodes": {}});
        assert_eq!(parse(&emptied).repaired_from(&copy), None, "{revision}");
    }
    // The forest was planted again, so nothing of the old forest is restored.
    let mut replanted = sample_registry();
    replanted["revision"] = "a.3".into();
    replanted["forests"]["grove"] = json!({"created_at": "later"});
    replanted["nodes"]["grove"] = json!([{"id": "n3"}]);
    assert_eq!(node_ids(&parse(&replanted).repaired_from(&copy).unwrap()), ["n3"]);
}

fn any_registry() -> impl Strategy<Value = Registry> {
    let revision = prop_oneof![Just(None), (0u64..4).prop_map(|count| Some(format!("a.{count}")))];
    let nodes = || prop::collection::btree_set(0u8..5, 0..4);
    (revision, any::<bool>(), 0u64..9, nodes(), nodes()).prop_map(
        |(revision, has_record, next, listed, tombstones)| {
            let listed: Vec<_> = listed.iter().map(|n| json!({"id": format!("n{n}")})).collect();
            let mut value = json!({"nodes": {"grove": listed}});
            if let Some(revision) = revision {
                value["revision"] = revision.into();
            }
            if has_record {
                let tombstones: Map<String, Value> =
                    tombstones.iter().map(|n| (format!("n{n}"), "then".into())).collect();
                value["forests"] = json!({"grove": {"next_node": next, "removed": tombstones}});
            }
            parse(&value)
        },
    )
}

proptest! {
    #[test]
    fn registry_repair_is_idempotent_keeps_tombstones_and_never_lowers_the_node_counter(current in any_registry(), copy in any_registry()) {
        let grove = "grove".parse().unwrap();
        if let Some(next) = current.repaired_from(&copy) {
            prop_assert_eq!(next.repaired_from(&copy), None);
            for before in [&current, &copy] {
                let Some(record) = before.forest(&grove) else { continue };
                let after = next.forest(&grove).unwrap();
                prop_assert!(after["next_node"].as_u64() >= record["next_node"].as_u64());
                for (node, _) in tombstones(record) {
                    prop_assert!(after["removed"].get(node).is_some());
                }
            }
        }
    }
}
