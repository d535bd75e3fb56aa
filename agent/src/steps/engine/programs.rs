//! Selects the binaries that run on the store, and checks that each is allowed to use it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::version::Version;

use super::EngineStep;
use super::wanted::Run;
use crate::child::Want;
use crate::engine::plain;
use crate::engine::planned::Planned;
use crate::fault::Fault;
use crate::node::Seen;
use crate::settings::EngineKind;
use crate::steps::disk::off_thread;

/// Maximum wait for a running NimsForest to report its embedded server version.
const ANSWERS: Duration = Duration::from_secs(60);

impl EngineStep {
    /// Returns the nats-server binary to run. A standby server must be compatible with NimsForest's embedded server.
    pub(super) fn program(&self, seen: &Seen) -> Result<PathBuf, Fault> {
        if self.settings.engine.kind == EngineKind::NatsServer {
            return Ok(self.settings.engine.binary.clone());
        }
        let path = self.server.path.clone()?;
        if self.server.due(seen)?.is_none() {
            if !path.exists() {
                let message =
                    format!("the standby nats-server binary {} for NimsForest does not exist", path.display());
                let fault = Fault::new(Reason::NimsforestNoServer, message);
                return Err(match self.inside.version() {
                    Some(version) => fault.advise(plain::advice(version)),
                    None => fault,
                });
            }
            self.inside.admits_beside(self.told(seen)?, &path)?;
        }
        Ok(path)
    }

    /// Returns the embedded NATS server version that the running NimsForest reports.
    ///
    /// # Errors
    /// Fails with `engine_starting` while a newly started agent is still waiting for that version. No standby server
    /// may replace NimsForest until it is known.
    fn told(&self, seen: &Seen) -> Result<Option<Version>, Fault> {
        let Some(pid) = seen.engine.pid.filter(|_| !seen.runs_server(&self.settings)) else {
            return Ok(None);
        };
        if seen.view.answers == Some(pid) {
            return Ok(seen.view.version);
        }
        let begins = !self.memory().has_asked() && seen.lives.lasts(Instant::now()) < ANSWERS;
        if begins && self.inside.version().is_none() {
            let message = "NimsForest is running but has not reported its embedded NATS server version yet";
            return Err(Fault::new(Reason::EngineStarting, message));
        }
        Ok(None)
    }

    /// Checks that each binary in `run` is allowed to use the store.
    pub(super) fn admits(&self, run: &Run) -> Result<(), Fault> {
        let server = &run.planned.command.program;
        match (self.settings.engine.kind, &run.application) {
            (EngineKind::NatsServer, _) => self.written.admits(server).map(drop),
            (EngineKind::Nimsforest, application) => {
                self.written.by_server().admits(server)?;
                application.as_ref().map_or(Ok(()), |own| self.written.admits(&own.command.program).map(drop))
            }
        }
    }

    /// Starts NimsForest once without a standby server. It is never restarted automatically, because nothing could
    /// prepare its store.
    pub(super) async fn start_alone(&self, planned: Planned, fault: &Fault) -> Result<String, Fault> {
        let written = planned.clone();
        off_thread(move || written.write()).await?;
        let reason = format!(
            "starting NimsForest on an empty store; it cannot be restarted without a standby nats-server: {}",
            fault.message
        );
        self.want(Want::Once { instead_of: None, command: planned.command, reason: reason.clone() });
        Ok(reason)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::engine::certificate::Certificates;
    use crate::engine::program::Versions;
    use crate::node::{ChildView, View};
    use crate::settings::{Program, Settings};
    use crate::share::lane::Lane;
    use crate::steps::{Registrar, SecretsKeeper, ServerProgram};

    /// The version cannot be read from the NimsForest binary, and no previous agent run has recorded it.
    #[test]
    fn standby_server_must_match_the_version_reported_by_the_running_nimsforest() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("forest"), "no version info").unwrap();
        fs::write(at("server"), "#!/bin/sh\necho 'nats-server: v2.15.1'\n").unwrap();
        fs::set_permissions(at("server"), fs::Permissions::from_mode(0o755)).unwrap();
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{kind: nimsforest, binary: {}}}, state_dir: {}}}",
            at("forest").display(),
            dir.path().display()
        );
        let settings = Arc::new(Settings::parse(&text, Path::new("agent.yaml")).unwrap());
        let server = ServerProgram::new(&settings, Ok(Program { path: at("server"), download: None }));
        let registrar =
            Registrar::new(Arc::clone(&settings), Default::default(), Arc::new(Lane::new("reads")));
        let wants = tokio::sync::mpsc::unbounded_channel().0;
        let keepers = (SecretsKeeper::new(registrar), Certificates::new(Arc::clone(&settings)));
        let step = EngineStep::new(settings, server, keepers, wants, &Versions::default());
        let with = |answers, version| Seen {
            engine: ChildView { pid: Some(7), active: true, stopped: false },
            view: Arc::new(View { answers, version, ..View::default() }),
            ..Seen::default()
        };
        let refused = |seen: &Seen| step.program(seen).unwrap_err().reason;
        assert_eq!(refused(&with(None, None)), Reason::EngineStarting);
        assert_eq!(refused(&with(Some(7), Some(Version::new(2, 12, 3)))), Reason::NimsforestNoServer);
        assert_eq!(step.program(&with(Some(7), Some(Version::new(2, 15, 0)))), Ok(at("server")));
        assert_eq!(step.program(&Seen::default()), Ok(at("server")), "any standby server is accepted if the embedded version is unknown");
    }
}
