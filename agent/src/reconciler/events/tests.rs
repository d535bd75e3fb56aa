//! Tests of the events that result from timelines of a node's state.

use std::time::Duration;

use HealthCheckName::{EngineProcess, NatsJetstream, NatsServer, PeersReachable, RegistryEntry};
use forest_basics::engine_exit::LastEngineExit;
use forest_basics::fault::Fault;
use forest_basics::reason::HealthStatus;
use forest_core::cluster_record::NodeLeaveStage;
use forest_host::supervisor::ChildProcessPhase;

use super::*;
use crate::node::{HealthCheckMeasurement, HealthCheckResult, PeerReachabilityResult};

struct EventTimeline<'a> {
    detector: NodeEventDetector,
    inputs: NodeEventInputs<'a>,
    unreachable: BTreeSet<&'a str>,
    /// Whether the agent is about to fix the problems.
    in_progress: bool,
    now: Instant,
}

impl EventTimeline<'_> {
    fn starting() -> Self {
        Self {
            detector: NodeEventDetector::default(),
            inputs: NodeEventInputs { node: "n1", engine_pid: Some(7), ..NodeEventInputs::default() },
            unreachable: BTreeSet::new(),
            in_progress: false,
            now: Instant::now(),
        }
    }

    /// Returns a node with two peers that has been healthy for a long time.
    fn steady() -> Self {
        let mut node = Self::starting();
        node.inputs.peers = ["n2", "n3"].into();
        node.inputs.is_ready = true;
        assert_eq!(node.run(100, &[]), ["0 ready pass"]);
        node
    }

    /// Observes `problems` once a second. Returns the second, the subject and the reason or status of each event.
    fn run(&mut self, seconds: u32, problems: &[(HealthCheckName, Reason)]) -> Vec<String> {
        let mut checks =
            CheckResults::new(|_| HealthCheckResult::pass(HealthCheckMeasurement::Absent, "ok", self.now));
        let peer_problem =
            (!self.unreachable.is_empty()).then_some((PeersReachable, Reason::PeerUnreachable));
        for (name, reason) in problems.iter().copied().chain(peer_problem) {
            let fault = Fault::new(reason, "problem");
            checks[name] = HealthCheckResult::from_fault(
                HealthStatus::Fail,
                &fault,
                HealthCheckMeasurement::Absent,
                self.now,
            );
            checks[name].in_progress = self.in_progress;
        }
        let peers = self.inputs.peers.iter().map(|node| PeerReachabilityResult {
            node: (*node).to_owned(),
            address: String::new(),
            reachable: !self.unreachable.contains(node),
            has_route: !self.unreachable.contains(node),
            rtt: None,
            error: None,
            unlisted_source: None,
            clock_skew: None,
            max_packet_bytes: None,
            outage: None,
        });
        checks[PeersReachable].peers = Some(peers.collect());
        let mut events = Vec::new();
        for second in 0..seconds {
            for event in self.detector.observe(&self.inputs, &checks, self.now) {
                let status = event.status.to_string();
                events.push(format!(
                    "{second} {} {}",
                    event.subject,
                    event.reason.map_or(status, |reason| reason.code().to_owned())
                ));
            }
            self.now += Duration::from_secs(1);
        }
        events
    }
}

fn leaving(node: &str, stage: NodeLeaveStage) -> LeavingNode {
    LeavingNode { node: node.to_owned(), since: String::new(), stage, witness: None }
}

#[test]
fn slow_plant_of_fifty_nodes_records_one_event_while_peers_keep_joining() {
    let names: Vec<String> = (2..=50).map(|number| format!("n{number}")).collect();
    let mut node = EventTimeline::starting();
    node.inputs.peers = names.iter().map(String::as_str).collect();
    node.unreachable = node.inputs.peers.clone();
    let mut events = node.run(40, &[(NatsJetstream, Reason::JetstreamNoLeader)]);
    node.inputs.is_ready = true;
    while node.unreachable.pop_first().is_some() {
        events.extend(node.run(40, &[(NatsJetstream, Reason::MemberNotCurrent)]));
    }
    events.extend(node.run(100, &[]));
    assert_eq!(events, ["0 ready pass"]);
}

#[test]
fn stalled_start_is_reported_once_although_its_reason_changes() {
    let mut node = EventTimeline::starting();
    assert!(node.run(50, &[(NatsServer, Reason::NatsUnreachable)]).is_empty());
    assert_eq!(node.run(500, &[(NatsServer, Reason::NatsUnhealthy)]), ["10 nats:server nats_unhealthy"]);
    assert_eq!(node.run(5, &[]), ["0 nats:server pass"]);
}

#[test]
fn election_in_a_steady_forest_is_reported_only_after_ten_seconds() {
    let mut node = EventTimeline::steady();
    let no_leader = [(NatsJetstream, Reason::JetstreamNoLeader)];
    assert!(node.run(9, &no_leader).is_empty() && node.run(1, &[]).is_empty());
    assert_eq!(node.run(30, &no_leader), ["10 nats:jetstream jetstream_no_leader"]);
}

#[test]
fn short_problem_is_reported_when_it_occurs_for_the_third_time_in_five_minutes() {
    for (pause, expected_counts) in [(7, [0, 0, 1]), (200, [0, 0, 0])] {
        let mut node = EventTimeline::steady();
        for expected in expected_counts {
            assert_eq!(node.run(8, &[(NatsServer, Reason::NatsNoRoundTrip)]).len(), expected);
            node.run(pause, &[]);
        }
    }
}

#[test]
fn firewall_drift_is_reported_at_once_unless_the_forest_is_changing() {
    let drift = [(HealthCheckName::FirewallRules, Reason::FirewallDrifted)];
    let mut node = EventTimeline::steady();
    node.inputs.peers.insert("n4");
    assert!(node.run(1, &drift).is_empty() && node.run(100, &[]).is_empty());
    assert_eq!(node.run(1, &drift), ["0 firewall:rules firewall_drifted"]);
}

#[test]
fn engine_exit_is_reported_at_once_and_without_its_consequences() {
    let mut node = EventTimeline::starting();
    node.inputs.engine_pid = None;
    let problems = [(EngineProcess, Reason::EngineExited), (NatsServer, Reason::NatsUnreachable)];
    assert_eq!(node.run(200, &problems), ["0 engine:process engine_exited"]);
    assert_eq!(node.detector.observe_server(ReconcileStepName::Engine, &restarted_after_crash()), None);
}

#[test]
fn damage_is_reported_at_once_although_the_agent_is_repairing_it() {
    for reason in [Reason::RegistryMissing, Reason::RegistryCorrupt, Reason::RegistryRolledBack] {
        let mut node = EventTimeline { in_progress: true, ..EventTimeline::steady() };
        assert_eq!(node.run(1, &[(RegistryEntry, reason)]), [format!("0 registry:entry {reason}")]);
    }
}

#[test]
fn setup_step_is_reported_only_when_it_fails() {
    let mut node = EventTimeline { in_progress: true, ..EventTimeline::starting() };
    assert!(node.run(5, &[(EngineProcess, Reason::DataDir)]).is_empty());
    node.in_progress = false;
    assert_eq!(node.run(5, &[(EngineProcess, Reason::DataDir)]), ["0 engine:process data_dir"]);
}

#[test]
fn each_lost_peer_is_reported_after_ten_seconds_even_while_the_forest_grows() {
    let mut node = EventTimeline::steady();
    node.inputs.peers.insert("n4");
    node.unreachable.insert("n4");
    assert!(node.run(15, &[]).is_empty());
    for peer in ["n2", "n3"] {
        node.unreachable.insert(peer);
        assert_eq!(node.run(15, &[]), ["10 peers:reachable peer_unreachable"]);
    }
}

#[test]
fn peer_that_leaves_is_recorded_without_a_warning() {
    let stopping = leaving("n3", NodeLeaveStage::Stopping);
    let mut node = EventTimeline::steady();
    node.inputs.leaving = Some(&stopping);
    node.unreachable.insert("n3");
    assert!(node.run(40, &[(NatsJetstream, Reason::MemberNotCurrent)]).is_empty());
    node.inputs.peers.remove("n3");
    node.unreachable.clear();
    assert_eq!(node.run(100, &[]), ["0 peer_removed info"]);
}

#[test]
fn long_evacuation_is_a_problem_only_if_it_is_blocked() {
    let moving = leaving("n1", NodeLeaveStage::Moving);
    let mut node = EventTimeline::steady();
    node.inputs.leaving = Some(&moving);
    node.inputs.is_leave_advancing = true;
    assert_eq!(node.run(1000, &[(NatsJetstream, Reason::Leaving)]), ["0 leaving info"]);
    node.inputs.is_leave_advancing = false;
    assert_eq!(node.run(100, &[(NatsJetstream, Reason::Leaving)]), ["60 nats:jetstream leaving"]);
}

#[test]
fn removal_is_a_problem_only_if_the_node_did_not_leave_by_itself() {
    let stopping = leaving("n1", NodeLeaveStage::Stopping);
    for leave in [Some(&stopping), None] {
        let mut node = EventTimeline::steady();
        node.inputs.leaving = leave;
        node.inputs.is_ready = false;
        node.run(1, &[]);
        node.inputs.leaving = None;
        node.inputs.is_removed = true;
        let events = node.run(100, &[(EngineProcess, Reason::Removed)]);
        assert_eq!(events.contains(&"0 engine:process removed".to_owned()), leave.is_none(), "{events:?}");
    }
}

fn restarted_after_crash() -> ChildProcessStatus {
    ChildProcessStatus {
        phase: ChildProcessPhase::Running { pid: 8 },
        last_crash: Some(LastEngineExit {
            code: None,
            signal: Some(9),
            time: "2026-11-22T20:16:55Z".to_owned(),
        }),
        ..ChildProcessStatus::default()
    }
}

#[test]
fn crash_that_no_health_check_reported_is_recorded_once() {
    let mut detector = NodeEventDetector::default();
    let mut observe = || detector.observe_server(ReconcileStepName::Witness, &restarted_after_crash());
    assert_eq!(observe().unwrap().reason, Some(Reason::WitnessDown));
    assert_eq!(observe(), None);
}

#[test]
fn slow_consumers_are_reported_at_once_and_then_at_most_every_five_minutes() {
    let mut node = EventTimeline::steady();
    node.inputs.slow_consumers = [Some(4), Some(0)];
    assert_eq!(node.run(1, &[]), [""; 0], "they precede the agent's start");

    node.inputs.slow_consumers = [Some(4), Some(1)];
    assert_eq!(node.run(10, &[]), ["0 slow_consumer warn"]);

    node.inputs.slow_consumers = [Some(1), None];
    assert_eq!(node.run(1000, &[]), ["290 slow_consumer warn"]);
}
