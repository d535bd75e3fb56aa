//! Collects the engine's actual state from the observed process and the local files. Writes nothing.

use std::path::Path;
use std::time::Instant;

use forest_core::cluster_record::rotation::CredentialRotationStage;
use forest_jetstream::quirks::needs_client_gate;

use super::EngineReconcileStep;
use super::decide::{EngineReconcileInputs, LaunchOptionsMatch, ObservedEngineState};
use super::desired::{DesiredEngine, EngineRunSpec, NatsServerBinary, desired_engine};
use super::server_options::engine_restart_fault;
use crate::engine::files;
use crate::engine::launch_digest::EngineLaunchConfigHash;
use crate::engine::launch_spec::EngineOrWitnessLaunchSpec;
use crate::engine::nats_server::NatsServerEngine;
use crate::engine::routes::pending::PendingRoutesFile;
use crate::fault::Fault;
use crate::node::{ObservedCluster, ObservedClusterMember};

/// Consecutive failed JetStream API probes before the agent acts. A single failure may be a leader election.
const API_FAILURE_THRESHOLD: u32 = 2;
/// Consecutive probes without a route to a peer before the route counts as missing. Fewer may only mean that a node has
/// just started.
const MISSING_ROUTE_THRESHOLD: u32 = 3;

impl EngineReconcileStep {
    /// Returns the engine's desired state.
    pub(super) fn desired_state(&self, observed: &ObservedClusterMember) -> Result<DesiredEngine, Fault> {
        let record = observed.share.cluster_record();
        let is_rotation_accepted = record
            .is_some_and(|record| record.rotation_progress().stage == CredentialRotationStage::Accepted);
        let new_password_only = self.state().uses_new_route_password(
            observed.engine.pid().filter(|_| is_rotation_accepted),
            has_all_routes(&observed.cluster),
        );
        let binary = self.nats_server_binary(observed);
        let options = observed.share.server_options(&self.settings);
        let pooling = self.state().requested_spec().and_then(|spec| spec.config.pooling());
        let server = match (&binary, &options) {
            (Ok(binary), Ok(options)) => Ok(NatsServerBinary {
                binary,
                has_client_gate: self.requires_client_gate(binary, observed)?,
                options,
                pooling,
            }),
            (Err(fault), _) | (_, Err(fault)) => Err(fault.clone()),
        };
        desired_engine(&self.settings, server, observed, new_password_only, &self.certificates)
    }

    /// Returns whether the engine needs the client gate, a config include that can lock clients out. The running
    /// server's version takes precedence, because a newer binary may already be installed and waiting for a restart.
    fn requires_client_gate(&self, binary: &Path, observed: &ObservedClusterMember) -> Result<bool, Fault> {
        let is_responding = observed.engine.runs_generated_config(&self.settings)
            && observed.cluster.view.responding_pid == observed.engine.pid();
        let version = match observed.cluster.view.version.filter(|_| is_responding) {
            None => self.versions.version_of(binary, &NatsServerEngine)?,
            running_version => running_version,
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
        let responding_pid = observed.engine.pid().filter(|pid| view.responding_pid == Some(*pid));
        let runs_server = observed.engine.runs_generated_config(settings);
        Ok(EngineReconcileInputs {
            now: Instant::now(),
            child: observed.engine.process,
            server_pid: responding_pid.filter(|_| runs_server),
            version: view.version.filter(|_| responding_pid.is_some()),
            config_loaded_at: view.config_loaded_at,
            all_routes_up: has_all_routes(&observed.cluster),
            unsolicited_targets: view.unsolicited_targets.engine.clone(),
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
        let spec = &run.server_spec;
        let pid = observed.engine.pid();
        let launch_match = match (pid, run.spec_for(observed.engine.running_program(settings))) {
            (Some(pid), Some(process_spec)) => {
                let digest = EngineLaunchConfigHash::new(settings, &process_spec.command);
                let has_current_files = !observed.engine.is_application_process(pid)
                    || files::are_installed(settings, &observed.share.engine_files());
                if has_current_files && digest.matches_process(pid)? {
                    LaunchOptionsMatch::Matches(digest)
                } else {
                    LaunchOptionsMatch::Differs
                }
            }
            _ => LaunchOptionsMatch::NoLaunchSpec,
        };
        let (restart, is_restart_complete) = self.pending_restart(observed)?;
        let written_at = |spec: &EngineOrWitnessLaunchSpec| spec.written_at().filter(|_| spec.is_written());
        let previous = self.state().requested_spec().filter(|previous| previous != spec);
        Ok(ObservedEngineState {
            service_user_error: spec.command.service_user().err(),
            config_written_at: written_at(spec),
            previous_config: previous
                .and_then(|previous| Some((previous.config.clone(), written_at(&previous)?))),
            has_pending_routes: pid
                .is_some_and(|pid| PendingRoutesFile::new(settings).is_recorded(pid, &spec.config)),
            launch_match,
            unreloadable_change: engine_restart_fault(settings, spec),
            start_blocker: pid
                .and_then(|_| self.check_downgrades(run).err().or(observed.firewall_start_blocker.clone())),
            restart,
            is_restart_complete,
            swap: self.swap_inputs(observed, run),
        })
    }
}

/// Returns whether the engine has a route to every reachable node.
fn has_all_routes(cluster: &ObservedCluster) -> bool {
    cluster.missing_route_probes.is_none_or(|(failed_probes, _)| failed_probes < MISSING_ROUTE_THRESHOLD)
}
