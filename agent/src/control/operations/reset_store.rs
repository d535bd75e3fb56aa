//! `AcceptEmptyStore`: the operator confirms that the node's store is permanently lost. The node rejoins its forest
//! with an empty store under its old name. Streams that had no other replica are recreated empty.

use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::health::HealthReport;
use forest_core::registry::Registry;
use forest_jetstream::monitor::MonitoringClient;
use jiff::Timestamp;
use tokio::time::{Instant, timeout};

use super::ControlOperation;
use crate::config::AgentSettings;
use crate::control::protocol::EmptyStoreAccepted;
use crate::membership::store_identity::{NodeStoreIdentityChecker, RUNNING_WITHOUT_STORE_REMEDY};
use crate::node::ObservedNodeState;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Number of seconds that the stream list must stay unchanged to count as complete. Streams appear one by one as the
/// meta leader assigns them.
const STABLE_POLLS_THRESHOLD: u32 = 10;
/// Maximum wait for a peer to be reported reachable. The agent probes its peers every few seconds, or less often on a
/// busy machine.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for a server without a store to stop. It allows for two checks and the grace period of the stop.
const ENGINE_STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl ControlOperation {
    pub(super) async fn accept_empty_store(
        &mut self,
        timeout: Duration,
    ) -> Result<EmptyStoreAccepted, Fault> {
        let deadline = Instant::now() + timeout;
        match self.with_store_identity(NodeStoreIdentityChecker::check).await {
            Err(fault) if fault.reason == Reason::StoreMissing => self.accept_store_loss().await?,
            Err(fault) => return Err(fault),
            Ok(_) => {}
        }
        // The time is kept until the loss has been reported, so a repeated request resumes an interrupted one.
        let Some(accepted_at) = self.with_store_identity(|identity| Ok(identity.loss_accepted_at())).await?
        else {
            self.note("this node's store still exists, so there is no loss to accept; nothing was changed");
            return Ok(EmptyStoreAccepted { report: self.report(), lost_streams: Vec::new() });
        };
        let report = self.wait_for_healthy_engine(deadline, false).await?;
        let lost_streams = find_lost_streams(&self.daemon.settings, accepted_at).await?;
        Ok(EmptyStoreAccepted { report, lost_streams })
    }

    pub(super) async fn mark_store_loss_reported(&self) -> Result<(), Fault> {
        self.with_store_identity(NodeStoreIdentityChecker::mark_loss_reported).await
    }

    /// Records that the store is lost, provided that the other nodes can let this one rejoin.
    async fn accept_store_loss(&mut self) -> Result<(), Fault> {
        let has_reachable_peer = |report: &HealthReport| report.peers().iter().any(|peer| peer.tcp);
        let report = self.wait_for_report(Instant::now() + PEER_WAIT_TIMEOUT, has_reachable_peer).await;
        if !has_reachable_peer(&report) {
            let message = format!(
                "cannot rejoin with an empty store: no other node of forest {} is reachable; nothing was changed",
                report.forest_id
            );
            return Err(Fault::new(Reason::FounderLost, message));
        }

        self.require_stopped_engine().await?;
        self.require_meta_leader().await?;

        if !self.announce_store_loss().await {
            self.note(
                "the share is unavailable, so the other nodes will report the emptied streams as rolled back",
            );
        }

        self.with_store_identity(NodeStoreIdentityChecker::accept_loss).await?;
        self.wake_reconciler();
        self.note("starting the node with an empty store");
        Ok(())
    }

    /// Waits for the reconciler to stop a server whose store has vanished under it.
    async fn require_stopped_engine(&self) -> Result<(), Fault> {
        let mut observed = self.daemon.observed.clone();
        if timeout(ENGINE_STOP_TIMEOUT, observed.wait_for(|state| state.engine.pid().is_none())).await.is_ok()
        {
            return Ok(());
        }

        let message = "cannot rejoin with an empty store: this node's server still runs, because the other nodes would \
                       have no quorum without it; nothing was changed";
        Err(Fault::new(Reason::StoreMissing, message).with_remedy(RUNNING_WITHOUT_STORE_REMEDY))
    }

    /// Refuses while the forest has no quorum. An empty server could not restore it, and would only hide that it is lost.
    async fn require_meta_leader(&self) -> Result<(), Fault> {
        let node = self.daemon.settings.node.as_str();
        let can_join = |state: &ObservedNodeState| {
            // The vote of this node's witness may be all that the others lack.
            let witness = state.share.cluster_record().and_then(|record| record.witness.as_ref());
            state.cluster.view.peer_reported_leader.is_some()
                || witness.is_some_and(|witness| witness.node == node)
        };

        let mut observed = self.daemon.observed.clone();
        if timeout(PEER_WAIT_TIMEOUT, observed.wait_for(can_join)).await.is_ok() {
            return Ok(());
        }
        let message =
            "cannot rejoin with an empty store: the other nodes have no quorum; nothing was changed";
        Err(Fault::new(Reason::QuorumLost, message))
    }

    /// Tells the nodes that monitor the streams that the operator knows of the loss. Returns whether that succeeded.
    async fn announce_store_loss(&self) -> bool {
        let Some(share) = self.daemon.observed.borrow().share.dir.clone() else { return false };
        let settings = self.daemon.settings.clone();
        let change = move |registry: &Registry, _: &_| {
            Some(registry.clone().with_store_reset(&settings.forest, &settings.node, Timestamp::now()))
        };
        self.daemon.share_client.apply_change(&share, change).await.is_ok()
    }

    async fn with_store_identity<T: Send + 'static>(
        &self,
        work: fn(&NodeStoreIdentityChecker) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.run_blocking(move |settings| work(&NodeStoreIdentityChecker::new(settings))).await
    }
}

/// Returns the streams whose only replica was in the lost store: the single-replica streams on this node that were
/// created before the operator accepted the loss.
async fn find_lost_streams(settings: &AgentSettings, accepted_at: Timestamp) -> Result<Vec<String>, Fault> {
    let to_error = |err: &dyn std::error::Error| Fault::new(Reason::NatsUnreachable, format_chain(err));
    let monitor = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT).map_err(|err| to_error(&err))?;

    let mut lost_streams = Vec::new();
    let mut stable_polls = 0;
    let poller = Poller::without_timeout(Duration::from_secs(1));
    while stable_polls < STABLE_POLLS_THRESHOLD {
        let streams =
            monitor.streams_with_config(settings.listen.monitor).await.map_err(|err| to_error(&err))?;
        let single_replica = streams.into_iter().filter(|stream| stream.config.num_replicas <= 1);
        let preexisting =
            single_replica.filter(|stream| stream.created.is_none_or(|created| created < accepted_at));
        let mut names: Vec<_> = preexisting.map(|stream| stream.name).collect();
        names.sort();
        stable_polls = if names == lost_streams { stable_polls + 1 } else { 0 };
        lost_streams = names;
        poller.pause().await;
    }
    Ok(lost_streams)
}
