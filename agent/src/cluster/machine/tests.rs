use forest_core::registry::Document;
use forest_core::secrets::{Leaving, Secrets, Stage};
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::jetstream::sys::Member;

/// Returns the cluster record of a forest bootstrapped by `n1`, with the witness assigned to `witness_host`.
pub(super) fn record(keeper: Option<&str>) -> Record {
    let node = |id: &str| id.parse().unwrap();
    let founded = Secrets::empty().found(&node("n1"), "f1", Timestamp::UNIX_EPOCH).unwrap();
    let secrets = match keeper {
        Some("n1") => founded,
        None => founded.discharge_witness("w-n1-1").unwrap(),
        Some(other) => {
            let none = founded.discharge_witness("w-n1-1").unwrap();
            none.take_witness(&node(other)).unwrap()
        }
    };
    secrets.record().unwrap().clone()
}

#[derive(Debug, Clone)]
struct World {
    nodes: BTreeSet<String>,
    record: Option<Record>,
    fresh: bool,
    marker: Option<Marker>,
    store: Store,
    engine_runs: bool,
    witness: WitnessState,
    member_reports_leader: bool,
    turn_is_stale: bool,
    own_reports_leader: bool,
    group: Option<Group>,
}

impl World {
    fn decide(&self) -> Plan {
        let turns = self.record.iter().flat_map(|record| &record.joining);
        let stale = turns.filter(|_| self.turn_is_stale).map(|turn| turn.node.clone()).collect();
        decide(&Inputs {
            me: "n1",
            nodes: &self.nodes,
            record: self.record.as_ref(),
            fresh: self.fresh,
            marker: self.marker.as_ref(),
            store: self.store,
            engine_runs: self.engine_runs,
            witness: self.witness,
            member_reports_leader: self.member_reports_leader,
            stale: &stale,
            overdue: false,
            own_reports_leader: self.own_reports_leader,
            group: self.group.as_ref(),
        })
    }

    /// Returns the state of a node that has just bootstrapped its forest.
    fn founder() -> Self {
        Self {
            nodes: names(1),
            record: Some(record(Some("n1"))),
            fresh: true,
            marker: marker("f1", Phase::Founding),
            store: Store::Empty,
            engine_runs: false,
            witness: WitnessState::default(),
            member_reports_leader: false,
            turn_is_stale: false,
            own_reports_leader: false,
            group: None,
        }
    }

    /// Gives the join slot to `node`.
    fn turn(&mut self, node: &str) {
        self.record.as_mut().unwrap().joining = vec![alone(node)];
    }

    /// Returns the state of a founder whose meta group of `node_count` nodes and a witness is healthy.
    fn grown(real: usize) -> Self {
        Self {
            nodes: names(real),
            marker: marker("f1", Phase::Member),
            store: Store::Clustered,
            engine_runs: true,
            witness: WitnessState { runs: true, stored: true },
            own_reports_leader: true,
            group: Some(group(real, &["w-n1-1"])),
            ..Self::founder()
        }
    }
}

/// Returns an exclusive join slot for `node`.
fn alone(node: &str) -> Turn {
    Turn { node: node.to_owned(), expects: None }
}

fn names(count: usize) -> BTreeSet<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

fn marker(founding: &str, phase: Phase) -> Option<Marker> {
    Some(Marker { founding: founding.to_owned(), phase })
}

fn group(real: usize, more: &[&str]) -> Group {
    let names = names(real).into_iter().chain(more.iter().map(|name| (*name).to_owned()));
    let members = names.map(|name| Member { name, current: true }).collect();
    Group { leader: "n1".to_owned(), members }
}

#[test]
fn founder_starts_engine_and_witness_and_becomes_a_member() {
    let plan = World::founder().decide();
    assert_eq!(plan.engine, EnginePlan::Run);
    assert!(matches!(plan.witness, WitnessPlan::Run(duty) if duty.name == "w-n1-1"));
    let plan = World { engine_runs: true, own_reports_leader: true, ..World::founder() }.decide();
    assert_eq!(plan.phase, Some(Phase::Member));
}

#[test]
fn bootstrapping_servers_list_no_other_nodes_until_a_leader_is_elected() {
    let mut world = World { nodes: names(3), ..World::founder() };
    assert!(world.decide().alone);
    (world.engine_runs, world.store) = (true, Store::Begun);
    assert!(world.decide().alone);
    world.own_reports_leader = true;
    let plan = world.decide();
    assert_eq!(plan.phase, Some(Phase::Member));
    world.marker = marker("f1", Phase::Member);
    assert!(!world.decide().alone);
    // A joining node lists all peers.
    world.marker = marker("f1", Phase::Joining);
    assert!(!world.decide().alone);
}

#[test]
fn founder_with_a_wiped_store_waits_for_a_leader_and_then_joins() {
    let rebuilt = World { marker: None, ..World::founder() };
    assert_eq!(rebuilt.decide().engine, EnginePlan::Wait(Wait::FounderLost));
    let mut joiner = rebuilt.clone();
    joiner.record.as_mut().unwrap().founder = "n2".to_owned();
    assert_eq!(joiner.decide().engine, EnginePlan::Wait(Wait::Founder("n2".to_owned())));
    let mut joins = World { member_reports_leader: true, ..rebuilt };
    assert_eq!(joins.decide().engine, EnginePlan::TakeTurn(Vec::new()));
    joins.turn("n2");
    assert_eq!(joins.decide().engine, EnginePlan::TakeTurn(vec!["n2".to_owned()]), "n2 is no longer registered");
    joins.nodes = names(2);
    assert_eq!(joins.decide().engine, EnginePlan::Wait(Wait::Turn("n2".to_owned())));
    let stale = World { turn_is_stale: true, ..joins.clone() };
    assert_eq!(stale.decide().engine, EnginePlan::TakeTurn(vec!["n2".to_owned()]));
    joins.turn("n1");
    let plan = joins.decide();
    assert_eq!((plan.engine, plan.phase, plan.ends_turn), (EnginePlan::Run, Some(Phase::Joining), false));
    let joined = World { engine_runs: true, own_reports_leader: true, group: Some(group(2, &[])), ..joins };
    assert!(joined.decide().ends_turn);
}

#[test]
fn nodes_join_concurrently_with_a_raised_expected_voter_count() {
    let mut joins = World { marker: None, member_reports_leader: true, nodes: names(3), ..World::founder() };
    let turn = Turn { node: "n2".to_owned(), expects: expected(2, true) };
    joins.record.as_mut().unwrap().joining = vec![turn];
    assert_eq!(joins.decide().engine, EnginePlan::TakeTurn(Vec::new()));
    joins.record.as_mut().unwrap().joining.push(Turn { node: "n1".to_owned(), expects: Some(14) });
    let plan = joins.decide();
    assert_eq!((plan.engine, plan.expects), (EnginePlan::Run, Some(14)));
    let joined = World { engine_runs: true, own_reports_leader: true, group: Some(group(3, &[])), ..joins };
    assert_eq!((joined.decide().ends_turn, joined.decide().expects), (true, None));
}

#[test]
fn node_that_never_finished_joining_waits_for_a_leader_again() {
    let halfway = World { marker: marker("f1", Phase::Joining), store: Store::Begun, ..World::founder() };
    assert!(matches!(halfway.decide().engine, EnginePlan::Wait(Wait::FounderLost)));
}

#[test]
fn joining_engine_stops_when_another_node_holds_the_join_slot() {
    let marker = marker("f1", Phase::Joining);
    let mut joins = World { marker, store: Store::Begun, engine_runs: true, ..World::founder() };
    joins.turn("n1");
    assert_eq!(joins.decide().engine, EnginePlan::Run);
    joins.turn("n2");
    assert_eq!(joins.decide().engine, EnginePlan::Yield("n2".to_owned()));
    assert_eq!(World { own_reports_leader: true, ..joins.clone() }.decide().engine, EnginePlan::Run);
    assert_eq!(World { fresh: false, ..joins.clone() }.decide().engine, EnginePlan::Run, "a stale record must not stop the engine");
    let waits = World { engine_runs: false, member_reports_leader: true, nodes: names(2), ..joins };
    assert_eq!(waits.decide().engine, EnginePlan::Wait(Wait::Turn("n2".to_owned())));
}

#[test]
fn engine_does_not_start_on_a_standalone_or_previous_forest_store() {
    let standalone = World { store: Store::Standalone, member_reports_leader: true, ..World::founder() };
    assert_eq!(standalone.decide().engine, EnginePlan::Wait(Wait::Standalone));
    assert_eq!(standalone.decide().witness, WitnessPlan::Wait(Wait::Standalone));
    let other = World { store: Store::Clustered, marker: marker("f0", Phase::Member), ..World::founder() };
    assert_eq!(other.decide().engine, EnginePlan::Wait(Wait::OtherFounding));
}

#[test]
fn the_witness_retires_step_by_step() {
    let duty = record(Some("n1")).witness.unwrap();
    assert_eq!(World::grown(3).decide().witness, WitnessPlan::Retire(duty));
    let retiring = World { record: Some(retiring()), ..World::grown(3) };
    let leads =
        World { group: Some(Group { leader: "w-n1-1".into(), ..group(3, &["w-n1-1"]) }), ..retiring.clone() };
    let removed = World { group: Some(group(3, &[])), ..retiring.clone() };
    let ended = World { witness: WitnessState { runs: false, stored: true }, ..removed.clone() };
    let duty = self::retiring().witness.unwrap();
    assert_eq!(leads.decide().witness, WitnessPlan::StepDown(duty.clone()));
    assert_eq!(retiring.decide().witness, WitnessPlan::Remove(duty.clone()));
    assert_eq!(removed.decide().witness, WitnessPlan::Stop(duty.clone()));
    assert_eq!(ended.decide().witness, WitnessPlan::Discharge(duty));
    let done = World { record: Some(record(None)), ..ended };
    assert_eq!(done.decide().witness, WitnessPlan::Absent);
}

/// Returns the cluster record of a forest whose witness is marked as retiring.
fn retiring() -> Record {
    let founded = Secrets::empty().found(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH).unwrap();
    founded.retire_witness("w-n1-1").unwrap().record().unwrap().clone()
}

#[test]
fn witness_removed_while_a_node_starts_leaving_is_replaced() {
    let leaving =
        Leaving { node: "n2".to_owned(), since: String::new(), stage: Stage::Moving, witness: None };
    let record = Record { leaving: Some(leaving), ..retiring() };
    let duty = record.witness.clone().unwrap();
    let counted = World { record: Some(record), ..World::grown(3) };
    assert_eq!(counted.decide().witness, WitnessPlan::Run(duty.clone()), "two nodes need the witness");
    let out = World { group: Some(group(3, &[])), ..counted };
    assert_eq!(out.decide().witness, WitnessPlan::Stop(duty.clone()));
    let ended = World { witness: WitnessState { runs: false, stored: true }, ..out };
    assert_eq!(ended.decide().witness, WitnessPlan::Discharge(duty.clone()));
    let discharged = Record { witness: None, ..ended.record.clone().unwrap() };
    assert_eq!(World { record: Some(discharged), ..ended.clone() }.decide().witness, WitnessPlan::Take);
    // A new witness is also missing from the meta group, but it must be started.
    let fresh = Record { witness: Some(Duty { retiring: false, ..duty }), ..ended.record.clone().unwrap() };
    assert!(matches!(World { record: Some(fresh), ..ended }.decide().witness, WitnessPlan::Run(_)));
}

#[test]
fn forest_below_three_nodes_gets_a_witness_again() {
    let fallen = World { nodes: names(2), record: Some(record(None)), ..World::grown(3) };
    assert_eq!(fallen.decide().witness, WitnessPlan::Take);
    assert_eq!(World { fresh: false, ..fallen }.decide().witness, WitnessPlan::Leave);
}

#[test]
fn missing_witness_on_a_stale_record_is_an_error_only_without_a_leader() {
    // The cached record predates the witness's removal, its store is deleted, and the share is unreachable.
    let world = World { fresh: false, witness: WitnessState::default(), ..World::grown(3) };
    assert_eq!(world.decide().witness, WitnessPlan::Leave);
    let leaderless = World { own_reports_leader: false, group: None, ..world };
    assert_eq!(leaderless.decide().witness, WitnessPlan::Wait(Wait::WitnessLost("w-n1-1".to_owned())));
}

#[test]
fn orphaned_witness_voter_is_peer_removed_by_the_leaders_node() {
    let mut left = group(3, &["w-n2-1"]);
    left.members[3].current = false;
    let world = World { record: Some(record(None)), group: Some(left.clone()), ..World::grown(3) };
    assert_eq!(world.decide().witness, WitnessPlan::RemoveGhost("w-n2-1".to_owned()));
    let other = Group { leader: "n2".to_owned(), ..left };
    assert_eq!(World { group: Some(other), ..world }.decide().witness, WitnessPlan::Absent);
}

#[test]
fn lost_cluster_record_is_not_regenerated_while_other_nodes_exist() {
    assert_eq!(secrets_due(false, false, true), SecretsDue::Refuse);
    assert_eq!(secrets_due(false, true, true), SecretsDue::PutBack);
    assert_eq!(secrets_due(false, false, false), SecretsDue::Found);
}

fn worlds() -> impl Strategy<Value = World> {
    let phases = prop_oneof![Just(Phase::Founding), Just(Phase::Joining), Just(Phase::Member)];
    let markers = proptest::option::of((prop_oneof![Just("f1"), Just("f0")], phases));
    let keepers = prop_oneof![Just(Some("n1")), Just(Some("n2")), Just(None)];
    let turns = prop_oneof![Just(None), Just(Some("n1")), Just(Some("n2"))];
    let records = (keepers, turns, any::<bool>()).prop_map(|(keeper, turn, retiring)| {
        let mut record = Record { joining: turn.map(alone).into_iter().collect(), ..record(keeper) };
        if let Some(duty) = &mut record.witness {
            duty.retiring = retiring;
        }
        record
    });
    let records = proptest::option::of(records);
    let stores =
        prop_oneof![Just(Store::Empty), Just(Store::Begun), Just(Store::Clustered), Just(Store::Standalone)];
    let members = proptest::collection::vec((1usize..6, any::<bool>()), 0..6);
    let groups =
        (members, proptest::option::of(any::<bool>()), 0usize..6).prop_map(|(members, witness, leader)| {
            let mut list: Vec<Member> =
                members.into_iter().map(|(n, current)| Member { name: format!("n{n}"), current }).collect();
            list.extend(witness.map(|current| Member { name: "w-n1-1".to_owned(), current }));
            let leader = list.get(leader).map_or("n1".to_owned(), |member| member.name.clone());
            Group { leader, members: list }
        });
    let flags = any::<[bool; 7]>();
    (0usize..6, records, markers, stores, proptest::option::of(groups), flags).prop_map(
        |(count, record, marker, store, group, [fresh, engine_runs, runs, stored, member, own, stale])| {
            World {
                nodes: names(count),
                record,
                fresh,
                marker: marker.map(|(founding, phase)| Marker { founding: founding.to_owned(), phase }),
                store,
                engine_runs,
                witness: WitnessState { runs, stored },
                member_reports_leader: member,
                turn_is_stale: stale,
                own_reports_leader: own,
                group,
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn engine_starts_on_an_empty_store_only_to_bootstrap_or_when_a_leader_exists(mut world in worlds()) {
        world.engine_runs = false;
        world.store = Store::Empty;
        let plan = world.decide();
        if plan.engine == EnginePlan::Run && !world.member_reports_leader {
            prop_assert_eq!(&world.record.as_ref().unwrap().founder, "n1");
            prop_assert_eq!(&world.marker, &marker("f1", Phase::Founding));
        }
        if plan.engine == EnginePlan::Run && world.marker != marker("f1", Phase::Founding) {
            prop_assert_eq!(&world.record.as_ref().unwrap().joining, &[alone("n1")]);
        }
        // A joining node writes its join marker before it starts.
        if plan.engine == EnginePlan::Run && world.marker != marker("f1", Phase::Founding) {
            prop_assert!(plan.phase == Some(Phase::Joining) || world.marker == marker("f1", Phase::Joining));
        }
    }

    #[test]
    fn a_standalone_store_is_never_started(mut world in worlds()) {
        world.store = Store::Standalone;
        if world.record.is_some() {
            prop_assert_eq!(world.decide().engine, EnginePlan::Wait(Wait::Standalone));
        }
    }

    #[test]
    fn witness_is_removed_only_by_its_host_with_three_current_nodes_and_never_as_leader(world in worlds()) {
        use WitnessPlan::{Discharge, Remove, Retire, StepDown, Stop};
        let plan = world.decide().witness;
        if let Retire(duty) | StepDown(duty) | Remove(duty) | Stop(duty) | Discharge(duty) = &plan {
            let group = world.group.as_ref().unwrap();
            let enough = world.nodes.len() >= ENOUGH && world.nodes.iter().all(|node| group.has_current(node));
            let out = duty.retiring && !group.has(&duty.name) && matches!(plan, Stop(_) | Discharge(_));
            prop_assert!(world.fresh && (enough || out));
            prop_assert_eq!(&duty.node, "n1");
            prop_assert_eq!(duty.retiring, !matches!(plan, Retire(_)));
        }
        if let StepDown(duty) | Remove(duty) | Stop(duty) | Discharge(duty) = &plan {
            let group = world.group.as_ref().unwrap();
            prop_assert_eq!(group.leader == duty.name, matches!(plan, StepDown(_)));
            prop_assert!(matches!(plan, StepDown(_) | Remove(_)) || !group.has(&duty.name));
            prop_assert!(!matches!(plan, Discharge(_)) || !world.witness.runs);
        }
    }

    #[test]
    fn running_engine_waits_only_for_a_standalone_or_previous_forest_store(mut world in worlds()) {
        world.engine_runs = true;
        if let EnginePlan::Wait(wait) = world.decide().engine {
            prop_assert!(matches!(wait, Wait::Standalone | Wait::OtherFounding), "{wait:?}");
        }
    }

    #[test]
    fn witness_is_never_removed_based_on_a_stale_record(mut world in worlds()) {
        world.fresh = false;
        let plan = world.decide().witness;
        prop_assert!(matches!(plan, WitnessPlan::Leave | WitnessPlan::Run(_) | WitnessPlan::Wait(_)), "{plan:?}");
    }

    #[test]
    fn witness_is_not_reported_lost_while_a_leader_exists(world in worlds()) {
        if let WitnessPlan::Wait(Wait::WitnessLost(_)) = world.decide().witness {
            prop_assert!(!world.own_reports_leader && !world.member_reports_leader);
        }
    }

    #[test]
    fn witness_starts_on_an_empty_store_only_to_bootstrap_or_when_a_leader_exists(mut world in worlds()) {
        world.witness = WitnessState::default();
        if let WitnessPlan::Run(_) = world.decide().witness {
            let founding = world.marker == marker("f1", Phase::Founding);
            prop_assert!(founding || world.member_reports_leader || world.own_reports_leader);
        }
    }
}
