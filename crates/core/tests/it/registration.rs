//! Tests of the individual registration rules, and of properties that hold for every registry.

use forest_basics::testing::sampling;
use forest_basics::version::NatsVersion;
use forest_core::registry::{
    NodeLivenessResults, NodePorts, NodeRegistration, RegistrationError, Registry, RegistryEntryAction,
    RegistryNodeEntry, add_tombstone, record_clone_address, register, remove_entry,
};
use forest_shared_file::SharedFile;
use jiff::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fixture::grove;

const NOW: &str = "2026-11-22T20:16:55Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

fn registry(nodes: &Value) -> Registry {
    Registry::parse(json!({ "updated_at": "before", "nodes": nodes }).to_string().as_bytes()).unwrap()
}

/// Returns the registration of node `n1` at fd00::1, instance `me`.
fn n1_registration() -> NodeRegistration {
    NodeRegistration {
        forest: grove(),
        node: "n1".parse().unwrap(),
        address: "fd00::1".parse().unwrap(),
        source_addresses: Vec::new(),
        instance: "me".to_owned(),
        ports: NodePorts::default(),
        engine_version: None,
        accepted_downgrade: None,
        now: now(),
        probes: NodeLivenessResults::default(),
    }
}

fn node_ids(registry: &Registry) -> Vec<String> {
    registry.entries(&grove()).into_iter().map(|entry| entry.id).collect()
}

/// Registers `n1` after recording `responded` as the probe result of every conflicting entry.
fn register_with_probe_result(
    registry: &Registry,
    responded: bool,
) -> Result<forest_core::registry::ComputedNodeRegistration, RegistrationError> {
    let Err(RegistrationError::NeedsProbe(entries)) = register(registry, &n1_registration()) else {
        panic!("expected conflicting entries to probe");
    };
    let mut registration = n1_registration();
    entries.iter().for_each(|entry| registration.probes.record(entry, responded));
    register(registry, &registration)
}

#[test]
fn registering_a_new_node_adds_a_registry_entry_with_all_fields() {
    let change = register(&Registry::empty(), &n1_registration()).unwrap();
    assert_eq!(change.action, RegistryEntryAction::Add);
    let expected = json!({
        "id": "n1", "ip": "fd00::1", "forest_id": "grove", "ipv6": "fd00::1", "status": "active",
        "created_at": NOW, "metadata": {"instance": "me"}
    });
    assert_eq!(change.entry.to_string(), expected.to_string());
    let text = change.registry.unwrap().render();
    let expected = json!({ "version": 1, "updated_at": NOW, "forests": {}, "nodes": {"grove": [expected]} });
    assert_eq!(text, format!("{expected:#}\n"));
}

#[test]
fn registering_with_a_new_ip_updates_the_nodes_entry_and_preserves_unknown_keys() {
    let existing = json!({"grove": [{"x": 1.10, "id": "n1", "ip": "10.0.0.1", "ipv4": "10.0.0.1", "status": "planting",
        "created_at": "long ago", "location": "fsn1", "metadata": {"instance": "me", "monitor_port": "1", "rack": "7"}}]});
    let change = register_with_probe_result(&registry(&existing), false).unwrap();
    assert_eq!(change.action, RegistryEntryAction::Update);
    let expected = json!({"x": 1.10, "id": "n1", "ip": "fd00::1", "status": "active", "created_at": "long ago",
        "location": "fsn1", "metadata": {"instance": "me", "rack": "7"}, "forest_id": "grove", "ipv6": "fd00::1"});
    assert_eq!(change.entry.to_string(), expected.to_string());
}

#[test]
fn registering_an_ipv6_address_keeps_the_ipv4_address_written_by_another_program() {
    let existing =
        json!({"grove": [{"id": "n1", "ip": "fd00::9", "ipv6": "fd00::9", "ipv4": "203.0.113.7"}]});
    let entry = register(&registry(&existing), &n1_registration()).unwrap().entry;
    assert_eq!((&entry["ipv6"], &entry["ipv4"]), (&json!("fd00::1"), &json!("203.0.113.7")));
}

#[test]
fn node_registration_records_only_non_default_ports() {
    let mut other = n1_registration();
    other.ports.health = 9223;
    let change = register(&Registry::empty(), &other).unwrap();
    assert_eq!(change.entry["metadata"], json!({"instance": "me", "health_port": "9223"}));
    let entry: &RegistryNodeEntry = &change.registry.unwrap().entries(&grove())[0];
    assert_eq!((entry.health_port(), entry.monitor_port()), (9223, 8222));
}

#[test]
fn node_registration_records_source_ips_sorted_and_removes_them_when_gone() {
    let mut multihomed = n1_registration();
    multihomed.source_addresses =
        ["2001:db8::9", "203.0.113.7", "fe80::1", "fd00::1"].map(|ip| ip.parse().unwrap()).into();
    let change = register(&Registry::empty(), &multihomed).unwrap();
    let expected = json!({"instance": "me", "addresses": "fd00::1,203.0.113.7,2001:db8::9"});
    assert_eq!(change.entry["metadata"], expected);
    let registered = change.registry.unwrap();
    multihomed.source_addresses.reverse();
    assert_eq!(
        register(&registered, &multihomed).unwrap().registry,
        None,
        "a different order is not a change"
    );
    assert_eq!(
        register(&registered, &n1_registration()).unwrap().entry["metadata"],
        json!({"instance": "me"})
    );
}

#[test]
fn node_registration_records_the_nats_version_and_keeps_the_old_value_if_unknown() {
    let with_version =
        NodeRegistration { engine_version: Some("2.15.1".parse().unwrap()), ..n1_registration() };
    let change = register(&Registry::empty(), &with_version).unwrap();
    assert_eq!(change.entry["metadata"], json!({"instance": "me", "engine_version": "2.15.1"}));
    assert_eq!(register(&change.registry.unwrap(), &n1_registration()).unwrap().registry, None);
}

#[test]
fn registry_tracks_the_highest_nats_version_among_the_nodes_of_a_cluster() {
    let old = json!([{"id": "n2", "ip": "fd00::8", "metadata": {"engine_version": "2.12.3"}}]);
    let record = json!({"forests": {"grove": {"id": "grove", "size": "small"}}, "nodes": {"grove": old}});
    let existing = Registry::parse(record.to_string().as_bytes()).unwrap();
    let version = |text: &str| Some(text.parse::<NatsVersion>().unwrap());
    let newer = NodeRegistration { engine_version: version("2.15.1"), ..n1_registration() };
    let recorded = register(&existing, &newer).unwrap().registry.unwrap();
    assert_eq!(recorded.engine_version(&grove()), version("2.15.1"));
    assert_eq!(register(&recorded, &newer).unwrap().registry, None);
    // The operator accepted a downgrade.
    let accepted = NodeRegistration { accepted_downgrade: version("2.12.8"), ..newer.clone() };
    let downgraded = register(&recorded, &accepted).unwrap().registry.unwrap();
    assert_eq!(
        (downgraded.engine_version(&grove()), downgraded.entries(&grove())[1].min_engine_version()),
        (version("2.12.8"), version("2.12.8"))
    );
    assert_eq!(
        register(&downgraded, &newer).unwrap().registry.unwrap().engine_version(&grove()),
        version("2.15.1")
    );
    // Only the CLI creates forest records.
    let unknown = register(&Registry::empty(), &newer).unwrap().registry.unwrap();
    assert_eq!(unknown.forest(&grove()), None);
}

#[test]
fn registering_node_adopts_its_legacy_registry_entry_that_has_no_instance_id() {
    let existing = json!({"grove": [{"id": "n1", "ip": "fd00::7"}]});
    assert_eq!(
        register(&registry(&existing), &n1_registration()).unwrap().action,
        RegistryEntryAction::Update
    );
}

#[test]
fn registration_takes_over_a_node_id_from_another_machine_only_if_it_is_unreachable() {
    let existing =
        registry(&json!({"grove": [{"id": "n1", "ip": "fd00::7", "metadata": {"instance": "other"}}]}));
    assert_eq!(register_with_probe_result(&existing, false).unwrap().action, RegistryEntryAction::Update);
    let err = register_with_probe_result(&existing, true).unwrap_err();
    assert_eq!(err.reason().code(), "id_conflict");
    assert_eq!(
        err.to_string(),
        "node id n1 is in use by another running node: n1 at fd00::7, instance other"
    );
}

#[test]
fn cloned_machine_is_detected_by_both_sides_and_cannot_take_the_originals_registry_entry() {
    let original = n1_registration();
    let mut clone = n1_registration();
    clone.address = "fd00::2".parse().unwrap();
    let first = register(&Registry::empty(), &original).unwrap().registry.unwrap();
    let register_probed = |registry: &Registry, candidate: &NodeRegistration, responded: bool| {
        let Err(RegistrationError::NeedsProbe(entries)) = register(registry, candidate) else {
            panic!("expected the other machine to need a probe");
        };
        let mut with_probes = candidate.clone();
        entries.iter().for_each(|entry| with_probes.probes.record(entry, responded));
        register(registry, &with_probes)
    };
    let err = register_probed(&first, &clone, true).unwrap_err();
    assert!(err.reason().code() == "id_conflict" && err.to_string().contains("n1 at fd00::1,"), "{err}");
    // The clone records its address once, which lets the original detect it.
    assert_eq!(record_clone_address(&first, &original), None);
    let with_clone = record_clone_address(&first, &clone).unwrap();
    assert_eq!(record_clone_address(&with_clone, &clone), None);
    assert_eq!(with_clone.entries(&grove())[0].ip, "fd00::1");
    let err = register_probed(&with_clone, &original, true).unwrap_err();
    assert!(err.reason().code() == "id_conflict" && err.to_string().contains("n1 at fd00::2,"), "{err}");
    // An unreachable clone is forgotten. If the original is unreachable, the clone becomes the node.
    assert_eq!(
        register_probed(&with_clone, &original, false).unwrap().registry.unwrap().entries(&grove()),
        first.entries(&grove())
    );
    let moved = register_probed(&with_clone, &clone, false).unwrap().registry.unwrap().entries(&grove());
    assert_eq!((&*moved[0].ip, moved[0].clone_address()), ("fd00::2", None));
}

#[test]
fn registration_replaces_another_node_with_the_same_ip_only_if_it_is_unreachable() {
    let existing = registry(&json!({"grove": [{"id": "a", "ip": "fd00::a"},
        {"id": "b", "ip": "FD00:0::1", "metadata": {"instance": "other"}}]}));
    let change = register_with_probe_result(&existing, false).unwrap();
    assert_eq!(change.action, RegistryEntryAction::Replace);
    assert_eq!(node_ids(&change.registry.unwrap()), ["a", "n1"]);
    let err = register_with_probe_result(&existing, true).unwrap_err();
    assert_eq!(err.reason().code(), "address_conflict");
    assert_eq!(
        err.to_string(),
        "address FD00:0::1 is in use by another running node: b at FD00:0::1, instance other"
    );
}

#[test]
fn registration_replaces_a_same_ip_entry_with_no_or_own_instance_id_without_probing() {
    for metadata in [json!(null), json!({"instance": "me"})] {
        let existing = registry(
            &json!({"grove": [{"id": "b", "ip": "fd00::1", "metadata": metadata}, {"id": "n1", "ip": ""}]}),
        );
        let change = register(&existing, &n1_registration()).unwrap();
        assert_eq!(change.action, RegistryEntryAction::Replace);
        assert_eq!(node_ids(&change.registry.unwrap()), ["n1"]);
    }
}

#[test]
fn registration_repeats_the_liveness_probe_of_a_conflicting_node_whose_ip_changed() {
    let entry =
        |ip: &str| registry(&json!({"grove": [{"id": "n1", "ip": ip, "metadata": {"instance": "other"}}]}));
    let mut registration = n1_registration();
    registration.probes.record(&entry("fd00::7").entries(&grove())[0], false);
    assert!(register(&entry("fd00::7"), &registration).is_ok());
    assert!(matches!(register(&entry("fd00::8"), &registration), Err(RegistrationError::NeedsProbe(_))));
}

#[test]
fn node_marked_as_removed_cannot_register_again() {
    let node = "n1".parse().unwrap();
    let existing = Registry::parse(
        br#"{"forests":{"grove":{"size":"small","removed":null}},"nodes":{"grove":[{"id":"n1"}]}}"#,
    );
    let with_tombstone = add_tombstone(&existing.unwrap(), &grove(), &node, now()).unwrap();
    assert_eq!(with_tombstone.forest(&grove()).unwrap()["size"], "small");
    assert_eq!(
        add_tombstone(&with_tombstone, &grove(), &node, Timestamp::now()),
        None,
        "the original removal time is kept"
    );
    let err = register(&with_tombstone, &n1_registration()).unwrap_err();
    assert_eq!(err.to_string(), format!("node n1 was deliberately removed from forest grove at {NOW}"));
    let removed = remove_entry(&with_tombstone, &grove(), &node, now()).unwrap();
    assert_eq!(node_ids(&removed), [""; 0]);
    assert_eq!(remove_entry(&removed, &grove(), &node, now()), None);
}

/// Generates arbitrary JSON, including numbers with unusual spellings.
fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        "\\PC{0,8}".prop_map(Value::from),
        "-?(0|[1-9][0-9]{0,25})(\\.[0-9]{1,20})?(e[-+][1-9])?"
            .prop_map(|digits| serde_json::from_str(&digits).unwrap()),
    ];
    leaf.prop_recursive(2, 8, 4, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            unknown_keys(inner).prop_map(Value::Object),
        ]
    })
}

fn unknown_keys(
    values: impl Strategy<Value = Value>,
) -> impl Strategy<Value = serde_json::Map<String, Value>> {
    proptest::collection::vec(("x[a-z0-9]{1,6}", values), 0..4).prop_map(|pairs| pairs.into_iter().collect())
}

/// Surrounds the keys of `known` with arbitrary unknown keys.
fn with_unknown_keys(known: Value) -> impl Strategy<Value = Value> {
    (unknown_keys(any_json()), unknown_keys(any_json())).prop_map(move |(before, after)| {
        let known = known.as_object().unwrap().clone();
        Value::Object(
            before
                .into_iter()
                .chain(known)
                .chain(after.into_iter().map(|(k, v)| (format!("y{k}"), v)))
                .collect(),
        )
    })
}

fn any_entries() -> impl Strategy<Value = Value> {
    let entry = (1..8_u8, unknown_keys("[a-z]{0,5}".prop_map(Value::from))).prop_flat_map(|(n, metadata)| {
        with_unknown_keys(json!({"id": format!("n{n}"), "ip": format!("fd00::{n}"), "metadata": metadata}))
    });
    proptest::collection::vec(entry, 0..5).prop_map(|mut list| {
        let mut seen = std::collections::HashSet::new();
        list.retain(|entry| seen.insert(entry["id"].to_string()));
        Value::from(list)
    })
}

fn any_registry() -> impl Strategy<Value = Value> {
    let records = (with_unknown_keys(json!({"id": "grove"})), with_unknown_keys(json!({"id": "elm"})));
    (any_entries(), any_entries(), records).prop_flat_map(|(grove, elm, (grove_record, elm_record))| {
        with_unknown_keys(json!({
            "version": 1,
            "updated_at": "before",
            "forests": {"grove": grove_record, "elm": elm_record},
            "nodes": {"grove": grove, "elm": elm},
        }))
    })
}

/// Renders the registry without the data that agents own, and without entries that are not in `original_ids`. Updates
/// must not change a byte of the result.
fn render_foreign_data(registry: &Registry, original_ids: &[String]) -> String {
    let mut root: Value = serde_json::from_str(&registry.render()).unwrap();
    root["updated_at"] = Value::Null;
    let record = root["forests"]["grove"].as_object_mut().unwrap();
    record.shift_remove("removed");
    let list = root["nodes"]["grove"].as_array_mut().unwrap();
    list.retain(|entry| original_ids.iter().any(|id| entry["id"] == **id));
    for entry in list.iter_mut() {
        let entry = entry.as_object_mut().unwrap();
        for key in ["ip", "forest_id", "ipv6", "ipv4", "status", "created_at"] {
            entry.shift_remove(key);
        }
        let metadata = entry["metadata"].as_object_mut().unwrap();
        for key in ["instance", "cluster_port", "monitor_port", "health_port"] {
            metadata.shift_remove(key);
        }
    }
    root.to_string()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(24)))]

    #[test]
    fn unknown_json_data_in_the_registry_survives_100_updates(
        root in any_registry(),
        steps in proptest::collection::vec((1..12_u8, 20..40_u8, 0..3_u16), 100),
    ) {
        let first = Registry::parse(root.to_string().as_bytes()).unwrap();
        let old = node_ids(&first);
        let expected = render_foreign_data(&first, &old);
        let mut registry = first;
        for (node, address, port) in steps {
            let mut step = n1_registration();
            step.node = format!("n{node}").parse().unwrap();
            step.address = format!("fd00::{node}:{address}").parse().unwrap();
            step.instance = format!("instance-{node}");
            step.ports.monitor += port;
            let next = if port == 2 {
                add_tombstone(&registry, &grove(), &format!("gone-{node}-{address}").parse().unwrap(), now())
            } else {
                if let Err(RegistrationError::NeedsProbe(entries)) = register(&registry, &step) {
                    entries.iter().for_each(|entry| step.probes.record(entry, false));
                }
                let change = register(&registry, &step).unwrap();
                prop_assert_eq!(change.action == RegistryEntryAction::None, change.registry.is_none());
                change.registry
            };
            let Some(next) = next else { continue };
            registry = Registry::parse(next.render().as_bytes()).unwrap();
            prop_assert_eq!(&registry, &next);
        }
        prop_assert_eq!(render_foreign_data(&registry, &old), expected);
    }

    #[test]
    fn node_registration_adds_one_registry_entry_and_is_idempotent(root in any_registry()) {
        let registry = Registry::parse(root.to_string().as_bytes()).unwrap();
        let next = register(&registry, &n1_registration()).unwrap().registry.expect("no entry has the instance yet");
        let own_entries: Vec<RegistryNodeEntry> = next.entries(&grove()).into_iter().filter(|entry| entry.id == "n1").collect();
        prop_assert_eq!(own_entries.len(), 1);
        prop_assert_eq!((&*own_entries[0].ip, own_entries[0].instance()), ("fd00::1", Some("me")));
        let mut later = n1_registration();
        later.now = Timestamp::MAX;
        let repeated = register(&next, &later).unwrap();
        prop_assert_eq!((repeated.action, repeated.registry), (RegistryEntryAction::None, None));
    }
}
