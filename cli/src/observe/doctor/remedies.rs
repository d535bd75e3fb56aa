//! Fits the findings of `doctor` to the forest as a whole, so that the first suggestion makes progress, and
//! `node repair` is suggested only if it has work to do. This module does no I/O.

use forest_core::health::{HealthCheckName, HealthStatus};
use forest_core::reason::Reason;
use forest_core::signed_document::{Member, MemberState};

use crate::observe::doctor::DoctorFinding;
use crate::observe::liveness::NodeLiveness;
use crate::observe::operations::UnfinishedOperation;
use crate::observe::state::{ObservedForest, is_listed_by_peers, node_names, reports_meta_leader};
use crate::transport::probe::NodeProbeResult;

/// The text by which a remedy suggests a repair.
pub(super) const REPAIR_COMMAND: &str = "`morpheus node repair ";

/// Puts the interrupted `operations` ahead of their consequences, but after a failed gate, which would stop them again.
pub(crate) fn add_operations(findings: &mut Vec<DoctorFinding>, operations: &[UnfinishedOperation]) {
    let interrupted = operations.iter().filter(|operation| !operation.running);
    findings.extend(interrupted.map(|operation| DoctorFinding {
        status: HealthStatus::Warn,
        nodes: Vec::new(),
        reason: Some(Reason::OperationInterrupted.into()),
        message: operation.message.clone(),
        next: operation.next.clone(),
    }));
    if findings.iter().any(|finding| finding.has_reason(Reason::OperationInterrupted)) {
        findings.sort_by_key(|finding| {
            (!finding.has_reason(Reason::GateFailed), !finding.has_reason(Reason::OperationInterrupted))
        });
    }
}

/// Reports the members that are half added or half removed, unless an unfinished operation may account for them.
pub(crate) fn member_findings(observed: &ObservedForest) -> Vec<DoctorFinding> {
    let document = &observed.document;
    let forest = &document.forest;
    let finding = |Member { id, state, .. }: &Member| {
        let node = observed.node(id);
        let shrink = format!("run `morpheus shrink {forest} {id}`; add --force if its agent no longer runs");
        let (problem, next) = match state {
            _ if node.is_departing && !node.is_registered && !is_listed_by_peers(id, observed.reports()) => {
                ("has left the forest, but is still a signed member", shrink)
            }
            MemberState::Leaving => ("is to be removed, but no command is removing it", shrink),
            MemberState::Joining => {
                ("has not finished joining", format!("run `morpheus node repair {forest}`"))
            }
            MemberState::Active => return None,
        };
        Some(DoctorFinding {
            status: HealthStatus::Warn,
            nodes: Vec::new(),
            reason: None,
            message: format!("{id} {problem}"),
            next,
        })
    };
    if document.unfinished_operations().next().is_some() {
        return Vec::new();
    }
    document.membership.members.iter().filter_map(finding).collect()
}

/// Replaces the advice to repair what the provider cannot repair, and puts first what blocks everything else.
/// `is_blocked` is whether the repair has no plan, and `is_rescuing` whether its plan resumes a rescue.
pub(crate) fn fit_to_repair(
    findings: &mut Vec<DoctorFinding>,
    observed: &ObservedForest,
    probes: &[NodeProbeResult],
    is_blocked: bool,
    is_rescuing: bool,
) {
    let Some(drift) = &observed.drift else { return };
    let forest = observed.document.forest.as_str();
    // The count of votes depends on the cluster record, which may have been deleted or replayed.
    let lost_quorum = observed.lost_quorum().filter(|_| !observed.reports().any(reports_meta_leader));
    let emptied = drift.without_store.iter().filter(|_| lost_quorum.is_none());
    let started = node_names(drift.stopped.iter().chain(emptied));
    for finding in findings.iter_mut().filter(|finding| finding.suggests_repair()) {
        let moves_share = lost_quorum.is_none()
            && (finding.has_reason(Reason::ShareHostUnreachable) || finding.has_reason(Reason::ShareMoving));
        if moves_share
            || finding.has_reason(Reason::OperationInterrupted)
            || finding.has_reason(Reason::DocumentForked)
            || finding.has_reason(Reason::ConsumerAhead)
        {
            continue;
        }
        if started.is_empty() && lost_quorum.is_some() {
            "restore the quorum first".clone_into(&mut finding.next);
        } else if let Some(node) =
            finding.nodes.first().filter(|_| finding.has_reason(Reason::AgentUnreachable))
        {
            if is_rescuing {
                "keep the machine off, and finish the rescue".clone_into(&mut finding.next);
            } else if finding.nodes.iter().all(|node| !started.contains(node)) {
                finding.next = match lost_quorum {
                    Some(_) => "power the machine on; it cannot be replaced without a quorum".to_owned(),
                    None => silent_node_remedy(forest, node, probes),
                };
            }
        } else if finding.reason.is_none() {
            // Only orphans and joining members have no reason code.
            if drift.leftovers.is_empty()
                && observed.document.membership.in_state(MemberState::Joining).is_empty()
            {
                finding.next = format!(
                    "it may be in use, so it is not deleted automatically; if it is a node, run `morpheus shrink {forest} NODE`"
                );
            }
        } else if started.is_empty() {
            let others = finding.next.split("; ").filter(|clause| !clause.contains(REPAIR_COMMAND));
            finding.next =
                ["bring back any node that is down"].into_iter().chain(others).collect::<Vec<_>>().join("; ");
        }
    }
    // A restart of the last survivor can make a rescue impossible.
    for finding in findings.iter_mut().filter(|_| observed.lost_quorum().is_some()) {
        if ["morpheus node restart", "forest-agent restart"]
            .iter()
            .any(|command| finding.next.contains(command))
        {
            "restore the quorum first".clone_into(&mut finding.next);
        }
    }
    if is_blocked {
        findings.sort_by_key(|finding| {
            !finding.has_reason(Reason::AgentUnreachable) || finding.suggests_repair()
        });
    }
    // The prospects of a rescue are known only once the survivors have been started.
    if let Some(lost) = lost_quorum.filter(|_| started.is_empty() && !is_rescuing) {
        let finding = DoctorFinding {
            status: HealthStatus::Fail,
            nodes: Vec::new(),
            reason: Some(Reason::QuorumLost.into()),
            message: lost.describe(observed),
            next: lost.remedy(observed),
        };
        findings.insert(0, finding);
    }
    explain_lost_keys(findings, observed);
}

/// Replaces the findings about each machine that has lost its key, because they are all consequences of that.
fn explain_lost_keys(findings: &mut Vec<DoctorFinding>, observed: &ObservedForest) {
    let nodes = node_names(observed.unlisted_keys().map(|(node, _)| node));
    if nodes.is_empty() {
        return;
    }
    // Such a node gives no verified report, but it is not lost.
    findings.retain(|finding| !finding.has_reason(Reason::QuorumLost));
    findings
        .retain(|finding| finding.nodes.is_empty() || finding.nodes.iter().any(|node| !nodes.contains(node)));
    let finding = DoctorFinding {
        status: HealthStatus::Fail,
        nodes,
        reason: Some(Reason::NotAdmitted.into()),
        message: "the machine has lost the key that the signed document lists, so it cannot start a server or follow changes"
            .to_owned(),
        next: format!(
            "run `morpheus node repair {}`, which admits its new key and keeps its store",
            observed.document.forest
        ),
    };
    findings.insert(0, finding);
}

/// Returns the next step for a node that does not respond, and that the provider cannot start.
fn silent_node_remedy(forest: &str, node: &str, probes: &[NodeProbeResult]) -> String {
    // The kernel of a machine whose processes hang still accepts connections, so its peers count it as reachable.
    let mut reports =
        probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report);
    let is_behind = reports.any(|report| {
        report.checks[HealthCheckName::NatsJetstream].not_current.iter().any(|other| other == node)
    });
    match NodeLiveness::of(node, probes) {
        NodeLiveness::SeenByPeers if is_behind => format!(
            "{node} accepts connections but answers neither this machine nor its peers; restart its machine, or power it off and \
             run `morpheus node replace {forest} {node}`"
        ),
        NodeLiveness::Down => format!(
            "power the machine on; if it is permanently lost, check `morpheus stream list {forest}` first, because offline \
             streams and consumers are lost with it, and then run `morpheus node replace {forest} {node}`"
        ),
        NodeLiveness::Unconfirmed => {
            "power the machine on; if it is running, test this machine's network with `morpheus config check`"
                .to_owned()
        }
        NodeLiveness::SeenByPeers => {
            format!("its peers reached {node} at their last check, so check the network from this machine")
        }
        _ => format!("check `morpheus logs {forest} {node}`"),
    }
}
