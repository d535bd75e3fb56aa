//! Waits for all members of a forest at once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::health::HealthReport;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::signed_document::{ForestDocument, SignedDocumentVersion};
use forest_core::wait::Poller;
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::observe::signed_document::confirms;
use crate::transport::probe::NodeProbeAddress;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Default wait for the servers to load a signed document. That normally takes a second or two.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time without a response after which a member counts as off.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The reason why a member has not confirmed a change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberGap {
    /// The member does not respond, or has lost its key.
    #[error(transparent)]
    Silent(#[from] CliError),
    /// The member responds, and this is still missing.
    #[error("{0}")]
    Pending(String),
}

/// Repeats `check` for each of `members` until it passes, and returns the members for which it never has.
pub(crate) async fn await_members(
    members: &[NodeId],
    timeout: Duration,
    phase: &str,
    progress: &mut ProgressReporter,
    check: impl AsyncFn(&NodeId) -> Result<(), MemberGap>,
) -> BTreeMap<NodeId, MemberGap> {
    let progress = RefCell::new(progress);
    let wait = async |node: &NodeId| {
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let mut last_response = Duration::ZERO;
        progress.borrow_mut().set_status(node.as_str(), phase);
        while let Err(gap) = check(node).await {
            if matches!(gap, MemberGap::Pending(_)) {
                last_response = poller.elapsed();
            }
            progress.borrow_mut().set_wait(node.as_str(), WaitKind::Normal, &gap.to_string());
            if poller.elapsed() > last_response + SILENCE_TIMEOUT || !poller.pause().await {
                return Some((node.clone(), gap));
            }
        }
        progress.borrow_mut().end_wait(node.as_str());
        None
    };
    join_all(members.iter().map(wait)).await.into_iter().flatten().collect()
}

/// Checks that the version that a member has `applied` is `wanted` or a successor.
pub(crate) fn require_applied(
    applied: Option<&SignedDocumentVersion>,
    wanted: &SignedDocumentVersion,
) -> Result<(), MemberGap> {
    if confirms(applied, wanted) {
        return Ok(());
    }
    Err(MemberGap::Pending(format!(
        "its servers have not loaded version {} of the signed document",
        wanted.counter
    )))
}

impl LocatedForest<'_> {
    /// Returns the nodes that `document` admits and that have not left.
    pub(crate) fn present_members(&self, document: &ForestDocument) -> Result<Vec<NodeId>, CliError> {
        let registry = self.provider.registry_client().read(&self.record.id)?;
        let members = document.admitted_nodes();
        Ok(members.filter(|node| registry.tombstone(&document.forest, node).is_none()).cloned().collect())
    }

    /// Returns the health report of `node`. If the provider does not know the node, its registry entry locates it.
    pub(crate) async fn member_health(&self, node: &NodeId) -> Result<HealthReport, CliError> {
        let silent = |cause: String| CliError::new(Reason::AgentUnreachable, cause);
        let target = self.target(node.as_str()).or_else(|_| {
            let entries = self.provider.registry_client().read(&self.record.id)?.entries(&self.record.id);
            NodeProbeAddress::from_entries(&entries, node)
                .ok_or_else(|| silent(format!("{node} has no registry entry")))
        })?;
        Ok(self.provider.http().health(&target).await.map_err(|err| silent(err.to_string()))?.report)
    }

    /// Checks in `/health` that the servers of `node` have loaded the version `wanted` or a successor.
    pub(crate) async fn check_applied(
        &self,
        node: &NodeId,
        wanted: &SignedDocumentVersion,
    ) -> Result<(), MemberGap> {
        let report = self.member_health(node).await?;
        // Waiting would not help such a node.
        if report.checks.iter().into_iter().any(|(_, check)| check.has_reason(Reason::NotAdmitted))
            && confirms(report.signed_document.as_ref(), wanted)
        {
            let message = format!("its key is not admitted; run `morpheus node repair {}`", self.record.id);
            return Err(CliError::new(Reason::NotAdmitted, message).into());
        }
        require_applied(report.applied_document.as_ref(), wanted)
    }
}
