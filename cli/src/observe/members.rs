//! Waits until the members of a forest meet a condition. The waits here are all built on [`MemberWait::until`].
//!
//! Each member is polled on its own, so one that does not answer delays no other. A member is **silent** once its requests
//! have failed for ten seconds, and a wait that needs it then ends.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::diagnosis::{describe_cause, describe_fault};
use forest_core::health::HealthReport;
use forest_core::signed_document::{ForestDocument, SignedDocumentVersion};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::signed_document::confirms;
use crate::transport::probe::{NodeProbeAddress, NodeProbeResult};
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Default wait for the servers to load a signed document. That normally takes a second or two.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(120);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(700);
/// Each report lists every peer, and local nodes share this machine's CPU, so a large forest is polled less often.
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(12);

/// The members to poll, and the time without [progress](MemberResponses::record_progress) after which the wait ends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberWait<'a> {
    pub(crate) members: &'a [NodeId],
    pub(crate) timeout: Duration,
}

/// The latest response of each member whose first request has ended.
pub(crate) struct MemberResponses<T, E> {
    pub(crate) latest: BTreeMap<NodeId, MemberResponse<T, E>>,
    /// Whether that includes all members.
    pub(crate) is_complete: bool,
    /// Whether the judge has found progress in these responses.
    pub(super) has_progress: Cell<bool>,
}

pub(crate) struct MemberResponse<T, E> {
    pub(crate) result: Result<T, E>,
    /// The time of the last answer, counted from the start of the wait.
    pub(crate) answered_at: Option<Duration>,
    /// The time since that answer, or else since the start of the wait.
    pub(crate) silence: Duration,
}

impl<T, E> MemberResponse<T, E> {
    pub(crate) fn is_silent(&self) -> bool {
        self.silence >= SILENCE_TIMEOUT
    }
}

impl<T, E> MemberResponses<T, E> {
    /// Returns the members whose latest request has succeeded, with their answers.
    pub(crate) fn answers(&self) -> impl Iterator<Item = (&NodeId, &T)> + Clone {
        self.latest.iter().filter_map(|(node, response)| Some((node, response.result.as_ref().ok()?)))
    }

    /// Starts the timeout of the wait again.
    pub(crate) fn record_progress(&self) {
        self.has_progress.set(true);
    }

    /// Ends the wait with `result` if `is_final`, provided that every member has had the chance to answer.
    pub(crate) fn end_if<R>(&self, is_final: bool, result: R) -> ControlFlow<R, R> {
        if is_final && self.is_complete { Break(result) } else { Continue(result) }
    }
}

/// How long [`MemberWait::until_each`] waits for a member that does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    /// Not at all while another member answers, because it will catch up by itself.
    Tolerated,
    /// Until it is silent.
    Unexpected,
    /// Until the timeout, because it may be starting.
    Expected,
}

/// The reason why a member does not meet a condition.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum MemberGap {
    /// The member does not respond, or has lost its key. The wait that lists the gaps chooses the next step.
    #[error("{}", .0.message)]
    Silent(#[from] CliError),
    /// The member responds, and this is still missing.
    #[error("{1}")]
    Pending(WaitKind, String),
}

impl MemberGap {
    pub(crate) fn pending(cause: impl Into<String>) -> Self {
        Self::Pending(WaitKind::Normal, cause.into())
    }

    /// Returns this gap, or one that prolongs the wait if the member's `report` shows that it is only slow.
    pub(crate) fn unless_slow(self, watch: &NodeProgressWatch, report: &HealthReport) -> Self {
        match watch.observe(report) {
            Some(activity) => Self::Pending(WaitKind::Progress, activity),
            None => self,
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(..))
    }
}

/// Lists `gaps` in one line.
pub(crate) fn describe_gaps(gaps: &BTreeMap<NodeId, MemberGap>) -> String {
    gaps.iter().map(|(node, gap)| format!("{node}: {gap}")).collect::<Vec<_>>().join("; ")
}

impl MemberWait<'_> {
    /// Repeats `ask` for each member, and calls `judge` at the start and after every response. `Break` ends the wait, and
    /// `Continue` holds its result in case of a timeout. The timeout never cuts a member's first request short.
    pub(crate) async fn until<T, E, R>(
        self,
        ask: impl AsyncFn(&NodeId) -> Result<T, E>,
        mut judge: impl FnMut(&MemberResponses<T, E>) -> ControlFlow<R, R>,
    ) -> R {
        let clock = Poller::without_timeout(Duration::ZERO);
        let mut deadline = Poller::new(self.timeout, Duration::ZERO);
        let request = async |node: NodeId, is_repeated: bool| {
            if is_repeated {
                Poller::without_timeout(self.poll_interval(clock.elapsed())).pause().await;
            }
            let result = ask(&node).await;
            (node, result)
        };

        let mut requests: FuturesUnordered<_> =
            self.members.iter().map(|node| request(node.clone(), false)).collect();
        let mut responses = MemberResponses {
            latest: BTreeMap::new(),
            is_complete: self.members.is_empty(),
            has_progress: Cell::new(false),
        };

        loop {
            let verdict = judge(&responses);
            if responses.has_progress.take() {
                deadline.record_progress();
            }

            let provisional = match verdict {
                Continue(result) if !responses.is_complete || !deadline.has_timed_out() => result,
                Break(result) | Continue(result) => return result,
            };
            let Some((node, result)) = requests.next().await else { return provisional };

            let now = clock.elapsed();
            let answered_at = if result.is_ok() {
                Some(now)
            } else {
                responses.latest.get(&node).and_then(|previous| previous.answered_at)
            };
            let silence = now.saturating_sub(answered_at.unwrap_or_default());
            responses.latest.insert(node.clone(), MemberResponse { result, answered_at, silence });
            responses.is_complete = self.members.iter().all(|member| responses.latest.contains_key(member));
            requests.push(request(node, true));
        }
    }

    /// Polling adds at most a twentieth to a wait that has already lasted a while.
    fn poll_interval(self, elapsed: Duration) -> Duration {
        let for_size: Duration = self.members.iter().map(|_| POLL_INTERVAL_PER_MEMBER).sum();
        for_size.max(elapsed / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// Waits until `check` passes for all members, and returns those for which it does not. A member that has to be waited
    /// for is shown in `phase`.
    pub(crate) async fn until_each(
        self,
        absence: Absence,
        phase: &str,
        progress: &mut ProgressReporter,
        check: impl AsyncFn(&NodeId) -> Result<(), MemberGap>,
    ) -> BTreeMap<NodeId, MemberGap> {
        let ask = async |node: &NodeId| match check(node).await {
            Err(MemberGap::Silent(error)) => Err(error),
            result => Ok(result.err()),
        };
        self.until(ask, |responses| judge_each(responses, absence, phase, progress)).await
    }
}

fn judge_each(
    responses: &MemberResponses<Option<MemberGap>, CliError>,
    absence: Absence,
    phase: &str,
    progress: &mut ProgressReporter,
) -> ControlFlow<BTreeMap<NodeId, MemberGap>, BTreeMap<NodeId, MemberGap>> {
    let mut gaps = BTreeMap::new();
    let mut is_final = true;
    for (node, response) in &responses.latest {
        let gap = response.result.clone().unwrap_or_else(|error| Some(error.into()));
        let wait_kind = gap.as_ref().and_then(|gap| match (gap, absence) {
            (MemberGap::Pending(kind, _), _) => Some(*kind),
            (_, Absence::Expected) => Some(WaitKind::Boot),
            (_, Absence::Tolerated) if responses.answers().next().is_some() => None,
            _ if response.is_silent() => None,
            _ => Some(WaitKind::Normal),
        });
        if wait_kind == Some(WaitKind::Progress) {
            responses.record_progress();
        }

        if let Some((kind, gap)) = wait_kind.zip(gap.as_ref()) {
            is_final = false;
            progress.set_status(node.as_str(), phase);
            progress.set_wait(node.as_str(), kind, &gap.to_string());
        } else {
            progress.end_wait(node.as_str());
        }
        if let Some(gap) = gap {
            gaps.insert(node.clone(), gap);
        }
    }

    responses.end_if(is_final, gaps)
}

/// Checks that the version that a member has `applied` is `wanted` or a successor.
pub(crate) fn require_applied(
    applied: Option<&SignedDocumentVersion>,
    wanted: &SignedDocumentVersion,
) -> Result<(), MemberGap> {
    if confirms(applied, wanted) {
        return Ok(());
    }
    Err(MemberGap::pending(format!(
        "its servers have not loaded version {} of the signed document",
        wanted.counter
    )))
}

/// Returns the gap of a member whose `report` does not show a change yet.
pub(crate) fn unapplied_gap(report: &HealthReport) -> MemberGap {
    match describe_fault(report) {
        Some(fault) => MemberGap::Pending(WaitKind::Fault, fault),
        None => MemberGap::pending(describe_cause(report)),
    }
}

impl LocatedForest<'_> {
    /// Returns the nodes that `document` admits and that have not left.
    pub(crate) fn present_members(&self, document: &ForestDocument) -> Result<Vec<NodeId>, CliError> {
        let registry = self.provider.registry_client().read(&self.record.id)?;
        let members = document.admitted_nodes();
        Ok(members.filter(|node| registry.tombstone(&document.forest, node).is_none()).cloned().collect())
    }

    /// Returns the members that have a known address.
    pub(crate) fn probed_members(&self) -> Vec<NodeId> {
        self.nodes.targets.iter().map(|target| target.node.clone()).collect()
    }

    /// Probes the members that have a known address.
    pub(crate) async fn probe_all(&self) -> Vec<NodeProbeResult> {
        self.provider.http().probe_all(&self.nodes.targets).await
    }

    /// Returns the health report of `node`. One that was not located is looked for in the registry, and at its machine.
    pub(crate) async fn member_health(&self, node: &NodeId) -> Result<HealthReport, CliError> {
        let silent = |cause: String| CliError::new(Reason::AgentUnreachable, cause);
        let target = self.target(node.as_str()).or_else(|_| {
            let entries = self.provider.registry_client().read(&self.record.id)?.entries(&self.record.id);
            NodeProbeAddress::from_entries(&entries, node)
                .or_else(|| self.target_or_machine(node).ok())
                .ok_or_else(|| silent(format!("{node} has no registry entry")))
        })?;
        Ok(self.provider.http().health(&target).await.map_err(|err| silent(err.to_string()))?.report)
    }

    /// Waits until `judge` accepts the reports of the members that respond. See [`MemberWait::until`].
    pub(crate) async fn await_reports<R>(
        &self,
        timeout: Duration,
        mut judge: impl FnMut(&[&HealthReport]) -> ControlFlow<R, R>,
    ) -> R {
        let ask = async |node: &NodeId| self.member_health(node).await;
        let wait = MemberWait { members: &self.probed_members(), timeout };
        let watch = NodeProgressWatch::default();
        let verdict = wait.until(ask, |responses| {
            if !responses.is_complete {
                return Continue(None);
            }
            let reports: Vec<_> = responses.answers().map(|(_, report)| report).collect();
            if watch.observe_all(&reports) {
                responses.record_progress();
            }
            match judge(&reports) {
                Break(result) => Break(Some(result)),
                Continue(result) => {
                    responses.end_if(responses.latest.values().all(MemberResponse::is_silent), Some(result))
                }
            }
        });
        verdict.await.unwrap_or_else(|| unreachable!("a wait times out only after all first requests"))
    }

    /// Waits until `decide` succeeds with the probes of `targets`, and otherwise returns its last error.
    pub(crate) async fn await_probes<R, E>(
        &self,
        targets: &[NodeProbeAddress],
        timeout: Duration,
        decide: impl Fn(&[NodeProbeResult]) -> Result<R, E>,
    ) -> Result<R, E> {
        let targets: BTreeMap<_, _> = targets.iter().map(|target| (target.node.clone(), target)).collect();
        let ask = async |node: &NodeId| Ok::<_, !>(self.provider.http().probe(targets[node]).await);
        let wait = MemberWait { members: &Vec::from_iter(targets.keys().cloned()), timeout };
        let decision = wait.until(ask, |responses| {
            let decision = decide(&Vec::from_iter(responses.answers().map(|(_, probe)| probe.clone())));
            responses.end_if(decision.is_ok(), decision)
        });
        decision.await
    }

    /// Returns the health report of `node` if the node follows `document` or a successor.
    pub(crate) async fn report_following(
        &self,
        node: &NodeId,
        document: &ForestDocument,
    ) -> Result<HealthReport, MemberGap> {
        let report = self.member_health(node).await?;
        if !confirms(report.signed_document.as_ref(), &document.version()) {
            return Err(unapplied_gap(&report));
        }
        // Waiting would not help such a node.
        if report.checks.iter().into_iter().any(|(_, check)| check.has_reason(Reason::NotAdmitted)) {
            let message = "its key is not admitted";
            let next = format!("run `morpheus node repair {}`", self.record.id);
            return Err(CliError::new(Reason::NotAdmitted, message).or_next(next).into());
        }
        Ok(report)
    }
}
