//! Waits for nodes to become healthy, and shows each node's phase and the cause of a wait that lasts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::NodeId;
use forest_core::wait::Poller;
use futures::future::join_all;
use tokio::time::Instant;

use crate::machines::NodeAwaitingReadiness;
use crate::machines::discovery::LocatedForest;
use crate::observe::readiness::NodeReadinessCriteria;
use crate::observe::report::NodeResultStatus;
use crate::observe::startup_phase::{NodeStartupPhase, classify_wait};
use crate::transport::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient};
use crate::ui::progress::{ProgressReporter, WaitKind, format_coarse_duration};

/// Number of trailing bytes of an agent's log that are searched for its last line.
const MAX_LOG_TAIL_BYTES: usize = 4096;

impl<'a> LocatedForest<'a> {
    /// Returns a poller that waits up to `timeout` for this forest's nodes to become healthy.
    pub(crate) fn health_waiter(&self, timeout: Duration) -> HealthWaiter<'a> {
        HealthWaiter {
            http: self.provider.http(),
            timeout,
            unreachable_hint: self.provider.unreachable_hint(),
        }
    }
}

/// The result of waiting for one node to become healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeReadinessOutcome {
    /// The node is healthy.
    Ready,
    /// The agent exited. The text has its exit status and its last log line.
    Exited(String),
    /// The node was not healthy in time. The fields are its status, if it responds, and the reason.
    TimedOut(Option<HealthStatus>, String),
}

impl NodeReadinessOutcome {
    /// Returns the status that the command reports for the node.
    pub fn status(&self) -> NodeResultStatus {
        match self {
            Self::Ready | Self::TimedOut(Some(HealthStatus::Pass), _) => NodeResultStatus::Pass,
            Self::Exited(_) => NodeResultStatus::Exited,
            Self::TimedOut(Some(HealthStatus::Warn), _) => NodeResultStatus::Warn,
            Self::TimedOut(Some(HealthStatus::Fail), _) => NodeResultStatus::Fail,
            Self::TimedOut(None, _) => NodeResultStatus::Unreachable,
        }
    }

    /// Returns the reason that the node is not ready.
    pub fn failure_message(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Exited(cause) | Self::TimedOut(_, cause) => Some(cause),
        }
    }
}

/// A waiter that polls nodes until they are healthy or a timeout expires.
#[derive(Clone, Copy)]
pub struct HealthWaiter<'a> {
    pub http: &'a NodeProbeHttpClient,
    /// The maximum wait for the nodes to become healthy.
    pub timeout: Duration,
    /// Returns troubleshooting advice for a machine that does not respond.
    pub unreachable_hint: fn(&NodeId) -> String,
}

/// A node's last observed startup stage, and when it entered that stage.
struct ObservedNodeStartupStage {
    description: String,
    since: Instant,
    /// The furthest phase that the node has reached.
    phase: NodeStartupPhase,
}

impl HealthWaiter<'_> {
    /// Waits until all nodes meet the readiness conditions at the same time, except those whose agent has exited. Shows
    /// and returns the result for each node.
    pub async fn wait_until_ready(
        &self,
        mut nodes: Vec<NodeAwaitingReadiness>,
        criteria: &NodeReadinessCriteria,
        progress: &mut ProgressReporter,
    ) -> BTreeMap<NodeId, NodeReadinessOutcome> {
        let outcomes = self.poll_until_done(&mut nodes, criteria, progress).await;
        for (node, outcome) in &outcomes {
            progress.finish(node.as_str(), outcome.failure_message().unwrap_or("ready"));
        }
        outcomes
    }

    /// Waits until the NATS servers of these nodes respond, ignoring all other checks. Returns the nodes that did not
    /// in time, with the reasons.
    pub async fn wait_until_serving(&self, targets: &[NodeProbeAddress]) -> Vec<(NodeId, String)> {
        let poller = Poller::new(self.timeout, poll_interval(targets));
        loop {
            let responses = join_all(targets.iter().map(|target| self.http.health(target))).await;
            let responses = responses.into_iter().map(|response| response.map(|health| health.report));
            let unavailable = |(target, response): (&NodeProbeAddress, _)| {
                Some((target.node.clone(), server_unavailable_cause(&response)?))
            };
            let unavailable: Vec<_> = targets.iter().zip(responses).filter_map(unavailable).collect();
            if unavailable.is_empty() || !poller.pause().await {
                return unavailable;
            }
        }
    }

    async fn poll_until_done(
        &self,
        nodes: &mut [NodeAwaitingReadiness],
        criteria: &NodeReadinessCriteria,
        progress: &mut ProgressReporter,
    ) -> BTreeMap<NodeId, NodeReadinessOutcome> {
        let poller = Poller::new(self.timeout, poll_interval(nodes.iter().map(|node| &node.target)));
        let mut stages: BTreeMap<NodeId, ObservedNodeStartupStage> = BTreeMap::new();
        loop {
            let timed_out = poller.has_timed_out();
            let responses = join_all(nodes.iter().map(|node| self.http.health(&node.target))).await;
            let reports: Vec<_> = responses.iter().flatten().map(|health| &health.report).collect();
            let awaits_nimsforest = criteria.awaits_nimsforest(&reports);
            let mut outcomes = BTreeMap::new();
            for (node, response) in nodes.iter_mut().zip(responses) {
                let response = response.map(|health| health.report);
                let id = &node.target.node;
                let is_healthy = response.as_ref().is_ok_and(|report| criteria.is_met(report));
                let description = match is_healthy && awaits_nimsforest {
                    true => "waiting for NimsForest to become operational".to_owned(),
                    false => describe_stage(&node.target, &response, criteria),
                };
                let stage = stages.entry(id.clone()).or_insert_with(|| ObservedNodeStartupStage {
                    description: String::new(),
                    since: Instant::now(),
                    phase: NodeStartupPhase::AwaitingAgent,
                });
                if stage.description != description {
                    stage.description = description;
                    stage.since = Instant::now();
                }
                stage.phase = stage.phase.max(match (is_healthy, awaits_nimsforest) {
                    (true, false) => NodeStartupPhase::Ready,
                    (true, true) => NodeStartupPhase::AwaitingNimsforest,
                    (false, _) => NodeStartupPhase::of_unready_node(&node.target, &response),
                });
                let time_in_stage = stage.since.elapsed();
                let outcome = match node.agent.as_mut().and_then(agent_exit_message) {
                    Some(exit_message) => Some(NodeReadinessOutcome::Exited(exit_message)),
                    None if is_healthy && !awaits_nimsforest => Some(NodeReadinessOutcome::Ready),
                    None if timed_out => {
                        Some(self.timeout_outcome(&node.target, &response, &stage.description, time_in_stage))
                    }
                    None => None,
                };
                show_progress(progress, id.as_str(), stage, &response, outcome.as_ref());
                outcomes.extend(outcome.map(|outcome| (id.clone(), outcome)));
            }
            if outcomes.len() == nodes.len() {
                return outcomes;
            }
            poller.pause().await;
        }
    }

    fn timeout_outcome(
        &self,
        target: &NodeProbeAddress,
        response: &Result<HealthReport, NodeProbeError>,
        description: &str,
        time_in_stage: Duration,
    ) -> NodeReadinessOutcome {
        let time_in_stage = format_coarse_duration(time_in_stage);
        match response {
            Ok(report) => NodeReadinessOutcome::TimedOut(
                Some(report.status),
                format!("{description} (for {time_in_stage})"),
            ),
            Err(cause) => NodeReadinessOutcome::TimedOut(
                None,
                format!("unreachable for {time_in_stage}: {cause}{}", (self.unreachable_hint)(&target.node)),
            ),
        }
    }
}

/// Returns the poll interval, which is shorter if all nodes are local. Local nodes share this machine's CPU and each
/// report lists every peer, so their interval grows with their number.
fn poll_interval<'a>(targets: impl IntoIterator<Item = &'a NodeProbeAddress>) -> Duration {
    const MIN_INTERVAL: Duration = Duration::from_millis(50);
    const INTERVAL_PER_LOCAL_NODE: Duration = Duration::from_millis(12);
    const REMOTE_INTERVAL: Duration = Duration::from_millis(700);
    let intervals = targets
        .into_iter()
        .map(|target| if target.ip.is_loopback() { INTERVAL_PER_LOCAL_NODE } else { REMOTE_INTERVAL });
    intervals.sum::<Duration>().clamp(MIN_INTERVAL, REMOTE_INTERVAL)
}

/// Describes a node's startup stage. The text changes only when the node's state does.
fn describe_stage(
    target: &NodeProbeAddress,
    response: &Result<HealthReport, NodeProbeError>,
    criteria: &NodeReadinessCriteria,
) -> String {
    match response {
        Err(error) if error.is_unauthenticated_response() => error.to_string(),
        Err(_) if target.ip.is_loopback() => "starting the agent".to_owned(),
        Err(_) => "waiting for the agent: the machine is booting or downloading it".to_owned(),
        Ok(report) => criteria.describe_stage(report),
    }
}

/// Updates the progress line of `node` after a probe.
fn show_progress(
    progress: &mut ProgressReporter,
    node: &str,
    stage: &ObservedNodeStartupStage,
    response: &Result<HealthReport, NodeProbeError>,
    outcome: Option<&NodeReadinessOutcome>,
) {
    progress.set_status(node, stage.phase.label());
    match outcome {
        Some(NodeReadinessOutcome::Ready) => progress.end_wait(node),
        Some(NodeReadinessOutcome::Exited(cause)) => progress.set_status(node, cause),
        // The wait ends with this probe, and its caller reports the cause.
        Some(NodeReadinessOutcome::TimedOut(..)) => {}
        None if stage.phase == NodeStartupPhase::AwaitingAgent => {
            progress.set_wait(node, WaitKind::Boot, &stage.description);
        }
        None => {
            let (kind, cause) = classify_wait(response.as_ref(), &stage.description);
            progress.set_wait(node, kind, &cause);
        }
    }
}

/// Returns the exit status and the last log line of an agent that has exited.
fn agent_exit_message((agent, log): &mut (Child, PathBuf)) -> Option<String> {
    let status = agent.try_wait().ok()??;
    Some(format!("the agent exited ({status}): {}", last_log_line(log)))
}

fn last_log_line(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text[text.len().saturating_sub(MAX_LOG_TAIL_BYTES)..]).into_owned();
    let last = text.lines().rev().map(str::trim).find(|line| !line.is_empty());
    last.map_or_else(|| format!("the agent's log {} is empty", log.display()), str::to_owned)
}

/// Returns the reason that a node's server is unavailable, or `None` if it responds.
fn server_unavailable_cause(response: &Result<HealthReport, NodeProbeError>) -> Option<String> {
    match response {
        Ok(report) => {
            let server = &report.checks[HealthCheckName::NatsServer];
            (server.status == HealthStatus::Fail).then(|| server.output.clone())
        }
        Err(cause) => Some(cause.to_string()),
    }
}
