//! The daemon's part of an upgrade. The command has downloaded and tested the binaries, and has edited `agent.yaml`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole};
use forest_core::rpc::RestartOptions;
use forest_core::streams::ServerOperation;
use forest_core::streams::data_guard::DataGuard;
use forest_host::signals::StopOrReloadSignal;
use tokio::time::Instant;

use super::{ControlOperation, STATUS_REMEDY};
use crate::control::protocol::{ControlRequest, RELOAD_TIMEOUT};
use crate::node::BinaryDigests;
use crate::node::nimsforest::role::DesiredNimsforestRole;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::version::{BinaryVersionCache, runs_different_binary};

/// Timeout for a new agent to find its engine.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a new agent to learn how it would start the NimsForest that it has adopted.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(60);

impl ControlOperation {
    /// Asks the reconciler to reload the agent, as SIGHUP does. Returns only on failure. After a successful exec, the
    /// new daemon replies.
    pub(super) async fn reload(&mut self) -> Fault {
        let earlier_events = self.daemon.status_updates.borrow().events.count();
        if let Some(signal_requests) = self.daemon.signal_requests.upgrade() {
            // Sending fails only if the daemon is exiting already.
            let _ = signal_requests.send(StopOrReloadSignal::Reload);
        }
        // A lost connection does not prove an exec: the command also reconnects to a daemon that was frozen.
        let process = self.daemon.process_id.to_owned();
        self.acknowledge(ControlRequest::AwaitReload { process, earlier_events });
        self.wait_for_reload_failure(earlier_events).await
    }

    /// Waits until the reconciler refuses the reload in an event after the first `earlier_events`, or for the timeout.
    pub(super) async fn wait_for_reload_failure(&mut self, earlier_events: usize) -> Fault {
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        let refused = Some(Reason::ReloadRefused.into());
        loop {
            let events = self.daemon.status_updates.borrow().events.after(earlier_events);
            if let Some(refusal) = events.into_iter().find(|event| event.reason == refused) {
                return Fault::new(Reason::AgentStart, refusal.message);
            }
            if !self.wait_for_next_status(deadline).await {
                let message = format!("the agent did not restart within {} s", RELOAD_TIMEOUT.as_secs());
                return Fault::new(Reason::AgentStart, message);
            }
        }
    }

    pub(super) async fn accept_downgrade(&self, binary: PathBuf) -> Result<(), Fault> {
        self.run_blocking(move |settings| {
            StoreDowngradeGuard::for_engine(settings, &BinaryVersionCache::default())
                .accept_downgrade(&binary)
        })
        .await
    }

    /// Returns the health report once the agent has found its engine, or after a timeout. A newly started agent has not
    /// found it yet.
    pub(super) async fn wait_for_engine_adoption(&mut self) -> HealthReport {
        let is_engine_known = |report: &HealthReport| {
            let engine = &report.checks[HealthCheckName::EngineProcess];
            !engine.has_reason(Reason::Starting)
                && !engine.has_reason(Reason::EngineStarting)
                && report.binaries.engine.is_some()
        };
        self.wait_for_report(Instant::now() + ADOPTION_TIMEOUT, is_engine_known).await
    }

    /// Waits until the reconciler has installed the binaries with these digests, and then until the servers run them.
    pub(super) async fn finish_upgrade(
        &mut self,
        engine: Option<Sha256>,
        standby: Option<Sha256>,
        options: RestartOptions,
    ) -> Result<HealthReport, Fault> {
        // Both come first, so that one restart serves both.
        let is_installed = |digests: &BinaryDigests| {
            (engine.is_none() || digests.installed_engine == engine)
                && (standby.is_none() || digests.installed_standby == standby)
        };
        if !self.wait_for_digests(options.wait, is_installed).await {
            let message = format!(
                "the agent did not install the new binary within {} s: {}",
                options.wait.as_secs(),
                self.report().checks[HealthCheckName::EngineProcess].output
            );
            return Err(Fault::new(Reason::DownloadFailed, message));
        }

        // An outdated NimsForest is not healthy, so the next steps would wait for it in vain.
        self.restart_outdated_nimsforest(options).await?;
        if let Some(sha256) = engine {
            self.switch_engine(sha256, options).await?;
        }
        if let Some(sha256) = standby {
            self.switch_standby_binary(sha256, options).await?;
        }
        Ok(self.wait_for_engine_adoption().await)
    }

    /// Gives NimsForest a planned restart if this agent would start it with another command or environment. That
    /// also replaces the nats-server that a standby of release 0.2 runs.
    async fn restart_outdated_nimsforest(&mut self, options: RestartOptions) -> Result<(), Fault> {
        if !EngineProperties::of(&self.daemon.settings).has_standby_server {
            return Ok(());
        }

        self.wait_for_engine_adoption().await;
        let deadline = Instant::now() + COMPARISON_TIMEOUT;
        let observed = self.daemon.observed.clone();
        let is_outdated = || {
            let observed = observed.borrow();
            // A switchover needs the node's role.
            let has_role =
                observed.nimsforest.failover_status.desired_role() != DesiredNimsforestRole::Unknown;
            observed.engine.is_outdated().filter(|is_outdated| has_role || !is_outdated)
        };
        while is_outdated().is_none() && self.wait_for_next_status(deadline).await {}
        if is_outdated() != Some(true) {
            return Ok(());
        }

        // The command could not know that this restart is due, so it has not checked the effects on data.
        if !options.is_rollback {
            let operation = ServerOperation::Restart { nodes: vec![self.daemon.settings.node.to_string()] };
            let streams = self.daemon.streams.clone();
            let read = move || {
                let streams = streams.clone();
                async move { Ok::<_, !>(Arc::unwrap_or_clone(streams.gather_current().await)) }
            };
            DataGuard::check(&operation, read).await.plan().approve(options.accept_data_loss)?;
        }

        self.note(
            "restarting the engine, which runs with another command or environment than it would get now",
        );
        self.restart(options).await.map(drop)
    }

    /// Restarts the engine unless it already runs the installed binary, which has the digest `sha256`.
    async fn switch_engine(
        &mut self,
        sha256: Sha256,
        options: RestartOptions,
    ) -> Result<HealthReport, Fault> {
        let report = self.wait_for_engine_adoption().await;
        // A node whose engine is down reports the installed binary, which its next start uses.
        if report.binaries.engine == Some(sha256.to_string()) {
            self.finish_restart(options.wait, report.role == NimsforestRole::Active).await?;
            // A process that was not known yet may have been started from the previous binary.
            let report = self.wait_for_engine_adoption().await;
            if report.binaries.engine == Some(sha256.to_string()) {
                return Ok(report);
            }
        }
        self.restart(options).await
    }

    /// Replaces the processes that still run the standby binary from before the one with the digest `sha256`. NimsForest
    /// is restarted only if this node has the witness, which must not restart on its own.
    async fn switch_standby_binary(&mut self, sha256: Sha256, options: RestartOptions) -> Result<(), Fault> {
        let is_active = self.wait_for_engine_adoption().await.role == NimsforestRole::Active;
        let witness = self.daemon.observed.borrow().witness.pid;
        let comparison = self.run_blocking(move |settings| {
            Ok(witness.is_some_and(|pid| runs_different_binary(pid, &settings.auxiliary_binary().path)))
        });

        if comparison.await? {
            self.restart(options).await?;
        } else if witness.is_some() {
            self.finish_restart(options.wait, is_active).await?;
        }

        // The step of the ingress server restarts it by itself.
        if self.wait_for_digests(options.wait, |digests| digests.running_standby == Some(sha256)).await {
            return Ok(());
        }
        let message =
            format!("a server still runs the previous nats-server after {} s", options.wait.as_secs());
        Err(Fault::new(Reason::NotHealthy, message).with_remedy(STATUS_REMEDY))
    }

    /// Returns whether the digests of the binaries meet `condition` within `timeout`.
    async fn wait_for_digests(
        &self,
        timeout: Duration,
        condition: impl FnMut(&BinaryDigests) -> bool,
    ) -> bool {
        let mut digests = self.daemon.status_updates.borrow().binaries.clone();
        let wait = async {
            if digests.wait_for(condition).await.is_err() {
                // The daemon is exiting, and the command resumes on the next one.
                std::future::pending::<()>().await;
            }
        };
        tokio::time::timeout(timeout, wait).await.is_ok()
    }
}
