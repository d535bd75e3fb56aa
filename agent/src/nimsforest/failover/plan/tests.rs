mod successors;

use forest_jetstream::system::MetaGroupMember;

use super::*;
use forest_core::streams::HELD;

use crate::nimsforest::streams::{HUMUS, NimsforestDecomposerConsumerState, RIVER, SOIL};

/// Failover decision inputs of one node. Each test changes the fields that it is about.
struct FailoverDecisionTestInputs {
    nodes: BTreeSet<String>,
    down: Vec<&'static str>,
    process: RunningEngineKind,
    lease_state: LeaderLeaseState,
    lease_exists: bool,
    lease: LeaderLease,
    promote_target: Option<&'static str>,
    contents: NimsforestStreamAndConsumerState,
    has_started: bool,
    pending_meta_leader: Option<&'static str>,
    group: MetaGroup,
    leaving_node: Option<&'static str>,
    failed_starts: u32,
    awaits_leader_transfer: bool,
    has_scale_up_failed: bool,
    is_suspended: bool,
}

fn stream(name: &str, leader: &str, others: &[&str]) -> StreamStatus {
    StreamStatus {
        name: name.to_owned(),
        replicas: others.len() + 1,
        leader: Some(leader.to_owned()),
        followers: others.iter().map(|node| ((*node).to_owned(), true)).collect(),
        ..StreamStatus::default()
    }
}

/// Returns the failover inputs of node n1 in a forest of `count` nodes. It holds the lease and is ready to start
/// NimsForest.
fn ready_scenario(count: usize) -> FailoverDecisionTestInputs {
    let nodes: BTreeSet<String> = (1..=count).map(|n| format!("n{n}")).collect();
    let names = [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD];
    let streams = match count {
        1 | 2 => names.map(|name| stream(name, "n1", &[])),
        _ => names.map(|name| stream(name, "n2", &["n1", "n3"])),
    };
    let leader = if count < MIN_NODES_FOR_FAILOVER { "w" } else { "n2" };
    let members = nodes.iter().map(|name| MetaGroupMember { name: name.clone(), current: true }).collect();
    FailoverDecisionTestInputs {
        nodes,
        down: Vec::new(),
        process: RunningEngineKind::Standby,
        lease_state: LeaderLeaseState::Held,
        lease_exists: true,
        lease: LeaderLease { holder: "n1".to_owned(), term: 1, ..LeaderLease::default() },
        promote_target: None,
        contents: NimsforestStreamAndConsumerState {
            streams: streams.to_vec(),
            observers: Vec::new(),
            decomposer: Some(NimsforestDecomposerConsumerState {
                leader: Some("n2".to_owned()),
                bound: false,
            }),
        },
        has_started: true,
        pending_meta_leader: None,
        group: MetaGroup { leader: leader.to_owned(), members },
        leaving_node: None,
        failed_starts: 0,
        awaits_leader_transfer: true,
        has_scale_up_failed: false,
        is_suspended: false,
    }
}

impl FailoverDecisionTestInputs {
    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn with_leaving_node(self, node: &'static str) -> Self {
        self.with(|scenario| {
            scenario.nodes.remove(node);
            scenario.leaving_node = Some(node);
        })
    }

    fn with_nimsforest_running(self) -> Self {
        self.with(|scenario| scenario.process = RunningEngineKind::Nimsforest)
    }

    fn down(mut self, node: &'static str) -> Self {
        self.down.push(node);
        self
    }

    fn next_action(&self) -> NimsforestFailoverAction {
        self.next_action_with(Duration::ZERO, &[], false)
    }

    fn next_action_with(
        &self,
        lease_age: Duration,
        down_nodes: &[&str],
        is_shutting_down: bool,
    ) -> NimsforestFailoverAction {
        let down_nodes = &down_nodes.iter().map(|node| (*node).to_owned()).collect();
        self.decide(|inputs| {
            next_failover_action(&FailoverInputs { lease_age, down_nodes, is_shutting_down, ..*inputs })
        })
    }

    fn decide<T>(&self, rule: impl FnOnce(&FailoverInputs<'_>) -> T) -> T {
        let mut group = self.group.clone();
        for member in &mut group.members {
            member.current &= !self.down.contains(&member.name.as_str());
        }
        rule(&FailoverInputs {
            local_node: "n1",
            nodes: &self.nodes,
            leaving_node: self.leaving_node,
            process: self.process,
            lease_state: &self.lease_state,
            lease: self.lease_exists.then_some(&self.lease),
            lease_age: Duration::ZERO,
            promote_target: self.promote_target,
            group: Some(&group),
            down_nodes: &BTreeSet::new(),
            contents: Some(&self.contents),
            has_started: self.has_started,
            pending_meta_leader: self.pending_meta_leader,
            failed_starts: self.failed_starts,
            awaits_leader_transfer: self.awaits_leader_transfer,
            awaits_scale_up: true,
            has_scale_up_failed: self.has_scale_up_failed,
            is_suspended: self.is_suspended,
            is_shutting_down: false,
        })
    }
}

fn move_of(streams: &[&str], goal: &ReplicaGoal) -> NimsforestFailoverAction {
    NimsforestFailoverAction::MoveReplicas(
        streams.iter().map(|name| ((*name).to_owned(), goal.clone())).collect(),
    )
}

fn exactly(count: usize) -> ReplicaGoal {
    ReplicaGoal::with_count(ReplicaCountGoal::Exactly(count))
}

#[test]
fn failover_starts_nimsforest_on_a_ready_leader_lease_holder_with_one_to_five_nodes() {
    for count in 1..=5 {
        assert_eq!(ready_scenario(count).next_action(), NimsforestFailoverAction::Start, "{count} nodes");
    }
}

#[test]
fn leftover_jetstream_consumers_are_deleted_before_nimsforest_starts() {
    let with_old_consumer =
        ready_scenario(3).with(|scenario| scenario.contents.observers = vec!["observer-1".to_owned()]);
    assert_eq!(with_old_consumer.next_action(), NimsforestFailoverAction::DeleteOldConsumers);
}

#[test]
fn nimsforest_neither_starts_nor_keeps_running_without_the_leader_lease() {
    let n2 = || "n2".to_owned();
    let others = [
        (LeaderLeaseState::Unknown, FailoverWaitReason::StateUnknown),
        (LeaderLeaseState::HeldByOther(n2()), FailoverWaitReason::ActiveElsewhere(n2())),
        (LeaderLeaseState::HolderUnresponsive(n2()), FailoverWaitReason::HolderUnresponsive(n2())),
    ];
    for (lease_state, wait) in others {
        let standby = ready_scenario(3).with(|scenario| scenario.lease_state = lease_state);
        assert_eq!(
            standby.with(|scenario| scenario.group.leader = "n3".to_owned()).next_action(),
            NimsforestFailoverAction::Wait(wait)
        );
    }
    for (lease_state, stop_reason) in [
        (LeaderLeaseState::Unknown, NimsforestStopReason::LeaseNotHeld),
        (LeaderLeaseState::Expired, NimsforestStopReason::LeaseExpired),
        (LeaderLeaseState::HeldByOther(n2()), NimsforestStopReason::LeaseHeldByOther(n2())),
    ] {
        let running = ready_scenario(3).with(|scenario| {
            (scenario.lease_state, scenario.process) = (lease_state, RunningEngineKind::Nimsforest);
        });
        assert_eq!(running.next_action(), NimsforestFailoverAction::Stop(stop_reason));
    }
}

#[test]
fn two_node_cluster_fails_over_only_after_the_unresponsive_active_node_is_removed() {
    let unresponsive = || {
        ready_scenario(2)
            .with(|scenario| scenario.lease_state = LeaderLeaseState::HolderUnresponsive("n2".to_owned()))
            .down("n2")
    };
    assert_eq!(
        unresponsive().next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::HolderUnresponsive("n2".to_owned()))
    );
    assert_eq!(
        unresponsive().with(|scenario| scenario.nodes.retain(|node| node == "n1")).next_action(),
        NimsforestFailoverAction::AcquireLease
    );
    // A single node keeps running NimsForest even if the lease cannot be read.
    let running_without_lease = |scenario: &mut FailoverDecisionTestInputs| {
        (scenario.lease_state, scenario.process) = (LeaderLeaseState::Unknown, RunningEngineKind::Nimsforest);
    };
    assert_eq!(
        ready_scenario(1).with(running_without_lease).next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::StateUnknown)
    );
}

#[test]
fn nimsforest_start_waits_until_this_node_and_another_are_current_in_the_meta_group() {
    let free = || ready_scenario(3).with(|scenario| scenario.lease_state = LeaderLeaseState::Available);
    assert_eq!(free().next_action(), NimsforestFailoverAction::AcquireLease);
    assert_eq!(
        free().down("n1").next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::MetaGroup)
    );
    assert_eq!(
        ready_scenario(3).down("n1").next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::MetaGroup)
    );
    assert_eq!(
        ready_scenario(3).down("n2").down("n3").next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::NoPeerAvailable)
    );
}

#[test]
fn meta_leadership_moves_off_the_active_node_before_a_planned_nimsforest_stop() {
    let led_by = |node: &str| {
        let leader = node.to_owned();
        ready_scenario(3).with_leaving_node("n3").with(|scenario| scenario.group.leader = leader)
    };
    assert_eq!(
        led_by("n1").with_nimsforest_running().next_action(),
        NimsforestFailoverAction::TransferMetaLeader("n2".to_owned())
    );
    assert_eq!(
        led_by("n2").with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
    );
    assert_eq!(
        led_by("n1")
            .with_nimsforest_running()
            .with(|scenario| scenario.awaits_leader_transfer = false)
            .next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
    );
    assert_eq!(
        led_by("n1").with_nimsforest_running().down("n2").next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange),
        "no other node can lead"
    );
}

#[test]
fn active_node_places_the_meta_leader_only_after_its_start() {
    let led_by =
        |node: &str| ready_scenario(3).with_nimsforest_running().with(|it| it.group.leader = node.to_owned());
    let transfer = |node: &str| NimsforestFailoverAction::TransferMetaLeader(node.to_owned());

    assert_eq!(led_by("n1").next_action(), transfer("n2"));
    assert_eq!(led_by("n2").with(|it| it.pending_meta_leader = Some("n1")).next_action(), transfer("n1"));
    assert_eq!(led_by("n2").next_action(), NimsforestFailoverAction::Idle);
    assert_eq!(led_by("n1").with(|it| it.has_started = false).next_action(), NimsforestFailoverAction::Idle);
}

#[test]
fn successor_of_a_dead_node_starts_without_moving_a_leader_or_a_replica() {
    let scenario = ready_scenario(3).down("n2").with(|scenario| {
        scenario.group.leader = "n1".to_owned();
        for status in &mut scenario.contents.streams {
            *status = stream(&status.name, "n1", &["n2", "n3"]);
        }
    });

    assert_eq!(scenario.next_action(), NimsforestFailoverAction::Start);
}

#[test]
fn active_node_of_four_or_five_fetches_the_replicas_of_its_output_while_nimsforest_is_stopped() {
    let without_humus =
        |count| ready_scenario(count).with(|it| it.contents.streams[2] = stream(HUMUS, "n2", &["n3", "n4"]));
    let fetch = move_of(&[HUMUS], &exactly(3).led_by("n1"));

    assert_eq!(without_humus(5).next_action(), fetch);
    let grown =
        ready_scenario(5).with(|it| it.contents.streams[2] = stream(HUMUS, "n2", &["n1", "n3", "n4"]));
    assert_eq!(grown.next_action(), fetch);
    assert_eq!(
        without_humus(4).with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
    );
    for impossible in [without_humus(5).down("n5"), without_humus(6)] {
        assert_eq!(impossible.next_action(), NimsforestFailoverAction::Start);
    }
}

#[test]
fn successor_is_a_node_with_the_replicas_of_the_output() {
    let action = ready_scenario(5).with_nimsforest_running().next_action_with(Duration::ZERO, &[], true);

    assert_eq!(action, NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover("n3".to_owned())));
}

#[test]
fn start_waits_while_the_durable_consumer_is_bound() {
    let scenario = ready_scenario(3).with(|scenario| {
        scenario.contents.decomposer =
            Some(NimsforestDecomposerConsumerState { leader: Some("n2".to_owned()), bound: true });
    });
    assert_eq!(scenario.next_action(), NimsforestFailoverAction::Wait(FailoverWaitReason::DecomposerBound));
}

#[test]
fn leader_lease_is_handed_over_on_promotion_node_departure_or_repeated_failure() {
    let n3 = || "n3".to_owned();
    for process in [RunningEngineKind::Nimsforest, RunningEngineKind::Standby] {
        let promoted = ready_scenario(3)
            .with(|scenario| (scenario.promote_target, scenario.process) = (Some("n3"), process));
        let expected = if process == RunningEngineKind::Standby {
            NimsforestFailoverAction::ReleaseLease(n3())
        } else {
            NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover(n3()))
        };
        assert_eq!(promoted.next_action(), expected);
        // There is no switchover to a node that is down.
        assert_ne!(promoted.down("n3").next_action(), expected);
    }
    let leaving = |count| ready_scenario(count).with_leaving_node("n1");
    assert_eq!(leaving(3).next_action(), NimsforestFailoverAction::ReleaseLease("n2".to_owned()));
    assert_eq!(
        leaving(2).with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover("n2".to_owned()))
    );
    assert_eq!(leaving(1).next_action(), NimsforestFailoverAction::Start);
    let free = || leaving(3).with(|scenario| scenario.lease_state = LeaderLeaseState::Available);
    assert_eq!(
        free().next_action(),
        NimsforestFailoverAction::AcquireLease,
        "the lease is reacquired in order to release it"
    );
    let released = free().with(|scenario| scenario.lease.holder = String::new());
    assert_eq!(
        released.next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::PreferredNode("n2".to_owned()))
    );
    let failed = ready_scenario(3).with(|scenario| scenario.failed_starts = MAX_FAILED_STARTS);
    assert_eq!(failed.next_action(), NimsforestFailoverAction::ReleaseLease("n2".to_owned()));
}

#[test]
fn streams_scale_up_before_nimsforest_starts_and_down_only_while_it_is_stopped() {
    let empty = |count| ready_scenario(count).with(|scenario| scenario.contents.streams.truncate(1));
    assert_eq!(empty(3).next_action(), NimsforestFailoverAction::CreateStreams(3));
    assert_eq!(empty(1).next_action(), NimsforestFailoverAction::CreateStreams(1));
    // A replica placed on the witness would be lost with it and not be replaced.
    let early = empty(3).with(|scenario| {
        scenario.group.members.push(MetaGroupMember { name: "w-n1-1".to_owned(), current: true });
    });
    assert_eq!(early.next_action(), NimsforestFailoverAction::Wait(FailoverWaitReason::WitnessRemoval));
    let single = |mut scenario: FailoverDecisionTestInputs| {
        scenario.contents.streams =
            [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD].map(|name| stream(name, "n1", &[])).to_vec();
        scenario
    };
    assert_eq!(single(ready_scenario(3)).next_action(), move_of(&[LEASE_STREAM], &exactly(3)));
    // One of three nodes leaves. All streams first move to this node, so that they depend on no other.
    let two = || ready_scenario(3).with_leaving_node("n3");
    assert_eq!(
        two().with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
    );
    assert_eq!(
        two().next_action(),
        move_of(&[LEASE_STREAM, RIVER, HUMUS, SOIL, HELD], &single_replica_on("n1"))
    );
    assert_eq!(single(two()).next_action(), NimsforestFailoverAction::Start);
    assert_eq!(single(two()).with_nimsforest_running().next_action(), NimsforestFailoverAction::Idle);
}

#[test]
fn replicas_move_off_a_leaving_fourth_node_only_while_nimsforest_is_stopped() {
    let river = |leader, others: &[&str]| {
        let river = stream(RIVER, leader, others);
        ready_scenario(4).with_leaving_node("n4").with(|scenario| scenario.contents.streams[1] = river)
    };
    assert_eq!(
        river("n2", &["n1", "n3"]).with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Idle,
        "n4 has no replica"
    );
    assert_eq!(
        river("n2", &["n1", "n4"]).with_nimsforest_running().next_action(),
        NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
    );
    assert_eq!(river("n2", &["n1", "n4"]).next_action(), move_of(&[RIVER], &exactly(3).avoiding(["n4"])));
    assert_eq!(river("n4", &[]).next_action(), move_of(&[RIVER], &exactly(1).avoiding(["n4"])));
    // There is no scale-up, because the new replica could be placed on the leaving node.
    assert_eq!(river("n2", &[]).with_nimsforest_running().next_action(), NimsforestFailoverAction::Idle);
    // The lease stream can move while NimsForest runs, because it has no reader that could miss a message.
    let lease_stream_case = ready_scenario(4).with_leaving_node("n4").with_nimsforest_running();
    let lease_stream_case = lease_stream_case
        .with(|scenario| scenario.contents.streams[0] = stream(LEASE_STREAM, "n2", &["n1", "n4"]));
    assert_eq!(lease_stream_case.next_action(), move_of(&[LEASE_STREAM], &exactly(3).avoiding(["n4"])));
}

#[test]
fn first_leader_lease_goes_to_the_founder_node_even_if_it_is_leaving_the_cluster() {
    let without_lease = |founder| {
        ready_scenario(2).with_leaving_node("n2").with(|scenario| {
            (scenario.lease_state, scenario.promote_target, scenario.lease_exists) =
                (LeaderLeaseState::Available, Some(founder), false);
        })
    };
    assert_eq!(
        without_lease("n2").next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::PreferredNode("n2".to_owned()))
    );
    assert_eq!(without_lease("n2").down("n2").next_action(), NimsforestFailoverAction::AcquireLease);
    assert_eq!(
        without_lease("n1").with_nimsforest_running().next_action(),
        NimsforestFailoverAction::AcquireLease
    );
    // The leaving holder is unresponsive and may only be partitioned. It has not released the lease yet.
    let unresponsive = ready_scenario(2)
        .with_leaving_node("n2")
        .with(|scenario| scenario.lease_state = LeaderLeaseState::HolderUnresponsive("n2".to_owned()));
    assert_eq!(
        unresponsive.next_action(),
        NimsforestFailoverAction::Wait(FailoverWaitReason::HolderUnresponsive("n2".to_owned()))
    );
    assert_eq!(
        unresponsive.with(|scenario| scenario.leaving_node = None).next_action(),
        NimsforestFailoverAction::AcquireLease
    );
}

/// Returns the inputs of n1 in a forest with n0 and n2, where n2 has the lease and n1 is its preferred successor.
fn successor_scenario() -> FailoverDecisionTestInputs {
    ready_scenario(2).with(|scenario| {
        scenario.nodes.insert("n0".to_owned());
        scenario.group.members.push(MetaGroupMember { name: "n0".to_owned(), current: true });
        scenario.group.leader = "n0".to_owned();
        for status in &mut scenario.contents.streams {
            *status = stream(&status.name, "n0", &["n1", "n2"]);
        }
        scenario.lease.holder = "n2".to_owned();
        scenario.lease_state = LeaderLeaseState::HeldByOther("n2".to_owned());
    })
}

#[test]
fn expired_lease_goes_to_the_preferred_successor_and_to_any_node_after_the_grace_period() {
    let successor = successor_scenario().with(|scenario| scenario.lease_state = LeaderLeaseState::Available);
    assert_eq!(successor.next_action_with(LEASE_TTL, &["n2"], false), NimsforestFailoverAction::AcquireLease);
    let other = ready_scenario(3).with(|scenario| {
        (scenario.lease_state, scenario.lease.holder) = (LeaderLeaseState::Available, "n2".to_owned());
    });
    assert_eq!(
        other.next_action_with(LEASE_TTL, &["n2"], false),
        NimsforestFailoverAction::Wait(FailoverWaitReason::PreferredNode("n3".to_owned()))
    );
    assert_eq!(
        other.next_action_with(LEASE_TTL + SUCCESSOR_GRACE_PERIOD, &["n2"], false),
        NimsforestFailoverAction::AcquireLease
    );
}

#[test]
fn shutdown_releases_the_lease_only_after_nimsforest_has_exited_and_only_to_a_quorum() {
    let at_shutdown = |scenario: FailoverDecisionTestInputs, down_nodes: &[&str]| {
        scenario.next_action_with(Duration::ZERO, down_nodes, true)
    };
    let running = |count| ready_scenario(count).with_nimsforest_running();
    assert_eq!(
        at_shutdown(running(3), &[]),
        NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover("n3".to_owned()))
    );
    assert_eq!(
        at_shutdown(ready_scenario(3).with(|scenario| scenario.process = RunningEngineKind::Nothing), &[]),
        NimsforestFailoverAction::Wait(FailoverWaitReason::StandbyStarting)
    );
    assert_eq!(at_shutdown(ready_scenario(3), &[]), NimsforestFailoverAction::ReleaseLease("n3".to_owned()));
    assert_eq!(
        at_shutdown(running(3).with(|scenario| scenario.lease_state = LeaderLeaseState::Expired), &[]),
        NimsforestFailoverAction::Stop(NimsforestStopReason::LeaseExpired)
    );
    let available = successor_scenario().with(|scenario| scenario.lease_state = LeaderLeaseState::Available);
    for action in [
        at_shutdown(running(2), &[]),
        at_shutdown(running(3), &["n2"]),
        at_shutdown(running(3).down("n2"), &[]),
        at_shutdown(ready_scenario(3), &["n2", "n3"]),
        at_shutdown(available, &[]),
    ] {
        assert_eq!(action, NimsforestFailoverAction::FinishShutdown);
    }
}

#[test]
fn nimsforest_stops_once_for_the_scale_up_of_a_stream_that_it_writes_to() {
    let grown = || ready_scenario(3).with(|scenario| scenario.contents.streams[2] = stream(HUMUS, "n1", &[]));
    let stop = NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange);
    assert_eq!(grown().with_nimsforest_running().next_action(), stop);
    assert_eq!(grown().next_action(), move_of(&[HUMUS], &exactly(3)));
    let failed = grown().with_nimsforest_running().with(|scenario| scenario.has_scale_up_failed = true);
    assert_eq!(failed.next_action(), move_of(&[HUMUS], &exactly(3)));
}

#[test]
fn scale_up_is_due_only_for_an_under_replicated_stream_and_three_available_nodes() {
    let grown = || ready_scenario(3).with(|scenario| scenario.contents.streams[2] = stream(HUMUS, "n1", &[]));
    assert_eq!(grown().decide(scale_up_before_start), Some(move_of(&[HUMUS], &exactly(3))));
    for scenario in
        [ready_scenario(1), ready_scenario(3), grown().with_leaving_node("n3"), grown().down("n3")]
    {
        assert_eq!(scenario.decide(scale_up_before_start), None);
    }
}

#[test]
fn suspended_holder_neither_starts_nimsforest_nor_creates_its_streams() {
    let suspended = || ready_scenario(3).with(|scenario| scenario.is_suspended = true);
    let wait = NimsforestFailoverAction::Wait(FailoverWaitReason::Suspended);
    assert_eq!(suspended().next_action(), wait);
    assert_eq!(suspended().with(|scenario| scenario.contents.streams.truncate(1)).next_action(), wait);
    let shrinking = suspended().with_leaving_node("n3");
    assert!(matches!(shrinking.next_action(), NimsforestFailoverAction::MoveReplicas(_)));
}
