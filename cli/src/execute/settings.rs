//! Waits until the nodes and their ingress servers follow the signed users and settings.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::spec::server_config::{ServerConfigProgress, ServerConfigState};

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::delivery::offer_document;
use crate::observe::members::{Absence, MemberGap, MemberWait, describe_gaps, unapplied_gap};
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::state::node_names;
use crate::plan::SettingsChange;
use crate::plan::settings::{enforces_local_users, has_loaded_clients, serves_private_port};
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const USER_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Additional wait for each node, because ingress servers that must restart do so one at a time.
const RESTART_TIMEOUT_PER_NODE: Duration = Duration::from_secs(10);

/// Waits until every node has applied the signed users and settings.
///
/// An unreachable node applies them when it comes back. That is a failure only if no node responds, if a user
/// may have lost access or permissions, or if `clients.local_users` changes.
pub(super) async fn apply_settings(
    executor: &Executor<'_>,
    settings: &SettingsChange,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let Executor { forest, document, .. } = executor;
    let SettingsChange { changes_ports, changes_local_users, changes_accounts, .. } = *settings;
    let revoked = settings.revoked_user.as_deref();

    // A node that is cut off from a built-in share would keep granting access.
    if revoked.is_some() && document.share.is_some() {
        offer_document(executor, &forest.record.members).await;
    }

    let has_reloaded = |loaded: ServerConfigProgress| {
        loaded.counter >= document.counter && loaded.state == ServerConfigState::Applied
    };
    let watch = NodeProgressWatch::default();
    let check = async |node: &NodeId| {
        let report = forest.report_following(node, document).await?;
        let is_applied = has_loaded_clients(&report, document)
            && (!changes_ports || report.tls_ports_digest == document.tls_ports_digest())
            && (!changes_ports || serves_private_port(&report, document))
            && (!changes_local_users || enforces_local_users(&report, &document.spec))
            && (!changes_accounts || report.server_config.is_some_and(has_reloaded));
        if is_applied { Ok(()) } else { Err(unapplied_gap(&report).unless_slow(&watch, &report)) }
    };

    let members = &forest.probed_members();
    let restarts: Duration = members.iter().map(|_| RESTART_TIMEOUT_PER_NODE).sum();
    let needs_all_nodes =
        revoked.is_some() || (changes_local_users && document.spec.clients.local_user_limit().is_some());
    let absence = if needs_all_nodes || changes_accounts { Absence::Unexpected } else { Absence::Tolerated };
    let wait = MemberWait { members, timeout: USER_RELOAD_TIMEOUT + restarts };
    let gaps = wait.until_each(absence, "applying the change", progress, check).await;
    for node in members.iter().filter(|node| !gaps.contains_key(node)) {
        progress.finish_if_shown(node.as_str(), "change applied");
    }

    if changes_local_users {
        print_users_without_access(executor, progress).await;
    }
    // A node that does not confirm must not keep a network that was removed from being locked out.
    if changes_ports {
        forest.machines()?.reconcile(&forest.record, &[]).await?;
    }

    let causes = describe_gaps(&gaps);
    if gaps.values().any(MemberGap::is_pending) {
        let message = format!("timed out waiting for all nodes to apply the change: {causes}");
        return Err(CliError::new(Reason::NotHealthy, message));
    }
    if gaps.is_empty() || (!needs_all_nodes && gaps.len() < members.len()) {
        return Ok(());
    }

    let nodes = node_names(gaps.keys()).join(", ");
    let message = match revoked {
        Some(user) => format!(
            "the agent on {nodes} is unreachable, so user {user} may keep its previous access there ({causes})"
        ),
        None if needs_all_nodes => format!(
            "the agent on {nodes} is unreachable, so clients.local_users may not be enforced there ({causes})"
        ),
        None => format!(
            "all agents of forest {} are unreachable: {causes}; the change is saved and takes effect when they are back",
            document.forest
        ),
    };
    Err(CliError::new(Reason::AgentUnreachable, message))
}

/// Waits until every server has loaded the signed accounts.
pub(super) async fn await_accounts(executor: &Executor<'_>) -> Result<(), CliError> {
    let settings = SettingsChange { changes_accounts: true, ..SettingsChange::default() };
    apply_settings(executor, &settings, &mut executor.cx.ui.progress()).await
}

async fn print_users_without_access(executor: &Executor<'_>, progress: &ProgressReporter) {
    for report in executor.forest.health_reports().await.into_iter().flatten() {
        if let Some(users) = report.local_users.filter(|users| !users.without_access.is_empty()) {
            let note = format!(
                "local users without access, because they do not exist or run the external listener: {}",
                users.without_access.join(", ")
            );
            progress.print_line(report.node_id.as_str(), &note);
        }
    }
}
