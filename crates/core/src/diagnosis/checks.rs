//! Finds the causes among the health checks of each node. A check that depends on a failed one is only its symptom.

use std::cmp::Reverse;

use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;

use super::certificates::{self, ACME_REASONS, EXPIRY_EFFECT};
use super::outage::describe_outage;
use super::{ForestState, Problem, ProblemSubject, Remedy, Symptom};
use crate::diagnosis::suggested_command::for_node;
use crate::health::HealthCheckName::{
    self, EngineProcess, FirewallRules, NatsJetstream, NatsServer, PeersReachable, RegistryEntry,
    ShareMounted,
};
use crate::health::{
    AgentStep, GateState, HealthReport, NimsforestExitReport, OtherWarning, ReconcileStepName,
};

const EXIT_EFFECT: &str = "a repeated event can cause a second task or reply";

/// A check that does not pass, and that no other check of its node explains.
struct RootCheck {
    name: HealthCheckName,
    consequences: Vec<HealthCheckName>,
    /// Whether the check or a consequence means that the server is down.
    is_fatal: bool,
}

/// Returns the check that is the ultimate cause of the result of the check `name`.
fn root_of(report: &HealthReport, name: HealthCheckName) -> HealthCheckName {
    let checks = &report.checks;
    let fails = |name| checks[name].status == HealthStatus::Fail;
    let has_fault =
        |name| checks[name].status != HealthStatus::Pass && !checks[name].has_reason(Reason::Starting);

    let cause = match name {
        EngineProcess if fails(name) && is_normal_at_startup(checks[name].known_reason()) => {
            let awaited = match report.step {
                AgentStep::Reconciling(ReconcileStepName::Share) => Some(ShareMounted),
                AgentStep::Reconciling(ReconcileStepName::Registry | ReconcileStepName::ClusterRecord) => {
                    Some(RegistryEntry)
                }
                AgentStep::Reconciling(ReconcileStepName::Firewall) => Some(FirewallRules),
                _ if checks[name].has_reason(Reason::EngineWaitsForRegistry) => Some(RegistryEntry),
                _ => None,
            };
            awaited.filter(|cause| has_fault(*cause))
        }
        EngineProcess => None,
        _ if checks[name].has_reason(Reason::Starting) && fails(EngineProcess) => Some(EngineProcess),
        RegistryEntry if has_fault(ShareMounted) => Some(ShareMounted),
        NatsServer | NatsJetstream | PeersReachable if fails(EngineProcess) => Some(EngineProcess),
        // An engine that needs a restart may still listen at its old address, which is no longer probed.
        NatsServer if checks[EngineProcess].has_reason(Reason::EngineRestartNeeded) => Some(EngineProcess),
        NatsServer if checks[EngineProcess].has_reason(Reason::EngineHung) => Some(EngineProcess),
        NatsJetstream | PeersReachable if fails(NatsServer) => Some(NatsServer),
        NatsJetstream if checks[PeersReachable].has_reason(Reason::ClockSkew) => Some(PeersReachable),
        _ => None,
    };
    cause.map_or(name, |cause| root_of(report, cause))
}

/// A report does not say whether a setup step is pending or has failed, so those count as normal until they last.
fn is_normal_at_startup(reason: Option<Reason>) -> bool {
    reason.is_some_and(|reason| reason.is_transient() || reason.may_await_setup())
}

/// Returns the causes of a node's trouble, the worst first.
fn root_checks(report: &HealthReport) -> Vec<RootCheck> {
    let failing =
        || HealthCheckName::ALL.into_iter().filter(|name| report.checks[*name].status != HealthStatus::Pass);
    let roots = failing().filter(|name| root_of(report, *name) == *name).map(|root| {
        let group = || failing().filter(|name| root_of(report, *name) == root);
        RootCheck {
            name: root,
            consequences: group().filter(|name| *name != root).collect(),
            is_fatal: group().any(|name| name.is_fatal() && report.checks[name].status == HealthStatus::Fail),
        }
    });
    let mut roots: Vec<_> = roots.collect();
    roots.sort_by_key(|root| (Reverse(root.is_fatal), report.checks[root.name].is_settled()));
    roots
}

/// Says in one line why the node of `report` is unhealthy, for a command that waits for that node.
#[must_use]
pub fn describe_cause(report: &HealthReport) -> String {
    root_checks(report)
        .first()
        .map_or_else(|| "all checks pass".to_owned(), |root| describe_check(report, root.name))
}

/// Describes the first check whose problem is no normal part of a start or of a change to the forest.
#[must_use]
pub fn describe_fault(report: &HealthReport) -> Option<String> {
    let mut checks = report.checks.iter().into_iter().filter(|(_, check)| check.reason.is_some());
    let (name, _) =
        checks.find(|(_, check)| !check.is_settled() && !is_normal_at_startup(check.known_reason()))?;
    Some(describe_check(report, name))
}

fn describe_check(report: &HealthReport, name: HealthCheckName) -> String {
    let check = &report.checks[name];
    let reason = check.reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
    let output = if check.output.is_empty() { "unhealthy" } else { &check.output };
    sanitize::line(&format!("{name}: {output}{reason}"))
}

pub(super) fn find(state: &ForestState<'_>) -> Vec<Problem> {
    let of_node =
        |report| root_checks(report).into_iter().map(move |root| check_problem(state, report, &root));
    let gates = state.reports().filter_map(|report| hidden_gate_problem(state, report));
    let expiries = state.reports().flat_map(|report| certificates::find_hidden_expiries(state, report));
    let others = state.reports().flat_map(|report| other_warnings(state, report));
    state.reports().flat_map(of_node).chain(gates).chain(expiries).chain(others).collect()
}

/// Returns the warnings that the checks of a node have besides their main problems.
fn other_warnings(state: &ForestState<'_>, report: &HealthReport) -> Vec<Problem> {
    let node = report.node_id.as_str();
    let mut problems = Vec::new();
    for (name, check) in report.checks.iter() {
        for OtherWarning { reason, cause, remedy } in &check.other_warnings {
            let remedy = match reason.known() {
                Some(known) => {
                    let text = for_node(remedy.as_deref().unwrap_or(known.remedy()), node);
                    Remedy::for_reason(state.forest, known, &sanitize::line(&text))
                }
                None => state.read_logs(node),
            };
            let effect = effect_of(name, reason.known());
            let problem = Problem::new(ProblemSubject::NodeCheck, reason.clone(), cause, effect, remedy);
            problems.push(Problem { nodes: vec![node.to_owned()], ..problem });
        }
    }
    problems
}

/// Returns a notice for each recent unplanned exit of NimsForest.
pub(super) fn find_exits(state: &ForestState<'_>) -> Vec<Problem> {
    let exits = state.reports().flat_map(|report| &report.nimsforest_events).flat_map(|events| &events.exits);
    let to_notice = |exit: &NimsforestExitReport| Problem {
        status: HealthStatus::Pass,
        since: Some(exit.time),
        ..state.problem(ProblemSubject::Forest, Reason::NimsforestExited, &exit.describe(), EXIT_EFFECT)
    };
    exits.map(to_notice).collect()
}

/// Returns the problem of a failed gate whose check has another reason to report, such as a peer that is down.
fn hidden_gate_problem(state: &ForestState<'_>, report: &HealthReport) -> Option<Problem> {
    let reason = Reason::GateFailed;
    let effect = effect_of(NatsJetstream, Some(reason));
    let is_hidden = !report.checks[NatsJetstream].has_reason(reason);
    if report.gate != Some(GateState::Failed) || !is_hidden {
        return None;
    }

    Some(Problem {
        nodes: vec![report.node_id.to_string()],
        ..state.problem(ProblemSubject::NodeCheck, reason, "a change has damaged replicas", effect)
    })
}

fn check_problem(state: &ForestState<'_>, report: &HealthReport, root: &RootCheck) -> Problem {
    let node = report.node_id.as_str();
    let observe = |name: HealthCheckName| {
        let check = &report.checks[name];
        let cause = check.cause();
        Symptom {
            reason: check.reason.clone().unwrap_or(Reason::NotHealthy.into()),
            nodes: vec![node.to_owned()],
            message: sanitize::line(if cause.is_empty() { name.as_str() } else { cause }),
        }
    };

    let check = &report.checks[root.name];
    let subject = match root.name {
        ShareMounted => ProblemSubject::Share,
        _ if root.is_fatal => ProblemSubject::Node,
        _ => ProblemSubject::NodeCheck,
    };
    let remedy = match check.known_reason() {
        Some(reason) if check.remedy.is_some() || !is_explained_by_log(reason) => {
            let text = for_node(check.remedy.as_deref().unwrap_or(reason.remedy()), node);
            Remedy::for_reason(state.forest, reason, &sanitize::line(&text))
        }
        _ => state.read_logs(
            check.not_current.iter().find(|name| is_node(state, name)).map_or(node, String::as_str),
        ),
    };
    let effect =
        if root.is_fatal { &describe_outage(state) } else { effect_of(root.name, check.known_reason()) };

    let Symptom { reason, nodes, message } = observe(root.name);
    let mut problem = Problem {
        nodes,
        since: check.since,
        suspects: suspects(state, report, root.name),
        ..Problem::new(subject, reason, &message, effect, remedy)
    };
    for name in &root.consequences {
        problem.add_symptom(observe(*name));
    }
    if root.is_fatal { problem.failing() } else { certificates::refine(report, problem) }
}

fn is_explained_by_log(reason: Reason) -> bool {
    ACME_REASONS.contains(&reason)
        || matches!(
            reason,
            Reason::Stale
                | Reason::EngineExited
                | Reason::EngineCrashLoop
                | Reason::NatsUnreachable
                | Reason::NatsNoRoundTrip
                | Reason::MemberNotCurrent
        )
}

/// Tells the name of a node from that of the witness.
fn is_node(state: &ForestState<'_>, name: &str) -> bool {
    state.nodes.iter().any(|node| node.name == name)
}

/// Returns the other nodes that the check `name` complains about.
fn suspects(state: &ForestState<'_>, report: &HealthReport, name: HealthCheckName) -> Vec<String> {
    let check = &report.checks[name];
    if check.has_reason(Reason::ShareHostUnreachable) {
        return state
            .document
            .iter()
            .flat_map(|document| document.share_host())
            .map(ToString::to_string)
            .collect();
    }
    let peers =
        check.peers.iter().flatten().filter(|peer| !peer.tcp || !peer.route).map(|peer| &peer.node_id);
    peers.chain(check.not_current.iter().filter(|name| is_node(state, name))).cloned().collect()
}

/// Returns the effect of a check that warns while the server works.
fn effect_of(name: HealthCheckName, reason: Option<Reason>) -> &'static str {
    match (name, reason) {
        (
            _,
            Some(
                Reason::CertificateExpiring
                | Reason::SuppliedCertificateExpiring
                | Reason::AcmeRenewalFailing,
            ),
        ) => "new connections fail once the certificate has expired",
        (_, Some(Reason::SuppliedCertificateExpired | Reason::AcmeCertificateExpired)) => EXPIRY_EFFECT,
        (_, Some(Reason::AcmeCertificateMissing)) => "public clients may reject the node's TLS ports",
        (_, Some(Reason::IngressUnavailable)) => "external clients cannot connect to the node",
        (_, Some(Reason::TlsPortUnavailable | Reason::PrivatePortUnavailable)) => {
            "connections to that port of the node fail"
        }
        (_, Some(Reason::RouteToNonMember)) => "another server can read all messages",
        (_, Some(Reason::DiskFullRepeatedly)) => {
            "the server is likely to stop again, which disconnects its clients"
        }
        (_, Some(Reason::StoreMissing | Reason::StoreMismatch)) => {
            "the server loses its copy of all messages when it stops"
        }
        (_, Some(Reason::GateFailed)) => "messages may be missing, and no other node may restart",
        (_, Some(reason)) if reason.holds_events_back() => {
            "these events are kept, but their work is not done"
        }
        (_, Some(reason)) if reason.code().starts_with("nimsforest_") => {
            "NimsForest may not do all of its work"
        }
        (ShareMounted | RegistryEntry, _) => Problem::SHARE_EFFECT,
        (FirewallRules, _) => "the node's ports may be exposed, or closed to its peers",
        (EngineProcess, _) => "the server keeps running for now",
        (NatsServer, _) => "the node's clients may be refused or delayed",
        (NatsJetstream, _) => "JetStream requests may fail, now or after another failure",
        (PeersReachable, _) => "messages may not reach the clients and replicas on other nodes",
    }
}
