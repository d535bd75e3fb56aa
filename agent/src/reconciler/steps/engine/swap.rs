//! Switches the engine process between NimsForest and its standby server.
//!
//! NimsForest cannot start on a store that it has used before, because the consumers from its previous run are in the
//! way. It is therefore always started from a standby server that uses the same store and server name and has deleted
//! those consumers. Whenever NimsForest exits, the supervisor immediately starts the
//! standby server again.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::streams::format_name_list;
use forest_host::supervisor::ChildProcessControlRequest;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::mover::{ReplicaGoals, ReplicaMoverOptions};
use forest_jetstream::system;
use tokio::time::timeout;

use super::EngineReconcileStep;
use super::action::EngineProcessAction;
use super::desired::EngineRunSpec;
use crate::host::blocking::run_blocking;
use crate::nimsforest::plan::single_replica_on;
use crate::nimsforest::queue::conversion;
use crate::nimsforest::streams;
use crate::node::nimsforest::role::DesiredNimsforestRole;
use crate::node::nimsforest::runs::NimsforestRunHistory;
use crate::node::{ObservedClusterMember, SystemAccountEndpoint};
use crate::reconciler::steps::ReconcileDecision;
use crate::servers::engine::files;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Timeout for a running NimsForest to become operational. It exits much sooner by itself if JetStream does not
/// respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time during which a request to the supervisor to replace the engine process is not repeated.
const REPLACE_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout for a consumer to become unbound. That happens almost immediately once the bound process has exited.
const CONSUMER_UNBIND_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const START_CANCELLED_MESSAGE: &str = "NimsForest is no longer meant to start on this node";

/// Inputs of the decision to switch the engine between NimsForest and the standby nats-server.
#[derive(Debug, Clone, Copy)]
pub(super) struct NimsforestStandbySwitchInputs<'a> {
    /// The engine's pid, or `None` if no process is running or it has been asked to stop.
    pid: Option<u32>,
    /// Whether the server responds and its JetStream accepts changes.
    is_jetstream_ready: bool,
    runs: &'a NimsforestRunHistory,
    now: Instant,
}

/// Returns the next action in switching between NimsForest and the standby nats-server. `last_replacement` is the pid
/// and time of the last request to replace a process. Returns `None` if NimsForest runs or a process is being started.
pub(super) fn next_action(
    inputs: &NimsforestStandbySwitchInputs<'_>,
    last_replacement: Option<(u32, Instant)>,
) -> Option<ReconcileDecision<EngineProcessAction>> {
    let NimsforestStandbySwitchInputs { runs, now, .. } = *inputs;
    let pid = inputs.pid?;
    if last_replacement.is_some_and(|(replaced_pid, requested_at)| {
        replaced_pid == pid && now.saturating_duration_since(requested_at) < REPLACE_RETRY_INTERVAL
    }) {
        return None;
    }

    let fault = |message: &str| Fault::new(Reason::NimsforestPreparingStore, message);
    if runs.pid() == Some(pid) {
        let cause = match runs.partial_start_to_retry() {
            Some(quotation) => format!("its start was incomplete; {quotation}"),
            None if runs.startup()?.operational || runs.uptime(now) < STARTUP_TIMEOUT => return None,
            None => format!("NimsForest is not fully operational after {} s", STARTUP_TIMEOUT.as_secs()),
        };
        let drift = fault(&format!("NimsForest must be restarted: {cause}"));
        return Some(ReconcileDecision::Pending(drift, EngineProcessAction::SwitchToStandby(pid, cause)));
    }

    let wait_with = |message: &str| ReconcileDecision::Waiting(fault(message));
    if let Some(retry_at) = runs.next_start_at()
        && retry_at > now
    {
        return Some(wait_with(&format!("retrying NimsForest in {} s", (retry_at - now).as_secs() + 1)));
    }
    if !inputs.is_jetstream_ready {
        return Some(wait_with("waiting for the standby nats-server to be ready before starting NimsForest"));
    }
    Some(ReconcileDecision::Pending(
        fault("NimsForest has not replaced the standby nats-server yet"),
        EngineProcessAction::SwitchToNimsforest(pid),
    ))
}

impl EngineReconcileStep {
    /// Returns the inputs of the decision to switch from the standby nats-server to NimsForest, or `None` if this node
    /// should not run NimsForest or another node may be running it.
    pub(super) fn swap_inputs<'a>(
        &self,
        observed: &'a ObservedClusterMember,
        run: &EngineRunSpec,
    ) -> Option<NimsforestStandbySwitchInputs<'a>> {
        run.nimsforest_spec.as_ref()?;
        let may_start = match observed.nimsforest.failover_status.desired_role() {
            // Another node may be running NimsForest, or it could not start yet.
            DesiredNimsforestRole::Unknown | DesiredNimsforestRole::Preparing => false,
            // Preparations made for a previous process must be checked again.
            DesiredNimsforestRole::Active(pid) => observed.engine.pid() == Some(pid),
            DesiredNimsforestRole::Founder | DesiredNimsforestRole::Standby => true,
        };
        if observed.nimsforest.runs.pid().is_none() && (!may_start || observed.share.suspends_nimsforest()) {
            return None;
        }

        let is_responding = observed.responding_engine_pid().is_some();
        let is_jetstream_ready = is_responding && observed.cluster.view.reported_leader.is_some();
        Some(NimsforestStandbySwitchInputs {
            pid: observed.engine.pid(),
            is_jetstream_ready,
            runs: &observed.nimsforest.runs,
            now: Instant::now(),
        })
    }

    /// Prepares the store through the standby server `pid`, and then replaces that server with NimsForest.
    pub(super) async fn switch_to_nimsforest(
        &self,
        pid: u32,
        nimsforest_spec: &ServerLaunchSpec,
        observed: &ObservedClusterMember,
    ) -> Result<String, Fault> {
        let settings = self.settings.clone();
        let signed_files = observed.share.engine_files();
        let downgrade_guard = self.downgrade_guard.clone();
        let spec = nimsforest_spec.clone();
        run_blocking(move || {
            files::install(&settings, &signed_files)?;
            downgrade_guard.check_binary(&spec.command.binary)?;
            spec.command.service_user()?;
            spec.write()
        })
        .await?;

        self.prepare_restart().await;
        // The consumers may belong to another node's NimsForest by now, which would never notice their deletion.
        if is_start_cancelled(observed) {
            return Ok(START_CANCELLED_MESSAGE.to_owned());
        }

        let to_fault =
            |err: NatsServerRequestError| Fault::new(Reason::NimsforestPreparingStore, err.to_string());
        let client = NatsClient::connect(self.settings.listen.client, QUICK_REQUEST_TIMEOUT)
            .await
            .map_err(to_fault)?;
        let deleted_consumers = streams::delete_observers(&client).await.map_err(to_fault)?;
        wait_until_consumer_unbound(&client).await.map_err(to_fault)?;
        self.move_streams_to_founder(observed, &client).await.map_err(to_fault)?;
        streams::advance_humus_to_decomposer(&client).await.map_err(to_fault)?;
        conversion::prepare_start(&client, &self.settings, &observed.share).await.map_err(to_fault)?;

        self.transfer_meta_leadership(observed).await;
        if is_start_cancelled(observed) {
            return Ok(START_CANCELLED_MESSAGE.to_owned());
        }

        let cleanup_summary = match &deleted_consumers[..] {
            [] => "no stale consumers to delete".to_owned(),
            deleted_consumers => {
                format!("deleted stale consumers from previous runs: {}", format_name_list(deleted_consumers))
            }
        };
        let reason =
            format!("replacing the standby nats-server (pid {pid}) with NimsForest; {cleanup_summary}");
        let command = nimsforest_spec.command.clone();
        self.request_run(ChildProcessControlRequest::RunOnce {
            replace_pid: pid,
            command,
            reason: reason.clone(),
        });
        Ok(reason)
    }

    /// Moves NimsForest's streams to this node in a forest without a leader lease, so that NimsForest does not depend
    /// on the other node. A restore may have put them on either.
    async fn move_streams_to_founder(
        &self,
        observed: &ObservedClusterMember,
        client: &NatsClient,
    ) -> NatsResult<()> {
        let is_founder_of_two = observed.nimsforest.failover_status.desired_role()
            == DesiredNimsforestRole::Founder
            && observed.share.peer_ids().next().is_some();
        if !is_founder_of_two {
            return Ok(());
        }
        let Some(restarts) = &self.restarts else { return Ok(()) };

        let contents = streams::fetch_state(client, &streams::NIMSFOREST_STREAMS).await?;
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

    /// Transfers meta leadership away from this node's server, so that the meta group keeps a leader during the switch.
    /// If that fails, the next process waits for an election.
    async fn transfer_meta_leadership(&self, observed: &ObservedClusterMember) {
        let own_name = self.settings.node.as_str();
        let Some(SystemAccountEndpoint { address, key, witness: Some(_) }) =
            observed.system_account_endpoint(&self.settings)
        else {
            return;
        };

        let transfer = async {
            let client = NatsClient::connect_as(address, Some(&key), QUICK_REQUEST_TIMEOUT).await?;
            let poller = Poller::without_timeout(POLL_INTERVAL);
            while system::fetch_meta_group(&client, QUICK_REQUEST_TIMEOUT)
                .await?
                .is_some_and(|group| group.leader == own_name)
            {
                system::step_down_meta_leader(&client, QUICK_REQUEST_TIMEOUT).await?;
                poller.pause().await;
            }
            Ok::<_, NatsServerRequestError>(())
        };

        if let Ok(Err(err)) = timeout(2 * QUICK_REQUEST_TIMEOUT, transfer).await {
            tracing::debug!(%err, "failed to step down as meta leader before starting NimsForest");
        }
    }
}

/// Returns whether the lease was lost or is being released. The role is current even if `observed` is old.
fn is_start_cancelled(observed: &ObservedClusterMember) -> bool {
    observed.nimsforest.failover_status.desired_role() == DesiredNimsforestRole::Standby
}

/// Waits until no client is bound to NimsForest's exclusive consumer.
async fn wait_until_consumer_unbound(client: &NatsClient) -> NatsResult<()> {
    let check_unbound = || async {
        let state = streams::fetch_state(client, &[]).await?;
        if !state.decomposer.is_some_and(|decomposer| decomposer.bound) {
            return Ok(());
        }
        let request = format!("consumer {} of stream {}", streams::DECOMPOSER, streams::HUMUS);
        Err(NatsServerRequestError::new(request, "a client is still bound to the consumer"))
    };
    Poller::new(CONSUMER_UNBIND_TIMEOUT, POLL_INTERVAL).until(check_unbound).await
}

#[cfg(test)]
mod tests {
    use forest_basics::engine_exit::LastEngineExit;

    use super::*;
    use crate::node::nimsforest::startup::NimsforestStartupState;

    fn inputs(runs: &NimsforestRunHistory, now: Instant) -> NimsforestStandbySwitchInputs<'_> {
        NimsforestStandbySwitchInputs { pid: Some(7), is_jetstream_ready: true, runs, now }
    }

    #[test]
    fn nimsforest_replaces_the_standby_nats_server_only_once_jetstream_is_ready() {
        let runs = NimsforestRunHistory::default();
        let now = Instant::now();
        assert!(matches!(
            next_action(&inputs(&runs, now), None),
            Some(ReconcileDecision::Pending(_, EngineProcessAction::SwitchToNimsforest(7)))
        ));
        assert!(
            next_action(&NimsforestStandbySwitchInputs { pid: None, ..inputs(&runs, now) }, None).is_none()
        );
        assert!(matches!(
            next_action(
                &NimsforestStandbySwitchInputs { is_jetstream_ready: false, ..inputs(&runs, now) },
                None
            ),
            Some(ReconcileDecision::Waiting(_))
        ));
        assert!(
            next_action(&inputs(&runs, now), Some((7, now))).is_none(),
            "the replacement was already requested"
        );
        assert!(matches!(
            next_action(&inputs(&runs, now + REPLACE_RETRY_INTERVAL), Some((7, now))),
            Some(ReconcileDecision::Pending(_, EngineProcessAction::SwitchToNimsforest(7)))
        ));
        assert!(matches!(
            next_action(&inputs(&runs, now), Some((6, now))),
            Some(ReconcileDecision::Pending(_, EngineProcessAction::SwitchToNimsforest(7)))
        ));
    }

    #[test]
    fn nimsforest_that_fails_to_start_fully_is_restarted_a_limited_number_of_times() {
        let mut runs = NimsforestRunHistory::default();
        let now = Instant::now();
        runs.record_running(7, NimsforestStartupState::default(), now);
        assert!(next_action(&inputs(&runs, now), None).is_none());
        assert!(matches!(
            next_action(&inputs(&runs, now + STARTUP_TIMEOUT), None),
            Some(ReconcileDecision::Pending(_, EngineProcessAction::SwitchToStandby(7, _)))
        ));
        let partial_start = || NimsforestStartupState {
            operational: true,
            runtime_failure: Some("⚠️".to_owned()),
            ..NimsforestStartupState::default()
        };
        let exit = LastEngineExit { code: Some(0), signal: None, time: String::new() };
        for _ in 0..3 {
            runs.record_running(7, partial_start(), now);
            assert!(matches!(
                next_action(&inputs(&runs, now), None),
                Some(ReconcileDecision::Pending(_, EngineProcessAction::SwitchToStandby(7, _)))
            ));
            runs.record_exit(Some(&exit), Fault::new(Reason::EngineExited, "exited"), now);
        }
        assert!(matches!(next_action(&inputs(&runs, now), None), Some(ReconcileDecision::Waiting(_))));
        runs.record_running(7, partial_start(), now);
        assert!(next_action(&inputs(&runs, now), None).is_none());
    }
}
