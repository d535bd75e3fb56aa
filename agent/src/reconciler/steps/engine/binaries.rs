//! Selects the binaries that run on the store, and checks that each is allowed to use it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_host::atomic_file::{FileIdentity, file_identity};

use super::EngineReconcileStep;
use super::desired::EngineRunSpec;
use crate::host::blocking::run_blocking;
use crate::node::ObservedClusterMember;

/// Maximum wait for a running NimsForest to report its embedded server version.
const VERSION_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

impl EngineReconcileStep {
    /// Returns the nats-server binary to run. A standby server must be compatible with NimsForest's embedded server.
    pub(super) fn nats_server_binary(&self, observed: &ObservedClusterMember) -> Result<PathBuf, Fault> {
        let Some(standby_binary) = &self.standby_binary else {
            return Ok(self.settings.engine.binary.clone());
        };
        let path = standby_binary.path.clone();
        if standby_binary.pending_download(&observed.share)?.is_none() {
            self.embedded_version
                .check_standby_with_reported(self.reported_embedded_version(observed)?, &path)?;
        }
        Ok(path)
    }

    /// Returns the problem of the standby server's binary that a download would fix, and the identity of its file.
    pub(super) async fn inspect_standby_binary(
        &self,
        observed: &ObservedClusterMember,
    ) -> Result<(Option<Fault>, Option<FileIdentity>), Fault> {
        let Some(binary) = self.standby_binary.clone() else { return Ok((None, None)) };
        let share = observed.share.clone();
        run_blocking(move || Ok((binary.pending_download(&share)?, file_identity(&binary.path)))).await
    }

    /// Returns the embedded NATS server version that the running NimsForest reports.
    ///
    /// # Errors
    /// Fails with `engine_starting` while a newly started agent is still waiting for that version. No standby server
    /// may replace NimsForest until it is known.
    fn reported_embedded_version(
        &self,
        observed: &ObservedClusterMember,
    ) -> Result<Option<NatsVersion>, Fault> {
        let Some(pid) = observed.engine.pid() else { return Ok(None) };
        if observed.engine.runs_generated_config(&self.settings) {
            return Ok(None);
        }
        if observed.cluster.view.responding_pid == Some(pid) {
            return Ok(observed.cluster.view.version);
        }

        let is_starting = self.state.lock().last_request.is_none()
            && observed.nimsforest.runs.uptime(Instant::now()) < VERSION_REPORT_TIMEOUT;
        if is_starting && self.embedded_version.version().is_none() {
            let message = "NimsForest is running but has not reported its embedded NATS server version yet";
            return Err(Fault::new(Reason::EngineStarting, message));
        }
        Ok(None)
    }

    /// Checks that each binary in `run` is new enough to use the JetStream store.
    pub(super) fn check_downgrades(&self, run: &EngineRunSpec) -> Result<(), Fault> {
        self.downgrade_guard.for_nats_server().check_binary(&run.server_spec.command.binary)?;
        run.nimsforest_spec
            .iter()
            .try_for_each(|spec| self.downgrade_guard.check_binary(&spec.command.binary).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::config::{AgentSettings, BinaryPathAndDownloadSource};
    use crate::node::{ObservedChildProcess, ProbedClusterState};
    use crate::reconciler::steps::AuxiliaryServerBinary;
    use crate::servers::engine::version::BinaryVersionCache;
    use crate::share::ShareClient;

    /// In this test the embedded NATS server version cannot be read from the NimsForest binary, and no previous agent
    /// run has recorded it.
    #[test]
    fn standby_nats_server_must_match_the_nats_version_reported_by_the_running_nimsforest() {
        let dir = tempfile::tempdir().unwrap();
        let temp_path = |name: &str| dir.path().join(name);
        fs::write(temp_path("forest"), "no version info").unwrap();
        forest_basics::testing::write_script(
            &temp_path("server"),
            "#!/bin/sh\necho 'nats-server: v2.15.1'\n",
        );
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{kind: nimsforest, binary: {}}}, state_dir: {}}}",
            temp_path("forest").display(),
            dir.path().display()
        );
        let settings = Arc::new(AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap());
        let server = AuxiliaryServerBinary::new(
            &settings,
            BinaryPathAndDownloadSource { path: temp_path("server"), download: None },
        );
        let share_client = ShareClient::new(Arc::clone(&settings), Default::default());
        let supervisor_tx = tokio::sync::mpsc::unbounded_channel().0;
        let versions = BinaryVersionCache::default();
        let step = EngineReconcileStep::new(&share_client, Some(server), &supervisor_tx, &versions, None);
        let observed_with = |responding_pid, version| {
            let mut observed = ObservedClusterMember::default();
            observed.engine.process = ObservedChildProcess::RUNNING;
            observed.cluster.view =
                Arc::new(ProbedClusterState { responding_pid, version, ..ProbedClusterState::default() });
            observed
        };
        let refusal_reason =
            |observed: &ObservedClusterMember| step.nats_server_binary(observed).unwrap_err().reason;
        assert_eq!(refusal_reason(&observed_with(None, None)), Reason::EngineStarting);
        assert_eq!(
            refusal_reason(&observed_with(Some(7), Some(NatsVersion::new(2, 12, 3)))),
            Reason::NimsforestNoServer
        );
        assert_eq!(
            step.nats_server_binary(&observed_with(Some(7), Some(NatsVersion::new(2, 15, 0)))),
            Ok(temp_path("server"))
        );
        assert_eq!(
            step.nats_server_binary(&ObservedClusterMember::default()),
            Ok(temp_path("server")),
            "any standby server is accepted if the embedded version is unknown"
        );
    }
}
