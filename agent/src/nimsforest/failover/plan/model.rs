//! Model of a whole forest. Each agent follows the decision logic and the lease with its own clock, while the model
//! kills, shuts down, partitions and freezes nodes and drops acknowledgements.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::testing::sampling;
use forest_jetstream::system::MetaGroupMember;
use proptest::prelude::*;

use super::*;
use crate::nimsforest::failover::down_nodes::{OVERDUE_LEASE_AGE, PRESUMED_DOWN_PERIOD};
use crate::nimsforest::failover::lease::{
    LEASE_RENEWAL_INTERVAL, LeaderLeaseTracker, LeaseWrite, StoredLeaderLease,
};
use forest_core::streams::HELD;

use crate::nimsforest::streams::{HUMUS, NimsforestDecomposerConsumerState, RIVER, SOIL};

/// Simulated time per step.
const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// Number of steps for which half-open connections to a dead host persist.
const HALF_OPEN_STEPS: u32 = 140;
/// Number of steps for which the meta leader reports a killed host as current.
const REPORTED_CURRENT_STEPS: u32 = 32;
/// Number of steps after which a shutdown gives up its handover.
const SHUTDOWN_STEPS: u32 = 20;
/// Number of fault-free steps within which the forest must recover.
const MAX_RECOVERY_STEPS: u32 = 400;

#[derive(Debug, Clone)]
struct SimulatedNodeState {
    up: bool,
    connected: bool,
    /// Simulation step until which the whole host is frozen.
    frozen_until: u32,
    /// Simulation step until which only the agent is stalled.
    stalled_until: u32,
    process: RunningEngineKind,
    /// The state of the process that follows, and the simulation step at which it does.
    next_process: Option<(RunningEngineKind, u32)>,
    tracker: LeaderLeaseTracker,
    /// The nodes that this node presumes down, each with the time at which that ends.
    presumed_down: BTreeMap<String, Duration>,
    /// Simulation step until which the meta leader reports this node as current although it is dead.
    reported_current_until: u32,
    /// Simulation step at which the agent exits at the latest, if it is shutting down.
    shutdown_deadline: Option<u32>,
    failed_starts: u32,
    /// Clock drift, in thousandths.
    clock_drift: i32,
    disconnected_term: u64,
}

#[derive(Debug, Clone)]
struct ForestPropertyTestModel {
    now: u32,
    nodes: BTreeMap<String, SimulatedNodeState>,
    /// The node that is leaving.
    leaving_node: Option<String>,
    /// Number of nodes created so far.
    nodes_created: usize,
    lease: Option<StoredLeaderLease>,
    streams: Vec<StreamStatus>,
    leader: String,
    observers: usize,
    /// The node that is bound to the `decomposer` consumer, and the simulation step at which the binding expires if
    /// that node is dead.
    bound: Option<(String, u32)>,
}

#[derive(Debug, Clone)]
enum TestInjectedFault {
    KillHost(usize),
    ShutDown(usize),
    BootHost(usize),
    RestartAgent(usize),
    KillEngine(usize),
    Partition(usize),
    Reconnect(usize),
    Freeze(usize, u32),
    StallAgent(usize, u32),
    Leave(usize),
    Join,
}

fn node(name: &str, clock_drift: i32) -> SimulatedNodeState {
    SimulatedNodeState {
        up: true,
        connected: true,
        frozen_until: 0,
        stalled_until: 0,
        process: RunningEngineKind::Standby,
        next_process: None,
        tracker: LeaderLeaseTracker::new(name, None),
        presumed_down: BTreeMap::new(),
        reported_current_until: 0,
        shutdown_deadline: None,
        failed_starts: 0,
        clock_drift,
        disconnected_term: 0,
    }
}

fn replica_nodes(stream: &StreamStatus) -> impl Iterator<Item = &String> {
    stream.leader.iter().chain(stream.followers.iter().map(|(node, _)| node))
}

impl ForestPropertyTestModel {
    fn new(count: usize, clock_drift: &[i32]) -> Self {
        let names: Vec<_> = (1..=count).map(|n| format!("n{n}")).collect();
        let others = names[1..3].iter().map(|name| (name.clone(), true)).collect::<Vec<_>>();
        let stream = |name: &str| StreamStatus {
            name: name.to_owned(),
            replicas: 3,
            leader: Some(names[0].clone()),
            followers: others.clone(),
            ..StreamStatus::default()
        };
        Self {
            now: 0,
            nodes: names
                .iter()
                .zip(clock_drift)
                .map(|(name, clock_drift)| (name.clone(), node(name, *clock_drift)))
                .collect(),
            leaving_node: None,
            nodes_created: count,
            lease: None,
            streams: [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD].map(stream).to_vec(),
            leader: names[0].clone(),
            observers: 0,
            bound: None,
        }
    }

    fn remaining_nodes(&self) -> BTreeSet<String> {
        self.nodes.keys().filter(|name| Some(*name) != self.leaving_node.as_ref()).cloned().collect()
    }

    /// Returns the nodes whose servers are part of a quorum. With fewer than three nodes, the first one also runs a
    /// witness.
    fn quorum_nodes(&self) -> BTreeSet<String> {
        let is_reachable =
            |node: &&SimulatedNodeState| node.up && node.connected && node.frozen_until <= self.now;
        let reachable = self
            .nodes
            .iter()
            .filter(|(_, node)| is_reachable(node) && node.process != RunningEngineKind::Nothing);
        let reachable: BTreeSet<String> = reachable.map(|(name, _)| name.clone()).collect();
        let remaining = self.remaining_nodes();
        let witness = remaining.first().filter(|_| remaining.len() < MIN_NODES_FOR_FAILOVER);
        let votes = reachable.len() + usize::from(witness.is_some_and(|node| reachable.contains(node)));
        if votes * 2 > self.nodes.len() + usize::from(witness.is_some()) {
            reachable
        } else {
            BTreeSet::new()
        }
    }

    fn elect_leaders(&mut self) {
        let quorum_members = self.quorum_nodes();
        if !quorum_members.contains(&self.leader) {
            self.leader = quorum_members.first().cloned().unwrap_or_default();
        }
        for stream in &mut self.streams {
            let mut replica_nodes: Vec<String> =
                stream.followers.iter().map(|(name, _)| name.clone()).collect();
            replica_nodes.extend(stream.leader.take());
            let reachable: Vec<_> =
                replica_nodes.iter().filter(|name| quorum_members.contains(*name)).cloned().collect();
            let quorum = reachable.len() * 2 > stream.replicas;
            stream.leader = reachable.last().cloned().filter(|_| quorum);
            let others = replica_nodes.into_iter().filter(|name| Some(name) != stream.leader.as_ref());
            stream.followers = others.map(|name| (name.clone(), quorum_members.contains(&name))).collect();
        }
        if let Some((node, expiry_step)) = &mut self.bound {
            let is_running =
                self.nodes.get(node).is_some_and(|node| node.process == RunningEngineKind::Nimsforest);
            match is_running && quorum_members.contains(node) {
                true => *expiry_step = self.now + HALF_OPEN_STEPS,
                // If a process dies on a reachable host, its connections close immediately.
                false if !is_running && quorum_members.contains(node) => *expiry_step = 0,
                false => {}
            }
        }
        self.bound = self.bound.take().filter(|(_, expiry_step)| *expiry_step > self.now);
    }

    fn active_nodes(&self) -> Vec<&String> {
        let is_running = |node: &&SimulatedNodeState| {
            node.process == RunningEngineKind::Nimsforest && node.up && node.frozen_until <= self.now
        };
        self.nodes.iter().filter(|(_, node)| is_running(node)).map(|(name, _)| name).collect()
    }

    /// Runs one failover controller iteration on the node `name`. With `ack_lost`, the acknowledgement of its lease
    /// write is dropped.
    fn reconcile(&mut self, name: &str, ack_lost: bool) {
        let mut node = self.nodes[name].clone();
        if !node.up || node.frozen_until > self.now || node.stalled_until > self.now {
            return;
        }
        if let Some((process, start_step)) = node.next_process
            && start_step <= self.now
        {
            (node.process, node.next_process) = (process, None);
            self.nodes.insert(name.to_owned(), node.clone());
            self.elect_leaders();
            if process == RunningEngineKind::Nimsforest && !self.start_nimsforest(name) {
                (node.failed_starts, node.process) = (node.failed_starts + 1, RunningEngineKind::Standby);
            }
        }
        let now = self.clock_of(&node);
        let in_quorum = self.quorum_nodes().contains(name);
        let lease_stream_available = self.streams[0].leader.is_some() && in_quorum;
        if lease_stream_available {
            node.tracker.record_read(self.lease.clone(), now);
        }
        let is_running = node.process == RunningEngineKind::Nimsforest;
        let failover_disabled =
            self.remaining_nodes().len() < MIN_NODES_FOR_FAILOVER && self.remaining_nodes().contains(name);
        let lease_state = node.tracker.state(now, is_running);
        self.detect_down_nodes(name, &mut node);
        let action = self.next_action(name, &node, &lease_state, in_quorum);
        let changes_data = matches!(
            action,
            NimsforestFailoverAction::Start
                | NimsforestFailoverAction::DeleteOldConsumers
                | NimsforestFailoverAction::MoveReplicas(_)
        );
        assert!(!changes_data || lease_state == LeaderLeaseState::Held, "{action:?} without the lease");
        let lease_write = match &action {
            NimsforestFailoverAction::AcquireLease => Some(node.tracker.prepare_acquire(failover_disabled)),
            NimsforestFailoverAction::ReleaseLease(successor) => {
                assert_eq!(node.process, RunningEngineKind::Standby, "NimsForest may still run");
                let released_for_shutdown = node.shutdown_deadline.is_some();
                let release = node.tracker.prepare_release(successor);
                release.map(|LeaseWrite { lease, expected_sequence }| LeaseWrite {
                    lease: LeaderLease { released_for_shutdown, ..lease },
                    expected_sequence,
                })
            }
            _ if node.tracker.is_renewal_due(now) => node.tracker.prepare_renewal(failover_disabled, now),
            _ => None,
        };
        if let Some(LeaseWrite { lease, expected_sequence }) = lease_write.filter(|_| lease_stream_available)
        {
            let sequence = self.lease.as_ref().map_or(0, |stored| stored.sequence);
            let sequence_matches = expected_sequence == sequence;
            if sequence_matches {
                self.lease = Some(StoredLeaderLease { lease: lease.clone(), sequence: sequence + 1 });
            }
            if !ack_lost {
                node.tracker.record_write(&lease, sequence_matches.then_some(sequence + 1), now);
            }
        }
        let exits = action == NimsforestFailoverAction::FinishShutdown
            || node.shutdown_deadline.is_some_and(|deadline| deadline <= self.now);
        self.apply_action(&mut node, action);
        if exits {
            (node.up, node.process, node.next_process) = (false, RunningEngineKind::Nothing, None);
            // The lease stays persisted if the agent is started again without a reboot.
            node.tracker = LeaderLeaseTracker::new(name, node.tracker.held().cloned());
        }
        self.nodes.insert(name.to_owned(), node);
        self.elect_leaders();
    }

    fn clock_of(&self, node: &SimulatedNodeState) -> Duration {
        STEP_INTERVAL.mul_f64(f64::from(self.now) * f64::from(1000 + node.clock_drift) / 1000.0)
            + INITIAL_BOOT_TIME
    }

    /// Updates the nodes that `node` presumes down. That includes a partitioned holder, on which NimsForest may still run.
    fn detect_down_nodes(&mut self, name: &str, node: &mut SimulatedNodeState) {
        let now = self.clock_of(node);
        node.presumed_down.retain(|_, until| *until > now);
        let Some(StoredLeaderLease { lease, .. }) = node.tracker.last_lease().cloned() else { return };
        let is_overdue = !lease.failover_disabled && node.tracker.lease_age(now) >= OVERDUE_LEASE_AGE;
        let was_holder_down = node.presumed_down.remove(&lease.holder).is_some();
        for (peer_name, peer) in self.nodes.iter().filter(|(peer_name, _)| *peer_name != name) {
            let is_reachable = node.connected && peer.connected && peer.process != RunningEngineKind::Nothing;
            let is_dead_holder =
                is_overdue && *peer_name == lease.holder && (was_holder_down || !is_reachable);
            let is_exiting = lease.released_for_shutdown && *peer_name == lease.previous_holder;
            if is_dead_holder || is_exiting || (node.shutdown_deadline.is_some() && !is_reachable) {
                node.presumed_down.insert(peer_name.clone(), now + PRESUMED_DOWN_PERIOD);
            }
            if is_dead_holder && !is_reachable && node.connected {
                // The node closes its routes to the holder.
                self.bound.take_if(|(bound_node, _)| bound_node == peer_name);
            }
        }
    }

    /// Closes the routes from `node` to a previous holder that is not current, once in each term.
    fn close_routes(&mut self, node: &mut SimulatedNodeState) {
        let Some(StoredLeaderLease { lease, .. }) = node.tracker.last_lease().cloned() else { return };
        let previous = &lease.previous_holder;
        let is_reported_current = self.quorum_nodes().contains(previous)
            || self.nodes.get(previous).is_some_and(|peer| peer.reported_current_until > self.now);
        let is_gone = !is_reported_current || node.presumed_down.contains_key(previous);
        if !previous.is_empty() && is_gone && node.disconnected_term != lease.term {
            node.disconnected_term = lease.term;
            self.bound = None;
        }
    }

    fn next_action(
        &self,
        name: &str,
        node: &SimulatedNodeState,
        lease_state: &LeaderLeaseState,
        in_quorum: bool,
    ) -> NimsforestFailoverAction {
        let quorum_members = self.quorum_nodes();
        let member = |name: &String| MetaGroupMember {
            name: name.clone(),
            current: quorum_members.contains(name) || self.nodes[name].reported_current_until > self.now,
        };
        let group =
            MetaGroup { leader: self.leader.clone(), members: self.nodes.keys().map(member).collect() };
        let contents = NimsforestStreamAndConsumerState {
            streams: self.streams.clone(),
            observers: (0..self.observers).map(|n| format!("observer-{n}")).collect(),
            decomposer: Some(NimsforestDecomposerConsumerState {
                leader: self.streams[2].leader.clone(),
                bound: self.bound.is_some(),
            }),
        };
        next_failover_action(&FailoverInputs {
            local_node: name,
            nodes: &self.remaining_nodes(),
            leaving_node: self.leaving_node.as_deref(),
            process: node.process,
            lease_state,
            lease: node.tracker.last_lease().map(|stored| &stored.lease),
            lease_age: node.tracker.lease_age(self.clock_of(node)),
            promote_target: None,
            group: in_quorum.then_some(&group),
            down_nodes: &node.presumed_down.keys().cloned().collect(),
            contents: in_quorum.then_some(&contents),
            has_started: true,
            pending_meta_leader: None,
            failed_starts: node.failed_starts,
            awaits_leader_transfer: true,
            awaits_scale_up: true,
            has_scale_up_failed: false,
            is_suspended: false,
            is_shutting_down: node.shutdown_deadline.is_some(),
        })
    }

    fn apply_action(&mut self, node: &mut SimulatedNodeState, action: NimsforestFailoverAction) {
        // A frozen node does not count as a reader, because its agent stops NimsForest first when it resumes.
        let is_reader = |node: &SimulatedNodeState| {
            node.process == RunningEngineKind::Nimsforest && node.connected && node.frozen_until < self.now
        };
        let river_is_read = self.nodes.values().any(is_reader);
        match action {
            NimsforestFailoverAction::Stop(_) => {
                (node.process, node.next_process) =
                    (RunningEngineKind::Nothing, Some((RunningEngineKind::Standby, self.now + 2)));
            }
            NimsforestFailoverAction::Start => {
                assert!(self.observers == 0 && self.bound.is_none());
                assert!(node.shutdown_deadline.is_none(), "started during a shutdown");
                node.next_process = Some((RunningEngineKind::Nimsforest, self.now + 1));
            }
            NimsforestFailoverAction::DeleteOldConsumers => self.observers = 0,
            NimsforestFailoverAction::Wait(FailoverWaitReason::DecomposerBound) => self.close_routes(node),
            NimsforestFailoverAction::TransferMetaLeader(to) => self.leader = to,
            NimsforestFailoverAction::MoveReplicas(goals) => {
                goals.iter().for_each(|(stream, goal)| self.move_replicas(stream, goal, river_is_read));
            }
            NimsforestFailoverAction::CreateStreams(_) => panic!("the streams already exist"),
            NimsforestFailoverAction::Idle
            | NimsforestFailoverAction::FinishShutdown
            | NimsforestFailoverAction::Wait(_)
            | NimsforestFailoverAction::AcquireLease
            | NimsforestFailoverAction::ReleaseLease(_) => {}
        }
    }

    /// Plays the mover, which does nothing to a stream without a leader.
    fn move_replicas(&mut self, name: &str, goal: &ReplicaGoal, river_is_read: bool) {
        let ReplicaCountGoal::Exactly(count) = goal.count else { panic!("{name} must get no journal") };
        let may_shrink = self.remaining_nodes().len() < MIN_NODES_FOR_FAILOVER;
        let nodes: Vec<_> = self.nodes.keys().cloned().collect();
        self.update_stream(name, |stream| {
            if stream.leader.is_none() {
                return;
            }
            assert!(may_shrink || count >= stream.replicas, "{name} must keep three replicas");
            let mut hosts: Vec<String> = Vec::new();
            for node in goal.leader.iter().chain(replica_nodes(stream)).chain(&nodes) {
                if hosts.len() < count && !hosts.contains(node) && !goal.avoid.contains(node) {
                    hosts.push(node.clone());
                }
            }
            let keeps_all = replica_nodes(stream).all(|node| hosts.contains(node));
            assert!(
                keeps_all || name == LEASE_STREAM || !river_is_read,
                "{name} lost a replica while being read"
            );
            assert!(
                ![HUMUS, SOIL].contains(&name) || !river_is_read,
                "{name} was scaled while being written"
            );
            stream.replicas = count;
            stream.leader = Some(hosts.remove(0));
            stream.followers = hosts.into_iter().map(|node| (node, true)).collect();
        });
    }

    fn update_stream(&mut self, name: &str, change: impl FnOnce(&mut StreamStatus)) {
        change(self.streams.iter_mut().find(|stream| stream.name == name).unwrap());
    }

    /// Starts NimsForest on `name`. Returns `false` if the state of the streams would crash it.
    fn start_nimsforest(&mut self, name: &str) -> bool {
        let can_start = self.observers == 0 && self.bound.is_none() && self.streams[1].leader.is_some();
        if can_start {
            (self.observers, self.bound) = (2, Some((name.to_owned(), self.now + HALF_OPEN_STEPS)));
        }
        can_start
    }

    fn inject(&mut self, fault: &TestInjectedFault) {
        if matches!(fault, TestInjectedFault::Join) && self.nodes.len() < 5 && !self.quorum_nodes().is_empty()
        {
            self.nodes_created += 1;
            let name = format!("n{}", self.nodes_created);
            self.nodes.insert(name.clone(), node(&name, 0));
        }
        let (TestInjectedFault::KillHost(n)
        | TestInjectedFault::ShutDown(n)
        | TestInjectedFault::BootHost(n)
        | TestInjectedFault::RestartAgent(n)
        | TestInjectedFault::KillEngine(n)
        | TestInjectedFault::Partition(n)
        | TestInjectedFault::Reconnect(n)
        | TestInjectedFault::Freeze(n, _)
        | TestInjectedFault::StallAgent(n, _)
        | TestInjectedFault::Leave(n)) = fault
        else {
            return;
        };
        let name = self.nodes.keys().nth(n % self.nodes.len()).cloned().unwrap_or_default();
        let now = self.now;
        if matches!(fault, TestInjectedFault::Leave(_)) && self.leaving_node.is_none() && self.nodes.len() > 1
        {
            self.leaving_node = Some(name.clone());
        }
        let Some(node) = self.nodes.get_mut(&name) else { return };
        let fresh = LeaderLeaseTracker::new(&name, None);
        match fault {
            TestInjectedFault::KillHost(_) => {
                node.reported_current_until = if node.up { now + REPORTED_CURRENT_STEPS } else { 0 };
                (node.up, node.process, node.next_process, node.tracker) =
                    (false, RunningEngineKind::Nothing, None, fresh);
            }
            TestInjectedFault::ShutDown(_) => node.shutdown_deadline = Some(now + SHUTDOWN_STEPS),
            TestInjectedFault::BootHost(_) if !node.up => {
                (node.shutdown_deadline, node.reported_current_until) = (None, 0);
                node.presumed_down.clear();
                (node.up, node.next_process) = (true, Some((RunningEngineKind::Standby, now + 4)));
            }
            TestInjectedFault::BootHost(_) => {}
            // A restarted agent reloads its persisted lease.
            TestInjectedFault::RestartAgent(_) => {
                node.tracker = LeaderLeaseTracker::new(&name, node.tracker.held().cloned());
            }
            TestInjectedFault::KillEngine(_) if node.process != RunningEngineKind::Nothing => {
                (node.process, node.next_process) =
                    (RunningEngineKind::Nothing, Some((RunningEngineKind::Standby, now + 2)));
            }
            TestInjectedFault::KillEngine(_) => {}
            TestInjectedFault::Partition(_) => node.connected = false,
            TestInjectedFault::Reconnect(_) => node.connected = true,
            TestInjectedFault::Freeze(_, steps) => node.frozen_until = now + steps,
            TestInjectedFault::StallAgent(_, steps) => node.stalled_until = now + steps,
            TestInjectedFault::Leave(_) | TestInjectedFault::Join => {}
        }
        self.elect_leaders();
    }

    /// Removes the leaving node once it holds no replica and no lease, as its own agent would.
    fn finish_leave(&mut self) {
        let quorum_members = self.quorum_nodes();
        let Some(name) = self.leaving_node.clone().filter(|name| quorum_members.contains(name)) else {
            return;
        };
        let node = &self.nodes[&name];
        let is_empty =
            !self.streams.iter().any(|stream| stream.has_replica_on(&name) || stream.leader.is_none());
        let holds_lease = self.lease.as_ref().is_some_and(|stored| stored.lease.holder == name);
        let is_standby =
            node.process == RunningEngineKind::Standby && node.next_process.is_none() && !holds_lease;
        if node.stalled_until <= self.now && is_standby && is_empty {
            self.nodes.remove(&name);
            self.leaving_node = None;
        }
    }

    /// Runs one iteration on every node, and asserts that at most one node runs NimsForest.
    fn step(&mut self, order: u64, ack_lost: bool) {
        self.now += 1;
        self.elect_leaders();
        let mut names: Vec<_> = self.nodes.keys().cloned().collect();
        let count = names.len();
        names.rotate_left(usize::try_from(order).unwrap_or_default() % count);
        for name in names {
            self.reconcile(&name, ack_lost);
        }
        self.finish_leave();
        assert!(
            self.active_nodes().len() <= 1,
            "NimsForest runs on more than one node: {:?}",
            self.active_nodes()
        );
    }
}

/// Initial value of the boot-time clocks.
const INITIAL_BOOT_TIME: Duration = Duration::from_secs(1000);

fn fault() -> impl Strategy<Value = TestInjectedFault> {
    let node = 0usize..5;
    prop_oneof![
        2 => node.clone().prop_map(TestInjectedFault::KillHost),
        2 => node.clone().prop_map(TestInjectedFault::ShutDown),
        4 => node.clone().prop_map(TestInjectedFault::BootHost),
        1 => node.clone().prop_map(TestInjectedFault::RestartAgent),
        2 => node.clone().prop_map(TestInjectedFault::KillEngine),
        2 => node.clone().prop_map(TestInjectedFault::Partition),
        2 => node.clone().prop_map(TestInjectedFault::Reconnect),
        1 => (node.clone(), 1u32..120).prop_map(|(node, steps)| TestInjectedFault::Freeze(node, steps)),
        // Stall for less than four seconds, because NimsForest must stop within the five-second margin.
        1 => (node.clone(), 1u32..8).prop_map(|(node, steps)| TestInjectedFault::StallAgent(node, steps)),
        2 => node.prop_map(TestInjectedFault::Leave),
        1 => Just(TestInjectedFault::Join),
    ]
}

/// Injects `fault` into the active node of three, and returns the simulated time until another node runs NimsForest.
fn time_until_failover(fault: fn(usize) -> TestInjectedFault) -> Duration {
    let mut forest = ForestPropertyTestModel::new(3, &[0; 3]);
    (0..MAX_RECOVERY_STEPS).for_each(|step| forest.step(step.into(), false));
    let first = forest.active_nodes()[0].clone();
    forest.inject(&fault(forest.nodes.keys().position(|name| *name == first).unwrap()));
    let steps = (1..MAX_RECOVERY_STEPS).find(|step| {
        forest.step((*step).into(), false);
        forest.active_nodes().iter().any(|name| **name != first)
    });
    STEP_INTERVAL * steps.unwrap()
}

#[test]
fn successor_needs_only_its_own_start_after_the_lease_of_a_silent_holder_has_expired() {
    // It acquires the lease, deletes the consumers, and takes a step to start.
    let limit = LEASE_TTL + STEP_INTERVAL * 4;
    for fault in [TestInjectedFault::KillHost, TestInjectedFault::Partition] {
        let elapsed = time_until_failover(fault);
        assert!(elapsed >= LEASE_TTL - LEASE_RENEWAL_INTERVAL && elapsed <= limit, "{elapsed:?}");
    }
}

#[test]
fn successor_of_a_node_that_shuts_down_does_not_wait_for_the_lease_to_expire() {
    let elapsed = time_until_failover(TestInjectedFault::ShutDown);
    assert!(elapsed <= LEASE_TTL / 2, "{elapsed:?}");
}

/// A fault, the number of steps before it, the order of the nodes in those steps, and whether they lose acknowledgements.
type ScheduledFault = (TestInjectedFault, u32, u64, bool);

/// Injects `faults` into a forest of `count` nodes, repairs every node, and asserts that the forest recovers.
fn assert_recovers(count: usize, clock_drift: &[i32], faults: &[ScheduledFault]) {
    let mut forest = ForestPropertyTestModel::new(count, clock_drift);
    for (fault, steps, order, ack_lost) in faults {
        for step in 0..*steps {
            forest.step(order.wrapping_add(step.into()), *ack_lost && step % 3 == 0);
        }
        forest.inject(fault);
    }

    while forest.nodes.values().any(|node| node.up && node.shutdown_deadline.is_some()) {
        forest.step(0, false);
    }
    for n in 0..forest.nodes.len() {
        forest.inject(&TestInjectedFault::BootHost(n));
        forest.inject(&TestInjectedFault::Reconnect(n));
    }
    for step in 0..MAX_RECOVERY_STEPS {
        forest.step(step.into(), false);
    }

    assert_eq!(forest.active_nodes().len(), 1, "{forest:#?}");
    assert!(forest.leaving_node.is_none(), "{forest:#?}");
    let too_few_nodes = forest.nodes.len() < MIN_NODES_FOR_FAILOVER;
    let active = forest.active_nodes()[0].clone();
    for stream in &forest.streams {
        assert_eq!(stream.replicas, if too_few_nodes { 1 } else { 3 });
        assert!(!too_few_nodes || stream.leader.as_ref() == Some(&active), "{forest:#?}");
        assert!(
            !OUTPUT_STREAMS.contains(&stream.name.as_str()) || stream.has_replica_on(&active),
            "{forest:#?}"
        );
    }
}

#[test]
fn forest_recovers_when_the_only_available_peer_has_no_replicas() {
    use TestInjectedFault::{Join, KillHost, Partition, Reconnect, RestartAgent, ShutDown};

    let faults = [
        (ShutDown(3), 0, 0, false),
        (Join, 4, 2, false),
        (KillHost(1), 0, 0, false),
        (Partition(2), 0, 0, false),
        (Reconnect(4), 19, 0, false),
        (RestartAgent(2), 49, 0, false),
    ];

    assert_recovers(4, &[0; 4], &faults);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(100)))]
    #[test]
    fn at_most_one_node_runs_nimsforest_under_random_faults_and_the_cluster_recovers(
        count in 3usize..6,
        clock_drift in proptest::collection::vec(-10i32..10, 5),
        faults in proptest::collection::vec((fault(), 0u32..60, any::<u64>(), proptest::bool::weighted(0.1)), 0..25),
    ) {
        assert_recovers(count, &clock_drift, &faults);
    }
}
