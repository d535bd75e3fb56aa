use forest_basics::testing::sampling;
use forest_core::cluster_record::ClusterRecordFile;
use forest_jetstream::system::MetaGroupMember;
use forest_shared_file::SharedFile;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::membership::join_marker::{MetaGroupJoinPhase, MetaGroupJoinProgress};
use crate::membership::plan::{self, LocalQuorumWitnessState, NextClusterJoinAction, QuorumWitnessPlan};
use crate::servers::engine::store::JetStreamStoreContentKind;

fn bootstrapped_file() -> ClusterRecordFile {
    ClusterRecordFile::empty().bootstrap(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH).unwrap()
}

fn group(leader: &str, members: &[(&str, bool)]) -> MetaGroup {
    let members =
        members.iter().map(|(name, current)| MetaGroupMember { name: (*name).to_owned(), current: *current });
    MetaGroup { leader: leader.to_owned(), members: members.collect() }
}

fn names(count: usize) -> BTreeSet<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

fn plan_for(
    local_node: &str,
    nodes: usize,
    file: &ClusterRecordFile,
    group: Option<&MetaGroup>,
    request: Option<NodeLeaveMode>,
) -> NodeLeaveAction {
    let nodes = names(nodes);
    let record = file.record().unwrap();
    next_leave_action(&NodeLeaveInputs {
        local_node,
        nodes: &nodes,
        record,
        is_fresh: true,
        request,
        group,
        is_serving: true,
        needs_tombstone: true,
        can_run_witness: true,
    })
}

#[test]
fn leaving_the_cluster_is_refused_for_the_last_node_or_without_quorum_unless_forced() {
    let file = bootstrapped_file();
    let alone = group("n1", &[("n1", true), ("w-n1-1", true)]);
    assert_eq!(
        plan_for("n1", 1, &file, Some(&alone), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Refuse(NodeLeaveRefusal::LastNode)
    );
    assert_eq!(plan_for("n1", 1, &file, Some(&alone), Some(NodeLeaveMode::Forced)), NodeLeaveAction::Begin);
    let no_witness = file.unassign_witness("w-n1-1").unwrap();
    let three = group("n1", &[("n1", true), ("n2", true), ("n3", false)]);
    let refusal = NodeLeaveRefusal::NoQuorum { reachable: 2, total: 3, unreachable: vec!["n3".to_owned()] };
    assert_eq!(
        plan_for("n1", 3, &no_witness, Some(&three), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Refuse(refusal)
    );
    let action = plan_for("n1", 3, &no_witness, None, Some(NodeLeaveMode::Safe));
    assert!(
        matches!(action, NodeLeaveAction::Refuse(NodeLeaveRefusal::NoQuorum { reachable: 0, .. })),
        "{action:?}"
    );
    let five = [("n1", true), ("n2", true), ("n3", true), ("n4", true), ("n5", false)];
    assert_eq!(
        plan_for("n1", 5, &no_witness, Some(&group("n1", &five)), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Begin,
        "a quorum remains"
    );
}

#[test]
fn quorum_witness_moves_to_a_remaining_node_before_streams_move_off_a_leaving_node() {
    let leaving = bootstrapped_file().begin_leave(&"n1".parse().unwrap(), Timestamp::UNIX_EPOCH).unwrap();
    let two = group("n1", &[("n1", true), ("n2", true), ("w-n1-1", true)]);
    assert_eq!(
        plan_for("n1", 2, &leaving, Some(&two), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Wait(NodeLeaveWaitReason::ReplacementWitness)
    );
    let reassigned = leaving.assign_witness(&"n2".parse().unwrap()).unwrap();
    assert_eq!(
        plan_for("n1", 2, &reassigned, Some(&two), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Wait(NodeLeaveWaitReason::ReplacementWitness)
    );
    let four = group("n1", &[("n1", true), ("n2", true), ("w-n1-1", true), ("w-n2-2", true)]);
    assert_eq!(
        plan_for("n1", 2, &reassigned, Some(&four), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Wait(NodeLeaveWaitReason::LocalWitnessRemoval("w-n1-1".to_owned()))
    );
    let witness_removed = reassigned.clear_leaving_witness("w-n1-1").unwrap();
    assert_eq!(
        plan_for("n1", 2, &witness_removed, Some(&four), Some(NodeLeaveMode::Safe)),
        NodeLeaveAction::Evacuate
    );
}

#[test]
fn remaining_node_peer_removes_a_dead_node_and_its_quorum_witness() {
    let dead = bootstrapped_file().mark_dead(&"n1".parse().unwrap(), Timestamp::UNIX_EPOCH).unwrap();
    let both = [("n1", false), ("n2", true), ("w-n1-1", false), ("w-n2-2", true)];
    let reassigned = dead.assign_witness(&"n2".parse().unwrap()).unwrap();
    assert_eq!(
        plan_for("n2", 2, &reassigned, Some(&group("n2", &both)), None),
        NodeLeaveAction::PeerRemove("n1".to_owned())
    );
    let witness_leads = group("w-n2-2", &both[1..]);
    assert_eq!(
        plan_for("n2", 2, &reassigned, Some(&witness_leads), None),
        NodeLeaveAction::PeerRemove("w-n1-1".to_owned())
    );
    let after_removal = group("n2", &[both[1], both[3]]);
    assert_eq!(
        plan_for("n2", 2, &reassigned, Some(&after_removal), None),
        NodeLeaveAction::WriteTombstone("n1".to_owned())
    );
}

/// Model of a forest with one leaving node. Agents follow the membership and leave plans, and servers vote and get
/// killed.
#[derive(Debug, Clone)]
struct ForestPropertyTestModel {
    file: ClusterRecordFile,
    nodes: BTreeSet<String>,
    has_tombstone: bool,
    voters: BTreeSet<String>,
    leader: Option<String>,
    up: BTreeSet<String>,
    stored: BTreeSet<String>,
    /// Whether the leaving node has the only replica of a stream.
    has_sole_replica: bool,
    leaving_node: String,
}

impl ForestPropertyTestModel {
    /// Creates the model of a forest with one leaving node. `just_grew` means that the forest has just grown and still
    /// has its witness.
    fn new(count: usize, leaving_node: usize, witness_host: usize, just_grew: bool) -> Self {
        let nodes = names(count);
        let mut file = bootstrapped_file().unassign_witness("w-n1-1").unwrap();
        let mut voters = nodes.clone();
        if count < MIN_NODES_WITHOUT_WITNESS || just_grew {
            file = file.assign_witness(&format!("n{}", witness_host % count + 1).parse().unwrap()).unwrap();
            voters.extend(file.record().unwrap().witness.clone().map(|assignment| assignment.name));
        }
        let leader = voters.first().cloned();
        let leaving_node = format!("n{}", leaving_node % count + 1);
        Self {
            file,
            nodes,
            has_tombstone: false,
            up: voters.clone(),
            stored: voters.clone(),
            voters,
            leader,
            has_sole_replica: true,
            leaving_node,
        }
    }

    fn group(&self) -> Option<MetaGroup> {
        let leader = self.leader.clone()?;
        let members = self
            .voters
            .iter()
            .map(|name| MetaGroupMember { name: name.clone(), current: self.up.contains(name) });
        Some(MetaGroup { leader, members: members.collect() })
    }

    /// Elects a meta leader if a quorum is up, and clears the leader otherwise.
    fn elect_leader(&mut self) {
        let alive = self.voters.iter().filter(|name| self.up.contains(*name)).count();
        self.leader = self.leader.take().filter(|name| self.up.contains(name) && self.voters.contains(name));
        if alive * 2 <= self.voters.len() {
            self.leader = None;
            return;
        }
        self.leader =
            self.leader.take().or_else(|| self.voters.iter().find(|name| self.up.contains(*name)).cloned());
    }

    fn start(&mut self, name: &str) {
        self.up.insert(name.to_owned());
        if self.stored.insert(name.to_owned()) {
            self.voters.insert(name.to_owned());
        }
    }

    fn update_file(&mut self, next: Option<ClusterRecordFile>) {
        self.file = next.unwrap_or(self.file.clone());
    }

    /// Peer-removes a voter and asserts that the remaining voters still have a quorum.
    fn peer_remove(&mut self, name: &str) {
        assert_ne!(self.leader.as_deref(), Some(name), "the meta leader was peer-removed");
        self.voters.remove(name);
        let alive = self.voters.iter().filter(|name| self.up.contains(*name)).count();
        assert!(alive * 2 > self.voters.len(), "removing {name} lost the quorum: {self:?}");
        assert!(self.voters.len() > 1, "only one voter remains: {self:?}");
    }

    fn reconcile(&mut self, local_node: &str) {
        if local_node == self.leaving_node && self.has_tombstone {
            self.up.remove(local_node);
            return;
        }
        let record = self.file.record().unwrap().clone();
        let stopping = record
            .leaving
            .as_ref()
            .is_some_and(|l| l.node == local_node && l.stage >= NodeLeaveStage::Stopping);
        if stopping {
            self.up.remove(local_node);
        } else if !self.up.contains(local_node) {
            self.start(local_node);
        }
        self.elect_leader();
        self.apply_witness_plan(local_node, &record);
        self.elect_leader();
        self.apply_leave_plan(local_node);
        self.elect_leader();
    }

    fn apply_witness_plan(&mut self, local_node: &str, record: &SharedClusterRecord) {
        let witness_name = plan::witness_assignment_for(record, local_node)
            .map(|assignment| assignment.name.clone())
            .unwrap_or_default();
        let group = self.group();
        let marker = MetaGroupJoinProgress {
            bootstrap_id: record.bootstrap_id.clone(),
            phase: MetaGroupJoinPhase::Member,
        };
        let plan = plan::plan_membership(&plan::MembershipPlanInputs {
            bootstrap_peer_overdue: false,
            can_run_witness: true,
            local_node,
            nodes: &self.nodes,
            record: Some(record),
            is_fresh: true,
            marker: Some(&marker),
            store: JetStreamStoreContentKind::Clustered,
            engine_running: self.up.contains(local_node),
            witness: LocalQuorumWitnessState {
                running: self.up.contains(&witness_name),
                has_store: self.stored.contains(&witness_name),
            },
            peer_runs_nimsforest: false,
            peer_reports_leader: group.is_some(),
            stale_slot_holders: &BTreeSet::new(),
            local_reports_leader: group.is_some(),
            group: group.as_ref(),
        });
        assert_eq!(plan.engine, NextClusterJoinAction::Run);
        let id = local_node.parse().unwrap();
        match plan.witness {
            QuorumWitnessPlan::NoChange | QuorumWitnessPlan::Wait(_) => {}
            QuorumWitnessPlan::Absent => {
                let local_witnesses: Vec<_> = self
                    .up
                    .iter()
                    .filter(|name| name.starts_with(&format!("w-{local_node}-")))
                    .cloned()
                    .collect();
                for name in local_witnesses {
                    assert!(!self.voters.contains(&name), "{name} was stopped while still a voter: {self:?}");
                    self.up.remove(&name);
                }
            }
            QuorumWitnessPlan::Run(assignment) => self.start(&assignment.name),
            QuorumWitnessPlan::BootstrapWithWitness(_) => {
                unreachable!("the meta group is already bootstrapped")
            }
            QuorumWitnessPlan::AssignHere => self.update_file(self.file.assign_witness(&id)),
            QuorumWitnessPlan::PeerRemoveOrphan(name) => self.peer_remove(&name),
            QuorumWitnessPlan::MarkRetiring(assignment) => {
                self.update_file(self.file.retire_witness(&assignment.name));
            }
            QuorumWitnessPlan::StepDown(assignment) => {
                self.leader = self
                    .voters
                    .iter()
                    .find(|name| **name != assignment.name && self.up.contains(*name))
                    .cloned();
            }
            QuorumWitnessPlan::PeerRemove(assignment) => self.peer_remove(&assignment.name),
            QuorumWitnessPlan::Stop(assignment) => _ = self.up.remove(&assignment.name),
            QuorumWitnessPlan::Unassign(assignment) => {
                self.stored.remove(&assignment.name);
                let next = self.file.unassign_witness(&assignment.name);
                self.update_file(next.or_else(|| self.file.clear_leaving_witness(&assignment.name)));
            }
        }
    }

    fn apply_leave_plan(&mut self, local_node: &str) {
        let record = self.file.record().unwrap().clone();
        let group = self.group();
        let needs_tombstone = self.nodes.contains(&self.leaving_node) || !self.has_tombstone;
        let inputs = NodeLeaveInputs {
            local_node,
            nodes: &self.nodes,
            record: &record,
            is_fresh: true,
            request: (local_node == self.leaving_node).then_some(NodeLeaveMode::Safe),
            group: group.as_ref(),
            is_serving: self.up.contains(local_node),
            needs_tombstone,
            can_run_witness: true,
        };
        let id = local_node.parse().unwrap();
        match next_leave_action(&inputs) {
            NodeLeaveAction::Nothing | NodeLeaveAction::Wait(_) | NodeLeaveAction::Refuse(_) => {}
            NodeLeaveAction::Begin => {
                self.update_file(self.file.begin_leave(&id, Timestamp::UNIX_EPOCH));
            }
            NodeLeaveAction::Evacuate if self.has_sole_replica => {
                self.has_sole_replica = self.leader.is_none();
            }
            NodeLeaveAction::Evacuate if self.leader.as_deref() == Some(local_node) => {
                self.leader =
                    self.voters.iter().find(|name| *name != local_node && self.up.contains(*name)).cloned();
            }
            NodeLeaveAction::Evacuate => {
                self.update_file(self.file.advance_leave(&id, NodeLeaveStage::Stopping));
            }
            NodeLeaveAction::RecordStopped => {
                self.update_file(self.file.advance_leave(&id, NodeLeaveStage::Stopped));
            }
            NodeLeaveAction::PeerRemove(name) => {
                assert!(
                    name != self.leaving_node || !self.has_sole_replica,
                    "peer-removed before evacuation: {self:?}"
                );
                assert!(!self.up.contains(&name), "peer-removed while running: {self:?}");
                self.peer_remove(&name);
            }
            NodeLeaveAction::WriteTombstone(name) => {
                assert!(!self.voters.contains(&name));
                self.nodes.remove(&name);
                self.has_tombstone = true;
            }
            NodeLeaveAction::ClearLeave(name) => {
                self.update_file(self.file.finish_leave(&name.parse().unwrap(), &id));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(600)))]

    /// For any leaving node, witness host and sequence of kills, nothing is removed too early, the node is gone in the
    /// end, and the remaining nodes have the voters that they need.
    #[test]
    fn node_leaves_the_cluster_safely_while_servers_are_killed_at_random(
        count in 2usize..6,
        leaving_node in any::<usize>(),
        witness_host in any::<usize>(),
        just_grew in any::<bool>(),
        steps in proptest::collection::vec((any::<usize>(), proptest::option::weighted(0.2, any::<usize>())), 0..60),
    ) {
        let mut forest = ForestPropertyTestModel::new(count, leaving_node, witness_host, just_grew);
        let ids: Vec<String> = forest.nodes.iter().cloned().collect();
        for (node_index, kill) in steps {
            forest.reconcile(&ids[node_index % ids.len()]);
            // Kill one server at a time, and only if the quorum survives. The agents cannot repair more than that.
            let all: Vec<_> = forest.up.iter().cloned().collect();
            let voters_up = forest.voters.iter().filter(|name| forest.up.contains(*name)).count();
            if let Some(kill) = kill && voters_up > 0 && (voters_up - 1) * 2 > forest.voters.len() {
                forest.up.remove(&all[kill % all.len()]);
                forest.elect_leader();
            }
        }
        for _ in 0..24 {
            ids.iter().for_each(|id| forest.reconcile(id));
        }
        prop_assert!(!forest.nodes.contains(&forest.leaving_node) && forest.has_tombstone, "{:?}", forest);
        let record = forest.file.record().unwrap();
        prop_assert_eq!(&record.leaving, &None);
        prop_assert_ne!(&record.founder, &forest.leaving_node);
        let mut expected = forest.nodes.clone();
        expected.extend(record.witness.clone().map(|assignment| assignment.name));
        prop_assert_eq!(record.witness.is_some(), count - 1 < MIN_NODES_WITHOUT_WITNESS);
        prop_assert_eq!(&forest.voters, &expected);
        prop_assert!(forest.leader.is_some() && !forest.has_sole_replica);
    }
}
