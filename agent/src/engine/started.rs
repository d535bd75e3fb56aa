//! Launch digest: a hash of the engine's settings that a reload cannot change. It is recorded in `runtime_dir` when the
//! process is first seen, so that a later agent can detect that `agent.yaml` no longer matches the running engine.

use forest_core::program::Sha256;
use serde::{Deserialize, Serialize};

use crate::child::Command;
use crate::fault::Fault;
use crate::settings::Settings;
use crate::state::{File, Kept, StateFile};

/// The launch digest of the current configuration, and the file that records the digest of the running engine.
#[derive(Debug, Clone)]
pub struct Started {
    file: StateFile<Note>,
    digest: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Note {
    pid: u32,
    digest: String,
}

impl Kept for Note {
    const FILE: File = File::EngineStarted;
}

impl Started {
    pub fn new(settings: &Settings, command: &Command) -> Self {
        let Settings { forest, node, listen, engine, .. } = settings;
        let mut text = format!(
            "{forest} {node} {} {} {} {} {:?} {:?} {:?}",
            listen.client,
            listen.cluster,
            listen.monitor,
            engine.kind.as_str(),
            engine.data_dir,
            command.program,
            command.args
        );
        text.extend(command.gifts.digest());
        Self { file: StateFile::new(settings), digest: Sha256::of(text).to_string() }
    }

    /// Returns whether the process `pid` was started with the current configuration. A process without a record is
    /// assumed to match.
    pub fn fits(&self, pid: u32) -> Result<bool, Fault> {
        let noted = self.file.look()?.filter(|noted| noted.pid == pid);
        Ok(noted.is_none_or(|noted| noted.digest == self.digest))
    }

    /// Records that the process `pid` was started with the current configuration.
    pub fn note(&self, pid: u32) -> Result<(), Fault> {
        self.file.write(&Note { pid, digest: self.digest.clone() })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn config_change_is_detected_only_for_the_recorded_process() {
        let dir = tempfile::tempdir().unwrap();
        let started = |port: u16| {
            let text = format!(
                "forest_id: grove\nnode_id: n\nruntime_dir: {}\nlisten: {{ client: \"127.0.0.1:{port}\" }}\n",
                dir.path().display()
            );
            let settings = Settings::parse(&text, Path::new("agent.yaml")).unwrap();
            let program = Path::new("/opt/nats-server");
            let command =
                super::super::nats_server::command(program, Path::new("/run/x"), Path::new("/var/x"));
            Started::new(&settings, &command)
        };
        assert_eq!(started(5222).fits(7), Ok(true), "a process without a record is assumed to match");
        started(4222).note(7).unwrap();
        assert_eq!(started(4222).fits(7), Ok(true));
        assert_eq!(started(5222).fits(7), Ok(false), "same process, different configuration");
        assert_eq!(started(5222).fits(8), Ok(true), "different process");
    }
}
