//! Launch digest: a hash of the engine's settings that a reload cannot change. It is recorded in `runtime_dir` when the
//! process is first seen, so that a later agent can detect that `agent.yaml` no longer matches the running engine.

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_host::supervisor::ChildCommand;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::EngineProperties;

/// A hash of the configured engine settings that a reload cannot change, and the file that records the same hash for
/// the running engine.
#[derive(Debug, Clone)]
pub struct EngineLaunchConfigHash {
    file: AgentStateFile<RunningEngineConfigHash>,
    digest: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RunningEngineConfigHash {
    pid: u32,
    digest: String,
}

impl AgentStateFileContents for RunningEngineConfigHash {
    const KIND: StateFileKind = StateFileKind::LaunchDigest;
}

impl EngineLaunchConfigHash {
    pub fn new(settings: &AgentSettings, command: &ChildCommand) -> Self {
        let AgentSettings { forest, node, listen, engine, .. } = settings;
        let mut text = format!(
            "{forest} {node} {} {} {} {} {:?} {:?} {:?}",
            listen.client,
            listen.cluster,
            listen.monitor,
            EngineProperties::of(settings).name,
            engine.data_dir,
            command.binary,
            command.args
        );
        text.extend(command.operator_env_digest());
        Self { file: AgentStateFile::new(settings), digest: Sha256::digest(text).to_string() }
    }

    /// Returns whether the engine process `pid` was started with the current configuration. A process without a
    /// recorded config hash is assumed to match.
    pub fn matches_process(&self, pid: u32) -> Result<bool, Fault> {
        let recorded = self.file.try_read()?.filter(|recorded| recorded.pid == pid);
        Ok(recorded.is_none_or(|recorded| recorded.digest == self.digest))
    }

    /// Records that the engine process `pid` was started with the current configuration.
    pub fn record(&self, pid: u32) -> Result<(), Fault> {
        self.file.write(&RunningEngineConfigHash { pid, digest: self.digest.clone() })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn launch_settings_change_is_detected_only_for_the_server_pid_they_were_saved_for() {
        let dir = tempfile::tempdir().unwrap();
        let digest_for = |port: u16| {
            let text = format!(
                "forest_id: grove\nnode_id: n\nruntime_dir: {}\nlisten: {{ client: \"127.0.0.1:{port}\" }}\n",
                dir.path().display()
            );
            let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
            let binary = Path::new("/opt/nats-server");
            let command = crate::servers::engine::nats_server::command(
                binary,
                Path::new("/run/x"),
                Path::new("/var/x"),
            );
            EngineLaunchConfigHash::new(&settings, &command)
        };
        assert_eq!(
            digest_for(5222).matches_process(7),
            Ok(true),
            "a process without a record is assumed to match"
        );
        digest_for(4222).record(7).unwrap();
        assert_eq!(digest_for(4222).matches_process(7), Ok(true));
        assert_eq!(digest_for(5222).matches_process(7), Ok(false), "same process, different configuration");
        assert_eq!(digest_for(5222).matches_process(8), Ok(true), "different process");
    }
}
