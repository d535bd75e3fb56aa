use forest_core::cluster_record::{ClusterRecordFile, LeavingNode, NodeLeaveStage};
use forest_jetstream::system::MetaGroupMember;
use forest_shared_file::SharedFile;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;

/// Returns the cluster record of a forest bootstrapped by `n1`, with the witness assigned to `witness_host`.
pub(super) fn record(witness_host: Option<&str>) -> SharedClusterRecord {
    let node = |id: &str| id.parse().unwrap();
    let bootstrapped =
        ClusterRecordFile::empty().bootstrap(&node("n1"), "f1", Timestamp::UNIX_EPOCH).unwrap();
    let file = match witness_host {
        Some("n1") => bootstrapped,
        None => bootstrapped.unassign_witness("w-n1-1").unwrap(),
        Some(other) => {
            let no_witness = bootstrapped.unassign_witness("w-n1-1").unwrap();
            no_witness.assign_witness(&node(other)).unwrap()
        }
    };
    file.record().unwrap().clone()
}

#[derive(Debug, Clone)]
struct MembershipPlannerTestInputs {
    nodes: BTreeSet<String>,
    record: Option<SharedClusterRecord>,
    is_fresh: bool,
    marker: Option<MetaGroupJoinProgress>,
    store: JetStreamStoreContentKind,
    engine_running: bool,
    witness: LocalQuorumWitnessState,
    peer_runs_nimsforest: bool,
    peer_reports_leader: bool,
    slot_is_stale: bool,
    local_reports_leader: bool,
    group: Option<MetaGroup>,
}

impl MembershipPlannerTestInputs {
    fn plan(&self) -> MembershipPlan {
        let slots = self.record.iter().flat_map(|record| &record.join_slots);
        let stale = slots.filter(|_| self.slot_is_stale).map(|slot| slot.node.clone()).collect();
        plan_membership(&MembershipPlanInputs {
            local_node: "n1",
            nodes: &self.nodes,
            record: self.record.as_ref(),
            is_fresh: self.is_fresh,
            marker: self.marker.as_ref(),
            store: self.store,
            engine_running: self.engine_running,
            witness: self.witness,
            peer_runs_nimsforest: self.peer_runs_nimsforest,
            peer_reports_leader: self.peer_reports_leader,
            stale_slot_holders: &stale,
            bootstrap_peer_overdue: false,
            can_run_witness: true,
            local_reports_leader: self.local_reports_leader,
            group: self.group.as_ref(),
        })
    }

    /// Returns the state of a node that has just bootstrapped its forest.
    fn founder() -> Self {
        Self {
            nodes: names(1),
            record: Some(record(Some("n1"))),
            is_fresh: true,
            marker: marker("f1", MetaGroupJoinPhase::Bootstrapping),
            store: JetStreamStoreContentKind::Empty,
            engine_running: false,
            witness: LocalQuorumWitnessState::default(),
            peer_runs_nimsforest: false,
            peer_reports_leader: false,
            slot_is_stale: false,
            local_reports_leader: false,
            group: None,
        }
    }

    /// Gives the join slot (the turn to join the meta group) to `node`.
    fn give_join_slot(&mut self, node: &str) {
        self.record.as_mut().unwrap().join_slots = vec![exclusive_slot(node)];
    }

    /// Returns the state of a founder whose meta group of `node_count` nodes and a witness is healthy.
    fn healthy_with_witness(node_count: usize) -> Self {
        Self {
            nodes: names(node_count),
            marker: marker("f1", MetaGroupJoinPhase::Member),
            store: JetStreamStoreContentKind::Clustered,
            engine_running: true,
            witness: LocalQuorumWitnessState { running: true, has_store: true },
            local_reports_leader: true,
            group: Some(group(node_count, &["w-n1-1"])),
            ..Self::founder()
        }
    }
}

/// Returns an exclusive join slot, which lets only `node` join the meta group.
fn exclusive_slot(node: &str) -> ClusterJoinSlot {
    ClusterJoinSlot { node: node.to_owned(), expected_voters: None, is_granted: false }
}

fn names(count: usize) -> BTreeSet<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

fn marker(bootstrap_id: &str, phase: MetaGroupJoinPhase) -> Option<MetaGroupJoinProgress> {
    Some(MetaGroupJoinProgress { bootstrap_id: bootstrap_id.to_owned(), phase })
}

fn group(node_count: usize, extra_members: &[&str]) -> MetaGroup {
    let names = names(node_count).into_iter().chain(extra_members.iter().map(|name| (*name).to_owned()));
    let members = names.map(|name| MetaGroupMember { name, current: true }).collect();
    MetaGroup { leader: "n1".to_owned(), members }
}

#[test]
fn founder_node_starts_its_server_and_quorum_witness_and_is_a_member_once_a_leader_exists() {
    let plan = MembershipPlannerTestInputs::founder().plan();
    assert_eq!(plan.engine, NextClusterJoinAction::Run);
    assert!(matches!(plan.witness, QuorumWitnessPlan::Run(assignment) if assignment.name == "w-n1-1"));
    let plan = MembershipPlannerTestInputs {
        engine_running: true,
        local_reports_leader: true,
        ..MembershipPlannerTestInputs::founder()
    }
    .plan();
    assert_eq!(plan.phase, Some(MetaGroupJoinPhase::Member));
}

#[test]
fn bootstrapping_servers_get_no_routes_to_other_nodes_until_a_meta_leader_is_elected() {
    let mut scenario =
        MembershipPlannerTestInputs { nodes: names(3), ..MembershipPlannerTestInputs::founder() };
    assert!(scenario.plan().is_bootstrapping);
    (scenario.engine_running, scenario.store) = (true, JetStreamStoreContentKind::NeverJoined);
    assert!(scenario.plan().is_bootstrapping);
    scenario.local_reports_leader = true;
    let plan = scenario.plan();
    assert_eq!(plan.phase, Some(MetaGroupJoinPhase::Member));
    scenario.marker = marker("f1", MetaGroupJoinPhase::Member);
    assert!(!scenario.plan().is_bootstrapping);
    // A joining node lists all peers.
    scenario.marker = marker("f1", MetaGroupJoinPhase::Joining);
    assert!(!scenario.plan().is_bootstrapping);
}

#[test]
fn founder_node_with_a_wiped_store_waits_for_a_meta_leader_and_then_rejoins() {
    let rebuilt = MembershipPlannerTestInputs { marker: None, ..MembershipPlannerTestInputs::founder() };
    assert_eq!(rebuilt.plan().engine, NextClusterJoinAction::Wait(ClusterJoinWaitReason::FounderStoreLost));
    let mut joiner = rebuilt.clone();
    joiner.record.as_mut().unwrap().founder = "n2".to_owned();
    assert_eq!(
        joiner.plan().engine,
        NextClusterJoinAction::Wait(ClusterJoinWaitReason::NoMetaLeader("n2".to_owned()))
    );
    let mut joining = MembershipPlannerTestInputs { peer_reports_leader: true, ..rebuilt };
    assert_eq!(joining.plan().engine, NextClusterJoinAction::AcquireJoinSlot(Vec::new()));
    joining.give_join_slot("n2");
    assert_eq!(
        joining.plan().engine,
        NextClusterJoinAction::AcquireJoinSlot(vec!["n2".to_owned()]),
        "n2 is no longer registered"
    );
    joining.nodes = names(2);
    assert_eq!(
        joining.plan().engine,
        NextClusterJoinAction::Wait(ClusterJoinWaitReason::JoinSlotHeld("n2".to_owned()))
    );
    let stale = MembershipPlannerTestInputs { slot_is_stale: true, ..joining.clone() };
    assert_eq!(stale.plan().engine, NextClusterJoinAction::AcquireJoinSlot(vec!["n2".to_owned()]));
    joining.give_join_slot("n1");
    let plan = joining.plan();
    assert_eq!(
        (plan.engine, plan.phase, plan.releases_join_slot),
        (NextClusterJoinAction::Run, Some(MetaGroupJoinPhase::Joining), false)
    );
    let joined = MembershipPlannerTestInputs {
        engine_running: true,
        local_reports_leader: true,
        group: Some(group(2, &[])),
        ..joining
    };
    assert!(joined.plan().releases_join_slot);
}

#[test]
fn nodes_join_concurrently_with_a_raised_expected_voter_count() {
    let mut joining = MembershipPlannerTestInputs {
        marker: None,
        peer_reports_leader: true,
        nodes: names(3),
        ..MembershipPlannerTestInputs::founder()
    };
    let slot = ClusterJoinSlot {
        node: "n2".to_owned(),
        expected_voters: expected_voter_count(2, true),
        is_granted: false,
    };
    joining.record.as_mut().unwrap().join_slots = vec![slot];
    assert_eq!(joining.plan().engine, NextClusterJoinAction::AcquireJoinSlot(Vec::new()));
    joining.record.as_mut().unwrap().join_slots.push(ClusterJoinSlot {
        node: "n1".to_owned(),
        expected_voters: Some(14),
        is_granted: false,
    });
    let plan = joining.plan();
    assert_eq!((plan.engine, plan.expected_voters), (NextClusterJoinAction::Run, Some(14)));
    let joined = MembershipPlannerTestInputs {
        engine_running: true,
        local_reports_leader: true,
        group: Some(group(3, &[])),
        ..joining
    };
    assert_eq!((joined.plan().releases_join_slot, joined.plan().expected_voters), (true, None));
}

#[test]
fn node_that_never_finished_joining_the_cluster_waits_for_a_meta_leader_again() {
    let halfway = MembershipPlannerTestInputs {
        marker: marker("f1", MetaGroupJoinPhase::Joining),
        store: JetStreamStoreContentKind::NeverJoined,
        ..MembershipPlannerTestInputs::founder()
    };
    assert!(matches!(
        halfway.plan().engine,
        NextClusterJoinAction::Wait(ClusterJoinWaitReason::FounderStoreLost)
    ));
}

#[test]
fn joining_server_stops_when_another_node_holds_the_exclusive_join_slot() {
    let marker = marker("f1", MetaGroupJoinPhase::Joining);
    let mut joining = MembershipPlannerTestInputs {
        marker,
        store: JetStreamStoreContentKind::NeverJoined,
        engine_running: true,
        ..MembershipPlannerTestInputs::founder()
    };
    joining.give_join_slot("n1");
    assert_eq!(joining.plan().engine, NextClusterJoinAction::Run);
    joining.give_join_slot("n2");
    assert_eq!(joining.plan().engine, NextClusterJoinAction::YieldJoinSlot("n2".to_owned()));
    assert_eq!(
        MembershipPlannerTestInputs { local_reports_leader: true, ..joining.clone() }.plan().engine,
        NextClusterJoinAction::Run
    );
    assert_eq!(
        MembershipPlannerTestInputs { is_fresh: false, ..joining.clone() }.plan().engine,
        NextClusterJoinAction::Run,
        "a stale record must not stop the engine"
    );
    let waiting = MembershipPlannerTestInputs {
        engine_running: false,
        peer_reports_leader: true,
        nodes: names(2),
        ..joining
    };
    assert_eq!(
        waiting.plan().engine,
        NextClusterJoinAction::Wait(ClusterJoinWaitReason::JoinSlotHeld("n2".to_owned()))
    );
}

#[test]
fn clustered_server_does_not_start_on_a_standalone_store_or_one_from_a_previous_cluster() {
    let standalone = MembershipPlannerTestInputs {
        store: JetStreamStoreContentKind::Standalone,
        peer_reports_leader: true,
        ..MembershipPlannerTestInputs::founder()
    };
    assert_eq!(standalone.plan().engine, NextClusterJoinAction::Wait(ClusterJoinWaitReason::StandaloneStore));
    assert_eq!(standalone.plan().witness, QuorumWitnessPlan::Wait(ClusterJoinWaitReason::StandaloneStore));
    let other = MembershipPlannerTestInputs {
        store: JetStreamStoreContentKind::Clustered,
        marker: marker("f0", MetaGroupJoinPhase::Member),
        ..MembershipPlannerTestInputs::founder()
    };
    assert_eq!(other.plan().engine, NextClusterJoinAction::Wait(ClusterJoinWaitReason::BootstrapIdMismatch));
}

#[test]
fn quorum_witness_steps_down_is_peer_removed_and_stops_once_there_are_three_nodes() {
    let assignment = record(Some("n1")).witness.unwrap();
    assert_eq!(
        MembershipPlannerTestInputs::healthy_with_witness(3).plan().witness,
        QuorumWitnessPlan::MarkRetiring(assignment)
    );
    let retiring = MembershipPlannerTestInputs {
        record: Some(retiring_record()),
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    let witness_leads = MembershipPlannerTestInputs {
        group: Some(MetaGroup { leader: "w-n1-1".into(), ..group(3, &["w-n1-1"]) }),
        ..retiring.clone()
    };
    let removed = MembershipPlannerTestInputs { group: Some(group(3, &[])), ..retiring.clone() };
    let stopped = MembershipPlannerTestInputs {
        witness: LocalQuorumWitnessState { running: false, has_store: true },
        ..removed.clone()
    };
    let assignment = retiring_record().witness.unwrap();
    assert_eq!(witness_leads.plan().witness, QuorumWitnessPlan::StepDown(assignment.clone()));
    assert_eq!(retiring.plan().witness, QuorumWitnessPlan::PeerRemove(assignment.clone()));
    assert_eq!(removed.plan().witness, QuorumWitnessPlan::Stop(assignment.clone()));
    assert_eq!(stopped.plan().witness, QuorumWitnessPlan::Unassign(assignment));
    let done = MembershipPlannerTestInputs { record: Some(record(None)), ..stopped };
    assert_eq!(done.plan().witness, QuorumWitnessPlan::Absent);
}

/// Returns the cluster record of a forest whose witness is marked as retiring.
fn retiring_record() -> SharedClusterRecord {
    let bootstrapped =
        ClusterRecordFile::empty().bootstrap(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH).unwrap();
    bootstrapped.retire_witness("w-n1-1").unwrap().record().unwrap().clone()
}

#[test]
fn quorum_witness_is_replaced_if_it_was_peer_removed_as_a_node_began_leaving() {
    let leaving = LeavingNode {
        node: "n2".to_owned(),
        since: String::new(),
        stage: NodeLeaveStage::Moving,
        witness: None,
    };
    let record = SharedClusterRecord { leaving: Some(leaving), ..retiring_record() };
    let assignment = record.witness.clone().unwrap();
    let still_voter = MembershipPlannerTestInputs {
        record: Some(record),
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    assert_eq!(
        still_voter.plan().witness,
        QuorumWitnessPlan::Run(assignment.clone()),
        "two nodes need the witness"
    );
    let peer_removed = MembershipPlannerTestInputs { group: Some(group(3, &[])), ..still_voter };
    assert_eq!(peer_removed.plan().witness, QuorumWitnessPlan::Stop(assignment.clone()));
    let stopped = MembershipPlannerTestInputs {
        witness: LocalQuorumWitnessState { running: false, has_store: true },
        ..peer_removed
    };
    assert_eq!(stopped.plan().witness, QuorumWitnessPlan::Unassign(assignment.clone()));
    let unassigned = SharedClusterRecord { witness: None, ..stopped.record.clone().unwrap() };
    assert_eq!(
        MembershipPlannerTestInputs { record: Some(unassigned), ..stopped.clone() }.plan().witness,
        QuorumWitnessPlan::AssignHere
    );
    // A new witness is also missing from the meta group, but it must be started.
    let fresh = SharedClusterRecord {
        witness: Some(QuorumWitnessAssignment { retiring: false, ..assignment }),
        ..stopped.record.clone().unwrap()
    };
    assert!(matches!(
        MembershipPlannerTestInputs { record: Some(fresh), ..stopped }.plan().witness,
        QuorumWitnessPlan::Run(_)
    ));
}

#[test]
fn cluster_that_shrinks_below_three_nodes_gets_a_quorum_witness_again() {
    let shrunk = MembershipPlannerTestInputs {
        nodes: names(2),
        record: Some(record(None)),
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    assert_eq!(shrunk.plan().witness, QuorumWitnessPlan::AssignHere);
    assert_eq!(
        MembershipPlannerTestInputs { is_fresh: false, ..shrunk }.plan().witness,
        QuorumWitnessPlan::NoChange
    );
}

#[test]
fn nimsforest_standby_node_leaves_a_new_witness_to_the_active_node() {
    let standby = MembershipPlannerTestInputs {
        nodes: names(2),
        record: Some(record(None)),
        peer_runs_nimsforest: true,
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    assert_eq!(standby.plan().witness, QuorumWitnessPlan::NoChange);
}

#[test]
fn missing_quorum_witness_store_with_stale_cluster_state_is_an_error_only_without_a_leader() {
    // The cached record predates the witness's removal, its store is deleted, and the share is unreachable.
    let scenario = MembershipPlannerTestInputs {
        is_fresh: false,
        witness: LocalQuorumWitnessState::default(),
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    assert_eq!(scenario.plan().witness, QuorumWitnessPlan::NoChange);
    let leaderless = MembershipPlannerTestInputs { local_reports_leader: false, group: None, ..scenario };
    assert_eq!(
        leaderless.plan().witness,
        QuorumWitnessPlan::Wait(ClusterJoinWaitReason::WitnessStoreLost("w-n1-1".to_owned()))
    );
}

#[test]
fn lost_quorum_witness_store_is_recreated_without_a_leader_only_in_a_forest_of_one_node() {
    let plan = |node_count| {
        let scenario = MembershipPlannerTestInputs {
            witness: LocalQuorumWitnessState::default(),
            local_reports_leader: false,
            group: None,
            ..MembershipPlannerTestInputs::healthy_with_witness(node_count)
        };
        scenario.plan().witness
    };
    assert!(matches!(plan(1), QuorumWitnessPlan::Run(_)));
    assert!(matches!(plan(2), QuorumWitnessPlan::Wait(ClusterJoinWaitReason::WitnessStoreLost(_))));
}

#[test]
fn orphaned_quorum_witness_is_peer_removed_only_by_the_meta_leaders_node() {
    let mut with_orphan = group(3, &["w-n2-1"]);
    with_orphan.members[3].current = false;
    let scenario = MembershipPlannerTestInputs {
        record: Some(record(None)),
        group: Some(with_orphan.clone()),
        ..MembershipPlannerTestInputs::healthy_with_witness(3)
    };
    assert_eq!(scenario.plan().witness, QuorumWitnessPlan::PeerRemoveOrphan("w-n2-1".to_owned()));
    let other = MetaGroup { leader: "n2".to_owned(), ..with_orphan };
    assert_eq!(
        MembershipPlannerTestInputs { group: Some(other), ..scenario }.plan().witness,
        QuorumWitnessPlan::Absent
    );
}

fn scenarios() -> impl Strategy<Value = MembershipPlannerTestInputs> {
    let phases = prop_oneof![
        Just(MetaGroupJoinPhase::Bootstrapping),
        Just(MetaGroupJoinPhase::Joining),
        Just(MetaGroupJoinPhase::Member)
    ];
    let markers = proptest::option::of((prop_oneof![Just("f1"), Just("f0")], phases));
    let witness_hosts = prop_oneof![Just(Some("n1")), Just(Some("n2")), Just(None)];
    let slots = prop_oneof![Just(None), Just(Some("n1")), Just(Some("n2"))];
    let records = (witness_hosts, slots, any::<bool>()).prop_map(|(witness_host, slot, retiring)| {
        let mut record = SharedClusterRecord {
            join_slots: slot.map(exclusive_slot).into_iter().collect(),
            ..record(witness_host)
        };
        if let Some(assignment) = &mut record.witness {
            assignment.retiring = retiring;
        }
        record
    });
    let records = proptest::option::of(records);
    let stores = prop_oneof![
        Just(JetStreamStoreContentKind::Empty),
        Just(JetStreamStoreContentKind::NeverJoined),
        Just(JetStreamStoreContentKind::Clustered),
        Just(JetStreamStoreContentKind::Standalone)
    ];
    let members = proptest::collection::vec((1usize..6, any::<bool>()), 0..6);
    let groups =
        (members, proptest::option::of(any::<bool>()), 0usize..6).prop_map(|(members, witness, leader)| {
            let mut list: Vec<MetaGroupMember> = members
                .into_iter()
                .map(|(n, current)| MetaGroupMember { name: format!("n{n}"), current })
                .collect();
            list.extend(witness.map(|current| MetaGroupMember { name: "w-n1-1".to_owned(), current }));
            let leader = list.get(leader).map_or("n1".to_owned(), |member| member.name.clone());
            MetaGroup { leader, members: list }
        });
    let flags = any::<[bool; 7]>();
    (0usize..6, records, markers, stores, proptest::option::of(groups), flags).prop_map(
        |(
            count,
            record,
            marker,
            store,
            group,
            [
                is_fresh,
                engine_running,
                running,
                has_store,
                peer_reports_leader,
                local_reports_leader,
                slot_is_stale,
            ],
        )| {
            MembershipPlannerTestInputs {
                nodes: names(count),
                record,
                is_fresh,
                marker: marker.map(|(bootstrap_id, phase)| MetaGroupJoinProgress {
                    bootstrap_id: bootstrap_id.to_owned(),
                    phase,
                }),
                store,
                engine_running,
                witness: LocalQuorumWitnessState { running, has_store },
                peer_runs_nimsforest: false,
                peer_reports_leader,
                slot_is_stale,
                local_reports_leader,
                group,
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn server_starts_on_an_empty_store_only_to_bootstrap_or_when_a_meta_leader_exists(mut scenario in scenarios()) {
        scenario.engine_running = false;
        scenario.store = JetStreamStoreContentKind::Empty;
        let plan = scenario.plan();
        if plan.engine == NextClusterJoinAction::Run && !scenario.peer_reports_leader {
            prop_assert_eq!(&scenario.record.as_ref().unwrap().founder, "n1");
            prop_assert_eq!(&scenario.marker, &marker("f1", MetaGroupJoinPhase::Bootstrapping));
        }
        if plan.engine == NextClusterJoinAction::Run && scenario.marker != marker("f1", MetaGroupJoinPhase::Bootstrapping) {
            prop_assert_eq!(&scenario.record.as_ref().unwrap().join_slots, &[exclusive_slot("n1")]);
        }
        // A joining node writes its join marker before it starts.
        if plan.engine == NextClusterJoinAction::Run && scenario.marker != marker("f1", MetaGroupJoinPhase::Bootstrapping) {
            prop_assert!(plan.phase == Some(MetaGroupJoinPhase::Joining) || scenario.marker == marker("f1", MetaGroupJoinPhase::Joining));
        }
    }

    #[test]
    fn clustered_server_is_never_started_on_a_standalone_jetstream_store(mut scenario in scenarios()) {
        scenario.store = JetStreamStoreContentKind::Standalone;
        if scenario.record.is_some() {
            prop_assert_eq!(scenario.plan().engine, NextClusterJoinAction::Wait(ClusterJoinWaitReason::StandaloneStore));
        }
    }

    #[test]
    fn quorum_witness_is_removed_only_by_its_host_with_three_current_nodes_and_never_as_leader(scenario in scenarios()) {
        use QuorumWitnessPlan::{Unassign, PeerRemove, MarkRetiring, StepDown, Stop};
        let plan = scenario.plan().witness;
        if let MarkRetiring(assignment) | StepDown(assignment) | PeerRemove(assignment) | Stop(assignment) | Unassign(assignment) = &plan {
            let group = scenario.group.as_ref().unwrap();
            let enough = scenario.nodes.len() >= MIN_NODES_WITHOUT_WITNESS && scenario.nodes.iter().all(|node| group.has_current_member(node));
            let peer_removed = assignment.retiring && !group.has_member(&assignment.name) && matches!(plan, Stop(_) | Unassign(_));
            prop_assert!(scenario.is_fresh && (enough || peer_removed));
            prop_assert_eq!(&assignment.node, "n1");
            prop_assert_eq!(assignment.retiring, !matches!(plan, MarkRetiring(_)));
        }
        if let StepDown(assignment) | PeerRemove(assignment) | Stop(assignment) | Unassign(assignment) = &plan {
            let group = scenario.group.as_ref().unwrap();
            prop_assert_eq!(group.leader == assignment.name, matches!(plan, StepDown(_)));
            prop_assert!(matches!(plan, StepDown(_) | PeerRemove(_)) || !group.has_member(&assignment.name));
            prop_assert!(!matches!(plan, Unassign(_)) || !scenario.witness.running);
        }
    }

    #[test]
    fn running_server_is_held_back_only_by_a_standalone_store_or_one_from_a_previous_cluster(mut scenario in scenarios()) {
        scenario.engine_running = true;
        if let NextClusterJoinAction::Wait(wait) = scenario.plan().engine {
            prop_assert!(matches!(wait, ClusterJoinWaitReason::StandaloneStore | ClusterJoinWaitReason::BootstrapIdMismatch), "{wait:?}");
        }
    }

    #[test]
    fn quorum_witness_is_never_removed_based_on_stale_cluster_state(mut scenario in scenarios()) {
        scenario.is_fresh = false;
        let plan = scenario.plan().witness;
        prop_assert!(matches!(plan, QuorumWitnessPlan::NoChange | QuorumWitnessPlan::Run(_) | QuorumWitnessPlan::Wait(_)), "{plan:?}");
    }

    #[test]
    fn quorum_witness_store_is_not_reported_lost_while_a_meta_leader_exists(scenario in scenarios()) {
        if let QuorumWitnessPlan::Wait(ClusterJoinWaitReason::WitnessStoreLost(_)) = scenario.plan().witness {
            prop_assert!(!scenario.local_reports_leader && !scenario.peer_reports_leader);
        }
    }

    #[test]
    fn quorum_witness_starts_on_an_empty_store_only_to_bootstrap_with_a_meta_leader_or_next_to_the_only_store(mut scenario in scenarios()) {
        scenario.witness = LocalQuorumWitnessState::default();
        if let QuorumWitnessPlan::Run(_) = scenario.plan().witness {
            let is_bootstrapping = scenario.marker == marker("f1", MetaGroupJoinPhase::Bootstrapping);
            let has_only_store =
                scenario.is_fresh && scenario.nodes == names(1) && scenario.store == JetStreamStoreContentKind::Clustered;
            let has_leader = scenario.peer_reports_leader || scenario.local_reports_leader;
            prop_assert!(is_bootstrapping || has_leader || has_only_store);
        }
    }
}

#[test]
fn joined_node_also_releases_the_granted_slots_of_current_members() {
    let node = |id: &str| id.parse::<NodeId>().unwrap();
    let mut file = ClusterRecordFile::empty().bootstrap(&node("n1"), "f1", Timestamp::UNIX_EPOCH).unwrap();
    for id in ["n2", "n3", "n4"] {
        file = file.grant_join_slot(&node(id), Some(20)).unwrap();
    }
    file = file.acquire_join_slot(&node("n5"), Some(20), &[]).unwrap();
    let members =
        ["n2", "n3", "n4", "n5"].map(|name| MetaGroupMember { name: name.to_owned(), current: name != "n4" });
    let group = MetaGroup { leader: "n1".to_owned(), members: members.into() };

    let released = complete_join(&file, &node("n2"), &BTreeSet::new(), Some(&group)).unwrap();

    let holders: Vec<_> =
        released.record().unwrap().join_slots.iter().map(|slot| slot.node.as_str()).collect();
    assert_eq!(holders, ["n4", "n5"]);
}
