//! Waits until the nodes have read a signed document, and their ingress servers have its users.

use std::time::Duration;

use forest_core::health::HealthReport;
use forest_core::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::wait::Poller;

use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::ForestAccess;
use crate::forest::readiness::describe_worst_check;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const USER_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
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
    let poller = Poller::new(USER_RELOAD_TIMEOUT, POLL_INTERVAL);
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
            }
        }
        let any_reachable = unreachable.len() < forest.nodes.targets.len();
        if pending.is_empty() && (unreachable.is_empty() || revoked.is_none() && any_reachable) {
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
