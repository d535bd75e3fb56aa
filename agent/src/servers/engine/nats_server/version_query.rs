//! Asks a nats-server binary for its version.

use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_basics::version_command::{VersionCommandError, read_version_line};

pub(super) fn query_version(binary: &Path) -> Result<Option<NatsVersion>, Fault> {
    match read_version_line(binary) {
        Ok(line) => Ok(NatsVersion::from_version_output(&line)),
        // This failure is reported later, when the server is started.
        Err(VersionCommandError::Spawn(_)) => Ok(None),
        // The binary may run a moment later. An unknown version would then let it pass the downgrade guard.
        Err(err @ (VersionCommandError::Busy | VersionCommandError::Timeout)) => {
            let message = format!("cannot read the version of {}: {err}", binary.display());
            Err(Fault::new(Reason::EngineNotExecutable, message).with_remedy("wait for the agent to retry"))
        }
    }
}
