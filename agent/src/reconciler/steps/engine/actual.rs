//! Collects the engine's actual state from the observed process and the local files. Writes nothing.

use std::path::Path;
use std::time::Instant;

use forest_basics::fault::Fault;
use forest_core::nats::quirks::needs_client_gate;
use forest_host::supervisor::ChildCommand;

use super::EngineReconcileStep;
use super::decide::{EngineReconcileInputs, LaunchOptionsMatch, ObservedEngineState};
use super::desired::{DesiredEngine, EngineRunSpec, NatsServerBinary, desired_engine};
use super::release::ReleaseInputs;
use super::server_options::engine_restart_fault;
use super::store_options::RunningEngineStore;
use crate::node::ObservedClusterMember;
use crate::servers::engine::files;
use crate::servers::engine::launch_digest::EngineLaunchConfigHash;
use crate::servers::engine::nats_server::NatsServerEngine;

/// Consecutive failed JetStream API probes before the agent acts. A single failure may be a leader election.
const API_FAILURE_THRESHOLD: u32 = 2;

impl EngineReconcileStep {
    /// Returns the engine's desired state.
    pub(super) fn desired_state(&self, observed: &ObservedClusterMember) -> Result<DesiredEngine, Fault> {
        let Some(binary) = &self.nats_server_binary(observed) else {
            return desired_engine(&self.settings, Ok(None), observed);
        };

        let options = observed.share.server_options(&self.settings).and_then(|options| {
            Ok(options.with_version(self.versions.version_of(binary, &NatsServerEngine)?))
        });
        let pooling = self.state.lock().requested_spec().and_then(|spec| spec.config.pooling());
        let server = match &options {
            Ok(options) => {
                let has_client_gate = self.requires_client_gate(binary, observed)?;
                Ok(Some(NatsServerBinary { binary, has_client_gate, options, pooling }))
            }
            Err(fault) => Err(fault.clone()),
        };
        desired_engine(&self.settings, server, observed)
    }

    /// Returns whether the engine needs the client gate, a config include that can lock clients out. The running
    /// server's version takes precedence, because a newer binary may already be installed and waiting for a restart.
    fn requires_client_gate(&self, binary: &Path, observed: &ObservedClusterMember) -> Result<bool, Fault> {
        let is_responding = observed.engine.runs_generated_config(&self.settings)
            && observed.cluster.view.responding_pid == observed.engine.pid();
        let version = match observed.cluster.view.version {
            Some(running_version) if is_responding => Some(running_version),
            _ => self.versions.version_of(binary, &NatsServerEngine)?,
        };
        Ok(version.is_some_and(needs_client_gate))
    }

    /// Collects the engine's actual state to compare with `desired`.
    pub(super) fn collect_inputs<'a>(
        &self,
        observed: &'a ObservedClusterMember,
        desired: &DesiredEngine,
    ) -> Result<EngineReconcileInputs<'a>, Fault> {
        let view = &observed.cluster.view;
        let settings = &*self.settings;
        let responding_pid = observed.responding_engine_pid();
        let runs_server = observed.engine.runs_generated_config(settings);
        Ok(EngineReconcileInputs {
            now: Instant::now(),
            child: observed.engine.process,
            server_pid: if runs_server { responding_pid } else { None },
            version: if responding_pid.is_some() { view.version } else { None },
            is_api_unreachable: observed.cluster.api_failures >= API_FAILURE_THRESHOLD,
            actual: if let DesiredEngine::Run(run) = desired {
                self.actual_state(run, observed)?
            } else {
                ObservedEngineState::default()
            },
        })
    }

    fn actual_state<'a>(
        &self,
        run: &EngineRunSpec,
        observed: &'a ObservedClusterMember,
    ) -> Result<ObservedEngineState<'a>, Fault> {
        let settings = &*self.settings;
        let spec = &run.spec;
        let pid = observed.engine.pid();
        let launch_match = self.compare_launch(run, observed)?;
        let is_outdated = matches!(launch_match, LaunchOptionsMatch::Differs);

        let restart = self.restart_status(observed)?;
        let store = RunningEngineStore::observe(settings, observed);
        let has_current_limits = store.and_then(|store| store.options_to_reload(settings)).is_none();
        Ok(ObservedEngineState {
            service_user_error: spec.command.service_user().err(),
            is_config_written: spec.is_written(),
            is_config_loaded: spec.is_loaded() && has_current_limits,
            launch_match,
            unreloadable_change: if run.is_nats_server() {
                engine_restart_fault(settings, spec)
            } else {
                None
            },
            start_blocker: pid
                .and_then(|_| self.check_downgrade(run).err().or(observed.start_blocker.clone())),
            restart: restart.pending,
            is_restart_complete: restart.is_request_complete,
            release: if run.is_nats_server() {
                None
            } else {
                ReleaseInputs::collect(settings, observed, is_outdated)
            },
        })
    }

    fn compare_launch(
        &self,
        run: &EngineRunSpec,
        observed: &ObservedClusterMember,
    ) -> Result<LaunchOptionsMatch, Fault> {
        let engine = &observed.engine;
        let Some((pid, program)) = engine.pid().zip(engine.running_program(&self.settings)) else {
            return Ok(LaunchOptionsMatch::NoLaunchSpec);
        };

        let is_current = match (program.properties().reads_generated_config, run.is_nats_server()) {
            (true, true) => true,
            (true, false) => false,
            // The repair starts only if this process times out too.
            (false, true) => return Ok(LaunchOptionsMatch::NoLaunchSpec),
            (false, false) => self.is_application_current(observed, &run.spec.command),
        };
        let digest = EngineLaunchConfigHash::new(&self.settings, &run.spec.command);
        if is_current && digest.matches_process(pid)? {
            return Ok(LaunchOptionsMatch::Matches(digest));
        }
        Ok(LaunchOptionsMatch::Differs)
    }

    /// Returns whether NimsForest was started with `command`, and has the signed files unless it is held. The command covers
    /// the variables that the agent itself sets, which may differ from those of the agent that started the process.
    fn is_application_current(&self, observed: &ObservedClusterMember, command: &ChildCommand) -> bool {
        let engine = &observed.engine;
        engine.command_digest.is_none_or(|digest| digest.to_string() == command.digest())
            && (engine.is_held() || files::are_installed(&self.settings, &observed.share.engine_files()))
    }
}
