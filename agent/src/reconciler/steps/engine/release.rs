//! Releases the held NimsForest of the active node, once the streams are ready for its application.
//!
//! The application cannot start on streams that it has used before, because the consumers of its previous run are in the way.
//! They are deleted through the held process's own server. Whenever NimsForest exits, the supervisor starts a held one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::streams::{MIN_NODES_FOR_FAILOVER, format_name_list};
use forest_host::supervisor::{ChildProcessControlRequest, HoldState};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::meta_leader::mark_offline;
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{ReplicaGoals, ReplicaMoverOptions};

use super::EngineReconcileStep;
use super::action::EngineProcessAction;
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::membership::meta_leader;
use crate::nimsforest::failover::plan::single_replica_on;
use crate::nimsforest::queue::conversion;
use crate::nimsforest::streams;
use crate::node::ObservedClusterMember;
use crate::node::nimsforest::role::DesiredNimsforestRole;
use crate::node::nimsforest::runs::NimsforestRunHistory;
use crate::reconciler::steps::ReconcileDecision;
use crate::servers::engine::files;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Timeout for a released NimsForest to become operational. It exits much sooner by itself if JetStream does not
/// respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time during which a request to the supervisor about a process is not repeated.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for `decomposer` to become unbound. That happens almost immediately once the bound process has exited.
const CONSUMER_UNBIND_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CANCELLED_MESSAGE: &str = "NimsForest is no longer meant to be released on this node";

/// What the engine process is, on a node that should run NimsForest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EngineProcess {
    Released,
    /// It is held, and its server is ready for the application.
    Ready,
    /// It is held, and its server is starting or catching up.
    Starting,
    /// It is a nats-server, or has another command than the application needs.
    Outdated,
    /// It is the nats-server that has repaired the store.
    Repairer,
}

/// Inputs of the decision to release or replace the engine process.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReleaseInputs<'a> {
    pid: u32,
    process: EngineProcess,
    /// Whether the application should start now.
    is_due: bool,
    runs: &'a NimsforestRunHistory,
    now: Instant,
}

impl<'a> ReleaseInputs<'a> {
    /// Returns `None` if no process is running.
    pub(super) fn collect(
        settings: &AgentSettings,
        observed: &'a ObservedClusterMember,
        is_outdated: bool,
    ) -> Option<Self> {
        let ObservedClusterMember { engine, nimsforest, share, .. } = observed;
        let pid = engine.pid()?;
        let is_ready = engine.hold == Some(HoldState::Held)
            && nimsforest.admits_clients(pid)
            && observed.responding_engine_pid().is_some()
            && observed.cluster.view.reported_leader.is_some();
        let process = if nimsforest.runs.pid() == Some(pid) {
            EngineProcess::Released
        } else if engine.store_load.repaired_by == Some(pid) {
            EngineProcess::Repairer
        } else if is_outdated {
            EngineProcess::Outdated
        } else if is_ready {
            EngineProcess::Ready
        } else {
            EngineProcess::Starting
        };

        let is_due = is_release_due(settings, observed, pid) && !share.suspends_nimsforest();
        Some(Self { pid, process, is_due, runs: &nimsforest.runs, now: Instant::now() })
    }

    /// Returns the next action, or `None` if the process can stay as it is. `last_request` is the pid and time of the last
    /// request to the supervisor.
    pub(super) fn next_action(
        self,
        last_request: Option<(u32, Instant)>,
    ) -> Option<ReconcileDecision<EngineProcessAction>> {
        let Self { pid, runs, now, .. } = self;
        if last_request.is_some_and(|(requested_pid, requested_at)| {
            requested_pid == pid && now.saturating_duration_since(requested_at) < REQUEST_RETRY_INTERVAL
        }) {
            return None;
        }

        let fault = |message: &str| Fault::new(Reason::NimsforestPreparingStore, message);
        let wait = |message: &str| Some(ReconcileDecision::Waiting(fault(message)));
        let replace = |cause: String| {
            let drift = fault(&format!("the engine must be restarted: {cause}"));
            Some(ReconcileDecision::Pending(drift, EngineProcessAction::Replace(pid, cause)))
        };
        match self.process {
            EngineProcess::Released => replace(describe_failed_start(runs, now)?),
            EngineProcess::Repairer => {
                replace("nats-server has repaired the store for NimsForest".to_owned())
            }
            _ if !self.is_due => None,
            EngineProcess::Outdated => replace("NimsForest needs another command or environment".to_owned()),
            EngineProcess::Starting => {
                wait("waiting for NimsForest's server before releasing its application")
            }
            EngineProcess::Ready => match runs.next_start_at().filter(|retry_at| *retry_at > now) {
                Some(retry_at) => {
                    wait(&format!("retrying NimsForest in {} s", (retry_at - now).as_secs() + 1))
                }
                None => Some(ReconcileDecision::Pending(
                    fault("NimsForest has not been released yet"),
                    EngineProcessAction::Release(pid),
                )),
            },
        }
    }
}

/// Returns whether the role of this node calls for the release of the process `pid`. The role is current even if `observed`
/// is old.
fn is_release_due(settings: &AgentSettings, observed: &ObservedClusterMember, pid: u32) -> bool {
    match observed.nimsforest.failover_status.desired_role() {
        DesiredNimsforestRole::Founder => observed.nimsforest.is_active_node(settings, &observed.share),
        // Preparations made for a previous process must be checked again.
        DesiredNimsforestRole::Active(prepared_pid) => prepared_pid == pid,
        DesiredNimsforestRole::Unknown
        | DesiredNimsforestRole::Preparing
        | DesiredNimsforestRole::Standby => false,
    }
}

/// Returns why the released NimsForest must be restarted, if it must.
fn describe_failed_start(runs: &NimsforestRunHistory, now: Instant) -> Option<String> {
    if let Some(quotation) = runs.partial_start_to_retry() {
        return Some(format!("the start of NimsForest was incomplete; {quotation}"));
    }
    if runs.startup()?.operational || runs.uptime(now) < STARTUP_TIMEOUT {
        return None;
    }
    Some(format!("NimsForest is not fully operational after {} s", STARTUP_TIMEOUT.as_secs()))
}

impl EngineReconcileStep {
    /// Prepares the streams through the server of the held process `pid`, and then releases its application.
    pub(super) async fn release(&self, pid: u32, observed: &ObservedClusterMember) -> Result<String, Fault> {
        let settings = self.settings.clone();
        let signed_files = observed.share.engine_files();
        run_blocking(move || files::install(&settings, &signed_files)).await?;

        let to_fault =
            |err: NatsServerRequestError| Fault::new(Reason::NimsforestPreparingStore, err.to_string());
        let address = observed.nimsforest.client_address(&self.settings, &observed.engine);
        // The consumers may belong to another node's NimsForest by now, which would never notice their deletion.
        let Some(address) = address.filter(|_| self.is_still_due(pid, observed)) else {
            return Ok(CANCELLED_MESSAGE.to_owned());
        };

        let client = NatsClient::connect(address, QUICK_REQUEST_TIMEOUT).await.map_err(to_fault)?;
        let deleted_consumers = streams::delete_observers(&client).await.map_err(to_fault)?;
        conversion::prepare_start(&client, &self.settings, &observed.share).await.map_err(to_fault)?;
        self.move_streams_to_founder(observed, &client).await.map_err(to_fault)?;
        wait_until_decomposer_is_free(&client).await.map_err(to_fault)?;
        streams::advance_humus_to_decomposer(&client).await.map_err(to_fault)?;
        if let Err(err) = self.report_dead_peers(observed).await {
            tracing::warn!(%err, "failed to tell the meta leader which nodes are down, so NimsForest may fail to start");
        }

        if !self.is_still_due(pid, observed) {
            return Ok(CANCELLED_MESSAGE.to_owned());
        }
        let cleanup_summary = match &deleted_consumers[..] {
            [] => "no stale consumers to delete".to_owned(),
            names => format!("deleted stale consumers from previous runs: {}", format_name_list(names)),
        };
        let reason = format!("releasing NimsForest (pid {pid}); {cleanup_summary}");
        let expires_at = observed.nimsforest.failover_status.0.borrow().lease_deadline;
        self.request_run(ChildProcessControlRequest::Release { pid, expires_at, reason: reason.clone() });
        Ok(reason)
    }

    /// Returns whether the process `pid` is still held, and this node is still the one to release it.
    fn is_still_due(&self, pid: u32, observed: &ObservedClusterMember) -> bool {
        let engine = self.restarts.as_ref().map_or(observed.engine, |it| it.context.observed.borrow().engine);
        engine.pid() == Some(pid) && engine.is_held() && is_release_due(&self.settings, observed, pid)
    }

    /// Moves NimsForest's streams to this node in a forest without a leader lease, so that NimsForest does not depend
    /// on the other node. The meta leader or a restore may have put them on either.
    async fn move_streams_to_founder(
        &self,
        observed: &ObservedClusterMember,
        client: &NatsClient,
    ) -> NatsResult<()> {
        let is_founder = observed.nimsforest.failover_status.desired_role() == DesiredNimsforestRole::Founder;
        let Some(restarts) = self.restarts.as_ref().filter(|_| is_founder) else { return Ok(()) };

        let contents = streams::fetch_state(client, &streams::HOLDER_MANAGED_STREAMS).await?;
        let node = self.settings.node.as_str();
        let misplaced = contents.streams.into_iter().filter(|stream| !stream.is_only_on(node));
        let goals: ReplicaGoals = misplaced.map(|stream| (stream.name, single_replica_on(node))).collect();
        if goals.is_empty() {
            return Ok(());
        }

        let mut mover = None;
        let mover = restarts.streams.ensure_mover(&mut mover, ReplicaMoverOptions::default()).await?;
        let result = mover.reach(&goals, |_, _| {}).await;
        result.map_err(|err| NatsServerRequestError::new("the move of NimsForest's streams", err.to_string()))
    }

    /// Keeps the meta leader from choosing a dead peer to lead NimsForest's new consumers. NimsForest would not wait for the
    /// election.
    async fn report_dead_peers(&self, observed: &ObservedClusterMember) -> anyhow::Result<()> {
        let peers = observed.share.peers();
        if peers.node_ids().len() < MIN_NODES_FOR_FAILOVER {
            return Ok(());
        }

        let (monitor, address) =
            (MonitoringClient::new(QUICK_REQUEST_TIMEOUT)?, self.settings.listen.monitor);
        let (routez, jsz) = tokio::try_join!(monitor.routez(address), monitor.jsz(address))?;
        let leader = jsz.meta_cluster.map(|meta| meta.leader).unwrap_or_default();
        let mut dead: BTreeSet<_> = observed.nimsforest.failover_status.0.borrow().down_nodes.clone();
        dead.extend(
            peers.peers.iter().map(|peer| peer.id.to_string()).filter(|it| routez.server_id(it).is_none()),
        );

        for node in dead.iter().filter(|node| **node != leader) {
            let route = meta_leader::route_address(&self.settings, &observed.share, &leader);
            mark_offline(route.context("there is no meta leader")?, node, QUICK_REQUEST_TIMEOUT).await?;
        }
        Ok(())
    }
}

/// Waits until NimsForest's exclusive consumer has a leader and no subscriber, as this node's own server sees it.
async fn wait_until_decomposer_is_free(client: &NatsClient) -> NatsResult<()> {
    let check = || async {
        if streams::fetch_state(client, &[]).await?.decomposer.is_none_or(|decomposer| decomposer.is_free()) {
            return Ok(());
        }
        let request = format!("consumer {} of stream {}", streams::DECOMPOSER, streams::HUMUS);
        Err(NatsServerRequestError::new(request, "it has no leader, or a client is still bound to it"))
    };
    Poller::new(CONSUMER_UNBIND_TIMEOUT, POLL_INTERVAL).until(check).await
}

#[cfg(test)]
mod tests {
    use forest_basics::engine_exit::LastEngineExit;

    use super::*;
    use crate::node::nimsforest::startup::NimsforestStartupState;

    fn inputs(process: EngineProcess, runs: &NimsforestRunHistory, now: Instant) -> ReleaseInputs<'_> {
        ReleaseInputs { pid: 7, process, is_due: true, runs, now }
    }

    #[expect(clippy::needless_pass_by_value, reason = "the callers have no further use for it")]
    fn describe(decision: Option<ReconcileDecision<EngineProcessAction>>) -> &'static str {
        match decision {
            None => "keep",
            Some(ReconcileDecision::Pending(_, EngineProcessAction::Release(7))) => "release",
            Some(ReconcileDecision::Pending(_, EngineProcessAction::Replace(7, _))) => "replace",
            Some(ReconcileDecision::Waiting(_)) => "wait",
            Some(_) => "other",
        }
    }

    #[test]
    fn only_a_ready_process_on_the_active_node_is_released() {
        let runs = NimsforestRunHistory::default();
        for (process, on_active_node, on_standby) in [
            (EngineProcess::Ready, "release", "keep"),
            (EngineProcess::Starting, "wait", "keep"),
            (EngineProcess::Outdated, "replace", "keep"),
            (EngineProcess::Repairer, "replace", "replace"),
        ] {
            let action = |is_due| {
                describe(ReleaseInputs { is_due, ..inputs(process, &runs, Instant::now()) }.next_action(None))
            };

            assert_eq!([true, false].map(action), [on_active_node, on_standby], "{process:?}");
        }
    }

    #[test]
    fn request_for_a_process_is_repeated_only_after_a_while() {
        let runs = NimsforestRunHistory::default();
        let now = Instant::now();
        let action =
            |at, pid| describe(inputs(EngineProcess::Ready, &runs, at).next_action(Some((pid, now))));

        assert_eq!(action(now, 7), "keep");
        assert_eq!([action(now + REQUEST_RETRY_INTERVAL, 7), action(now, 6)], ["release"; 2]);
    }

    #[test]
    fn nimsforest_that_fails_to_start_fully_is_restarted_a_limited_number_of_times() {
        let action = |process, runs: &_, now| describe(inputs(process, runs, now).next_action(None));
        let mut runs = NimsforestRunHistory::default();
        let now = Instant::now();
        runs.record_running(7, NimsforestStartupState::default(), now);
        assert_eq!(action(EngineProcess::Released, &runs, now), "keep");
        assert_eq!(action(EngineProcess::Released, &runs, now + STARTUP_TIMEOUT), "replace");

        let partial_start = || NimsforestStartupState {
            operational: true,
            runtime_failure: Some("⚠️".to_owned()),
            ..NimsforestStartupState::default()
        };
        let exit = LastEngineExit { code: Some(0), signal: None, time: String::new() };
        for _ in 0..3 {
            runs.record_running(7, partial_start(), now);
            assert_eq!(action(EngineProcess::Released, &runs, now), "replace");
            runs.record_exit(Some(&exit), Fault::new(Reason::EngineExited, "exited"), now);
        }
        assert_eq!(action(EngineProcess::Ready, &runs, now), "wait");

        runs.record_running(7, partial_start(), now);
        assert_eq!(action(EngineProcess::Released, &runs, now), "keep");
    }
}
