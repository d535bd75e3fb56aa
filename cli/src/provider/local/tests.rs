use forest_core::registry::{Document as _, Registry, remove_forest};
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::args::Monitoring;
use crate::forest::gifts::{Gift, Gifts};
use crate::forest::record::{Request, Worker, bury, endow, equip, grow, plant, settle, shrink};
use crate::forest::shelf::Shelved;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn worker() -> Worker {
    Worker { now: NOW, ..Worker::current() }
}

fn request(count: u8, seed: u64) -> Request<Programs> {
    let programs = Programs {
        agent: "/bin/forest-agent".into(),
        engine: EngineKind::NatsServer,
        binary: Some("/bin/nats-server".into()),
        download: None,
    };
    Request {
        provider: "local",
        location: "localhost".to_owned(),
        count,
        planting: String::new(),
        network: Network::choose(seed, &BTreeSet::new()),
        programs,
        monitoring: Monitoring::Open,
        gifts: Gifts::default(),
    }
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn planted(count: u8) -> Registry {
    plant(&Registry::empty(), &grove(), &request(count, 7), &worker()).unwrap().0.unwrap()
}

fn plan(registry: &Registry) -> Plan {
    Plan::find(registry, &grove()).unwrap()
}

fn settled(registry: &Registry, nodes: &[NodeId]) -> Option<Registry> {
    settle::<Programs>(registry, &grove(), nodes, NOW)
}

fn grown(registry: &Registry, count: u8) -> (Option<Registry>, Plan, Vec<NodeId>) {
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
    let err = grow::<Programs>(&registry, &grove(), 1, &worker()).unwrap_err();
    assert!(err.message.contains("addresses in its network"), "{err}");
}

/// Compares the registry with golden files from commit 9e028f5 and from the current format. A forest without launch
/// options must serialize as it did in that commit.
#[test]
fn registry_records_match_the_golden_file() {
    let (grove, mut states) = (grove(), Vec::new());
    let mut registry = planted(3);
    let mut then = |what, registry: &mut Registry, next: Option<Registry>| {
        *registry = next.unwrap();
        states.push((what, registry.clone()));
    };
    let members = plan(&registry).members;
    let newer = Programs { agent: "/bin/newer".into(), ..request(3, 7).programs };
    let shelved = Shelved { file: "engine-file-a".to_owned(), sha256: "a".repeat(64) };
    let file = Gift { path: "forest.yaml".to_owned(), shelved };
    let gifts = Gifts { secrets: vec!["KEY".to_owned()], files: vec![file] };
    let next = settled(&registry, &members[..1]);
    then("one of three is healthy", &mut registry, next);
    let next = settled(&registry, &members);
    then("planted", &mut registry, next);
    let next = grown(&registry, 2).0;
    then("growing", &mut registry, next);
    let next = settled(&registry, &plan(&registry).members);
    then("grown", &mut registry, next);
    let next = equip(&registry, &grove, &newer, Some(&members[0]), NOW);
    then("upgrading", &mut registry, next);
    let next = equip(&registry, &grove, &newer, Some(&members[1]), NOW);
    then("upgrading the next", &mut registry, next);
    let next = equip(&registry, &grove, &newer, None, NOW);
    then("upgraded", &mut registry, next);
    let next = shrink::<Programs>(&registry, &grove, &members[1], NOW);
    then("shrunk", &mut registry, next);
    let next = endow::<Programs>(&registry, &grove, &gifts, NOW);
    then("launch options set", &mut registry, next);
    let given = Request { gifts, ..request(1, 9) };
    let next = plant(&registry, &"elm".parse().unwrap(), &given, &worker()).unwrap().0;
    then("second forest with launch options", &mut registry, next);
    let next = bury::<Programs>(&registry, &grove, NOW);
    then("half torn down", &mut registry, next);
    crate::golden::is_as_ever("local.txt", &states);
    assert_eq!(remove_forest(&registry, &grove, NOW).unwrap().forest_names(), ["elm"]);
}

proptest! {
    /// In any order of operations, no node number is reused and every member has its own address.
    #[test]
    fn node_numbers_and_addresses_are_unique(steps in proptest::collection::vec((any::<bool>(), 1u8..4), 0..20)) {
        let mut registry = planted(1);
        let mut last = plan(&registry).next_node;
        for (grows, count) in steps {
            let next = match grows {
                true => grown(&registry, count).0,
                false => settled(&registry, &plan(&registry).members),
            };
            registry = next.unwrap_or(registry);
            let now = plan(&registry);
            let addresses: BTreeSet<_> = now.members.iter().map(|node| now.address(node).unwrap()).collect();
            let ids: BTreeSet<_> = now.members.iter().collect();
            prop_assert!(addresses.len() == now.members.len() && ids.len() == now.members.len());
            prop_assert!(now.next_node >= last);
            last = now.next_node;
        }
    }
}
