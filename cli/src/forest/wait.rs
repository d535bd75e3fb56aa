//! Waits for nodes to become healthy, and reports each node's stage, how long it has been there, and why.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use futures::future::join_all;
use tokio::time::Instant;

use super::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient};
use super::readiness::{NodeReadinessCriteria, startup_progress_message};
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// Time that a booting machine may be unreachable before the progress line shows the elapsed time.
const BOOT_NOTICE_DELAY: Duration = Duration::from_secs(90);
/// Time that a node may stay in one startup stage before the progress line shows the details and the elapsed time.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(30);
/// Number of trailing bytes of an agent's log that are searched for its last line.
const MAX_LOG_TAIL_BYTES: usize = 4096;

/// A node that morpheus is waiting for to become healthy.
#[derive(Debug)]
pub struct NodeAwaitingReadiness {
    pub target: NodeProbeAddress,
    /// The agent process and the path of its log, if this process started the agent.
    pub agent: Option<(Child, PathBuf)>,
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
    /// Returns the name of a node's wait result, for JSON and text output.
    pub fn status_label(&self) -> &'static str {
        match self {
            Self::Ready | Self::TimedOut(Some(HealthStatus::Pass), _) => "pass",
            Self::Exited(_) => "exited",
            Self::TimedOut(Some(HealthStatus::Warn), _) => "warn",
            Self::TimedOut(Some(HealthStatus::Fail), _) => "fail",
            Self::TimedOut(None, _) => "unreachable",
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
    pub unreachable_hint: fn(IpAddr) -> String,
}

/// A node's last observed startup stage, and when it entered that stage.
struct ObservedNodeStartupStage {
    description: String,
    since: Instant,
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

    /// Waits until all nodes of a forest are healthy at the same time.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the nodes that were not healthy in time.
    pub async fn wait_until_healthy(
        &self,
        forest: &ForestId,
        targets: &[NodeProbeAddress],
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let criteria = NodeReadinessCriteria {
            peers: targets.len().saturating_sub(1),
            is_whole_forest: true,
            ..NodeReadinessCriteria::default()
        };
        let to_awaited =
            |target: &NodeProbeAddress| NodeAwaitingReadiness { target: target.clone(), agent: None };
        let mut nodes: Vec<NodeAwaitingReadiness> = targets.iter().map(to_awaited).collect();
        // Check twice, because the first report may be stale.
        let poller = Poller::without_timeout(poll_interval(targets));
        for _ in 0..2 {
            let outcomes = self.poll_until_done(&mut nodes, &criteria, progress).await;
            let describe = |(node, outcome): (&NodeId, &NodeReadinessOutcome)| {
                Some(format!("{node}: {}", outcome.failure_message()?))
            };
            let unhealthy: Vec<String> = outcomes.iter().filter_map(describe).collect();
            if !unhealthy.is_empty() {
                let message = format!("not all nodes of {forest} are healthy: {}", unhealthy.join("; "));
                return Err(CliError::new(Reason::NotHealthy, message));
            }
            poller.pause().await;
        }
        Ok(())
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
                });
                if stage.description != description {
                    *stage = ObservedNodeStartupStage { description, since: Instant::now() };
                }
                let time_in_stage = stage.since.elapsed();
                let outcome = match node.agent.as_mut().and_then(agent_exit_message) {
                    Some(exit_message) => Some(NodeReadinessOutcome::Exited(exit_message)),
                    None if is_healthy && !awaits_nimsforest => Some(NodeReadinessOutcome::Ready),
                    None if timed_out => {
                        Some(self.timeout_outcome(&node.target, &response, &stage.description, time_in_stage))
                    }
                    None => None,
                };
                let line = outcome.as_ref().map_or_else(
                    || progress_line(&response, &stage.description, time_in_stage),
                    |outcome| outcome.failure_message().unwrap_or("ready").to_owned(),
                );
                progress.set_status(id.as_str(), &line);
                outcomes.extend(outcome.map(|outcome| (id.clone(), outcome)));
            }
            let ready = outcomes.values().filter(|outcome| **outcome == NodeReadinessOutcome::Ready).count();
            progress.set_ready_count(ready, nodes.len());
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
                format!("unreachable for {time_in_stage}: {cause}{}", (self.unreachable_hint)(target.ip)),
            ),
        }
    }
}

/// Returns the poll interval, which is shorter if all nodes are local.
fn poll_interval<'a>(targets: impl IntoIterator<Item = &'a NodeProbeAddress>) -> Duration {
    let all_local = targets.into_iter().all(|target| target.ip.is_loopback());
    Duration::from_millis(if all_local { 50 } else { 700 })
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

/// Returns the progress line for a node. Normal startup states get a short message until they last too long.
fn progress_line(
    response: &Result<HealthReport, NodeProbeError>,
    description: &str,
    time_in_stage: Duration,
) -> String {
    let notice_delay = if response.is_err() { BOOT_NOTICE_DELAY } else { STALL_NOTICE_DELAY };
    if time_in_stage < notice_delay {
        let short_message = match response {
            Ok(report) => startup_progress_message(report),
            Err(NodeProbeError::NoCertificate { progress, .. }) => *progress,
            Err(_) => None,
        };
        return short_message.map_or_else(|| description.to_owned(), str::to_owned);
    }
    format!("{description} (for {})", format_coarse_duration(time_in_stage))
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

/// Formats a duration coarsely, because a line that changes every second is hard to read.
fn format_coarse_duration(time: Duration) -> String {
    match time.as_secs() / 30 {
        0 => "a few seconds".to_owned(),
        1 => "half a minute".to_owned(),
        2 | 3 => "a minute".to_owned(),
        half_minutes => format!("{} minutes", half_minutes / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_wait_time_is_shown_as_a_rough_phrase_such_as_half_a_minute() {
        let formatted = [0, 29, 30, 60, 119, 120, 601]
            .map(|seconds| format_coarse_duration(Duration::from_secs(seconds)));
        assert_eq!(
            formatted,
            [
                "a few seconds",
                "a few seconds",
                "half a minute",
                "a minute",
                "a minute",
                "2 minutes",
                "10 minutes"
            ]
        );
    }

    #[test]
    fn progress_line_of_an_unreachable_node_shows_the_elapsed_time_only_after_normal_boot_time() {
        let unreachable = Err(NodeProbeError::refused());
        let target = NodeProbeAddress::with_default_ports("a-1".parse().unwrap(), "::9".parse().unwrap());
        let description = describe_stage(&target, &unreachable, &NodeReadinessCriteria::default());
        assert_eq!(progress_line(&unreachable, &description, Duration::from_secs(10)), description);
        assert!(
            progress_line(&unreachable, &description, Duration::from_secs(125)).ends_with("(for 2 minutes)")
        );
    }
}
