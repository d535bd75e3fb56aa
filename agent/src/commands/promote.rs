//! `forest-agent promote`: moves NimsForest to this node. The command writes a promote request to the leader lease
//! stream. The active node sees it, lets NimsForest finish its work in progress, and releases the lease. This node's
//! daemon then takes over.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus, NimsforestRole};
use forest_core::output::PromoteOutput;
use forest_core::reason::Reason;
use tokio::time::{Instant, sleep};

use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, status};
use crate::cli::CommonArgs;
use crate::config::{AgentSettings, EngineKind};
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::evacuation::StreamStatus;
use crate::nats::monitor::NatsServerRequestError;
use crate::nimsforest::lease::stream::{LeaderLeaseStreamClient, NimsforestSwitchoverRequest};
use crate::nimsforest::plan::MIN_NODES_FOR_FAILOVER;
use crate::nimsforest::streams;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for leader elections to finish and replicas to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, timeout: Duration) -> CommandResult {
    let elapsed = block_on(promote(settings, timeout))??.map(|elapsed| elapsed.as_secs_f64());
    let node = &settings.node;
    match elapsed {
        _ if common.json => print_json(&PromoteOutput { node_id: node.clone(), seconds: elapsed, error: () }),
        Some(elapsed) => print(&format!("NimsForest is now running on {node} (took {elapsed:.1} s)")),
        None => print(&format!("NimsForest is already running on {node}")),
    }
    Ok(ExitCode::SUCCESS)
}

/// Moves NimsForest to this node and returns how long that took, or `None` if NimsForest already runs here.
async fn promote(
    settings: &AgentSettings,
    timeout: Duration,
) -> Result<Option<Duration>, AgentCliCommandError> {
    if settings.engine.kind != EngineKind::Nimsforest {
        let message = format!(
            "nothing to promote: forest {} uses nats-server, which runs on every node",
            settings.forest
        );
        return Err(Fault::new(Reason::NotSupported, message)
            .with_remedy("use `promote` only with `engine.kind: nimsforest`")
            .into());
    }
    let start = Instant::now();
    let report = status::fetch_report(settings).await?;
    if is_nimsforest_active(&report) {
        return Ok(None);
    }
    let nodes = 1 + report.checks[HealthCheckName::PeersReachable].peers.as_ref().map_or(0, Vec::len);
    if nodes < MIN_NODES_FOR_FAILOVER && report.role != NimsforestRole::Active {
        return Err(too_few_nodes_fault().into());
    }
    let lease_stream = loop {
        match check_promotable(settings).await {
            Ok(lease_stream) => break lease_stream,
            Err(fault)
                if fault.reason == Reason::NotSupported
                    || start.elapsed() >= CATCH_UP_TIMEOUT.min(timeout) =>
            {
                return Err(fault.into());
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    };
    let mut request = NimsforestSwitchoverRequest::new(&lease_stream, settings.node.as_str());
    let mut cause = None;
    while start.elapsed() < timeout {
        if let Ok(report) = status::fetch_report_once(settings).await {
            if is_nimsforest_active(&report) {
                return Ok(Some(start.elapsed()));
            }
            if report.role != NimsforestRole::Active {
                request.refresh().await;
            }
            let check = &report.checks[HealthCheckName::EngineProcess];
            cause = (report.role == NimsforestRole::Active).then(|| check.output.clone()).or(cause);
        }
        sleep(POLL_INTERVAL).await;
    }
    request.withdraw().await;
    Err(timeout_error(settings, &lease_stream, timeout, cause).await)
}

/// Returns whether NimsForest is active and working on the reporting node. Warnings are ignored, except
/// `nimsforest_runtime`.
pub(super) fn is_nimsforest_active(report: &HealthReport) -> bool {
    let check = &report.checks[HealthCheckName::EngineProcess];
    let is_degraded = check.has_reason(Reason::NimsforestRuntime);
    report.role == NimsforestRole::Active && check.status != HealthStatus::Fail && !is_degraded
}

/// Checks that this node can take over NimsForest, and returns the leader lease's stream, to which the promote request
/// is written.
async fn check_promotable(settings: &AgentSettings) -> Result<LeaderLeaseStreamClient, Fault> {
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
        return Ok(lease_stream);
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
    if !current.lease.holder.is_empty() {
        print_diagnostic(&format!(
            "waiting for {} to finish its work in progress and release the leader lease",
            current.lease.holder
        ));
    }
    Ok(lease_stream)
}

fn has_lagging_replica(stream: &StreamStatus, local_node: &str) -> bool {
    stream.has_replica_on(local_node) && !streams::has_current_replica_on(stream, local_node)
}

fn too_few_nodes_fault() -> Fault {
    let message = "NimsForest cannot move to another node in a forest with fewer than three nodes";
    Fault::new(Reason::NotSupported, message).with_remedy("add nodes with `morpheus grow FOREST --nodes 1`")
}

/// Builds the error for a move of NimsForest to this node that timed out.
async fn timeout_error(
    settings: &AgentSettings,
    lease_stream: &LeaderLeaseStreamClient,
    timeout: Duration,
    cause: Option<String>,
) -> AgentCliCommandError {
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
    let error = anyhow!(
        "timed out after {seconds} s waiting for NimsForest to run on {local_node}: {lease_status}{cause}"
    );
    AgentCliCommandError::new(Reason::NotHealthy, error)
}
