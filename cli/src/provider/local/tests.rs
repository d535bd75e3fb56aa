use forest_core::registry::{Registry, SharedDocument as _, remove_forest};
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::args::MonitoringAccess;
use crate::forest::artifacts::Artifact;
use crate::forest::launch_options::{EngineFile, LaunchOptions};
use crate::forest::record::{
    PlantRequest, RecordWriter, grow, mark_ready, mark_removing, plant, remove_member, set_binaries,
    set_launch_options,
};

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn worker() -> RecordWriter {
    RecordWriter { now: NOW, ..RecordWriter::current() }
}

fn request(count: u8, seed: u64) -> PlantRequest<LocalBinaries> {
    let binaries = LocalBinaries {
        agent: "/bin/forest-agent".into(),
        engine: EngineKind::NatsServer,
        binary: Some("/bin/nats-server".into()),
        download: None,
    };
    PlantRequest {
        provider: "local",
        location: "localhost".to_owned(),
        count,
        provisioning_id: String::new(),
        network: LoopbackNetwork::choose(seed, &BTreeSet::new()),
        binaries,
        monitoring: MonitoringAccess::Open,
        launch_options: LaunchOptions::default(),
    }
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn planted(count: u8) -> Registry {
    plant(&Registry::empty(), &grove(), &request(count, 7), &worker()).unwrap().0.unwrap()
}

fn plan(registry: &Registry) -> LocalForestPlan {
    LocalForestPlan::find(registry, &grove()).unwrap()
}

fn settled(registry: &Registry, nodes: &[NodeId]) -> Option<Registry> {
    mark_ready::<LocalBinaries>(registry, &grove(), nodes, NOW)
}

fn grown(registry: &Registry, count: u8) -> (Option<Registry>, LocalForestPlan, Vec<NodeId>) {
    grow(registry, &grove(), count, &worker()).unwrap()
}

#[test]
fn resumed_grow_does_not_add_nodes_twice() {
    let active = settled(&planted(1), &plan(&planted(1)).members).unwrap();
    let (grown_once, first, nodes) = grown(&active, 2);
    assert_eq!((first.members.len(), nodes.len()), (3, 2));
    assert_eq!(grown(grown_once.as_ref().unwrap(), 2), (None, first, nodes));
}

#[test]
fn grow_fails_when_the_network_is_full() {
    let all = |registry: &Registry| settled(registry, &plan(registry).members).unwrap();
    let mut registry = all(&planted(100));
    for count in [100, 54] {
        registry = all(&grown(&registry, count).0.unwrap());
    }
    let err = grow::<LocalBinaries>(&registry, &grove(), 1, &worker()).unwrap_err();
    assert!(err.message.contains("addresses in its network"), "{err}");
}

/// Compares the registry with golden files from commit 9e028f5 and from the current format. A forest without launch
/// options must serialize as it did in that commit.
#[test]
fn registry_records_match_the_golden_file() {
    let grove = grove();
    let mut states = Vec::new();
    let mut registry = planted(3);
    let mut record_state = |label, registry: &mut Registry, next: Option<Registry>| {
        *registry = next.unwrap();
        states.push((label, registry.clone()));
    };
    let members = plan(&registry).members;
    let upgraded_binaries = LocalBinaries { agent: "/bin/newer".into(), ..request(3, 7).binaries };
    let artifact = Artifact { file: "engine-file-a".to_owned(), sha256: "a".repeat(64) };
    let file = EngineFile { path: "forest.yaml".to_owned(), artifact };
    let launch_options = LaunchOptions { secrets: vec!["KEY".to_owned()], files: vec![file] };
    let next = settled(&registry, &members[..1]);
    record_state("one of three is healthy", &mut registry, next);
    let next = settled(&registry, &members);
    record_state("planted", &mut registry, next);
    let next = grown(&registry, 2).0;
    record_state("growing", &mut registry, next);
    let next = settled(&registry, &plan(&registry).members);
    record_state("grown", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, Some(&members[0]), NOW);
    record_state("upgrading", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, Some(&members[1]), NOW);
    record_state("upgrading the next", &mut registry, next);
    let next = set_binaries(&registry, &grove, &upgraded_binaries, None, NOW);
    record_state("upgraded", &mut registry, next);
    let next = remove_member::<LocalBinaries>(&registry, &grove, &members[1], NOW);
    record_state("shrunk", &mut registry, next);
    let next = set_launch_options::<LocalBinaries>(&registry, &grove, &launch_options, NOW);
    record_state("launch options set", &mut registry, next);
    let request_with_options = PlantRequest { launch_options, ..request(1, 9) };
    let next = plant(&registry, &"elm".parse().unwrap(), &request_with_options, &worker()).unwrap().0;
    record_state("second forest with launch options", &mut registry, next);
    let next = mark_removing::<LocalBinaries>(&registry, &grove, NOW);
    record_state("half torn down", &mut registry, next);
    crate::golden::assert_matches_golden_file("local.txt", &states);
    assert_eq!(remove_forest(&registry, &grove, NOW).unwrap().forest_names(), ["elm"]);
}

proptest! {
    /// In any order of operations, no node number is reused and every member has its own address.
    #[test]
    fn node_numbers_and_addresses_are_unique(steps in proptest::collection::vec((any::<bool>(), 1u8..4), 0..20)) {
        let mut registry = planted(1);
        let mut last_next_node = plan(&registry).next_node;
        for (should_grow, count) in steps {
            let next = match should_grow {
                true => grown(&registry, count).0,
                false => settled(&registry, &plan(&registry).members),
            };
            registry = next.unwrap_or(registry);
            let current = plan(&registry);
            let addresses: BTreeSet<_> = current.members.iter().map(|node| current.address(node).unwrap()).collect();
            let ids: BTreeSet<_> = current.members.iter().collect();
            prop_assert!(addresses.len() == current.members.len() && ids.len() == current.members.len());
            prop_assert!(current.next_node >= last_next_node);
            last_next_node = current.next_node;
        }
    }
}
