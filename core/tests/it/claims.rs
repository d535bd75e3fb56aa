//! Tests of the individual registration rules, and of properties that hold for every registry.

use forest_core::registry::{
    Action, Claim, ClaimError, Document, Entry, Ports, Probes, Registry, bury, claim, remove_entry,
    tell_of_copy,
};
use forest_core::version::Version;
use jiff::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::bench::grove;

const NOW: &str = "2026-11-22T20:16:55Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

fn registry(nodes: &Value) -> Registry {
    Registry::parse(json!({ "updated_at": "before", "nodes": nodes }).to_string().as_bytes()).unwrap()
}

/// Returns the registration of node `n1` at fd00::1, instance `me`.
fn n1() -> Claim {
    Claim {
        forest: grove(),
        node: "n1".parse().unwrap(),
        address: "fd00::1".parse().unwrap(),
        sends_from: Vec::new(),
        instance: "me".to_owned(),
        ports: Ports::default(),
        engine_version: None,
        engine_accepted: None,
        now: now(),
        probes: Probes::default(),
    }
}

fn ids(registry: &Registry) -> Vec<String> {
    registry.entries(&grove()).into_iter().map(|entry| entry.id).collect()
}

/// Registers `n1` after recording `responded` as the probe result of every conflicting entry.
fn probed(registry: &Registry, answered: bool) -> Result<forest_core::registry::Change, ClaimError> {
    let Err(ClaimError::NeedsProbe(entries)) = claim(registry, &n1()) else {
        panic!("expected conflicting entries to probe");
    };
    let mut asked = n1();
    entries.iter().for_each(|entry| asked.probes.note(entry, answered));
    claim(registry, &asked)
}

#[test]
fn new_node_is_added_with_a_complete_entry() {
    let change = claim(&Registry::empty(), &n1()).unwrap();
    assert_eq!(change.action, Action::Add);
    let due = json!({
        "id": "n1", "ip": "fd00::1", "forest_id": "grove", "ipv6": "fd00::1", "status": "active",
        "created_at": NOW, "metadata": {"instance": "me"}
    });
    assert_eq!(change.entry.to_string(), due.to_string());
    let text = change.registry.unwrap().render();
    let due = json!({ "version": 1, "updated_at": NOW, "forests": {}, "nodes": {"grove": [due]} });
    assert_eq!(text, format!("{due:#}\n"));
}

#[test]
fn address_change_updates_the_entry_and_preserves_unknown_keys() {
    let found = json!({"grove": [{"x": 1.10, "id": "n1", "ip": "10.0.0.1", "ipv4": "10.0.0.1", "status": "planting",
        "created_at": "long ago", "location": "fsn1", "metadata": {"instance": "me", "monitor_port": "1", "rack": "7"}}]});
    let change = probed(&registry(&found), false).unwrap();
    assert_eq!(change.action, Action::Update);
    let due = json!({"x": 1.10, "id": "n1", "ip": "fd00::1", "status": "active", "created_at": "long ago",
        "location": "fsn1", "metadata": {"instance": "me", "rack": "7"}, "forest_id": "grove", "ipv6": "fd00::1"});
    assert_eq!(change.entry.to_string(), due.to_string());
}

#[test]
fn address_of_the_other_family_from_another_program_is_preserved() {
    let found = json!({"grove": [{"id": "n1", "ip": "fd00::9", "ipv6": "fd00::9", "ipv4": "203.0.113.7"}]});
    let entry = claim(&registry(&found), &n1()).unwrap().entry;
    assert_eq!((&entry["ipv6"], &entry["ipv4"]), (&json!("fd00::1"), &json!("203.0.113.7")));
}

#[test]
fn only_non_default_ports_are_recorded() {
    let mut other = n1();
    other.ports.health = 9223;
    let change = claim(&Registry::empty(), &other).unwrap();
    assert_eq!(change.entry["metadata"], json!({"instance": "me", "health_port": "9223"}));
    let entry: &Entry = &change.registry.unwrap().entries(&grove())[0];
    assert_eq!((entry.health_port(), entry.monitor_port()), (9223, 8222));
}

#[test]
fn source_addresses_are_recorded_sorted_and_removed_when_gone() {
    let mut wandering = n1();
    wandering.sends_from =
        ["2001:db8::9", "203.0.113.7", "fe80::1", "fd00::1"].map(|ip| ip.parse().unwrap()).into();
    let change = claim(&Registry::empty(), &wandering).unwrap();
    let told = json!({"instance": "me", "addresses": "fd00::1,203.0.113.7,2001:db8::9"});
    assert_eq!(change.entry["metadata"], told);
    let known = change.registry.unwrap();
    wandering.sends_from.reverse();
    assert_eq!(claim(&known, &wandering).unwrap().registry, None, "a different order is not a change");
    assert_eq!(claim(&known, &n1()).unwrap().entry["metadata"], json!({"instance": "me"}));
}

#[test]
fn engine_version_is_recorded_and_preserved_while_unknown() {
    let told = Claim { engine_version: Some("2.15.1".parse().unwrap()), ..n1() };
    let change = claim(&Registry::empty(), &told).unwrap();
    assert_eq!(change.entry["metadata"], json!({"instance": "me", "engine_version": "2.15.1"}));
    assert_eq!(claim(&change.registry.unwrap(), &n1()).unwrap().registry, None);
}

#[test]
fn forest_record_tracks_the_highest_engine_version_of_its_nodes() {
    let old = json!([{"id": "n2", "ip": "fd00::8", "metadata": {"engine_version": "2.12.3"}}]);
    let record = json!({"forests": {"grove": {"id": "grove", "size": "small"}}, "nodes": {"grove": old}});
    let found = Registry::parse(record.to_string().as_bytes()).unwrap();
    let version = |text: &str| Some(text.parse::<Version>().unwrap());
    let newer = Claim { engine_version: version("2.15.1"), ..n1() };
    let noted = claim(&found, &newer).unwrap().registry.unwrap();
    assert_eq!(noted.engine(&grove()), version("2.15.1"));
    assert_eq!(claim(&noted, &newer).unwrap().registry, None);
    // The operator accepted a downgrade.
    let accepted = Claim { engine_accepted: version("2.12.8"), ..newer.clone() };
    let back = claim(&noted, &accepted).unwrap().registry.unwrap();
    assert_eq!(
        (back.engine(&grove()), back.entries(&grove())[1].engine()),
        (version("2.12.8"), version("2.12.8"))
    );
    assert_eq!(claim(&back, &newer).unwrap().registry.unwrap().engine(&grove()), version("2.15.1"));
    // Only the CLI creates forest records.
    let unknown = claim(&Registry::empty(), &newer).unwrap().registry.unwrap();
    assert_eq!((unknown.engine(&grove()), unknown.forest(&grove())), (None, None));
}

#[test]
fn legacy_entry_without_an_instance_is_adopted() {
    let found = json!({"grove": [{"id": "n1", "ip": "fd00::7"}]});
    assert_eq!(claim(&registry(&found), &n1()).unwrap().action, Action::Update);
}

#[test]
fn same_id_from_another_instance_is_replaced_only_if_unreachable() {
    let found =
        registry(&json!({"grove": [{"id": "n1", "ip": "fd00::7", "metadata": {"instance": "other"}}]}));
    assert_eq!(probed(&found, false).unwrap().action, Action::Update);
    let err = probed(&found, true).unwrap_err();
    assert_eq!(err.reason().code(), "id_conflict");
    assert_eq!(err.to_string(), "node id n1 is in use by another running node: n1 at fd00::7, instance other");
}

#[test]
fn cloned_machine_is_detected_by_both_sides_and_cannot_take_the_entry() {
    let (original, mut copy) = (n1(), n1());
    copy.address = "fd00::2".parse().unwrap();
    let first = claim(&Registry::empty(), &original).unwrap().registry.unwrap();
    let asked = |registry: &Registry, claimant: &Claim, answered: bool| {
        let Err(ClaimError::NeedsProbe(entries)) = claim(registry, claimant) else {
            panic!("expected the other machine to need a probe");
        };
        let mut with_probes = claimant.clone();
        entries.iter().for_each(|entry| with_probes.probes.note(entry, answered));
        claim(registry, &with_probes)
    };
    let err = asked(&first, &copy, true).unwrap_err();
    assert!(err.reason().code() == "id_conflict" && err.to_string().contains("n1 at fd00::1,"), "{err}");
    // The clone records its address once, which lets the original detect it.
    assert_eq!(tell_of_copy(&first, &original), None);
    let told = tell_of_copy(&first, &copy).unwrap();
    assert_eq!(tell_of_copy(&told, &copy), None);
    assert_eq!(told.entries(&grove())[0].ip, "fd00::1");
    let err = asked(&told, &original, true).unwrap_err();
    assert!(err.reason().code() == "id_conflict" && err.to_string().contains("n1 at fd00::2,"), "{err}");
    // An unreachable clone is forgotten. If the original is unreachable, the clone becomes the node.
    assert_eq!(
        asked(&told, &original, false).unwrap().registry.unwrap().entries(&grove()),
        first.entries(&grove())
    );
    let moved = asked(&told, &copy, false).unwrap().registry.unwrap().entries(&grove());
    assert_eq!((&*moved[0].ip, moved[0].copy_at()), ("fd00::2", None));
}

#[test]
fn same_address_with_another_id_is_replaced_only_if_unreachable() {
    let found = registry(&json!({"grove": [{"id": "a", "ip": "fd00::a"},
        {"id": "b", "ip": "FD00:0::1", "metadata": {"instance": "other"}}]}));
    let change = probed(&found, false).unwrap();
    assert_eq!(change.action, Action::Replace(vec!["b".to_owned()]));
    assert_eq!(ids(&change.registry.unwrap()), ["a", "n1"]);
    let err = probed(&found, true).unwrap_err();
    assert_eq!(err.reason().code(), "address_conflict");
    assert_eq!(
        err.to_string(),
        "address FD00:0::1 is in use by another running node: b at FD00:0::1, instance other"
    );
}

#[test]
fn same_address_with_no_or_own_instance_is_replaced_without_a_probe() {
    for metadata in [json!(null), json!({"instance": "me"})] {
        let found = registry(
            &json!({"grove": [{"id": "b", "ip": "fd00::1", "metadata": metadata}, {"id": "n1", "ip": ""}]}),
        );
        let change = claim(&found, &n1()).unwrap();
        assert_eq!(change.action, Action::Replace(vec!["b".to_owned()]));
        assert_eq!(ids(&change.registry.unwrap()), ["n1"]);
    }
}

#[test]
fn probe_result_is_ignored_after_the_entry_changes() {
    let entry =
        |ip: &str| registry(&json!({"grove": [{"id": "n1", "ip": ip, "metadata": {"instance": "other"}}]}));
    let mut asked = n1();
    asked.probes.note(&entry("fd00::7").entries(&grove())[0], false);
    assert!(claim(&entry("fd00::7"), &asked).is_ok());
    assert!(matches!(claim(&entry("fd00::8"), &asked), Err(ClaimError::NeedsProbe(_))));
}

#[test]
fn tombstone_prevents_registration() {
    let node = "n1".parse().unwrap();
    let found = Registry::parse(
        br#"{"forests":{"grove":{"size":"small","removed":null}},"nodes":{"grove":[{"id":"n1"}]}}"#,
    );
    let buried = bury(&found.unwrap(), &grove(), &node, now()).unwrap();
    assert_eq!(buried.forest(&grove()).unwrap()["size"], "small");
    assert_eq!(bury(&buried, &grove(), &node, Timestamp::now()), None, "the original removal time is kept");
    let err = claim(&buried, &n1()).unwrap_err();
    assert_eq!(err.to_string(), format!("node n1 was deliberately removed from forest grove at {NOW}"));
    let removed = remove_entry(&buried, &grove(), &node, now()).unwrap();
    assert_eq!(ids(&removed), [""; 0]);
    assert_eq!(remove_entry(&removed, &grove(), &node, now()), None);
}

/// Generates arbitrary JSON, including numbers with unusual spellings.
fn junk() -> impl Strategy<Value = Value> {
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
            keys(inner).prop_map(Value::Object),
        ]
    })
}

fn keys(values: impl Strategy<Value = Value>) -> impl Strategy<Value = serde_json::Map<String, Value>> {
    proptest::collection::vec(("x[a-z0-9]{1,6}", values), 0..4).prop_map(|pairs| pairs.into_iter().collect())
}

/// Surrounds the keys of `known` with arbitrary unknown keys.
fn among(known: Value) -> impl Strategy<Value = Value> {
    (keys(junk()), keys(junk())).prop_map(move |(before, after)| {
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

fn entries() -> impl Strategy<Value = Value> {
    let entry = (1..8_u8, keys("[a-z]{0,5}".prop_map(Value::from))).prop_flat_map(|(n, metadata)| {
        among(json!({"id": format!("n{n}"), "ip": format!("fd00::{n}"), "metadata": metadata}))
    });
    proptest::collection::vec(entry, 0..5).prop_map(|mut list| {
        let mut seen = std::collections::HashSet::new();
        list.retain(|entry| seen.insert(entry["id"].to_string()));
        Value::from(list)
    })
}

fn registries() -> impl Strategy<Value = Value> {
    let records = (among(json!({"id": "grove"})), among(json!({"id": "elm"})));
    (entries(), entries(), records).prop_flat_map(|(grove, elm, (grove_record, elm_record))| {
        among(json!({
            "version": 1,
            "updated_at": "before",
            "forests": {"grove": grove_record, "elm": elm_record},
            "nodes": {"grove": grove, "elm": elm},
        }))
    })
}

/// Renders the registry without the data that agents own, and without entries that are not in `original_ids`. Updates must not
/// change a byte of the result.
fn of_others(registry: &Registry, old: &[String]) -> String {
    let mut root: Value = serde_json::from_str(&registry.render()).unwrap();
    root["updated_at"] = Value::Null;
    let record = root["forests"]["grove"].as_object_mut().unwrap();
    record.shift_remove("removed");
    let list = root["nodes"]["grove"].as_array_mut().unwrap();
    list.retain(|entry| old.iter().any(|id| entry["id"] == **id));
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
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn unknown_data_survives_100_updates(
        root in registries(),
        steps in proptest::collection::vec((1..12_u8, 20..40_u8, 0..3_u16), 100),
    ) {
        let first = Registry::parse(root.to_string().as_bytes()).unwrap();
        let old = ids(&first);
        let due = of_others(&first, &old);
        let mut registry = first;
        for (node, address, port) in steps {
            let mut step = n1();
            step.node = format!("n{node}").parse().unwrap();
            step.address = format!("fd00::{node}:{address}").parse().unwrap();
            step.instance = format!("instance-{node}");
            step.ports.monitor += port;
            let next = if port == 2 {
                bury(&registry, &grove(), &format!("gone-{node}-{address}").parse().unwrap(), now())
            } else {
                if let Err(ClaimError::NeedsProbe(entries)) = claim(&registry, &step) {
                    entries.iter().for_each(|entry| step.probes.note(entry, false));
                }
                let change = claim(&registry, &step).unwrap();
                prop_assert_eq!(change.action == Action::None, change.registry.is_none());
                change.registry
            };
            let Some(next) = next else { continue };
            registry = Registry::parse(next.render().as_bytes()).unwrap();
            prop_assert_eq!(&registry, &next);
        }
        prop_assert_eq!(of_others(&registry, &old), due);
    }

    #[test]
    fn registration_adds_one_entry_and_is_idempotent(root in registries()) {
        let registry = Registry::parse(root.to_string().as_bytes()).unwrap();
        let next = claim(&registry, &n1()).unwrap().registry.expect("no entry has the instance yet");
        let mine: Vec<Entry> = next.entries(&grove()).into_iter().filter(|entry| entry.id == "n1").collect();
        prop_assert_eq!(mine.len(), 1);
        prop_assert_eq!((&*mine[0].ip, mine[0].instance()), ("fd00::1", Some("me")));
        let mut later = n1();
        later.now = Timestamp::MAX;
        let again = claim(&next, &later).unwrap();
        prop_assert_eq!((again.action, again.registry), (Action::None, None));
    }
}
