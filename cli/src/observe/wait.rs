//! Waits for nodes to become healthy, and shows each node's phase and the cause of a wait that lasts.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::HealthReport;
use tokio::time::Instant;

use crate::error::CliError;
use crate::machines::NodeAwaitingReadiness;
use crate::machines::discovery::LocatedForest;
use crate::observe::members::{MemberResponse, MemberResponses, MemberWait};
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::node_result::NodeResultStatus;
use crate::observe::readiness::NodeReadinessCriteria;
use crate::observe::startup_phase::{NodeStartupPhase, find_fault};
use crate::observe::state::{node_names, reports_meta_leader};
use crate::transport::probe::{NodeProbeAddress, NodeProbeError};
use crate::ui::progress::{ProgressReporter, WaitKind, format_coarse_duration};

/// Number of trailing bytes of an agent's log that are searched for its last line.
const MAX_LOG_TAIL_BYTES: usize = 4096;

/// Time without an answer after which a starting node that had answered is given up. Its agent may be restarting.
const STARTUP_SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

type HealthResponses = MemberResponses<HealthReport, NodeProbeError>;
type ReadinessResult = Result<BTreeMap<NodeId, NodeReadinessOutcome>, CliError>;

/// The result of waiting for one node to become healthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReadinessOutcome {
    /// The status that the command reports for the node.
    pub status: NodeResultStatus,
    /// The reason why the node is not ready, or `None` if it is.
    pub failure: Option<String>,
}

impl NodeReadinessOutcome {
    /// The node is healthy.
    pub const READY: Self = Self { status: NodeResultStatus::Pass, failure: None };
}

/// A node's last observed startup stage, and when it entered that stage.
struct ObservedNodeStartupStage {
    description: String,
    since: Instant,
    /// The furthest phase that the node has reached.
    phase: NodeStartupPhase,
    /// The highest number of members to which the node has had routes.
    routes: usize,
}

impl LocatedForest<'_> {
    /// Waits until all `nodes` meet the `criteria` at the same time, except those whose agent has exited. Shows and returns
    /// the result for each node. The other members are watched too, because a new node cannot become healthy without them.
    ///
    /// Without a `timeout`, the wait ends once no node has made progress for the provider's default time. In either
    /// case, it goes on while a node is loading its store or receiving replicas.
    ///
    /// # Errors
    /// Fails with `quorum_lost`, and names the other members that have gone down, if the nodes cannot join without those.
    pub(crate) async fn wait_until_ready(
        &self,
        nodes: Vec<NodeAwaitingReadiness>,
        criteria: NodeReadinessCriteria,
        timeout: Option<Duration>,
        progress: &mut ProgressReporter,
    ) -> ReadinessResult {
        let others =
            self.nodes.targets.iter().filter(|other| !criteria.unreachable_peers.contains(&other.node));
        let targets = others.chain(nodes.iter().map(|node| &node.target));
        let targets: BTreeMap<_, _> = targets.map(|target| (target.node.clone(), target.clone())).collect();
        let ask = async |node: &NodeId| {
            self.provider.http().health(&targets[node]).await.map(|health| health.report)
        };

        let mut tracker = StartupTracker {
            nodes,
            criteria,
            stages: BTreeMap::new(),
            slow_work: NodeProgressWatch::default(),
            progressed_at: Instant::now(),
            stall_timeout: timeout.unwrap_or(self.provider.provision_timeout()),
        };
        let timeout = timeout.unwrap_or(Duration::MAX);
        let wait = MemberWait { members: &Vec::from_iter(targets.keys().cloned()), timeout };
        let outcomes = wait.until(ask, |responses| tracker.judge(responses, progress)).await?;

        for (node, outcome) in &outcomes {
            progress.finish(node.as_str(), outcome.failure.as_deref().unwrap_or("ready"));
        }
        Ok(outcomes)
    }
}

/// The nodes that are starting, and how far each has come.
struct StartupTracker {
    nodes: Vec<NodeAwaitingReadiness>,
    criteria: NodeReadinessCriteria,
    stages: BTreeMap<NodeId, ObservedNodeStartupStage>,
    slow_work: NodeProgressWatch,
    /// The time at which a node last came further than it had been.
    progressed_at: Instant,
    /// Maximum wait for the next such progress.
    stall_timeout: Duration,
}

impl StartupTracker {
    fn judge(
        &mut self,
        responses: &HealthResponses,
        progress: &mut ProgressReporter,
    ) -> ControlFlow<ReadinessResult, ReadinessResult> {
        let reports: Vec<_> = responses.answers().map(|(_, report)| report).collect();
        if let Err(error) = self.watch_other_members(responses, &reports, progress) {
            return Break(Err(error));
        }

        if self.slow_work.observe_all(&reports) {
            self.progressed_at = Instant::now();
            responses.record_progress();
        }

        let awaits_nimsforest =
            self.criteria.nimsforest.is_some_and(|goal| goal.obstacle(&reports, self.nodes.len()).is_some());
        let mut outcomes = BTreeMap::new();
        let mut finished = 0;
        let mut has_lost_node = false;
        for NodeAwaitingReadiness { target, agent } in &mut self.nodes {
            let id = &target.node;
            let Some(MemberResponse { result, answered_at, silence }) = responses.latest.get(id) else {
                continue;
            };

            let is_healthy = result.as_ref().is_ok_and(|report| self.criteria.is_met(report));
            let description = match is_healthy && awaits_nimsforest {
                true => "waiting for NimsForest to become operational".to_owned(),
                false => describe_stage(target, result, &self.criteria),
            };
            let stage = self.stages.entry(id.clone()).or_insert_with(|| ObservedNodeStartupStage {
                description: String::new(),
                since: Instant::now(),
                phase: NodeStartupPhase::AwaitingAgent,
                routes: 0,
            });
            if stage.description != description {
                stage.description = description;
                stage.since = Instant::now();
            }

            let phase = match (is_healthy, awaits_nimsforest) {
                (true, false) => NodeStartupPhase::Ready,
                (true, true) => NodeStartupPhase::AwaitingNimsforest,
                (false, _) => NodeStartupPhase::of_unready_node(target, result),
            };
            let routes = result.iter().flat_map(HealthReport::peers).filter(|peer| peer.route).count();
            if stage.advance(phase, routes.min(self.criteria.peers)) {
                self.progressed_at = Instant::now();
            }

            let outcome = match agent.as_mut().and_then(exit_outcome) {
                None if is_healthy && !awaits_nimsforest => Some(NodeReadinessOutcome::READY),
                exit => exit,
            };
            show_progress(progress, id.as_str(), stage, result, outcome.as_ref());

            finished += usize::from(outcome.is_some());
            has_lost_node |= answered_at.is_some() && *silence >= STARTUP_SILENCE_TIMEOUT;
            let timed_out = || stage.timeout_outcome(result);
            outcomes.insert(id.clone(), outcome.unwrap_or_else(timed_out));
        }

        if finished == self.nodes.len() || has_lost_node {
            Break(Ok(outcomes))
        } else {
            responses.end_if(self.progressed_at.elapsed() >= self.stall_timeout, Ok(outcomes))
        }
    }

    /// Stops holding it against the starting nodes that they do not reach another member which has gone down.
    fn watch_other_members(
        &mut self,
        responses: &HealthResponses,
        reports: &[&HealthReport],
        progress: &ProgressReporter,
    ) -> Result<(), CliError> {
        let others =
            responses.latest.iter().filter(|(id, _)| self.nodes.iter().all(|node| node.target.node != **id));
        let peers = reports.iter().flat_map(|report| report.peers());
        // Without a peer's word, the fault may be in this machine's network.
        let is_missed = |id: &NodeId| peers.clone().any(|peer| peer.node_id == id.as_str() && !peer.route);
        let (down, running): (Vec<_>, Vec<_>) =
            others.partition(|(id, response)| response.is_silent() && is_missed(id));

        for (id, _) in &down {
            if !self.criteria.unreachable_peers.contains(id) {
                self.criteria.unreachable_peers.push((*id).clone());
                progress.print_line(id.as_str(), "has stopped responding");
            }
        }

        let has_quorum = running.len() > self.criteria.unreachable_peers.len()
            || reports.iter().copied().any(reports_meta_leader);
        if down.is_empty() || has_quorum {
            return Ok(());
        }

        let message = format!(
            "{} stopped responding, and no node can join without a quorum",
            node_names(down.into_iter().map(|(id, _)| id)).join(", ")
        );
        Err(CliError::new(Reason::QuorumLost, message).or_next("run `morpheus doctor FOREST`"))
    }
}

impl ObservedNodeStartupStage {
    /// Returns whether the node has come further than before. A node that keeps restarting therefore prolongs no wait.
    fn advance(&mut self, phase: NodeStartupPhase, routes: usize) -> bool {
        let is_further = phase > self.phase || routes > self.routes;
        self.phase = self.phase.max(phase);
        self.routes = self.routes.max(routes);
        is_further
    }

    fn timeout_outcome(&self, response: &Result<HealthReport, NodeProbeError>) -> NodeReadinessOutcome {
        let time_in_stage = format_coarse_duration(self.since.elapsed());
        let status = match response.as_ref().map(|report| report.status) {
            Ok(HealthStatus::Pass) => NodeResultStatus::Pass,
            Ok(HealthStatus::Warn) => NodeResultStatus::Warn,
            Ok(HealthStatus::Fail) => NodeResultStatus::Fail,
            Err(_) => NodeResultStatus::Unreachable,
        };
        let failure = match response {
            Ok(_) => format!("{} (for {time_in_stage})", self.description),
            Err(cause) => format!("unreachable for {time_in_stage}: {cause}"),
        };
        NodeReadinessOutcome { status, failure: Some(failure) }
    }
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
        Some(NodeReadinessOutcome { failure: None, .. }) => progress.end_wait(node),
        Some(NodeReadinessOutcome { failure: Some(cause), .. }) => progress.set_status(node, cause),
        None if stage.phase == NodeStartupPhase::AwaitingAgent => {
            progress.set_wait(node, WaitKind::Boot, &stage.description);
        }
        None => match find_fault(response) {
            Some(fault) => progress.set_wait(node, WaitKind::Fault, &fault),
            None => progress.set_wait(node, WaitKind::Normal, &stage.description),
        },
    }
}

/// Returns the exit status and the last log line of an agent that has exited.
fn exit_outcome((agent, log): &mut (Child, PathBuf)) -> Option<NodeReadinessOutcome> {
    let status = agent.try_wait().ok()??;
    let failure = format!("the agent exited ({status}): {}", last_log_line(log));
    Some(NodeReadinessOutcome { status: NodeResultStatus::Exited, failure: Some(failure) })
}

fn last_log_line(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text[text.len().saturating_sub(MAX_LOG_TAIL_BYTES)..]).into_owned();
    let last = text.lines().rev().map(str::trim).find(|line| !line.is_empty());
    last.map_or_else(|| format!("the agent's log {} is empty", log.display()), str::to_owned)
}

#[cfg(test)]
mod tests {
    use forest_core::health::{AgentStep, HealthCheckName, ReconcileStepName};

    use super::*;
    use crate::transport::probe::samples::{healthy_probe, node, report_mut};

    #[tokio::test(start_paused = true)]
    async fn wait_outlasts_its_default_while_a_node_advances_but_not_while_it_restarts() {
        let mut probe = healthy_probe(1);
        let mut tracker = StartupTracker {
            nodes: vec![NodeAwaitingReadiness { target: probe.target.clone(), agent: None }],
            criteria: NodeReadinessCriteria::default(),
            stages: BTreeMap::new(),
            slow_work: NodeProgressWatch::default(),
            progressed_at: Instant::now(),
            stall_timeout: Duration::from_secs(60),
        };
        let mut has_ended = Vec::new();
        for server in [HealthStatus::Fail, HealthStatus::Pass, HealthStatus::Fail, HealthStatus::Pass] {
            tokio::time::advance(Duration::from_secs(40)).await;
            let mut report = report_mut(&mut probe).clone();
            report.checks[HealthCheckName::NatsServer].status = server;
            report.step = AgentStep::Reconciling(ReconcileStepName::Engine);
            let response = MemberResponse { result: Ok(report), answered_at: None, silence: Duration::ZERO };
            let responses = MemberResponses {
                latest: [(node(1), response)].into(),
                is_complete: true,
                has_progress: false.into(),
            };
            has_ended.push(tracker.judge(&responses, &mut ProgressReporter::silent()).is_break());
        }
        assert_eq!(has_ended, [false, false, false, true]);
    }
}
