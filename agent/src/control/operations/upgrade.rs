//! The daemon's part of an upgrade. The command has downloaded and tested the binaries, and has edited `agent.yaml`.

use std::path::PathBuf;
use std::time::Duration;

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole};
use forest_core::rpc::RestartOptions;
use forest_host::signals::StopOrReloadSignal;
use tokio::time::Instant;

use super::ControlOperation;
use crate::control::protocol::{ControlRequest, RELOAD_TIMEOUT};
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::version::BinaryVersionCache;

/// Timeout for a new agent to find its engine.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Waits until the reconciler has installed the engine binary with the digest `sha256`, then restarts the engine
    /// unless it already runs that binary.
    pub(super) async fn switch_engine(
        &mut self,
        sha256: Sha256,
        options: RestartOptions,
    ) -> Result<HealthReport, Fault> {
        self.wait_for_engine_binary(sha256, options.wait).await?;
        let report = self.wait_for_engine_adoption().await;
        // A standby node and a node whose engine is down report the installed binary, which their next start uses.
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

    async fn wait_for_engine_binary(&self, sha256: Sha256, timeout: Duration) -> Result<(), Fault> {
        let mut digests = self.daemon.status_updates.borrow().binaries.clone();
        let installed = digests.wait_for(|digests| digests.installed_engine == Some(sha256));
        let installed = async {
            if installed.await.is_err() {
                // The daemon is exiting, and the command resumes on the next one.
                std::future::pending::<()>().await;
            }
        };
        if tokio::time::timeout(timeout, installed).await.is_ok() {
            return Ok(());
        }

        let message = format!(
            "the agent did not install {} within {} s: {}",
            self.daemon.settings.engine.binary.display(),
            timeout.as_secs(),
            self.report().checks[HealthCheckName::EngineProcess].output
        );
        Err(Fault::new(Reason::DownloadFailed, message))
    }
}
