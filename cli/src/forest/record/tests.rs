use std::collections::BTreeSet;

use forest_core::registry::{Document as _, remove_forest};
use proptest::prelude::*;

use super::*;
use crate::forest::gifts::Gift;
use crate::forest::shelf;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

type Run = Option<shelf::Programs>;
type Plan = super::Plan<Run>;

fn grow(registry: &Registry, count: u8, worker: &Worker) -> Change<Run> {
    super::grow(registry, &grove(), count, worker).unwrap()
}

fn settle(registry: &Registry, nodes: &[NodeId]) -> Option<Registry> {
    super::settle::<Run>(registry, &grove(), nodes, NOW)
}

fn bury(registry: &Registry) -> Option<Registry> {
    super::bury::<Run>(registry, &grove(), NOW)
}

/// Returns a worker on another host, whose process cannot be checked for liveness.
fn worker(host: &str, now: Timestamp) -> Worker {
    let owner = Owner { host: host.to_owned(), boot_id: host.to_owned(), ..Owner::current("morpheus") };
    Worker { owner, now }
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn request(count: u8) -> Request<Run> {
    Request {
        provider: "hetzner",
        count,
        location: "fsn1".to_owned(),
        planting: "p1".to_owned(),
        network: None,
        programs: None,
        monitoring: Monitoring::Open,
        gifts: Gifts::default(),
    }
}

fn planted(count: u8) -> Registry {
    plant(&Registry::empty(), &grove(), &request(count), &worker("a", NOW)).unwrap().0.unwrap()
}

fn names(nodes: &[NodeId]) -> Vec<&str> {
    nodes.iter().map(NodeId::as_str).collect()
}

fn active(count: u8) -> Registry {
    let registry = planted(count);
    let members = Plan::find(&registry, &grove()).unwrap().members;
    settle(&registry, &members).unwrap()
}

#[test]
fn resumed_plant_keeps_its_instance_id_and_conflicting_plants_are_refused() {
    let registry = planted(2);
    let again = Request { planting: "p2".to_owned(), location: "hel1".to_owned(), ..request(2) };
    let (next, plan, nodes) = plant(&registry, &grove(), &again, &worker("b", NOW)).unwrap();
    assert_eq!((next, plan.planting.as_str()), (None, "p1"));
    assert_eq!(names(&nodes), ["grove-node-1", "grove-node-2"]);
    let err = plant(&registry, &grove(), &request(3), &worker("a", NOW)).unwrap_err();
    assert!(err.reason == Reason::NameTaken && err.message.contains("with 2 nodes"), "{err}");
    let err = plant(&active(2), &grove(), &request(2), &worker("a", NOW)).unwrap_err();
    assert!(err.message.contains("already exists"), "{err}");
    let local =
        Registry::parse(br#"{"forests":{"grove":{"provider":"local","status":"provisioning"}}}"#).unwrap();
    assert_eq!(
        plant(&local, &grove(), &request(2), &worker("a", NOW)).unwrap_err().reason,
        Reason::NameTaken
    );
}

#[test]
fn closed_monitoring_is_recorded_and_open_is_not() {
    let closed = Request { monitoring: Monitoring::Closed, ..request(1) };
    let registry = plant(&Registry::empty(), &grove(), &closed, &worker("a", NOW)).unwrap().0.unwrap();
    let registry = settle(&registry, &["grove-node-1".parse().unwrap()]).unwrap();
    let (grown, plan, _) = grow(&registry, 1, &worker("b", NOW));
    assert_eq!(plan.monitoring, Monitoring::Closed);
    assert_eq!(grown.unwrap().forest(&grove()).unwrap()["monitoring"], "closed");
    assert!(!planted(1).render().contains("monitoring"), "the default is omitted");
}

#[test]
fn concurrent_grows_add_separate_nodes_and_abandoned_nodes_are_resumed() {
    let registry = active(1);
    let (first, _, ours) = grow(&registry, 2, &worker("a", NOW));
    let (second, plan, theirs) = grow(&first.unwrap(), 2, &worker("b", NOW));
    assert_eq!(
        (names(&ours), names(&theirs)),
        (vec!["grove-node-2", "grove-node-3"], vec!["grove-node-4", "grove-node-5"])
    );
    assert_eq!((plan.members.len(), plan.next_node), (5, 6));
    // Three hours later the nodes count as abandoned.
    let later = NOW + SignedDuration::from_hours(3);
    let (third, plan, taken) = grow(&second.unwrap(), 3, &worker("c", later));
    assert_eq!(names(&taken), ["grove-node-2", "grove-node-3", "grove-node-4", "grove-node-5"]);
    assert_eq!(plan.members.len(), 5, "all four abandoned nodes are resumed, although only three were requested");
    assert!(third.unwrap().render().contains("\"c\""));
}

#[test]
fn pending_nodes_of_a_dead_process_are_resumed() {
    let owner = Owner { pid: 1, pid_start: u64::MAX, ..Owner::current("morpheus") };
    let (next, ..) = grow(&active(1), 1, &Worker { owner, now: NOW });
    let here = Worker { owner: Owner::current("morpheus"), now: NOW };
    let (_, plan, taken) = grow(&next.unwrap(), 1, &here);
    assert_eq!((names(&taken), plan.members.len()), (vec!["grove-node-2"], 2));
}

#[test]
fn teardown_adds_tombstones_then_removes_entries_and_the_record() {
    let text = r#"{"id":"grove-node-9","ip":"::9","forest_id":"grove"}"#;
    let with_entry = active(2).render().replace("\"nodes\": {", &format!("\"nodes\": {{\"grove\": [{text}]"));
    let registry = Registry::parse(with_entry.as_bytes()).unwrap();
    let buried = bury(&registry).unwrap();
    for n in [1, 2, 9] {
        assert!(buried.tombstone(&grove(), &format!("grove-node-{n}").parse().unwrap()).is_some(), "{n}");
    }
    assert_eq!(bury(&buried), None);
    assert_eq!(Plan::live(&buried, &grove()).unwrap_err().reason, Reason::NameTaken);
    assert_eq!(settle(&buried, &[]), None, "a late update must not reactivate the forest");
    let cleared = clear(&buried, &grove(), NOW).unwrap();
    assert_eq!((cleared.entries(&grove()).len(), clear(&cleared, &grove(), NOW)), (0, None));
    assert_eq!(remove_forest(&cleared, &grove(), NOW).unwrap().forest(&grove()), None);
}

/// The stored format must not change by accident. A forest with open monitoring and no launch options is written as
/// commit 9e028f5 wrote it.
#[test]
fn stored_record_matches_the_golden_file() {
    let (grove, mut states) = (grove(), Vec::new());
    let owner = Owner {
        label: "morpheus".to_owned(),
        host: "cli-host".to_owned(),
        boot_id: "b".to_owned(),
        pid: 7,
        pid_start: 9,
        pid_ns: "pid:[1]".to_owned(),
        image: "i".to_owned(),
    };
    let worker = Worker { owner, now: NOW };
    let program = |name: &str| Shelved { file: name.to_owned(), sha256: "a".repeat(64) };
    let programs = |agent| -> Run {
        Some(shelf::Programs {
            architecture: "x86_64".to_owned(),
            agent: program(agent),
            engine_kind: EngineKind::NatsServer,
            engine: program("nats-server-1"),
            witness: None,
        })
    };
    let asked = Request { programs: programs("agent-1"), ..request(2) };
    let mut registry = Registry::empty();
    let mut then = |what, registry: &mut Registry, next: Option<Registry>| {
        *registry = next.unwrap();
        states.push((what, registry.clone()));
    };
    let next = plant(&registry, &grove, &asked, &worker).unwrap().0;
    then("provisioning", &mut registry, next);
    let members = Plan::find(&registry, &grove).unwrap().members;
    let next = settle(&registry, &members);
    then("planted", &mut registry, next);
    let next = grow(&registry, 1, &worker).0;
    then("growing", &mut registry, next);
    let next = settle(&registry, &["grove-node-3".parse().unwrap()]);
    then("grown", &mut registry, next);
    let next = equip(&registry, &grove, &programs("agent-2"), Some(&members[0]), NOW);
    then("upgrading", &mut registry, next);
    let next = equip(&registry, &grove, &programs("agent-2"), Some(&members[1]), NOW);
    then("upgrading the next", &mut registry, next);
    let next = equip(&registry, &grove, &programs("agent-2"), None, NOW);
    then("upgraded", &mut registry, next);
    let next = adopt(&registry, &grove, &programs("agent-3"), NOW);
    then("different binaries for new nodes", &mut registry, next);
    let next = renew::<Run>(&registry, &grove, &members[..1], &worker).unwrap().0;
    then("a machine is recreated", &mut registry, next);
    let next = shrink::<Run>(&registry, &grove, &members[0], NOW);
    then("shrunk", &mut registry, next);
    let gift = Gift { path: "forest.yaml".to_owned(), shelved: program("engine-file-a") };
    let gifts = Gifts { secrets: vec!["KEY".to_owned()], files: vec![gift] };
    let asked = Request { monitoring: Monitoring::Closed, gifts, ..asked };
    let next = plant(&registry, &"elm".parse().unwrap(), &asked, &worker).unwrap().0;
    then("second forest with closed monitoring and launch options", &mut registry, next);
    let next = bury(&registry);
    then("partly torn down", &mut registry, next);
    crate::golden::is_as_ever("hetzner.txt", &states);
}

/// Every node can write the record, so its names are untrusted.
#[test]
fn unsafe_names_in_the_record_are_discarded() {
    let with = |planting: &str, file: &str| {
        let program = |file: &str| serde_json::json!({"file": file, "sha256": "0".repeat(64)});
        let programs = serde_json::json!({
            "architecture": "x86_64", "agent": program(file), "engine_kind": "nats-server", "engine": program("n")});
        let mut registry: Value = serde_json::from_str(&active(1).render()).unwrap();
        let record = &mut registry["forests"]["grove"];
        (record["provisioning"], record["binaries"]) = (planting.into(), programs);
        record["previous"] = serde_json::json!([program("../secrets"), program("o")]);
        Plan::find(&Registry::parse(registry.to_string().as_bytes()).unwrap(), &grove())
    };
    let plan = with("p1", "a").unwrap();
    assert_eq!(plan.files().iter().map(|file| file.file.as_str()).collect::<Vec<_>>(), ["a", "n", "o"]);
    assert_eq!(with("p1", "x;reboot").unwrap().programs, None);
    assert_eq!(with("../../.ssh/x", "a"), None);
}

proptest! {
    #[test]
    fn node_numbers_are_never_reused(steps in prop::collection::vec((1u8..4, any::<bool>(), 0usize..3), 1..12)) {
        let (mut registry, mut seen) = (active(1), BTreeSet::from(["grove-node-1".to_owned()]));
        for (count, settled, host) in steps {
            let worker = worker(["a", "b", "c"][host], NOW);
            let before = Plan::find(&registry, &grove()).unwrap();
            let (next, plan, nodes) = grow(&registry, count, &worker);
            registry = next.unwrap_or(registry);
            prop_assert!(nodes.len() >= usize::from(count));
            for node in nodes.iter().filter(|node| !before.members.contains(node)) {
                prop_assert!(seen.insert(node.to_string()), "{} twice", node);
            }
            prop_assert_eq!(plan.members.len(), seen.len());
            if settled {
                registry = settle(&registry, &nodes).unwrap_or(registry);
            }
        }
    }
}
