//! `Rejoin`: brings back a node that left its forest or was removed from it. It joins like a new node, with an empty
//! store, because the meta group no longer knows the old one. The old store is moved aside and kept.
//!
//! A node whose tombstone a compromised member signed is still in the meta group, so it keeps its store instead.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::HealthCheckName;
use forest_core::output::{RejoinOutcome, RejoinOutput};
use forest_core::rpc::Rejoin;
use jiff::Timestamp;
use tokio::time::Instant;

use super::{ControlOperation, STATUS_REMEDY};
use crate::config::AgentSettings;
use crate::control::protocol::ControlRequest;
use crate::host::opened_share::OpenedShare;
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::membership::removal_marker::RemovalMarker;
use crate::membership::store_identity::NodeStoreIdentityChecker;
use crate::share::{ClusterRecordStore, SignedDocumentStore};

/// Overall timeout of `rejoin`. It allows for the engine's lame duck period and for the few seconds between the agent's
/// registry reads.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(120);

impl ControlOperation {
    /// Readmits this node. `is_resumed` is set if an earlier daemon found it removed.
    pub(super) async fn rejoin(&mut self, request: Rejoin, is_resumed: bool) -> Result<RejoinOutput, Fault> {
        if request.keep_store {
            self.run_blocking(cancel_leave).await?;
        }

        let settings = Arc::clone(&self.daemon.settings);
        let share_client = self.daemon.share_client.clone();
        let dir = share_client.directory().open().await?;
        let registry = share_client.read_verified(&dir).await?;
        let forest = settings.forest.clone();
        let node = settings.node.clone();
        let output = |status| RejoinOutput {
            forest_id: settings.forest.clone(),
            node_id: settings.node.clone(),
            status,
            error: (),
        };
        if registry.tombstone(&forest, &node).is_none() && !self.has_removal_marker().await? {
            return Ok(output(if is_resumed { RejoinOutcome::Joining } else { RejoinOutcome::Member }));
        }

        let document = SignedDocumentStore::new(share_client.clone()).readmit(&dir).await?;
        share_client.follow(&document);
        if document.content().is_being_removed() {
            let message = format!("cannot rejoin: forest {forest} is being torn down");
            return Err(Fault::new(Reason::Removed, message).with_remedy("plant a new forest"));
        }

        self.acknowledge(ControlRequest::ResumeRejoin(request));
        let deadline = Instant::now() + REJOIN_TIMEOUT;
        if !request.keep_store {
            self.wait_until_left(&dir, deadline).await?;
            self.run_blocking(|settings| NodeStoreIdentityChecker::new(settings).retire_store()).await?;
        }

        share_client
            .apply_change(&dir, move |registry, _| {
                Some(registry.clone().with_rejoined(&forest, &node, Timestamp::now()))
            })
            .await?;

        loop {
            // Check every time, because a pass that read the old registry may write the marker again.
            if self.has_removal_marker().await? {
                self.run_blocking(|settings| RemovalMarker::new(settings).remove()).await?;
                self.wake_reconciler();
            }
            if !self.report().checks[HealthCheckName::EngineProcess].has_reason(Reason::Removed) {
                return Ok(output(RejoinOutcome::Joining));
            }
            if !self.wait_for_next_status(deadline).await {
                return Err(Fault::new(Reason::Busy, "the agent still reports this node as removed")
                    .with_remedy(STATUS_REMEDY));
            }
        }
    }

    async fn has_removal_marker(&self) -> Result<bool, Fault> {
        self.run_blocking(|settings| Ok(RemovalMarker::new(settings).read().is_some())).await
    }

    /// Waits until this node's engine has stopped and the other nodes have finished removing it. Until they finish,
    /// they would restore its tombstone in the registry.
    async fn wait_until_left(&mut self, dir: &OpenedShare, deadline: Instant) -> Result<(), Fault> {
        loop {
            let leave =
                self.run_blocking(|settings| Ok(LeaveRequestFile::new(settings).in_progress())).await?;
            let (message, remedy) = if leave.is_some() || self.report().engine.pid.is_some() {
                ("this node is still leaving the forest", "retry when its engine has stopped")
            } else if self.is_removal_in_progress(dir).await? {
                ("the other nodes are still removing this node", "retry when they have finished")
            } else {
                return Ok(());
            };
            if !self.wait_for_next_status(deadline).await {
                return Err(Fault::new(Reason::Busy, message).with_remedy(remedy));
            }
        }
    }

    async fn is_removal_in_progress(&self, dir: &OpenedShare) -> Result<bool, Fault> {
        match ClusterRecordStore::new(self.daemon.share_client.clone()).read_current(dir).await {
            Ok(file) => {
                let leaving = file.record().and_then(|record| record.leaving.as_ref());
                Ok(leaving.is_some_and(|leaving| leaving.node == self.daemon.settings.node.as_str()))
            }
            Err(fault) if fault.reason == Reason::SecretsMissing => Ok(false),
            Err(fault) => Err(fault),
        }
    }
}

/// Ends a leave in progress, which a compromised member may have started.
fn cancel_leave(settings: &AgentSettings) -> Result<(), Fault> {
    let file = LeaveRequestFile::new(settings);
    let Some(request) = file.in_progress() else { return Ok(()) };
    let message = "the leave was cancelled by `rejoin --keep-store`".to_owned();
    file.save(&NodeLeaveRequest {
        state: NodeLeaveStatus::Refused,
        reason: Some(Reason::Busy.into()),
        message,
        ..request
    })
}
