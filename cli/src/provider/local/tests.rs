use forest_core::registry::{Registry, SharedDocument as _, remove_forest};
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::forest::artifacts::ShareArtifactRef;
use crate::forest::launch_options::{ShareEngineFileRef, StoredEngineLaunchOptions};
use crate::forest::record::{
    NewForestSettings, grow, mark_ready, mark_removing, plant, remove_member, set_binaries,
    set_launch_options,
};

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn request(count: u8, seed: u64) -> NewForestSettings<LocalForestBinaries> {
    let binaries = LocalForestBinaries {
        agent: "/bin/forest-agent".into(),
        engine: EngineKind::NatsServer,
        binary: Some("/bin/nats-server".into()),
        download: None,
        standby: None,
    };
    NewForestSettings {
        provider: "local",
        location: "localhost".to_owned(),
        count,
        provisioning_id: String::new(),
        network: LoopbackNetwork::choose(seed, &BTreeSet::new()),
        binaries,
        launch_options: StoredEngineLaunchOptions::default(),
    }
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn provisioning_registry(count: u8) -> Registry {
    plant(&Registry::empty(), &grove(), &request(count, 7), NOW).unwrap().0.unwrap()
}

fn find_record(registry: &Registry) -> LocalForestRecord {
    LocalForestRecord::find(registry, &grove()).unwrap()
}

fn mark_nodes_ready(registry: &Registry, nodes: &[NodeId]) -> Option<Registry> {
    mark_ready::<LocalForestBinaries>(registry, &grove(), nodes, NOW)
}

fn grow_by(registry: &Registry, count: u8) -> (Option<Registry>, LocalForestRecord, Vec<NodeId>) {
    grow(registry, &grove(), count, NOW).unwrap()
}

#[test]
fn rerunning_an_unfinished_grow_command_does_not_add_its_nodes_twice() {
    let active =
        mark_nodes_ready(&provisioning_registry(1), &find_record(&provisioning_registry(1)).members).unwrap();
    let (grown_once, first, nodes) = grow_by(&active, 2);
    assert_eq!((first.members.len(), nodes.len()), (3, 2));
    assert_eq!(grow_by(grown_once.as_ref().unwrap(), 2), (None, first, nodes));
}

#[test]
fn growing_a_local_cluster_fails_when_its_loopback_subnet_has_no_addresses_left() {
    let mark_all_ready =
        |registry: &Registry| mark_nodes_ready(registry, &find_record(registry).members).unwrap();
    let mut registry = mark_all_ready(&provisioning_registry(100));
    for count in [100, 54] {
        registry = mark_all_ready(&grow_by(&registry, count).0.unwrap());
    }
    let err = grow::<LocalForestBinaries>(&registry, &grove(), 1, NOW).unwrap_err();
    assert!(err.message.contains("addresses in its network"), "{err}");
}

/// The format in which the registry stores local forests must not change by accident.
#[test]
fn local_cluster_state_stored_in_the_registry_matches_the_golden_file() {
    let grove = grove();
    let mut states = Vec::new();
    let mut registry = provisioning_registry(3);
    let mut record_state = |label, registry: &mut Registry, next: Option<Registry>| {
        *registry = next.unwrap();
        states.push((label, registry.clone()));
    };
    let members = find_record(&registry).members;
    let upgraded_binaries = LocalForestBinaries { agent: "/bin/newer".into(), ..request(3, 7).binaries };
    let artifact = ShareArtifactRef { file: "engine-file-a".to_owned(), sha256: "a".repeat(64) };
    let file = ShareEngineFileRef { path: "forest.yaml".to_owned(), artifact };
    let launch_options = StoredEngineLaunchOptions { secrets: vec!["KEY".to_owned()], files: vec![file] };
    let next = mark_nodes_ready(&registry, &members[..1]);
    record_state("one of three is healthy", &mut registry, next);
    let next = mark_nodes_ready(&registry, &members);
    record_state("planted", &mut registry, next);
    let next = grow_by(&registry, 2).0;
    record_state("growing", &mut registry, next);
    let next = mark_nodes_ready(&registry, &find_record(&registry).members);
    record_state("grown", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, Some(&members[0]), NOW);
    record_state("upgrading", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, Some(&members[1]), NOW);
    record_state("upgrading the second node", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, None, NOW);
    record_state("upgraded", &mut registry, next);
    let next = remove_member::<LocalForestBinaries>(&registry, &grove, &members[1], NOW);
    record_state("shrunk", &mut registry, next);
    let next = set_launch_options::<LocalForestBinaries>(&registry, &grove, &launch_options, NOW);
    record_state("launch options set", &mut registry, next);
    let request_with_options = NewForestSettings { launch_options, ..request(1, 9) };
    let next = plant(&registry, &"elm".parse().unwrap(), &request_with_options, NOW).unwrap().0;
    record_state("second forest with launch options", &mut registry, next);
    let next = mark_removing::<LocalForestBinaries>(&registry, &grove, NOW);
    record_state("partly torn down", &mut registry, next);
    crate::golden::assert_matches_golden_file("local.txt", &states);
    assert_eq!(remove_forest(&registry, &grove, NOW).unwrap().forest_names(), ["elm"]);
}

proptest! {
    /// In any order of operations, no node number is reused and every member has its own address.
    #[test]
    fn node_ids_and_loopback_addresses_stay_unique_as_a_local_cluster_grows(steps in proptest::collection::vec((any::<bool>(), 1u8..4), 0..20)) {
        let mut registry = provisioning_registry(1);
        let mut last_next_node = find_record(&registry).next_node;
        for (should_grow, count) in steps {
            let next = match should_grow {
                true => grow_by(&registry, count).0,
                false => mark_nodes_ready(&registry, &find_record(&registry).members),
            };
            registry = next.unwrap_or(registry);
            let current = find_record(&registry);
            let addresses: BTreeSet<_> = current.members.iter().map(|node| current.address(node).unwrap()).collect();
            let ids: BTreeSet<_> = current.members.iter().collect();
            prop_assert!(addresses.len() == current.members.len() && ids.len() == current.members.len());
            prop_assert!(current.next_node >= last_next_node);
            last_next_node = current.next_node;
        }
    }
}
