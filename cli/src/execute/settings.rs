//! Waits until the nodes and their ingress servers follow the signed users and settings.

use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::server_config::{ServerConfigProgress, ServerConfigState};
use forest_core::signed_document::ForestDocument;
use forest_core::wait::Poller;

use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::discovery::LocatedForest;
use crate::observe::startup_phase::classify_wait;
use crate::plan::settings::{enforces_local_users, has_loaded_clients};
use crate::transport::health_text::describe_worst_check;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const USER_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Additional wait for each node, because ingress servers that must restart do so one at a time.
const RESTART_TIMEOUT_PER_NODE: Duration = Duration::from_secs(10);
/// Time after which an agent that does not respond is reported as unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between health probes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Executor<'_> {
    pub(super) async fn apply_settings(
        &self,
        revoked: Option<&str>,
        changes_ports: bool,
        changes_local_users: bool,
        changes_accounts: bool,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        // If only a host that is cut off had the revocation, the next move of the built-in share would undo it.
        if revoked.is_some() && self.document.share.is_some() {
            self.offer_document(&self.forest.record.members).await;
        }
        let problem = wait_for_nodes(
            &self.forest,
            &self.document,
            revoked,
            changes_local_users,
            changes_accounts,
            progress,
        )
        .await;
        // A node that does not confirm must not keep a network that was removed from being locked out.
        if changes_ports {
            self.forest.provider.machines.reconcile(&self.forest.record, &[]).await?;
        }
        problem.map_or(Ok(()), Err)
    }
}

/// Waits until every node has read `document` and applied its list of users, and returns the failure if one has not.
///
/// An unreachable node applies the list when it comes back. That is reported as a failure only if no node responds, if
/// the user `revoked` may have lost access or permissions, or if the document `changes_local_users`.
async fn wait_for_nodes(
    forest: &LocatedForest<'_>,
    document: &ForestDocument,
    revoked: Option<&str>,
    changes_local_users: bool,
    changes_accounts: bool,
    progress: &mut ProgressReporter,
) -> Option<CliError> {
    let restarts: Duration = forest.nodes.targets.iter().map(|_| RESTART_TIMEOUT_PER_NODE).sum();
    let poller = Poller::new(USER_RELOAD_TIMEOUT + restarts, POLL_INTERVAL);
    let needs_all_nodes =
        revoked.is_some() || changes_local_users && document.spec.clients.local_users.is_some();
    loop {
        let mut without_access = Vec::new();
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
            let awaits_firewall = changes_local_users && !enforces_local_users(&report, &document.spec);
            let has_reloaded = |loaded: ServerConfigProgress| {
                loaded.counter >= document.counter && loaded.state == ServerConfigState::Applied
            };
            let awaits_engine = changes_accounts && !report.server_config.is_some_and(has_reloaded);
            if is_behind || awaits_firewall || awaits_engine || !has_loaded_clients(&report, document) {
                pending.push(format!("{}: {}", target.node, describe_worst_check(&report)));
                progress.set_status(target.node.as_str(), "applying the change");
                let (kind, cause) = classify_wait(Ok(&report), &describe_worst_check(&report));
                progress.set_wait(target.node.as_str(), kind, &cause);
            } else {
                progress.end_wait(target.node.as_str());
                let users = report
                    .local_users
                    .filter(|users| changes_local_users && !users.without_access.is_empty());
                without_access.extend(users.map(|users| (&target.node, users.without_access.join(", "))));
            }
        }
        let any_reachable = unreachable.len() < forest.nodes.targets.len();
        if pending.is_empty() && (unreachable.is_empty() || !needs_all_nodes && any_reachable) {
            let nodes = forest.nodes.targets.iter().map(|target| target.node.to_string());
            for node in nodes.filter(|node| !unreachable.contains(node)) {
                progress.finish_if_shown(&node, "change applied");
            }
            for (node, users) in without_access {
                let note = format!(
                    "local users without access, because they do not exist or run the ingress server: {users}"
                );
                progress.print_line(node.as_str(), &note);
            }
            return None;
        }
        if pending.is_empty() && poller.elapsed() > UNREACHABLE_TIMEOUT {
            let id = &forest.record.id;
            let nodes = unreachable.join(", ");
            let message = match revoked {
                Some(user) => format!(
                    "the agent on {nodes} is unreachable, so user {user} may keep its previous access \
                     there"
                ),
                None if needs_all_nodes => format!(
                    "the agent on {nodes} is unreachable, so clients.local_users may not be enforced there"
                ),
                None => format!(
                    "all agents of forest {id} are unreachable: {last_error}; the change is saved and takes \
                     effect when they are back"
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
