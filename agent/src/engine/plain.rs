//! The standby server: a nats-server that runs on NimsForest's store while NimsForest is not running. This module
//! identifies such a process and checks whether a binary is suitable.
//!
//! The binary must have the same minor version as the server embedded in NimsForest, because NimsForest cannot restart
//! in a cluster with other versions. The embedded version is read from the NimsForest binary. If that fails, the
//! version that a running NimsForest reported is used.

use std::fs;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::version::Version;
use serde::{Deserialize, Serialize};

use crate::engine::nats_server;
use crate::engine::program::Versions;
use crate::fault::Fault;
use crate::settings::{EngineKind, Settings};
use crate::state::{File, Kept, StateFile};

/// Attempts to read a command line, which is briefly empty during an exec.
const EXEC_LOOKS: u32 = 1000;

/// Returns the kind of the engine process `pid`, read from `/proc`. Returns `None` during an exec, and the caller
/// should then retry.
pub fn kind_of(settings: &Settings, pid: u32) -> Option<EngineKind> {
    if settings.engine.kind == EngineKind::NatsServer {
        return Some(EngineKind::NatsServer);
    }
    kind_by(
        &settings.runtime_dir.join(nats_server::FILE_NAME),
        || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default(),
        || forest_core::proc::stat(pid).is_ok_and(|stat| stat.state != 'Z'),
    )
}

fn kind_by(config: &Path, arguments: impl Fn() -> Vec<u8>, lives: impl Fn() -> bool) -> Option<EngineKind> {
    let config = config.as_os_str().as_encoded_bytes();
    for _ in 0..EXEC_LOOKS {
        let line = arguments();
        if line.is_empty() {
            std::thread::yield_now();
            continue;
        }
        let is_plain = line.split(|byte| *byte == 0).any(|arg| arg == config);
        return Some(if is_plain { EngineKind::NatsServer } else { EngineKind::Nimsforest });
    }
    // Do not guess for a live process. On a busy host an exec can outlast any number of attempts, and a wrong result
    // would be cached until the process exits.
    (!lives()).then_some(EngineKind::NatsServer)
}

/// Determines the version of the NATS server embedded in the NimsForest binary.
#[derive(Debug, Clone)]
pub struct Inside {
    binary: PathBuf,
    note: StateFile<Heard>,
    versions: Versions,
}

/// Persisted version that a running NimsForest reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heard {
    version: Version,
    /// Identity of the binary that the version belongs to (inode, size and ctime).
    file: String,
}

impl Kept for Heard {
    const FILE: File = File::NimsforestVersion;
}

impl Inside {
    /// Creates the lookup for this node's NimsForest binary.
    pub fn new(settings: &Settings, versions: &Versions) -> Self {
        Self {
            binary: settings.engine.binary.clone(),
            note: StateFile::new(settings),
            versions: versions.clone(),
        }
    }

    /// Persists the version that the running NimsForest reports.
    pub fn heard(&self, version: Version) -> Result<(), Fault> {
        let Some(file) = identity(&self.binary) else { return Ok(()) };
        self.note.write(&Heard { version, file })
    }

    /// Returns the embedded version, or `None` if it is unknown until NimsForest has run. This call blocks.
    pub fn version(&self) -> Option<Version> {
        let told = self.versions.of(&self.binary, EngineKind::Nimsforest).unwrap_or_default();
        let heard = || self.note.read().filter(|heard| identity(&self.binary).as_ref() == Some(&heard.file));
        told.or_else(|| heard().map(|heard| heard.version))
    }

    /// Checks that the nats-server `standby_binary` is suitable as a standby server. An unknown version passes. This call
    /// blocks.
    ///
    /// # Errors
    /// Fails with `nimsforest_no_server` if the minor versions differ, with `engine_not_executable` if `--version`
    /// times out, and with `engine_unsupported` if NimsForest embeds a server that is too old.
    pub fn admits(&self, program: &Path) -> Result<(), Fault> {
        self.admits_beside(None, program)
    }

    /// Checks `standby_binary` like `check_standby`. The first argument is a version that a running NimsForest has just reported,
    /// which is used if no other is known.
    pub fn admits_beside(&self, told: Option<Version>, program: &Path) -> Result<(), Fault> {
        let server = self.versions.of(program, EngineKind::NatsServer)?;
        let Some(inside) = self.version().or(told) else { return Ok(()) };
        inside.require_supported(self.binary.display())?;
        let Some(server) = server else { return Ok(()) };
        if inside.is_of_minor(server) {
            return Ok(());
        }
        let minor = inside.minor();
        let message = format!(
            "{} embeds NATS server {inside}, but the standby server {} is version {server}: the standby \
             server must be a {minor} release",
            self.binary.display(),
            program.display()
        );
        Err(Fault::new(Reason::NimsforestNoServer, message).advise(advice(inside)))
    }
}

/// Returns the remedy for an unsuitable standby server, given NimsForest's embedded version.
pub fn advice(inside: Version) -> String {
    format!(
        "install nats-server {} (https://github.com/nats-io/nats-server/releases) and set \
         engine.server.binary to its path; the agent then continues automatically",
        inside.minor()
    )
}

fn identity(path: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt as _;

    let found = fs::metadata(path).ok()?;
    Some(format!("{} {} {}.{}", found.ino(), found.size(), found.ctime(), found.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn standby_server_must_match_the_embedded_minor_version() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{kind: nimsforest, binary: {}}}, state_dir: {}}}",
            at("forest").display(),
            dir.path().display()
        );
        let settings = Settings::parse(&text, Path::new("agent.yaml")).unwrap();
        let server = |version: &str| {
            fs::write(at(version), format!("#!/bin/sh\necho 'nats-server: v{version}'\n")).unwrap();
            fs::set_permissions(at(version), fs::Permissions::from_mode(0o755)).unwrap();
            at(version)
        };
        let (same, other) = (server("2.12.8"), server("2.15.1"));
        let inside = Inside::new(&settings, &Versions::default());
        fs::write(at("forest"), "no version info").unwrap();
        assert_eq!((inside.admits(&same), inside.admits(&other)), (Ok(()), Ok(())));
        inside.heard(Version::new(2, 12, 3)).unwrap();
        assert_eq!(inside.admits(&same), Ok(()));
        let fault = inside.admits(&other).unwrap_err();
        assert_eq!(fault.reason, Reason::NimsforestNoServer);
        assert!(fault.message.contains("2.12.3") && fault.remedy().contains("2.12 "), "{fault}");
        // The recorded version does not apply to a replaced binary.
        fs::write(at("next"), "\tgithub.com/nats-io/nats-server/v2\tv2.15.0\t").unwrap();
        fs::rename(at("next"), at("forest")).unwrap();
        assert_eq!(inside.admits(&other), Ok(()));
        assert!(inside.admits(&same).is_err());
        fs::write(at("next"), "\tgithub.com/nats-io/nats-server/v2\tv2.11.4\t").unwrap();
        fs::rename(at("next"), at("forest")).unwrap();
        assert_eq!(inside.admits(&same).unwrap_err().reason, Reason::EngineUnsupported);
    }

    #[test]
    fn process_is_identified_as_nimsforest_only_on_a_nimsforest_node() {
        let settings = Settings::parse("{forest_id: f, node_id: n}", Path::new("agent.yaml")).unwrap();
        assert_eq!(kind_of(&settings, std::process::id()), Some(EngineKind::NatsServer));
        let text = "{forest_id: f, node_id: n, engine: {kind: nimsforest}}";
        let settings = Settings::parse(text, Path::new("agent.yaml")).unwrap();
        assert_eq!(kind_of(&settings, std::process::id()), Some(EngineKind::Nimsforest));
    }

    #[test]
    fn process_kind_is_unknown_during_a_slow_exec() {
        let config = Path::new("/run/nats.conf");
        assert_eq!(kind_by(config, Vec::new, || true), None);
        assert_eq!(kind_by(config, Vec::new, || false), Some(EngineKind::NatsServer));
    }
}
