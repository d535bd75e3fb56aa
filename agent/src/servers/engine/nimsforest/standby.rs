//! The standby server: a nats-server that runs on NimsForest's store while NimsForest is not running. This module
//! identifies such a process and checks whether a binary is suitable.
//!
//! The binary must have the same minor version as the server embedded in NimsForest, because NimsForest cannot restart
//! in a cluster with other versions. The embedded version is read from the NimsForest binary. If that fails, the
//! version that a running NimsForest reported is used.

use std::fs;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::nimsforest::NimsforestEngine;
use crate::servers::engine::version::BinaryVersionCache;

/// Maximum attempts to read a process's command line from `/proc`, which is briefly empty during an exec.
const MAX_CMDLINE_READS: u32 = 1000;

/// Returns whether the engine process `pid` is the standby server, read from `/proc`. Returns `None` during an exec.
pub(super) fn is_standby_process(settings: &AgentSettings, pid: u32) -> Option<bool> {
    is_standby_cmdline(
        &StateFileKind::EngineConfig.path(settings),
        || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default(),
        || forest_basics::platform::proc::stat(pid).is_ok_and(|stat| stat.state != 'Z'),
    )
}

fn is_standby_cmdline(
    config: &Path,
    read_cmdline: impl Fn() -> Vec<u8>,
    is_alive: impl Fn() -> bool,
) -> Option<bool> {
    let config = config.as_os_str().as_encoded_bytes();
    for _ in 0..MAX_CMDLINE_READS {
        let cmdline = read_cmdline();
        if cmdline.is_empty() {
            std::thread::yield_now();
            continue;
        }
        return Some(cmdline.split(|byte| *byte == 0).any(|arg| arg == config));
    }

    // Do not guess for a live process. On a busy host an exec can outlast any number of attempts, and a wrong result
    // would be cached until the process exits.
    if is_alive() { None } else { Some(true) }
}

/// Determines the version of the NATS server embedded in the NimsForest binary.
#[derive(Debug, Clone)]
pub struct EmbeddedNatsVersionResolver {
    binary: PathBuf,
    state_file: AgentStateFile<ReportedEmbeddedNatsVersion>,
    versions: BinaryVersionCache,
}

/// The persisted version of the embedded NATS server that a running NimsForest reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedEmbeddedNatsVersion {
    version: NatsVersion,
    /// Identity of the binary that the version belongs to (inode, size and ctime).
    file: String,
}

impl AgentStateFileContents for ReportedEmbeddedNatsVersion {
    const KIND: StateFileKind = StateFileKind::NimsforestVersion;
}

impl EmbeddedNatsVersionResolver {
    /// Creates the lookup of the embedded NATS server version for this node's NimsForest binary.
    pub fn new(settings: &AgentSettings, versions: &BinaryVersionCache) -> Self {
        Self {
            binary: settings.engine.binary.clone(),
            state_file: AgentStateFile::new(settings),
            versions: versions.clone(),
        }
    }

    /// Persists the embedded NATS server version that the running NimsForest reports.
    pub fn record_reported(&self, version: NatsVersion) -> Result<(), Fault> {
        let Some(file) = file_fingerprint(&self.binary) else { return Ok(()) };
        self.state_file.write(&ReportedEmbeddedNatsVersion { version, file })
    }

    /// Returns the NATS server version embedded in NimsForest, or `None` if it is unknown until NimsForest has run.
    /// This call blocks.
    pub fn version(&self) -> Option<NatsVersion> {
        let from_build_info = self.versions.version_of(&self.binary, &NimsforestEngine).unwrap_or_default();
        let recorded = || {
            self.state_file
                .read()
                .filter(|recorded| file_fingerprint(&self.binary).as_ref() == Some(&recorded.file))
        };
        from_build_info.or_else(|| recorded().map(|recorded| recorded.version))
    }

    /// Checks that the nats-server `standby_binary` is suitable as a standby server, which runs in NimsForest's place.
    /// An unknown version passes. This call blocks.
    ///
    /// # Errors
    /// Fails with `nimsforest_no_server` if it is missing or the minor versions differ, with `engine_not_executable` if
    /// `--version` times out, and with `engine_unsupported` if NimsForest embeds a server that is too old.
    pub fn check_standby(&self, standby_binary: &Path) -> Result<(), Fault> {
        self.check_standby_with_reported(None, standby_binary)
    }

    /// Checks that the nats-server `standby_binary` matches the server embedded in NimsForest. `reported` is a version
    /// that a running NimsForest has just reported, which is used if no other is known.
    pub fn check_standby_with_reported(
        &self,
        reported: Option<NatsVersion>,
        standby_binary: &Path,
    ) -> Result<(), Fault> {
        let embedded = self.version().or(reported);
        let unsuitable = |message: String| {
            Fault::new(Reason::NimsforestNoServer, message)
                .with_remedy(standby_remedy(embedded, standby_binary))
        };
        if !standby_binary.exists() {
            let path = standby_binary.display();
            return Err(unsuitable(format!(
                "NimsForest needs a standby nats-server, but {path} does not exist"
            )));
        }

        let server = self.versions.version_of(standby_binary, &NatsServerEngine)?;
        let Some(embedded) = embedded else { return Ok(()) };
        embedded.require_supported(self.binary.display())?;
        let Some(server) = server else { return Ok(()) };
        if embedded.has_same_minor(server) {
            return Ok(());
        }

        let minor = embedded.minor();
        let message = format!(
            "{} embeds NATS server {embedded}, but the standby server {} is version {server}: the standby \
             server must be a {minor} release",
            self.binary.display(),
            standby_binary.display()
        );
        Err(unsuitable(message))
    }
}

/// Returns the remedy for an unsuitable standby server at `path`, given NimsForest's embedded version if it is known.
fn standby_remedy(embedded: Option<NatsVersion>, path: &Path) -> String {
    let version =
        embedded.map_or("of the minor version that NimsForest embeds".to_owned(), NatsVersion::minor);
    format!(
        "download nats-server {version} from https://github.com/nats-io/nats-server/releases and run `sudo install -D \
         nats-server {}`; the agent then continues automatically",
        path.display()
    )
}

fn file_fingerprint(path: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt as _;

    let metadata = fs::metadata(path).ok()?;
    Some(format!("{} {} {}.{}", metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::engine::configured_engine;

    #[test]
    fn standby_nats_server_must_match_the_minor_version_embedded_in_the_nimsforest_binary() {
        let dir = tempfile::tempdir().unwrap();
        let temp_path = |name: &str| dir.path().join(name);
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{kind: nimsforest, binary: {}}}, state_dir: {}}}",
            temp_path("forest").display(),
            dir.path().display()
        );
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        let server = |version: &str| {
            forest_basics::testing::write_script(
                &temp_path(version),
                &format!("#!/bin/sh\necho 'nats-server: v{version}'\n"),
            );
            temp_path(version)
        };
        let same = server("2.12.8");
        let other = server("2.15.1");
        let embedded = EmbeddedNatsVersionResolver::new(&settings, &BinaryVersionCache::default());
        fs::write(temp_path("forest"), "no version info").unwrap();
        assert_eq!((embedded.check_standby(&same), embedded.check_standby(&other)), (Ok(()), Ok(())));
        embedded.record_reported(NatsVersion::new(2, 12, 3)).unwrap();
        assert_eq!(embedded.check_standby(&same), Ok(()));
        let fault = embedded.check_standby(&other).unwrap_err();
        assert_eq!(fault.reason, Reason::NimsforestNoServer);
        assert!(fault.message.contains("2.12.3") && fault.remedy().contains("2.12 "), "{fault}");
        // The recorded version does not apply to a replaced binary.
        fs::write(temp_path("next"), "\tgithub.com/nats-io/nats-server/v2\tv2.15.0\t").unwrap();
        fs::rename(temp_path("next"), temp_path("forest")).unwrap();
        assert_eq!(embedded.check_standby(&other), Ok(()));
        assert!(embedded.check_standby(&same).is_err());
        fs::write(temp_path("next"), "\tgithub.com/nats-io/nats-server/v2\tv2.11.4\t").unwrap();
        fs::rename(temp_path("next"), temp_path("forest")).unwrap();
        assert_eq!(embedded.check_standby(&same).unwrap_err().reason, Reason::EngineUnsupported);
    }

    #[test]
    fn server_process_is_identified_as_nimsforest_only_on_a_node_configured_to_run_it() {
        let own_program_name = |text| {
            let settings = AgentSettings::parse(text, Path::new("agent.yaml")).unwrap();
            let program = configured_engine(&settings).identify_process(&settings, std::process::id());
            program.unwrap().properties().name
        };
        assert_eq!(own_program_name("{forest_id: f, node_id: n}"), "nats-server");
        assert_eq!(own_program_name("{forest_id: f, node_id: n, engine: {kind: nimsforest}}"), "nimsforest");
    }

    #[test]
    fn process_is_not_classified_as_nats_server_or_nimsforest_while_exec_leaves_cmdline_empty() {
        let config = Path::new("/run/nats.conf");
        assert_eq!(is_standby_cmdline(config, Vec::new, || true), None);
        assert_eq!(is_standby_cmdline(config, Vec::new, || false), Some(true));
    }
}
