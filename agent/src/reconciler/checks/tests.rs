//! Tests of the health check results for given step states and observations.

use std::path::Path;
use std::sync::Arc;

use forest_core::nats::monitor::MetaCluster;
use forest_jetstream::system::{MetaGroup, MetaGroupMember};

use super::*;
use crate::node::PeerReachabilityResult;
use crate::node::nats_checks::tests::healthy_probe;
use crate::reconciler::state_machine::{ReconcileAction, ReconcileEvent};
use crate::reconciler::steps::ReconcileStepSyncStatus;

struct HealthCheckFixture {
    settings: AgentSettings,
    machine: ReconcileStateMachine,
    observed: ObservedNodeState,
    engine: ChildProcessStatus,
    witness: ChildProcessStatus,
    diagnosis: Option<Fault>,
    probe: Option<NodeHealthProbeResult>,
    now: Instant,
}

impl HealthCheckFixture {
    /// Creates a test node on which no reconcile step has been checked.
    fn new() -> Self {
        let text = "{forest_id: grove, node_id: grove-node-1, share: {source: //h/s, username: u}}";
        let now = Instant::now();
        Self {
            settings: AgentSettings::parse(text, Path::new("agent.yaml")).unwrap(),
            machine: ReconcileStateMachine::new(ReconcileStepName::ALL, Duration::from_secs(5)),
            observed: ObservedNodeState::default(),
            engine: ChildProcessStatus::default(),
            witness: ChildProcessStatus::default(),
            diagnosis: None,
            probe: None,
            now,
        }
    }

    /// Creates a test node with a healthy engine, on which all reconcile steps except those in `failing` are in sync.
    fn healthy_except(failing: &[(ReconcileStepName, Reason)]) -> Self {
        let mut fixture = Self::new();
        fixture.engine.phase = ChildProcessPhase::Running { pid: 7 };
        fixture.probe = Some(NodeHealthProbeResult {
            pid: Some(7),
            engine: Some(healthy_probe()),
            witness: None,
            peers: Vec::new(),
            nimsforest_health: None,
            view: ProbedClusterState::default(),
            jetstream: None,
            clients: crate::node::ClientCounts::default(),
            users_with_denied_inbox: Vec::new(),
            proxy_error: None,
            is_server_slow: false,
            finished_at: fixture.now,
        });
        fixture.run_pass(failing);
        fixture
    }

    /// Runs a pass in which the reconcile steps in `failing` fail and all others are in sync.
    fn run_pass(&mut self, failing: &[(ReconcileStepName, Reason)]) {
        let mut actions = self.machine.handle_event(ReconcileEvent::PassRequested, self.now, 0.0);
        while let Some(ReconcileAction::Check(step)) = actions.pop() {
            let fault = failing
                .iter()
                .find(|(name, _)| *name == step)
                .map(|(_, reason)| Fault::new(*reason, "failed"));
            let outcome =
                fault.map_or_else(|| Ok(ReconcileStepSyncStatus::InSync("in sync".to_owned())), Err);
            actions = self.machine.handle_event(ReconcileEvent::Checked(step, outcome), self.now, 0.0);
        }
    }

    fn checks(&self) -> CheckResults {
        compute_checks(&HealthCheckInputs {
            settings: &self.settings,
            machine: &self.machine,
            observed: &self.observed,
            engine: &self.engine,
            witness: &self.witness,
            diagnosis: self.diagnosis.as_ref(),
            log_error: None,
            disk_warning: None,
            low_disk: None,
            largest_streams: &[],
            probe: self.probe.as_ref(),
            now: self.now,
        })
    }

    fn status_and_reason(&self, check: HealthCheckName) -> (HealthStatus, Option<Reason>) {
        let result = self.checks();
        (result[check].status, result[check].reason)
    }
}

fn peer(reachable: bool, has_route: bool, unlisted_source: Option<&str>) -> PeerReachabilityResult {
    let unlisted_source = unlisted_source.map(|address| address.parse().unwrap());
    PeerReachabilityResult {
        node: "grove-node-2".to_owned(),
        address: "fd00::3".to_owned(),
        reachable,
        has_route,
        rtt: None,
        error: None,
        unlisted_source,
        clock_skew: None,
        max_packet_bytes: None,
        outage: None,
    }
}

#[test]
fn health_checks_report_starting_before_the_first_reconcile_and_pass_on_a_healthy_node() {
    for (name, result) in HealthCheckFixture::new().checks().iter() {
        let needs_engine = name == HealthCheckName::NatsServer || name == HealthCheckName::NatsJetstream;
        assert!(needs_engine || result.reason == Some(Reason::Starting), "{name}: {result:?}");
    }
    for (name, result) in HealthCheckFixture::healthy_except(&[]).checks().iter() {
        assert_eq!(result.status, HealthStatus::Pass, "{name}: {result:?}");
    }
}

#[test]
fn server_process_health_check_reports_the_most_direct_cause_of_it_not_running() {
    let causes = [
        (ReconcileStepName::DataDir, Reason::DataDir),
        (ReconcileStepName::Binaries, Reason::EngineMissing),
        (ReconcileStepName::Address, Reason::AddressNone),
    ];
    for from in 0..causes.len() {
        let mut fixture = HealthCheckFixture::healthy_except(&causes[from..]);
        fixture.engine = ChildProcessStatus::default();
        assert_eq!(
            fixture.status_and_reason(HealthCheckName::EngineProcess),
            (HealthStatus::Fail, Some(causes[from].1))
        );
    }
    let mut fixture =
        HealthCheckFixture::healthy_except(&[(ReconcileStepName::Engine, Reason::WaitsForFounder)]);
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::EngineProcess),
        (HealthStatus::Warn, Some(Reason::WaitsForFounder)),
        "only a warning while the engine is running"
    );
    fixture.engine = ChildProcessStatus::default();
    fixture.diagnosis = Some(Fault::new(Reason::EnginePortTaken, "taken"));
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::EngineProcess),
        (HealthStatus::Fail, Some(Reason::EnginePortTaken))
    );
    fixture.observed.share.removed_at = Some("2026-11-22T20:16:55Z".into());
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::EngineProcess),
        (HealthStatus::Fail, Some(Reason::Removed))
    );
}

#[test]
fn leaderless_jetstream_reports_quorum_lost_after_the_startup_timeout() {
    let mut fixture = HealthCheckFixture::healthy_except(&[]);
    let probe = fixture.probe.as_mut().unwrap();
    let jsz = probe.engine.as_mut().unwrap().jsz.as_mut().unwrap();
    jsz.meta_cluster = Some(MetaCluster { cluster_size: 3, ..MetaCluster::default() });
    fixture.observed.cluster.view =
        Arc::new(ProbedClusterState { meta_group_size: 3, ..ProbedClusterState::default() });
    fixture.observed.cluster.leaderless_since = Some((7, fixture.now));
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::NatsJetstream),
        (HealthStatus::Warn, Some(Reason::JetstreamNoLeader))
    );
    fixture.now += STARTUP_ELECTION_TIMEOUT;
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::NatsJetstream),
        (HealthStatus::Warn, Some(Reason::QuorumLost))
    );
}

#[test]
fn jetstream_health_check_reports_missing_meta_group_membership_and_lagging_members() {
    let mut fixture = HealthCheckFixture::healthy_except(&[]);
    let mut group = |members: &[(&str, bool)]| {
        let member =
            |(name, current): &(&str, bool)| MetaGroupMember { name: (*name).to_owned(), current: *current };
        let group =
            MetaGroup { leader: "grove-node-2".to_owned(), members: members.iter().map(member).collect() };
        fixture.observed.cluster.view =
            Arc::new(ProbedClusterState { meta_group: Some(group), ..ProbedClusterState::default() });
        let result = fixture.checks();
        let jetstream = &result[HealthCheckName::NatsJetstream];
        (jetstream.reason, jetstream.not_current.clone(), jetstream.observed_value)
    };
    let own_id = "grove-node-1";
    let other = "grove-node-2";
    assert_eq!(group(&[(own_id, true), (other, true)]), (None, Vec::new(), HealthCheckMeasurement::Count(2)));
    assert_eq!(group(&[(other, true)]).0, Some(Reason::NotMember));
    let expected =
        (Some(Reason::MemberNotCurrent), vec!["grove-node-3".to_owned()], HealthCheckMeasurement::Count(3));
    assert_eq!(group(&[(own_id, true), (other, true), ("grove-node-3", false)]), expected);
}

#[test]
fn server_that_knows_a_meta_leader_has_not_joined_until_that_leader_responds() {
    let reasons = [true, false].map(|is_unannounced| {
        let mut fixture = HealthCheckFixture::healthy_except(&[]);
        fixture.observed.cluster.view = Arc::new(ProbedClusterState {
            reported_leader: Some("grove-node-2".to_owned()),
            meta_group: None,
            is_unannounced,
            ..ProbedClusterState::default()
        });
        fixture.status_and_reason(HealthCheckName::NatsJetstream).1
    });
    assert_eq!(reasons, [Some(Reason::NotMember), None]);
}

#[test]
fn peer_reachability_health_check_reports_the_most_severe_problem_among_peers() {
    let cases = [
        (vec![peer(true, true, None)], None),
        (vec![peer(true, true, None), peer(true, false, None)], Some(Reason::PeerNoRoute)),
        (
            vec![peer(true, false, None), peer(false, false, Some("fd00::9"))],
            Some(Reason::PeerSourceMismatch),
        ),
        (vec![peer(false, false, Some("fd00::9")), peer(false, false, None)], Some(Reason::PeerUnreachable)),
        (
            vec![PeerReachabilityResult { max_packet_bytes: Some(1450), ..peer(true, false, None) }],
            Some(Reason::PathMtu),
        ),
    ];
    for (peers, reason) in cases {
        let mut fixture = HealthCheckFixture::healthy_except(&[]);
        fixture.probe.as_mut().unwrap().peers.clone_from(&peers);
        let result = fixture.checks();
        assert_eq!(result[HealthCheckName::PeersReachable].reason, reason, "{peers:?}");
        assert_eq!(result[HealthCheckName::PeersReachable].peers, Some(peers));
    }
}

#[test]
fn health_checks_report_the_error_of_the_failed_setup_step_they_depend_on() {
    let mut fixture =
        HealthCheckFixture::healthy_except(&[(ReconcileStepName::Share, Reason::ShareUnreachable)]);
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::ShareMounted),
        (HealthStatus::Warn, Some(Reason::ShareUnreachable))
    );
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::RegistryEntry),
        (HealthStatus::Warn, Some(Reason::ShareUnreachable))
    );
    let entry = fixture.checks()[HealthCheckName::RegistryEntry].output.clone();
    assert!(entry.starts_with("blocked by step share: failed"), "{entry}");
    fixture = HealthCheckFixture::healthy_except(&[
        (ReconcileStepName::ClusterRecord, Reason::SecretsLost),
        (ReconcileStepName::Registry, Reason::SecretsMissing),
        (ReconcileStepName::Firewall, Reason::NftMissing),
    ]);
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::RegistryEntry),
        (HealthStatus::Warn, Some(Reason::SecretsLost))
    );
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::FirewallRules),
        (HealthStatus::Warn, Some(Reason::NftMissing))
    );
    fixture = HealthCheckFixture::healthy_except(&[]);
    fixture.observed.share.quarantined_files = vec!["registry.json.corrupt-1".to_owned()].into();
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::RegistryEntry),
        (HealthStatus::Warn, Some(Reason::RegistryQuarantined))
    );
}

#[test]
fn pending_change_of_the_ingress_server_is_a_warning_only_while_that_server_is_not_running() {
    let mut fixture = HealthCheckFixture::healthy_except(&[]);
    let mut actions = fixture.machine.handle_event(ReconcileEvent::PassRequested, fixture.now, 0.0);
    while let Some(ReconcileAction::Check(step)) = actions.pop() {
        let status = match step {
            ReconcileStepName::Ingress => {
                ReconcileStepSyncStatus::Drifted(Fault::new(Reason::IngressUnavailable, "not loaded yet"))
            }
            _ => ReconcileStepSyncStatus::InSync("in sync".to_owned()),
        };
        actions = fixture.machine.handle_event(ReconcileEvent::Checked(step, Ok(status)), fixture.now, 0.0);
    }
    assert_eq!(fixture.status_and_reason(HealthCheckName::NatsServer).1, Some(Reason::IngressUnavailable));

    fixture.observed.ingress.pid = Some(8);
    assert_eq!(fixture.status_and_reason(HealthCheckName::NatsServer), (HealthStatus::Pass, None));
}

#[test]
fn advisory_warning_hides_no_other_problem_of_its_check() {
    for (check, advisory, step, problem) in [
        (
            HealthCheckName::EngineProcess,
            Reason::EngineLogFlood,
            ReconcileStepName::Engine,
            Reason::EngineRestartNeeded,
        ),
        (
            HealthCheckName::NatsServer,
            Reason::ServerSlow,
            ReconcileStepName::Ingress,
            Reason::IngressUnavailable,
        ),
        (
            HealthCheckName::RegistryEntry,
            Reason::RegistryQuarantined,
            ReconcileStepName::ClusterRecord,
            Reason::SecretsLost,
        ),
    ] {
        let mut fixture = HealthCheckFixture::healthy_except(&[]);
        fixture.engine.log_flood = true;
        fixture.probe.as_mut().unwrap().is_server_slow = true;
        fixture.observed.share.quarantined_files = ["registry.json.corrupt".to_owned()].into();
        assert_eq!(fixture.status_and_reason(check), (HealthStatus::Warn, Some(advisory)));

        fixture.run_pass(&[(step, problem)]);
        assert_eq!(fixture.status_and_reason(check), (HealthStatus::Warn, Some(problem)));
    }
}

#[test]
fn slow_server_is_a_warning_that_does_not_hide_a_failure() {
    let mut fixture = HealthCheckFixture::healthy_except(&[]);
    fixture.probe.as_mut().unwrap().is_server_slow = true;
    assert_eq!(
        fixture.status_and_reason(HealthCheckName::NatsServer),
        (HealthStatus::Warn, Some(Reason::ServerSlow))
    );

    let engine = fixture.probe.as_mut().unwrap().engine.as_mut().unwrap();
    engine.healthz.as_mut().unwrap().status = "unavailable".to_owned();
    assert_eq!(fixture.status_and_reason(HealthCheckName::NatsServer).0, HealthStatus::Fail);
}
