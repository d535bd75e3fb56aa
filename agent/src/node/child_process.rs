//! The observed state of the agent's child processes.

use forest_basics::binary::Sha256;
use forest_host::atomic_file::FileIdentity;
use forest_host::supervisor::{ChildProcessControlRequest, ChildProcessPhase, ChildProcessStatus, HoldState};
use tokio::sync::mpsc;

use crate::config::AgentSettings;
use crate::node::DetectedServerHang;
use crate::node::nimsforest::store_load::StoreLoad;
use crate::servers::engine::{Engine, configured_engine};

/// Identifies a child process of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildProcessName {
    /// The engine process: the node's main nats-server, or NimsForest.
    Engine,
    /// The witness process: an extra nats-server that provides a vote in the meta group.
    Witness,
    /// The ingress server: the nats-server that accepts external clients.
    Ingress,
}

/// Channel on which reconcile steps send the desired state of a child process.
pub type DesiredRunSender = mpsc::UnboundedSender<(ChildProcessName, ChildProcessControlRequest)>;

/// What is known about the engine, the witness or the ingress server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObservedChildProcess {
    /// Pid of the child process while it is running and has not been asked to stop.
    pub pid: Option<u32>,
    /// Whether the child process is running or its supervisor will start it.
    pub active: bool,
    /// Whether the child process has stopped on request.
    pub stopped: bool,
    /// The hang that the watchdog has detected. The ingress server has no watchdog.
    pub hang: Option<DetectedServerHang>,
}

impl ObservedChildProcess {
    /// Merges the status that the supervisor reports. Returns whether anything has changed.
    pub(crate) fn merge_status(&mut self, status: &ChildProcessStatus) -> bool {
        let stopped = matches!(status.phase, ChildProcessPhase::Stopped { .. });
        let active = !stopped && status.phase != ChildProcessPhase::Idle;
        let merged = Self { pid: status.pid(), active, stopped, ..*self };
        std::mem::replace(self, merged) != merged
    }

    /// Returns whether the supervisor has been asked neither to run nor to stop this child process.
    #[must_use]
    pub fn is_unsupervised(&self) -> bool {
        !self.active && !self.stopped
    }

    /// Returns the detected hang if it concerns the process that is running now.
    #[must_use]
    pub fn current_hang(&self) -> Option<DetectedServerHang> {
        self.hang.filter(|hang| self.pid == Some(hang.pid))
    }
}

#[cfg(test)]
impl ObservedChildProcess {
    pub(crate) const RUNNING: Self = Self { pid: Some(7), active: true, stopped: false, hang: None };
    pub(crate) const EXITED: Self = Self { pid: None, active: false, stopped: true, ..Self::RUNNING };
}

/// The result of comparing an engine process with the way in which this agent would start it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaunchComparison {
    pub pid: u32,
    /// Whether the process has another command, another environment or other files.
    pub is_outdated: bool,
}

/// The engine process and the program that it runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct ObservedEngine {
    /// State of the engine process.
    pub process: ObservedChildProcess,
    /// Pid and program of the last engine process that was identified. In place of NimsForest, that can be
    /// a nats-server.
    pub program: Option<(u32, &'static dyn Engine)>,
    /// The state of NimsForest's hold. A process that release 0.2 has started has none.
    pub hold: Option<HoldState>,
    /// Whether NimsForest can load its store in time.
    pub store_load: StoreLoad,
    /// Digest of the command that started the engine process, if the supervisor knows it.
    pub command_digest: Option<Sha256>,
    /// The latest comparison, which may be that of an earlier process.
    pub launch: Option<LaunchComparison>,
    /// File identity of the engine binary.
    pub binary_identity: Option<FileIdentity>,
    /// File identity of the nats-server beside NimsForest.
    pub standby_binary_identity: Option<FileIdentity>,
}

impl ObservedEngine {
    /// Returns the pid of the engine while it is running and has not been asked to stop.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.pid
    }

    /// Merges the status that the supervisor reports, and identifies the program of a new process. Returns whether
    /// either has changed.
    pub(crate) fn merge_status(&mut self, settings: &AgentSettings, status: &ChildProcessStatus) -> bool {
        if self.is_held() && status.phase == ChildProcessPhase::Backoff {
            self.store_load.record_exit(&status.exit_log_tail);
        }
        let has_changed = self.process.merge_status(status) || self.hold != status.hold;
        self.hold = status.hold;
        self.command_digest = status.command_digest;
        let Some(pid) = self.unidentified_pid() else { return has_changed };
        let program = configured_engine(settings).identify_process(settings, pid);
        let previous = std::mem::replace(&mut self.program, program.map(|program| (pid, program)));
        has_changed || previous.is_some() || program.is_some()
    }

    /// Returns whether the engine is a NimsForest whose application has not been released.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(self.hold, Some(HoldState::Approaching | HoldState::Held))
    }

    /// Returns the pid of the engine if that is NimsForest, held or not.
    #[must_use]
    pub fn application_pid(&self) -> Option<u32> {
        self.pid()
            .filter(|pid| self.program_of(*pid).is_some_and(|it| !it.properties().reads_generated_config))
    }

    /// Returns the engine's pid if it is not yet known whether the process is NimsForest or a nats-server.
    #[must_use]
    pub fn unidentified_pid(&self) -> Option<u32> {
        self.pid().filter(|pid| self.program_of(*pid).is_none())
    }

    /// Returns the program of the running engine process, or of the last one that ran.
    #[must_use]
    pub fn last_program(&self, settings: &AgentSettings) -> &'static dyn Engine {
        self.program.map_or(configured_engine(settings), |(_, program)| program)
    }

    /// Returns the program of the engine process, or `None` if there is no process or it is not identified yet.
    #[must_use]
    pub fn running_program(&self, settings: &AgentSettings) -> Option<&'static dyn Engine> {
        let pid = self.pid()?;
        let configured = configured_engine(settings);
        if configured.properties().has_standby_server { self.program_of(pid) } else { Some(configured) }
    }

    /// Returns whether the engine process reads the config that the agent generates.
    #[must_use]
    pub fn runs_generated_config(&self, settings: &AgentSettings) -> bool {
        self.running_program(settings).is_some_and(|program| program.properties().reads_generated_config)
    }

    /// Returns whether this agent would start the engine process differently. Returns `None` while it is still to be
    /// compared.
    #[must_use]
    pub fn is_outdated(&self) -> Option<bool> {
        let Some(pid) = self.pid() else { return Some(false) };
        self.launch.filter(|launch| launch.pid == pid).map(|launch| launch.is_outdated)
    }

    fn program_of(&self, pid: u32) -> Option<&'static dyn Engine> {
        self.program.filter(|(identified_pid, _)| *identified_pid == pid).map(|(_, program)| program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::engine::nats_server::NatsServerEngine;
    use crate::servers::engine::nimsforest::NimsforestEngine;

    #[test]
    fn nimsforest_node_has_no_running_program_until_its_current_process_is_identified() {
        let settings_with = |kind: &str| {
            let text = format!("{{forest_id: f, node_id: n, engine: {{kind: {kind}}}}}");
            AgentSettings::parse(&text, "agent.yaml".as_ref()).unwrap()
        };
        let running_name = |kind, program| {
            let engine = ObservedEngine {
                process: ObservedChildProcess::RUNNING,
                program,
                ..ObservedEngine::default()
            };
            engine.running_program(&settings_with(kind)).map(|program| program.properties().name)
        };
        assert_eq!(running_name("nats-server", None), Some("nats-server"));
        assert_eq!(running_name("nimsforest", None), None);
        assert_eq!(running_name("nimsforest", Some((6, &NimsforestEngine))), None);
        assert_eq!(running_name("nimsforest", Some((7, &NimsforestEngine))), Some("nimsforest"));
        assert_eq!(running_name("nimsforest", Some((7, &NatsServerEngine))), Some("nats-server"));
    }

    #[test]
    fn process_is_outdated_only_by_a_comparison_of_its_own() {
        let is_outdated = |pid| {
            let launch = Some(LaunchComparison { pid, is_outdated: true });
            ObservedEngine { process: ObservedChildProcess::RUNNING, launch, ..ObservedEngine::default() }
                .is_outdated()
        };
        assert_eq!([7, 6].map(is_outdated), [Some(true), None]);
    }
}
