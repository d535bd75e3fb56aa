//! Observes the switch to a new root CA. Routes do not depend on the root, so the nodes may switch in any order, and one
//! that is off does so when it returns.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use crate::clients::keyring::ClientCredentialStore;
use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::members::{APPLY_TIMEOUT, Absence, MemberWait, require_applied};
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::node_result::NodeResultStatus;
use crate::ui::progress::ProgressReporter;

/// The CA certificates that external clients need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ClientCaBundleReport {
    /// Path of the PEM file on this machine.
    pub ca_file: String,
    /// Whether the servers keep their current CA until `auth rotate --switch-ca` is run.
    pub switch_pending: bool,
}

/// Waits until the servers of every member that responds have loaded the signed root, and names the other members.
pub(super) async fn await_new_root(
    executor: &mut Executor<'_>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let id = executor.document.forest.clone();
    let version = executor.document.version();
    let members = executor.forest.present_members(&executor.document)?;
    let timeout = executor.options.timeout.unwrap_or(APPLY_TIMEOUT);

    let watch = NodeProgressWatch::default();
    let check = async |node: &NodeId| {
        let report = executor.forest.report_following(node, &executor.document).await?;
        require_applied(report.applied_document.as_ref(), &version)
            .map_err(|gap| gap.unless_slow(&watch, &report))
    };
    let wait = MemberWait { members: &members, timeout };
    let gaps = wait.until_each(Absence::Unexpected, "switching to the new CA", progress, check).await;

    for node in members.iter().filter(|node| !gaps.contains_key(*node)) {
        progress.finish(node.as_str(), "rotated");
        executor.report_node(node, NodeResultStatus::Pass);
    }
    for (node, gap) in &gaps {
        if gap.is_pending() || gaps.len() == members.len() {
            let message = format!("{node} has not switched to the new CA: {gap}");
            let next = format!("run `morpheus doctor {id}`");
            return Err(CliError::new(Reason::NotHealthy, message).or_next(next));
        }
        progress.finish(node.as_str(), "not reached");
        executor.report_node(node, NodeResultStatus::Unreachable);
        executor.results.tasks.lines.push(format!("{node} does not respond, and switches when it is back"));
    }

    if executor.document.is_ca_used_by_clients() {
        let bundle = write_ca_bundle(executor)?;
        executor.results.tasks.lines.push(format!(
            "{} now has only the new CA; give it to the external clients, so that they stop trusting the old one",
            bundle.ca_file
        ));
        executor.results.tasks.ca_bundle = Some(bundle);
    }
    Ok(())
}

/// Writes the CAs that clients should trust. It does so even on a machine that has no user's key.
pub(crate) fn write_ca_bundle(executor: &Executor<'_>) -> Result<ClientCaBundleReport, CliError> {
    let keyring = ClientCredentialStore::for_forest(&executor.document.forest, executor.cx.env)?;
    keyring.write_ca(&executor.document.client_ca_bundle())?;
    Ok(ClientCaBundleReport {
        ca_file: keyring.ca_path().display().to_string(),
        switch_pending: executor.document.next_root.is_some(),
    })
}
