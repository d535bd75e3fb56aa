//! Plans a change to the ingress servers, and waits until they follow the signed document.

use std::time::Duration;

use forest_core::health::HealthReport;
use forest_core::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ClientsSpec;
use forest_core::wait::Poller;

use super::edit::SpecEdit;
use super::report::{ChangeAction, PlanSummary, PlannedChange};
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::ForestAccess;
use crate::forest::readiness::describe_worst_check;
use crate::forest::startup_phase::classify_wait;
use crate::forest::supplied_certificate::has_local_files;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const USER_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Additional wait for each node, because ingress servers that must restart do so one at a time.
const RESTART_TIMEOUT_PER_NODE: Duration = Duration::from_secs(10);
/// Time after which an agent that does not respond is reported as unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between health probes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the ingress server of the node that sent `report` has the users of `document`.
pub(super) fn has_loaded_clients(report: &HealthReport, document: &ForestDocument) -> bool {
    let clients = document.clients();
    let expected_digest = (!clients.users.is_empty()).then(|| clients.digest());
    report.ingress.as_ref().map(|ingress| &ingress.users_digest) == expected_digest.as_ref()
}

/// Returns the effects of `edit` on the ingress servers and their clients. `desired` is the section as the operator
/// wrote it, and `reports` show whether an interrupted command has left a server behind.
pub(super) fn plan(
    document: &ForestDocument,
    edit: &SpecEdit,
    desired: &ClientsSpec,
    reports: &[HealthReport],
) -> Result<PlanSummary, CliError> {
    let mut edited = document.clone();
    edit.write(&mut edited)?;
    let before = document.clients();
    let after = edited.clients();
    let has_users = !edit.after.users.is_empty();
    let mut plan = PlanSummary::default();
    if let Some(certificate) = after.certificate.as_ref().filter(|_| before.certificate != after.certificate)
    {
        let detail = format!("a new certificate, valid until {}", certificate.not_after);
        plan.changes.push(PlannedChange::new(ChangeAction::Change, "clients.certificate", detail));
    }
    // Either change is what an outdated checkout would cause, and the stored key cannot be recovered afterwards.
    if let Some(current) = &before.certificate
        && after.certificate.as_ref().is_none_or(|new| new.not_after < current.not_after)
    {
        let detail = format!("it is valid until {}, and the spec names no newer one", current.not_after);
        plan.changes.push(PlannedChange::new(ChangeAction::Remove, "the current certificate", detail));
    }
    if has_users && !before.users.is_empty() && before.requires_restart_for(&after) {
        plan.changes.push(PlannedChange::new(
            ChangeAction::Restart,
            "ingress servers",
            "external clients reconnect",
        ));
    } else if edit.before.users != edit.after.users
        || has_users && before.digest() != after.digest()
        || reports.iter().any(|report| !has_loaded_clients(report, document))
    {
        plan.changes.push(PlannedChange::new(
            ChangeAction::Reload,
            "ingress servers",
            "to load the users and certificates",
        ));
    }
    let changes_ca =
        before.certificate.map(|supplied| supplied.ca) != after.certificate.map(|supplied| supplied.ca);
    if changes_ca && !before.users.is_empty() {
        plan.notes.push(
            "external clients can reconnect only if they trust the CA of the new certificate".to_owned(),
        );
    }
    if let Some(files) = desired.certificate.as_ref().filter(|files| !has_local_files(files)) {
        plan.notes.push(format!(
            "{} does not exist, so the forest keeps its certificate",
            files.cert_file.display()
        ));
    }
    if let Some(key) = desired.key_that_needs_ingress().filter(|_| !has_users) {
        plan.notes.push(format!("clients.{key} has no effect until the forest has a user"));
    }
    Ok(plan)
}

/// Waits until every node has read `document` and applied its list of users, and returns the failure if one has not.
///
/// An unreachable node applies the list when it comes back. That is reported as a failure only if no node responds, or
/// if the user `revoked` may have lost access or permissions.
pub(super) async fn wait_for_nodes<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    document: &ForestDocument,
    revoked: Option<&str>,
    progress: &mut ProgressReporter,
) -> Option<CliError> {
    let restarts: Duration = forest.nodes.targets.iter().map(|_| RESTART_TIMEOUT_PER_NODE).sum();
    let poller = Poller::new(USER_RELOAD_TIMEOUT + restarts, POLL_INTERVAL);
    loop {
        let mut pending = Vec::new();
        let mut unreachable = Vec::new();
        let mut last_error = String::new();
        for (target, report) in forest.nodes.targets.iter().zip(forest.health_reports().await) {
            let report = match report {
                Ok(report) => report,
                Err(err) => {
                    unreachable.push(target.node.to_string());
                    last_error = err.to_string();
                    continue;
                }
            };
            let is_behind =
                report.signed_document.as_ref().is_some_and(|read| read.counter < document.counter);
            if is_behind || !has_loaded_clients(&report, document) {
                pending.push(format!("{}: {}", target.node, describe_worst_check(&report)));
                progress.set_status(target.node.as_str(), "applying the change");
                let (kind, cause) = classify_wait(Ok(&report), &describe_worst_check(&report));
                progress.set_wait(target.node.as_str(), kind, &cause);
            } else {
                progress.end_wait(target.node.as_str());
            }
        }
        let any_reachable = unreachable.len() < forest.nodes.targets.len();
        if pending.is_empty() && (unreachable.is_empty() || revoked.is_none() && any_reachable) {
            let nodes = forest.nodes.targets.iter().map(|target| target.node.to_string());
            for node in nodes.filter(|node| !unreachable.contains(node)) {
                progress.finish_if_shown(&node, "change applied");
            }
            return None;
        }
        if pending.is_empty() && poller.elapsed() > UNREACHABLE_TIMEOUT {
            let id = &forest.record.id;
            let nodes = unreachable.join(", ");
            let message = match revoked {
                Some(user) => format!(
                    "the agent on {nodes} is unreachable, so user {user} may keep its previous access \
                     there; run `morpheus repair {id}`"
                ),
                None => format!(
                    "all agents of forest {id} are unreachable: {last_error}; the change is saved and takes \
                     effect when they are back; run `morpheus repair {id}`, then this command again"
                ),
            };
            return Some(CliError::new(Reason::AgentUnreachable, message));
        }
        if !poller.pause().await {
            let message =
                format!("timed out waiting for all nodes to apply the change: {}", pending.join("; "));
            return Some(CliError::new(Reason::NotHealthy, message));
        }
    }
}
