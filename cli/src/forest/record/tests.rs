use std::collections::BTreeSet;

use forest_core::registry::{SharedDocument as _, remove_forest};
use proptest::prelude::*;

use super::*;
use crate::forest::artifacts;
use crate::forest::launch_options::ShareEngineFileRef;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

type TestBinaries = Option<artifacts::NodeBinariesOnShare>;
type TestRecord = ForestRegistryRecord<TestBinaries>;

fn grow(registry: &Registry, count: u8) -> ForestRecordChange<TestBinaries> {
    super::grow(registry, &grove(), count, NOW).unwrap()
}

fn mark_ready(registry: &Registry, nodes: &[NodeId]) -> Option<Registry> {
    super::mark_ready::<TestBinaries>(registry, &grove(), nodes, NOW)
}

fn mark_removing(registry: &Registry) -> Option<Registry> {
    super::mark_removing::<TestBinaries>(registry, &grove(), NOW)
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn request(count: u8) -> NewForestSettings<TestBinaries> {
    NewForestSettings {
        provider: "hetzner",
        count,
        location: "fsn1".to_owned(),
        provisioning_id: "p1".to_owned(),
        network: None,
        binaries: None,
        launch_options: StoredEngineLaunchOptions::default(),
    }
}

fn provisioning_registry(count: u8) -> Registry {
    plant(&Registry::empty(), &grove(), &request(count), NOW).unwrap().0.unwrap()
}

fn names(nodes: &[NodeId]) -> Vec<&str> {
    nodes.iter().map(NodeId::as_str).collect()
}

fn active_registry(count: u8) -> Registry {
    let registry = provisioning_registry(count);
    let members = TestRecord::find(&registry, &grove()).unwrap().members;
    mark_ready(&registry, &members).unwrap()
}

#[test]
fn resumed_cluster_creation_keeps_its_instance_id_and_a_conflicting_creation_is_refused() {
    let registry = provisioning_registry(2);
    let resumed =
        NewForestSettings { provisioning_id: "p2".to_owned(), location: "hel1".to_owned(), ..request(2) };
    let (next, record, nodes) = plant(&registry, &grove(), &resumed, NOW).unwrap();
    assert_eq!((next, record.provisioning_id.as_str()), (None, "p1"));
    assert_eq!(names(&nodes), ["grove-node-1", "grove-node-2"]);
    let err = plant(&registry, &grove(), &request(3), NOW).unwrap_err();
    assert!(err.reason == Reason::NameTaken && err.message.contains("with 2 nodes"), "{err}");
    let err = plant(&active_registry(2), &grove(), &request(2), NOW).unwrap_err();
    assert!(err.message.contains("already exists"), "{err}");
    let local =
        Registry::parse(br#"{"forests":{"grove":{"provider":"local","status":"provisioning"}}}"#).unwrap();
    assert_eq!(plant(&local, &grove(), &request(2), NOW).unwrap_err().reason, Reason::NameTaken);
}

#[test]
fn grow_resumes_all_pending_nodes_before_it_adds_any() {
    let interrupted = grow(&active_registry(1), 2).0.unwrap();
    assert_eq!(names(&grow(&interrupted, 1).2), ["grove-node-2", "grove-node-3"]);
    assert_eq!(names(&grow(&interrupted, 3).2), ["grove-node-2", "grove-node-3", "grove-node-4"]);
}

#[test]
fn teardown_tombstones_every_node_then_removes_the_nodes_and_the_cluster_from_the_registry() {
    let text = r#"{"id":"grove-node-9","ip":"::9","forest_id":"grove"}"#;
    let with_entry =
        active_registry(2).render().replace("\"nodes\": {", &format!("\"nodes\": {{\"grove\": [{text}]"));
    let registry = Registry::parse(with_entry.as_bytes()).unwrap();
    let removing = mark_removing(&registry).unwrap();
    for n in [1, 2, 9] {
        assert!(removing.tombstone(&grove(), &format!("grove-node-{n}").parse().unwrap()).is_some(), "{n}");
    }
    assert_eq!(mark_removing(&removing), None);
    assert_eq!(TestRecord::require_live(&removing, &grove()).unwrap_err().reason, Reason::NameTaken);
    assert_eq!(mark_ready(&removing, &[]), None, "a late update must not reactivate the forest");
    let cleared = clear_entries(&removing, &grove(), NOW).unwrap();
    assert_eq!((cleared.entries(&grove()).len(), clear_entries(&cleared, &grove(), NOW)), (0, None));
    assert_eq!(remove_forest(&cleared, &grove(), NOW).unwrap().forest(&grove()), None);
}

/// The stored format of the forest record must not change by accident.
#[test]
fn cluster_state_stored_in_the_registry_matches_the_golden_file() {
    let grove = grove();
    let mut states = Vec::new();
    let artifact = |name: &str| ShareArtifactRef { file: name.to_owned(), sha256: "a".repeat(64) };
    let binaries = |agent| -> TestBinaries {
        Some(artifacts::NodeBinariesOnShare {
            architecture: "x86_64".to_owned(),
            agent: artifact(agent),
            engine_kind: EngineKind::NatsServer,
            engine: artifact("nats-server-1"),
            witness: None,
        })
    };
    let plant_request = NewForestSettings { binaries: binaries("agent-1"), ..request(2) };
    let mut registry = Registry::empty();
    let mut record_step = |label, registry: &mut Registry, next: Option<Registry>| {
        *registry = next.unwrap();
        states.push((label, registry.clone()));
    };
    let next = plant(&registry, &grove, &plant_request, NOW).unwrap().0;
    record_step("provisioning", &mut registry, next);
    let members = TestRecord::find(&registry, &grove).unwrap().members;
    let next = mark_ready(&registry, &members);
    record_step("planted", &mut registry, next);
    let next = grow(&registry, 1).0;
    record_step("growing", &mut registry, next);
    let next = mark_ready(&registry, &["grove-node-3".parse().unwrap()]);
    record_step("grown", &mut registry, next);
    let next = set_binaries(&registry, &grove, &binaries("agent-2"), Some(&members[0]), NOW);
    record_step("upgrading", &mut registry, next);
    let next = set_binaries(&registry, &grove, &binaries("agent-2"), Some(&members[1]), NOW);
    record_step("upgrading the second node", &mut registry, next);
    let next = set_binaries(&registry, &grove, &binaries("agent-2"), None, NOW);
    record_step("upgraded", &mut registry, next);
    let next = set_binaries_for_new_nodes(&registry, &grove, &binaries("agent-3"), NOW);
    record_step("different binaries for new nodes", &mut registry, next);
    let next = mark_for_recreation::<TestBinaries>(&registry, &grove, &members[..1], NOW).unwrap().0;
    record_step("a machine is recreated", &mut registry, next);
    let next = remove_member::<TestBinaries>(&registry, &grove, &members[0], NOW);
    record_step("shrunk", &mut registry, next);
    let engine_file =
        ShareEngineFileRef { path: "forest.yaml".to_owned(), artifact: artifact("engine-file-a") };
    let launch_options =
        StoredEngineLaunchOptions { secrets: vec!["KEY".to_owned()], files: vec![engine_file] };
    let plant_request = NewForestSettings { launch_options, ..plant_request };
    let next = plant(&registry, &"elm".parse().unwrap(), &plant_request, NOW).unwrap().0;
    record_step("second forest with launch options", &mut registry, next);
    let next = mark_removing(&registry);
    record_step("partly torn down", &mut registry, next);
    crate::golden::assert_matches_golden_file("hetzner.txt", &states);
}

/// Every node can write the forest record, so the names in it are untrusted.
#[test]
fn unsafe_file_names_and_instance_ids_read_from_the_registry_are_discarded() {
    let record_with = |provisioning_id: &str, file: &str| {
        let artifact = |file: &str| serde_json::json!({"file": file, "sha256": "0".repeat(64)});
        let binaries = serde_json::json!({
            "architecture": "x86_64", "agent": artifact(file), "engine_kind": "nats-server", "engine": artifact("n")});
        let mut registry: Value = serde_json::from_str(&active_registry(1).render()).unwrap();
        let stored = &mut registry["forests"]["grove"];
        stored["provisioning"] = provisioning_id.into();
        stored["binaries"] = binaries;
        stored["previous"] = serde_json::json!([artifact("../secrets"), artifact("o")]);
        TestRecord::find(&Registry::parse(registry.to_string().as_bytes()).unwrap(), &grove())
    };
    let record = record_with("p1", "a").unwrap();
    assert_eq!(record.artifacts().iter().map(|file| file.file.as_str()).collect::<Vec<_>>(), ["a", "n", "o"]);
    assert_eq!(record_with("p1", "x;reboot").unwrap().binaries, None);
    assert_eq!(record_with("../../.ssh/x", "a"), None);
}

proptest! {
    #[test]
    fn growing_a_cluster_never_reuses_a_node_number(steps in prop::collection::vec((1u8..4, any::<bool>()), 1..12)) {
        let mut registry = active_registry(1);
        let mut used_names = BTreeSet::from(["grove-node-1".to_owned()]);
        for (count, becomes_ready) in steps {
            let before = TestRecord::find(&registry, &grove()).unwrap();
            let (next, record, nodes) = grow(&registry, count);
            registry = next.unwrap_or(registry);
            prop_assert!(nodes.len() >= usize::from(count));
            for node in nodes.iter().filter(|node| !before.members.contains(node)) {
                prop_assert!(used_names.insert(node.to_string()), "{} twice", node);
            }
            prop_assert_eq!(record.members.len(), used_names.len());
            if becomes_ready {
                registry = mark_ready(&registry, &nodes).unwrap_or(registry);
            }
        }
    }
}

#[test]
fn replacement_adds_one_node_however_often_it_is_resumed_and_another_if_that_node_is_removed() {
    let (planted, _, members) = plant(&Registry::empty(), &grove(), &request(2), NOW).unwrap();
    let active = mark_ready(&planted.unwrap(), &members).unwrap();
    let replace_first = |registry: &Registry| replace::<TestBinaries>(registry, &grove(), &members[0], NOW);
    let (begun, _, added) = replace_first(&active).unwrap();
    let begun = begun.unwrap();
    assert_eq!(begun.replacements(&grove())[&members[0]].as_str(), "grove-node-3");

    assert_eq!(replace_first(&begun).unwrap().2, added);
    let (_, record, nodes) = replace_first(&mark_ready(&begun, &added).unwrap()).unwrap();
    assert_eq!((record.members.len(), nodes.len()), (3, 0));

    let given_up = tombstone_and_remove_entries(&begun, &grove(), &added, NOW).unwrap();
    assert_eq!(replace_first(&given_up).unwrap().2[0].as_str(), "grove-node-4");
}
