//! Model of a whole forest: agents follow the membership plan, servers form a meta group when they can, and injected
//! faults kill them or disconnect the share.
//!
//! The servers behave like the oldest supported version. Empty servers that meet immediately form their own meta group,
//! even if a leader exists, provided that they are more than half of the voters that one of them expects.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::testing::sampling;
use forest_core::cluster_record::ClusterRecordFile;
use forest_jetstream::system::MetaGroupMember;
use forest_shared_file::SharedFile;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;

/// One server and its store. `group` numbers the meta group that the store belongs to.
#[derive(Debug, Clone, Copy, Default)]
struct SimulatedNatsServer {
    has_store: bool,
    group: Option<u32>,
    running: bool,
    /// Whether the server was peer-removed while running. It rejoins only after a restart.
    peer_removed: bool,
    /// Number of meta group voters that the server expected at its first start.
    expected_voters: usize,
}

#[derive(Debug, Clone, Default)]
struct SimulatedNodeState {
    agent_running: bool,
    registered: bool,
    cache: Option<(ClusterRecordFile, BTreeSet<String>)>,
    marker: Option<MetaGroupJoinProgress>,
    engine: SimulatedNatsServer,
    witnesses: BTreeMap<String, SimulatedNatsServer>,
}

#[derive(Debug, Clone)]
struct ForestPropertyTestModel {
    nodes: BTreeMap<String, SimulatedNodeState>,
    share: Option<(ClusterRecordFile, BTreeSet<String>)>,
    share_unreachable: bool,
    voters: BTreeSet<String>,
    leader: Option<String>,
    groups: u32,
    founders: BTreeSet<String>,
    /// Whether the CLI has announced three or more nodes, regardless of how many arrive.
    planted_together: bool,
    bootstrap_peer_overdue: bool,
}

#[derive(Debug, Clone)]
enum TestInjectedFault {
    KillAgent(usize),
    KillEngine(usize),
    KillWitness(usize),
    KillHost(usize),
    ShareUnreachable(bool),
    WipeNode(usize),
    /// The founder's wait for a second node to bootstrap with times out.
    BootstrapPeerTimeout,
}

impl ForestPropertyTestModel {
    fn new(count: usize, planted_together: bool) -> Self {
        let nodes = (1..=count).map(|n| (format!("n{n}"), SimulatedNodeState::default())).collect();
        Self {
            nodes,
            share: Some((ClusterRecordFile::empty(), BTreeSet::new())),
            share_unreachable: false,
            voters: BTreeSet::new(),
            leader: None,
            groups: 0,
            founders: BTreeSet::new(),
            planted_together,
            bootstrap_peer_overdue: false,
        }
    }

    fn servers(&mut self) -> BTreeMap<String, &mut SimulatedNatsServer> {
        let mut servers = BTreeMap::new();
        for (id, node) in &mut self.nodes {
            servers.insert(id.clone(), &mut node.engine);
            servers.extend(node.witnesses.iter_mut().map(|(name, server)| (name.clone(), server)));
        }
        servers
    }

    /// Simulates the servers: they elect a leader, admit new members, or form a new meta group if enough are empty.
    fn step_servers(&mut self) {
        let voters = self.voters.clone();
        let leader = self.leader.take();
        let number = self.groups + 1;
        let mut servers = self.servers();
        servers.retain(|_, server| server.running);
        let up: Vec<String> = servers
            .iter()
            .filter(|(name, server)| voters.contains(*name) && server.group == Some(1))
            .map(|(name, _)| name.clone())
            .collect();
        let mut empty: Vec<_> = servers.iter_mut().filter(|(_, server)| server.group.is_none()).collect();
        let count = empty.len();
        if count >= 2 && empty.iter().any(|(_, server)| count * 2 > server.expected_voters) {
            let names = empty.iter_mut().map(|(name, server)| {
                server.group = Some(number);
                (*name).clone()
            });
            let names: BTreeSet<_> = names.collect();
            self.groups = number;
            if number == 1 {
                self.leader = names.last().cloned();
                self.voters = names;
            }
        } else if !voters.is_empty() && up.len() * 2 > voters.len() {
            empty.into_iter().for_each(|(_, server)| server.group = Some(1));
            // A peer-removed server rejoins when it is restarted.
            let rejoining =
                servers.iter().filter(|(_, server)| server.group == Some(1) && !server.peer_removed);
            let rejoining: Vec<_> = rejoining.map(|(name, _)| name.clone()).collect();
            self.leader = leader.filter(|name| up.contains(name)).or_else(|| up.last().cloned());
            self.voters.extend(rejoining);
        }
    }

    /// Runs one reconcile pass of one agent.
    fn reconcile(&mut self, id: &str) {
        let mut node = self.nodes[id].clone();
        if !node.agent_running {
            return;
        }
        let fresh = !self.share_unreachable;
        if let (true, Some((file, entries))) = (fresh, &mut self.share) {
            let has_other_nodes = entries.iter().any(|entry| entry != id);
            let cached = node.cache.as_ref().is_some_and(|(cached, _)| cached.record().is_some());
            match (file.record().is_some(), cached, has_other_nodes) {
                (false, false, false) => {
                    node.marker = Some(MetaGroupJoinProgress {
                        bootstrap_id: format!("f-{id}"),
                        phase: MetaGroupJoinPhase::Bootstrapping,
                    });
                    let bootstrap_id = format!("f-{id}");
                    *file =
                        file.bootstrap(&id.parse().unwrap(), &bootstrap_id, Timestamp::UNIX_EPOCH).unwrap();
                    if self.planted_together {
                        *file = file.with_pair_bootstrap().unwrap();
                    }
                    self.founders.insert(id.to_owned());
                }
                (false, true, _) => *file = node.cache.clone().unwrap().0,
                (true, _, _) | (false, false, true) => {}
            }
            entries.insert(id.to_owned());
            node.registered = true;
            node.cache = Some((file.clone(), entries.clone()));
        }
        let empty = BTreeSet::new();
        let record = node.cache.as_ref().and_then(|(file, _)| file.record().cloned());
        let entries = node.cache.as_ref().map_or(&empty, |(_, entries)| entries).clone();
        let plan = self.plan(id, &node, record.as_ref(), &entries, fresh);
        if let (Some(phase), Some(record)) = (plan.phase, &record) {
            node.marker = Some(MetaGroupJoinProgress { bootstrap_id: record.bootstrap_id.clone(), phase });
        }
        if plan.engine == NextClusterJoinAction::Run && record.is_some() {
            if !node.engine.has_store {
                node.engine.expected_voters = plan.expected_voters.unwrap_or(2);
            }
            node.engine.running = true;
            node.engine.has_store = true;
        }
        if let NextClusterJoinAction::YieldJoinSlot(_) = &plan.engine {
            node.engine.running = false;
        }
        if let NextClusterJoinAction::AcquireJoinSlot(stale) = &plan.engine {
            let expected_voters = expected_voter_count(entries.len(), !node.engine.has_store);
            self.update_file(|file| file.acquire_join_slot(&id.parse().unwrap(), expected_voters, stale));
        }
        if plan.engine == NextClusterJoinAction::BecomeBootstrapPeer {
            self.update_file(|file| file.set_bootstrap_peer(&id.parse().unwrap()));
        }
        if plan.releases_join_slot {
            let group = self.meta_group();
            self.update_file(|file| complete_join(file, &id.parse().unwrap(), &entries, group.as_ref()));
        }
        self.update_file(|file| file.withdraw_granted_slots(&plan.expired_grants));
        self.apply_witness_plan(&mut node, id, &plan.witness);
        self.nodes.insert(id.to_owned(), node);
    }

    fn meta_group(&self) -> Option<MetaGroup> {
        let current = |name: &String| {
            let servers = self.nodes.iter().flat_map(|(id, node)| {
                let engine = std::iter::once((id, &node.engine));
                engine.chain(&node.witnesses)
            });
            let mut servers = servers.filter(|(id, _)| *id == name);
            servers.any(|(_, server)| server.running && server.group == Some(1))
        };
        let members =
            self.voters.iter().map(|name| MetaGroupMember { name: name.clone(), current: current(name) });
        self.leader.clone().map(|leader| MetaGroup { leader, members: members.collect() })
    }

    fn plan(
        &self,
        id: &str,
        node: &SimulatedNodeState,
        record: Option<&SharedClusterRecord>,
        entries: &BTreeSet<String>,
        is_fresh: bool,
    ) -> MembershipPlan {
        let name =
            record.and_then(|record| record.witness.as_ref()).map(|assignment| assignment.name.clone());
        let witness = name.and_then(|name| node.witnesses.get(&name)).copied();
        let joined = node.engine.running && self.voters.contains(id) && node.engine.group == Some(1);
        let has_running_peer = self.nodes.iter().any(|(other, node)| {
            other != id && node.engine.running && node.engine.group == Some(1) && self.voters.contains(other)
        });
        let has_leader = self.leader.is_some();
        let group = self.meta_group();
        let is_stale = |node: &&String| {
            self.nodes.get(*node).is_some_and(|node| !node.engine.running && !node.agent_running)
        };
        let slot_holders = record.iter().flat_map(|record| &record.join_slots).map(|slot| &slot.node);
        let stale = slot_holders.filter(is_stale).cloned().collect();
        plan_membership(&MembershipPlanInputs {
            local_node: id,
            nodes: entries,
            record,
            is_fresh,
            marker: node.marker.as_ref(),
            store: match node.engine {
                SimulatedNatsServer { group: Some(_), .. } => JetStreamStoreContentKind::Clustered,
                SimulatedNatsServer { has_store: true, .. } => JetStreamStoreContentKind::NeverJoined,
                SimulatedNatsServer { .. } => JetStreamStoreContentKind::Empty,
            },
            engine_running: node.engine.running,
            witness: LocalQuorumWitnessState {
                running: witness.is_some_and(|server| server.running),
                has_store: witness.is_some_and(|server| server.has_store),
            },
            peer_runs_nimsforest: false,
            peer_reports_leader: has_leader && has_running_peer,
            stale_slot_holders: &stale,
            bootstrap_peer_overdue: self.bootstrap_peer_overdue,
            can_run_witness: true,
            local_reports_leader: has_leader && joined,
            group: group.as_ref().filter(|_| joined),
        })
    }

    fn apply_witness_plan(&mut self, node: &mut SimulatedNodeState, id: &str, plan: &QuorumWitnessPlan) {
        match plan {
            QuorumWitnessPlan::NoChange | QuorumWitnessPlan::Wait(_) => {}
            QuorumWitnessPlan::Absent => node.witnesses.clear(),
            QuorumWitnessPlan::Run(assignment) => {
                let server = node.witnesses.entry(assignment.name.clone()).or_default();
                server.peer_removed &= server.running;
                (server.running, server.has_store) = (true, true);
            }
            QuorumWitnessPlan::BootstrapWithWitness(peer) => {
                self.bootstrap_peer_overdue |= peer.is_some();
                self.update_file(|file| file.fall_back_to_witness(&id.parse().unwrap(), peer.as_deref()));
            }
            QuorumWitnessPlan::AssignHere => {
                self.update_file(|file| file.assign_witness(&id.parse().unwrap()));
            }
            QuorumWitnessPlan::PeerRemoveOrphan(name) => {
                assert!(self.voters.len() > MIN_NODES_WITHOUT_WITNESS && name.starts_with('w'));
                self.voters.remove(name);
            }
            QuorumWitnessPlan::MarkRetiring(assignment) => {
                self.update_file(|file| file.retire_witness(&assignment.name));
            }
            QuorumWitnessPlan::StepDown(assignment) => {
                assert_eq!(self.leader.as_deref(), Some(assignment.name.as_str()));
                self.leader = self.voters.iter().find(|name| **name != assignment.name).cloned();
            }
            QuorumWitnessPlan::PeerRemove(assignment) => {
                assert_ne!(self.leader.as_deref(), Some(assignment.name.as_str()));
                assert!(self.voters.len() > MIN_NODES_WITHOUT_WITNESS);
                self.voters.remove(&assignment.name);
                let server = node.witnesses.entry(assignment.name.clone()).or_default();
                server.peer_removed = server.running;
            }
            QuorumWitnessPlan::Stop(assignment) => {
                node.witnesses.get_mut(&assignment.name).unwrap().running = false;
            }
            QuorumWitnessPlan::Unassign(assignment) => {
                node.witnesses.remove(&assignment.name);
                self.update_file(|file| file.unassign_witness(&assignment.name));
            }
        }
    }

    fn update_file(&mut self, change: impl Fn(&ClusterRecordFile) -> Option<ClusterRecordFile>) {
        if let Some((file, _)) = &mut self.share
            && let Some(next) = change(file)
        {
            *file = next;
        }
    }

    fn inject(&mut self, fault: &TestInjectedFault, count: usize) {
        let id = |n: &usize| format!("n{}", n % count + 1);
        match fault {
            TestInjectedFault::ShareUnreachable(unreachable) => self.share_unreachable = *unreachable,
            TestInjectedFault::BootstrapPeerTimeout => self.bootstrap_peer_overdue = true,
            TestInjectedFault::KillAgent(n) => self.nodes.get_mut(&id(n)).unwrap().agent_running = false,
            TestInjectedFault::KillEngine(n) => self.nodes.get_mut(&id(n)).unwrap().engine.running = false,
            TestInjectedFault::KillWitness(n) => {
                let node = self.nodes.get_mut(&id(n)).unwrap();
                node.witnesses.values_mut().for_each(|server| server.running = false);
            }
            TestInjectedFault::KillHost(n) => {
                let node = self.nodes.get_mut(&id(n)).unwrap();
                node.agent_running = false;
                node.engine.running = false;
                node.witnesses.values_mut().for_each(|server| server.running = false);
            }
            // Wipe a node only if the quorum survives. Permanent data loss needs the operator.
            TestInjectedFault::WipeNode(n) => {
                let id = id(n);
                let voters = self.voters.clone();
                let servers = self.servers();
                let intact = |name: &&String| {
                    **name != id && servers.get(*name).is_some_and(|server| server.group == Some(1))
                };
                let intact_voters = voters.iter().filter(intact).count();
                let hosts_witness = !self.nodes[&id].witnesses.is_empty();
                if intact_voters * 2 > self.voters.len()
                    && !hosts_witness
                    && self.nodes[&id].engine.group == Some(1)
                {
                    *self.nodes.get_mut(&id).unwrap() = SimulatedNodeState::default();
                }
            }
        }
    }
}

fn faults() -> impl Strategy<Value = TestInjectedFault> {
    prop_oneof![
        any::<usize>().prop_map(TestInjectedFault::KillAgent),
        any::<usize>().prop_map(TestInjectedFault::KillEngine),
        any::<usize>().prop_map(TestInjectedFault::KillWitness),
        any::<usize>().prop_map(TestInjectedFault::KillHost),
        any::<bool>().prop_map(TestInjectedFault::ShareUnreachable),
        any::<usize>().prop_map(TestInjectedFault::WipeNode),
        Just(TestInjectedFault::BootstrapPeerTimeout),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(800)))]

    /// Under any faults there is at most one founder and one meta group. Once the faults stop, every node is a member,
    /// and there is a witness exactly when there are fewer than three nodes.
    #[test]
    fn simulated_cluster_converges_to_one_meta_group_under_random_faults(
        count in 1usize..6,
        together in any::<bool>(),
        steps in proptest::collection::vec((any::<u8>(), proptest::option::weighted(0.3, faults())), 0..80),
    ) {
        let mut forest = ForestPropertyTestModel::new(count, together);
        for (choice, fault) in &steps {
            let id = format!("n{}", usize::from(*choice) % count + 1);
            forest.nodes.get_mut(&id).unwrap().agent_running = true;
            forest.reconcile(&id);
            if *choice % 3 == 0 {
                forest.step_servers();
            }
            if let Some(fault) = fault {
                forest.step_servers();
                forest.inject(fault, count);
                forest.step_servers();
            }
            prop_assert!(forest.groups <= 1 && forest.founders.len() <= 1);
        }
        forest.share_unreachable = false;
        forest.bootstrap_peer_overdue |= count < MIN_NODES_WITHOUT_WITNESS;
        for _ in 0..16 {
            for id in forest.nodes.keys().cloned().collect::<Vec<_>>() {
                forest.nodes.get_mut(&id).unwrap().agent_running = true;
                forest.reconcile(&id);
            }
            forest.step_servers();
        }
        prop_assert_eq!(forest.groups, 1);
        prop_assert_eq!(forest.founders.len(), 1);
        let mut expected_voters: BTreeSet<String> = forest.nodes.keys().cloned().collect();
        let witness = forest.share.as_ref().unwrap().0.record().unwrap().witness.clone();
        prop_assert_eq!(witness.is_some(), count < MIN_NODES_WITHOUT_WITNESS, "{:?}", forest);
        expected_voters.extend(witness.map(|assignment| assignment.name));
        prop_assert_eq!(&forest.voters, &expected_voters);
        prop_assert!(forest.leader.is_some());
        let has_leftover = forest.nodes.values().flat_map(|node| node.witnesses.keys()).any(|name| !expected_voters.contains(name));
        prop_assert!(!has_leftover, "a witness is left over");
        let file = &forest.share.as_ref().unwrap().0;
        prop_assert!(!file.record().unwrap().is_pair_bootstrap, "the bootstrap did not finish");
        if together && !forest.bootstrap_peer_overdue {
            prop_assert_eq!(file.possible_witness_names(["n1"]).count(), 0, "an unnecessary witness was started");
        }
    }
}

#[test]
fn nodes_that_get_their_join_slots_from_the_bootstrap_peer_wait_for_a_leader_and_lose_them_if_they_die() {
    let mut forest = ForestPropertyTestModel::new(5, true);
    for id in ["n1", "n2", "n3", "n4", "n5", "n1", "n3"] {
        forest.nodes.get_mut(id).unwrap().agent_running = true;
        forest.reconcile(id);
    }
    forest.step_servers();
    forest.reconcile("n3");
    let slots = ["n2", "n4", "n5"].map(|node| ClusterJoinSlot {
        node: node.to_owned(),
        expected_voters: Some(18),
        is_granted: true,
    });
    assert_eq!(forest.share.as_ref().unwrap().0.record().unwrap().join_slots, slots);

    let leader = forest.leader.take();
    forest.reconcile("n2");
    assert!(!forest.nodes["n2"].engine.running);
    forest.leader = leader;
    forest.reconcile("n2");
    assert!(forest.nodes["n2"].engine.running);

    forest.nodes.get_mut("n5").unwrap().agent_running = false;
    forest.reconcile("n3");
    assert_eq!(forest.share.as_ref().unwrap().0.record().unwrap().join_slots, slots[..2]);
}
