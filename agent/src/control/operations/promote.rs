//! `Promote`: moves NimsForest to this node by writing a promote request to the leader lease
//! stream. The active node sees it, stops NimsForest and releases the lease. This node's failover controller then
//! takes over. The request expires unless the operation keeps repeating it.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole};
use forest_core::output::PromoteOutput;
use forest_core::rpc::Promote;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsServerRequestError;
use tokio::time::Instant;

use super::{ControlOperation, STATUS_REMEDY};
use crate::config::AgentSettings;
use crate::nimsforest::failover::lease::stream::{LeaderLeaseStreamClient, NimsforestSwitchoverRequest};
use crate::nimsforest::failover::plan::MIN_NODES_FOR_FAILOVER;
use crate::nimsforest::streams;
use crate::placement::stream_status::StreamStatus;
use crate::servers::engine::EngineProperties;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for leader elections to finish and replicas to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

impl ControlOperation {
    pub(super) async fn promote(&mut self, request: Promote) -> Result<PromoteOutput, Fault> {
        let timeout = request.wait;
        let settings = Arc::clone(&self.daemon.settings);
        let engine = EngineProperties::of(&settings);
        if !engine.has_standby_server {
            let message = format!(
                "nothing to promote: forest {} uses {}, which runs on every node",
                settings.forest, engine.display_name
            );
            return Err(Fault::new(Reason::NotSupported, message)
                .with_remedy("use `promote` only with `engine.kind: nimsforest`"));
        }

        let output = |seconds| PromoteOutput { node_id: settings.node.clone(), seconds, error: () };
        let start = Instant::now();
        let report = self.report();
        if is_nimsforest_active(&report) {
            return Ok(output(None));
        }

        let nodes = 1 + report.checks[HealthCheckName::PeersReachable].peers.as_ref().map_or(0, Vec::len);
        if nodes < MIN_NODES_FOR_FAILOVER && report.role != NimsforestRole::Active {
            return Err(too_few_nodes_fault());
        }

        let catch_up_deadline = start + CATCH_UP_TIMEOUT.min(timeout);
        let PromotionContext { lease_stream, other_holder } = loop {
            let fault = match check_promotable(&settings).await {
                Ok(context) => break context,
                Err(fault) => fault,
            };
            if fault.reason == Reason::NotSupported || !self.wait_for_next_status(catch_up_deadline).await {
                return Err(fault);
            }
        };

        if let Some(holder) = other_holder {
            self.prepare_holder(&holder, request).await?;
            self.note(format!("waiting for {holder} to release the leader lease"));
        }

        let deadline = Instant::now() + timeout;
        let mut request = NimsforestSwitchoverRequest::new(&lease_stream, settings.node.as_str());
        let mut cause = None;
        loop {
            let report = self.report();
            if is_nimsforest_active(&report) {
                return Ok(output(Some(start.elapsed().as_secs_f64())));
            }

            if report.role == NimsforestRole::Active {
                cause = Some(report.checks[HealthCheckName::EngineProcess].output.clone());
            } else {
                request.refresh().await;
            }

            if !self.wait_for_next_status(deadline).await {
                request.withdraw().await;
                return Err(timeout_fault(&settings, &lease_stream, timeout, cause).await);
            }
        }
    }

    /// Prepares the stop of NimsForest on `holder`.
    async fn prepare_holder(&mut self, holder: &str, request: Promote) -> Result<(), Fault> {
        let Promote { wait, accept_data_loss } = request;

        // The switchover restarts the holder's server.
        match self.prepare_restart(holder, wait).await {
            Err(fault) if accept_data_loss => self.note(format!("switching over anyway: {}", fault.message)),
            result => result
                .map_err(|fault| fault.with_remedy("fix the reported cause, or add --accept-data-loss"))?,
        }
        Ok(())
    }
}

/// Returns whether NimsForest is active and working on the reporting node. Warnings are ignored, except
/// `nimsforest_runtime`.
fn is_nimsforest_active(report: &HealthReport) -> bool {
    let check = &report.checks[HealthCheckName::EngineProcess];
    let is_degraded = check.has_reason(Reason::NimsforestRuntime);
    report.role == NimsforestRole::Active && check.status != HealthStatus::Fail && !is_degraded
}

/// What a node needs in order to request the leader lease.
struct PromotionContext {
    /// The stream to which the promote request is written.
    lease_stream: LeaderLeaseStreamClient,
    /// The node that holds the lease, unless that is this node or none.
    other_holder: Option<String>,
}

/// Checks that this node can take over NimsForest.
async fn check_promotable(settings: &AgentSettings) -> Result<PromotionContext, Fault> {
    let local_node = settings.node.as_str();
    let to_fault = |err: NatsServerRequestError| {
        let message = format!("failed to query NimsForest's streams, which may have lost quorum: {err}");
        Fault::new(Reason::JetstreamNoLeader, message)
    };
    let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await.map_err(|err| {
        Fault::new(Reason::NatsUnreachable, format!("failed to connect to this node's NATS server: {err}"))
    })?;

    let lease_stream = LeaderLeaseStreamClient::new(nats.clone());
    let Some(current) = lease_stream.read_lease().await.map_err(to_fault)? else {
        return Err(Fault::new(Reason::EngineStarting, "no node has started NimsForest yet"));
    };
    if current.lease.holder == local_node {
        return Ok(PromotionContext { lease_stream, other_holder: None });
    }
    if current.lease.failover_disabled {
        return Err(too_few_nodes_fault());
    }

    let stream_state =
        streams::fetch_state(&nats, &streams::HOLDER_MANAGED_STREAMS).await.map_err(to_fault)?;
    let is_lagging = |stream: &&_| has_lagging_replica(stream, local_node);
    if let Some(stream) = stream_state.streams.iter().find(is_lagging) {
        let message = format!("the replica of stream {} on {local_node} is not current", stream.name);
        return Err(
            Fault::new(Reason::MemberNotCurrent, message).with_remedy("retry when the replica has caught up")
        );
    }

    let other_holder = Some(current.lease.holder).filter(|holder| !holder.is_empty());
    Ok(PromotionContext { lease_stream, other_holder })
}

fn has_lagging_replica(stream: &StreamStatus, local_node: &str) -> bool {
    stream.has_replica_on(local_node) && !stream.has_current_replica_on(local_node)
}

fn too_few_nodes_fault() -> Fault {
    let message = "NimsForest cannot move to another node in a forest with fewer than three nodes";
    Fault::new(Reason::NotSupported, message).with_remedy(
        "add nodes with `morpheus grow FOREST --nodes 1` (on your own machines, with --machine USER@HOST)",
    )
}

/// Builds the fault for a move of NimsForest to this node that timed out.
async fn timeout_fault(
    settings: &AgentSettings,
    lease_stream: &LeaderLeaseStreamClient,
    timeout: Duration,
    cause: Option<String>,
) -> Fault {
    let local_node = settings.node.as_str();
    let holder = lease_stream.read_lease().await.ok().flatten().map(|current| current.lease.holder);
    let lease_status = match holder.as_deref() {
        None => "the leader lease cannot be read".to_owned(),
        Some("") => "the leader lease is free, and a node will acquire it automatically".to_owned(),
        Some(holder) if holder == local_node => {
            "this node holds the leader lease, and startup continues in the background".to_owned()
        }
        Some(holder) => format!("{holder} still holds the leader lease"),
    };
    let cause = cause.map_or(String::new(), |cause| format!("; {cause}"));
    let seconds = timeout.as_secs();
    let message = format!(
        "timed out after {seconds} s waiting for NimsForest to run on {local_node}: {lease_status}{cause}"
    );
    Fault::new(Reason::NotHealthy, message).with_remedy(STATUS_REMEDY)
}
