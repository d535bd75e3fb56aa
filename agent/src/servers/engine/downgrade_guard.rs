//! Downgrade guard: records the newest server version that has written a store, and checks each server against it
//! before it starts. An older server can silently lose data.

use std::fmt;
use std::fs;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_host::supervisor::PreStartHook;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::store::{self, JetStreamStoreContentKind, format, log_versions};
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{Engine, configured_engine};

/// Extension of the file that records which server version wrote a witness's store. The file is next to the store,
/// because the witness's user can write to the store itself.
const WITNESS_VERSION_FILE_EXTENSION: &str = "engine-version.json";

/// The persisted record of which nats-server versions have written a JetStream store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreWriterVersions {
    pub newest: NatsVersion,
    /// Older nats-server version that the operator has accepted as a downgrade, raised to the newest version that has
    /// written since. This version and all newer ones may use the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<NatsVersion>,
}

/// Returns the directory that holds the stores of all witnesses that this node has run.
pub fn witness_stores_dir(settings: &AgentSettings) -> PathBuf {
    StateFileKind::WitnessStores.path(settings)
}

/// Returns a pre-start hook that refuses to start a witness on a store that a newer nats-server wrote. The store is the
/// witness's working directory.
pub fn witness_downgrade_hook(settings: &Arc<AgentSettings>, versions: &BinaryVersionCache) -> PreStartHook {
    let settings = Arc::clone(settings);
    let versions = versions.clone();
    PreStartHook::new(move |command| {
        StoreDowngradeGuard::for_witness(&settings, &command.cwd, &versions).check_and_record(&command.binary)
    })
}

impl AgentStateFileContents for StoreWriterVersions {
    const KIND: StateFileKind = StateFileKind::EngineVersion;
}

impl StoreWriterVersions {
    /// Returns the store's version record as it is after the version `candidate` has also written to the store.
    fn after_write_by(self, candidate: NatsVersion) -> Self {
        if candidate >= self.newest {
            return Self { newest: candidate, accepted: None };
        }
        Self { newest: self.newest, accepted: self.accepted.map(|accepted| accepted.max(candidate)) }
    }
}

/// Reads which nats-server versions have written the engine's store, from a small file on the local disk.
pub fn read_version_record(settings: &AgentSettings) -> Option<StoreWriterVersions> {
    AgentStateFile::new(settings).read()
}

/// Prevents an older nats-server from running on a JetStream store that a newer version has written.
#[derive(Debug, Clone)]
pub struct StoreDowngradeGuard {
    dir: PathBuf,
    version_file: AgentStateFile<StoreWriterVersions>,
    /// Path of the server's log. The names of rotated logs start with the same file name.
    log: PathBuf,
    /// The program in the binaries that are checked.
    program: &'static dyn Engine,
    /// Whether a nats-server may have had the store of NimsForest. Any patch release of the same minor version is
    /// then allowed.
    allows_same_minor: bool,
    versions: BinaryVersionCache,
    /// Directory with the stores of the witnesses that use the same binary.
    witness_stores_dir: Option<PathBuf>,
}

impl StoreDowngradeGuard {
    /// Returns the downgrade guard for the engine's store.
    pub fn for_engine(settings: &AgentSettings, versions: &BinaryVersionCache) -> Self {
        let engine = configured_engine(settings);
        Self {
            dir: settings.engine.data_dir.clone(),
            version_file: AgentStateFile::new(settings),
            log: StateFileKind::Logs.path(settings).join("engine.log"),
            program: engine,
            allows_same_minor: engine.properties().has_standby_server,
            versions: versions.clone(),
            witness_stores_dir: if engine.properties().reads_generated_config {
                Some(witness_stores_dir(settings))
            } else {
                None
            },
        }
    }

    /// Returns the downgrade guard for the engine's store when a nats-server runs on it, as the engine or on standby.
    pub fn for_nats_server(&self) -> Self {
        Self { program: &NatsServerEngine, ..self.clone() }
    }

    /// Returns the downgrade guard for the witness store in `dir`.
    pub fn for_witness(settings: &AgentSettings, dir: &Path, versions: &BinaryVersionCache) -> Self {
        Self {
            dir: dir.to_owned(),
            version_file: AgentStateFile::new(settings)
                .with_path(dir.with_added_extension(WITNESS_VERSION_FILE_EXTENSION)),
            log: StateFileKind::Logs.path(settings).join("witness.log"),
            program: &NatsServerEngine,
            // Beside NimsForest, the witness runs the standby binary, which an upgrade or its rollback replaces.
            allows_same_minor: configured_engine(settings).properties().has_standby_server,
            versions: versions.clone(),
            witness_stores_dir: None,
        }
    }

    /// Returns the store's version record, reconstructed from the logs and the store if the file is missing. Returns
    /// `None` if the store is empty or no version can be determined.
    pub fn version_record(&self) -> Result<Option<StoreWriterVersions>, Fault> {
        if store::classify(&self.dir)? == JetStreamStoreContentKind::Empty {
            return Ok(None);
        }
        let recorded = self.version_file.read();
        if recorded.is_some() {
            return Ok(recorded);
        }
        // The version file is lost, or the store was copied here. Logs may be rotated, so check the store too.
        let logged = self.logged_versions();
        let newest =
            logged.iter().map(|(_, version)| *version).max().max(format::min_writer_version(&self.dir)?);
        // If an older server ran last, the operator accepted that downgrade.
        let last = logged.into_iter().max().map(|(_, version)| version);
        Ok(newest.map(|newest| StoreWriterVersions { newest, accepted: last.filter(|last| *last < newest) }))
    }

    /// Returns the timestamp text and version of each server start in the current and rotated logs.
    fn logged_versions(&self) -> Vec<(String, NatsVersion)> {
        let (Some(name), Some(dir)) = (self.log.file_name(), self.log.parent()) else { return Vec::new() };
        let name = name.to_string_lossy().into_owned();
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        let log_files = files.filter(|file| file.file_name().to_string_lossy().starts_with(&name));
        let opened = log_files.filter_map(|file| fs::File::open(file.path()).ok());
        opened.flat_map(|file| log_versions::find_server_starts(BufReader::new(file))).collect()
    }

    /// Checks that `binary` is new enough to use the JetStream store, and returns its version if it reports one.
    ///
    /// # Errors
    /// Fails with `engine_downgrade` if it is older than the store allows, and with `engine_unsupported` if it is older
    /// than the minimum supported version. Fails with `data_dir` or `engine_not_executable` if the store or the version
    /// cannot be read.
    pub fn check_binary(&self, binary: &Path) -> Result<Option<NatsVersion>, Fault> {
        let candidate = self.versions.require_supported(binary, self.program);
        let Some(record) = self.version_record()? else {
            // An empty store is not at risk, so a binary that does not answer `--version` may start.
            return match candidate {
                Err(fault) if fault.reason == Reason::EngineNotExecutable => Ok(None),
                candidate => candidate,
            };
        };
        let candidate = candidate?;
        candidate.map_or(Ok(()), |candidate| self.check_version(record, candidate, &binary.display()))?;
        Ok(candidate)
    }

    /// Checks that a binary about to be installed as the engine is not a downgrade, like `check_binary`. Error messages
    /// refer to it as `display_name`.
    pub fn check_candidate(&self, binary: &Path, display_name: &str) -> Result<(), Fault> {
        let Some(candidate) = self.versions.version_of(binary, self.program)? else { return Ok(()) };
        candidate.require_supported(display_name)?;
        self.version_record()?.map_or(Ok(()), |record| self.check_version(record, candidate, &display_name))
    }

    /// Checks that an upgrade to `binary` skips no minor version. A start does not check this, because a node that was
    /// off must still be able to follow its forest.
    ///
    /// # Errors
    /// Fails with `engine_unsupported`, and names the release to install first.
    pub fn check_upgrade_path(&self, binary: &Path) -> Result<(), Fault> {
        let Some(candidate) = self.versions.version_of(binary, self.program)? else { return Ok(()) };
        let Some(record) = self.version_record()? else { return Ok(()) };
        let current = record.accepted.unwrap_or(record.newest);
        let Some(step) = current.step_before(candidate) else { return Ok(()) };

        let message = format!(
            "nats-server supports upgrades by one minor version at a time, so {current} cannot go directly to {candidate}"
        );
        Err(Fault::new(Reason::EngineUnsupported, message)
            .with_remedy(format!("first upgrade all nodes to {step}")))
    }

    fn check_version(
        &self,
        record: StoreWriterVersions,
        candidate: NatsVersion,
        binary: &dyn fmt::Display,
    ) -> Result<(), Fault> {
        let StoreWriterVersions { newest, accepted } = record;
        let is_same_minor_allowed = self.allows_same_minor && candidate.has_same_minor(newest);
        if is_same_minor_allowed || candidate >= accepted.unwrap_or(newest) {
            return Ok(());
        }
        let dir = self.dir.display();
        let message = format!(
            "refusing to downgrade: {binary} is version {candidate}, but the store in {dir} was written by \
             {newest}, and the older server might lose data"
        );
        let remedy =
            format!("install server version {newest} or newer; the agent then continues automatically");
        Err(Fault::new(Reason::EngineDowngrade, message).with_remedy(remedy))
    }

    /// Checks that `binary` is not a downgrade, and durably records that it is about to write to the store.
    ///
    /// # Errors
    /// Fails like [`Self::check_binary`], and with `state_dir` if the record cannot be written.
    pub fn check_and_record(&self, binary: &Path) -> Result<(), Fault> {
        let Some(version) = self.check_binary(binary)? else { return Ok(()) };
        let previous = self.version_record()?;
        let record = previous.map_or(StoreWriterVersions { newest: version, accepted: None }, |previous| {
            previous.after_write_by(version)
        });
        self.version_file.write(&record)
    }

    /// Records that a server of this version is running on the JetStream store. A downgrade that the operator has
    /// accepted for the next start is preserved.
    ///
    /// # Errors
    /// Fails with `state_dir` if the record cannot be written, and with `data_dir` if the store cannot be read.
    pub fn record_running(&self, version: NatsVersion) -> Result<(), Fault> {
        let previous = self.version_record()?.filter(|record| record.newest >= version);
        let record = previous.unwrap_or(StoreWriterVersions { newest: version, accepted: None });
        // Write only on a change, because a control request may be recording an accepted downgrade at the same time.
        if self.version_file.read() == Some(record) { Ok(()) } else { self.version_file.write(&record) }
    }

    /// Records that the operator accepts a downgrade to `binary`, provided that it can read every stream. This also
    /// covers the local witnesses, which have no streams.
    ///
    /// # Errors
    /// Fails with `engine_downgrade`, naming the streams that it cannot read. Fails with `data_dir`, `state_dir` or
    /// `engine_not_executable` if the check cannot be made or the record cannot be written.
    pub fn accept_downgrade(&self, binary: &Path) -> Result<(), Fault> {
        self.plan_downgrades(binary)?.iter().try_for_each(|(guard, record)| guard.version_file.write(record))
    }

    /// Checks that a downgrade to `binary` could be accepted, meaning that it can read every stream. Writes nothing.
    ///
    /// # Errors
    /// Fails like [`Self::accept_downgrade`].
    pub fn check_downgrade_acceptable(&self, binary: &Path) -> Result<(), Fault> {
        self.plan_downgrades(binary).map(drop)
    }

    /// Returns the stores for which `binary` is a downgrade, each with the version record that would permit the
    /// downgrade.
    fn plan_downgrades(&self, binary: &Path) -> Result<Vec<(Self, StoreWriterVersions)>, Fault> {
        let mut downgrades = Vec::new();
        let Some(candidate) = self.versions.require_supported(binary, self.program)? else {
            return Ok(downgrades);
        };

        let witnesses = self.witness_stores_dir.iter().flat_map(|root| self.witness_guards(root));
        for guard in std::iter::once(self.clone()).chain(witnesses) {
            let Some(record) = guard.version_record()? else { continue };
            if candidate >= record.newest {
                continue;
            }

            let streams = format::unreadable_streams(&guard.dir, candidate.api_level())?;
            if !streams.is_empty() {
                let message = format!(
                    "refusing to downgrade: {} is version {candidate}, but the store was written by {}, and \
                     the older server cannot read these streams: {}",
                    binary.display(),
                    record.newest,
                    streams.join(", ")
                );
                let remedy = "keep the newer server, or delete these streams first";
                return Err(Fault::new(Reason::EngineDowngrade, message).with_remedy(remedy));
            }
            downgrades.push((guard, StoreWriterVersions { accepted: Some(candidate), ..record }));
        }
        Ok(downgrades)
    }

    fn witness_guards(&self, root: &Path) -> Vec<Self> {
        let stores = fs::read_dir(root).into_iter().flatten().flatten().map(|store| store.path());
        let guard_for = |dir: PathBuf| {
            let version_file =
                self.version_file.clone().with_path(dir.with_added_extension(WITNESS_VERSION_FILE_EXTENSION));
            Self { version_file, dir, witness_stores_dir: None, ..self.clone() }
        };
        stores.filter(|path| path.is_dir()).map(guard_for).collect()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    struct DowngradeGuardFixture {
        dir: tempfile::TempDir,
        guard: StoreDowngradeGuard,
    }

    impl DowngradeGuardFixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let temp_path = |name: &str| dir.path().join(name).display().to_string();
            let text = format!(
                "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, state_dir: {}}}",
                temp_path("data"),
                temp_path("state")
            );
            let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
            fs::create_dir_all(dir.path().join("state/log")).unwrap();
            let guard = StoreDowngradeGuard::for_engine(&settings, &BinaryVersionCache::default());
            Self { dir, guard }
        }

        fn create_stream(&self) {
            fs::create_dir_all(self.dir.path().join("data/jetstream/$G/streams/ORDERS")).unwrap();
        }

        fn fake_binary(&self, version: &str) -> PathBuf {
            let path = self.dir.path().join(version);
            forest_basics::testing::write_script(
                &path,
                &format!("#!/bin/sh\necho 'nats-server: v{version}'\n"),
            );
            path
        }
    }

    #[test]
    fn nats_server_downgrade_is_refused_once_the_store_has_streams() {
        let fixture = DowngradeGuardFixture::new();
        let old = fixture.fake_binary("2.12.8");
        let new = fixture.fake_binary("2.15.1");
        fixture.guard.check_and_record(&new).unwrap();
        assert_eq!(fixture.guard.check_and_record(&old), Ok(()), "the store is still empty");
        fixture.create_stream();
        fixture.guard.check_and_record(&new).unwrap();
        let fault = fixture.guard.check_and_record(&old).unwrap_err();
        assert_eq!(fault.reason, Reason::EngineDowngrade);
        assert!(fault.message.contains("2.12.8") && fault.message.contains("2.15.1"), "{fault}");
        assert_eq!(fixture.guard.version_record().unwrap().unwrap().newest, NatsVersion::new(2, 15, 1));
        assert_eq!(fixture.guard.check_and_record(&new), Ok(()));
    }

    #[test]
    fn unsupported_nats_server_version_is_refused_even_on_an_empty_store() {
        let fixture = DowngradeGuardFixture::new();
        let old = fixture.fake_binary("2.11.11");
        let results = [
            fixture.guard.check_and_record(&old),
            fixture.guard.accept_downgrade(&old),
            fixture.guard.check_candidate(&old, "a URL"),
        ];
        for result in results {
            assert_eq!(result.unwrap_err().reason, Reason::EngineUnsupported);
        }
        assert_eq!(fixture.guard.version_file.read(), None);
    }

    #[test]
    fn nats_server_downgrade_can_be_accepted_only_if_the_older_version_can_read_all_streams() {
        let fixture = DowngradeGuardFixture::new();
        fixture.create_stream();
        let meta = fixture.dir.path().join("data/jetstream/$G/streams/ORDERS/meta.inf");
        let require_level = |level: u32| {
            fs::write(&meta, format!(r#"{{"metadata":{{"_nats.req.level":"{level}"}}}}"#)).unwrap();
        };
        let [ancient, old, new] = ["2.12.0", "2.12.8", "2.15.1"].map(|version| fixture.fake_binary(version));
        require_level(4);
        fixture.guard.check_and_record(&new).unwrap();
        let fault = fixture.guard.accept_downgrade(&old).unwrap_err();
        assert!(fault.reason == Reason::EngineDowngrade && fault.message.contains("ORDERS"), "{fault}");
        require_level(3);
        assert_eq!(fixture.guard.accept_downgrade(&ancient).unwrap_err().reason, Reason::EngineDowngrade);
        assert!(fixture.guard.check_and_record(&old).is_err(), "the downgrade has not been accepted yet");
        fixture.guard.accept_downgrade(&old).unwrap();
        // The newer server is still running, which must not revoke the accepted downgrade.
        fixture.guard.record_running(NatsVersion::new(2, 15, 1)).unwrap();
        fixture.guard.check_and_record(&old).unwrap();
        fixture.guard.check_and_record(&old).unwrap();
        assert!(fixture.guard.check_and_record(&ancient).is_err());
        fixture.guard.check_and_record(&new).unwrap();
        assert!(
            fixture.guard.check_and_record(&old).is_err(),
            "the newer server has written to the store since"
        );
    }

    #[test]
    fn nats_server_downgrade_is_detected_from_server_logs_when_no_version_file_exists() {
        let fixture = DowngradeGuardFixture::new();
        fixture.create_stream();
        assert_eq!(fixture.guard.version_record(), Ok(None));
        let log = "[7] 2026/12/17 16:26:49.17 [INF] Starting nats-server\n[7] [INF]   Version:  2.15.1\n";
        fs::write(fixture.dir.path().join("state/log/engine.log.1"), log).unwrap();
        fs::write(fixture.dir.path().join("state/log/engine.log"), "[7] [INF]   Version:  2.9.10\n").unwrap();
        let fault = fixture.guard.check_binary(&fixture.fake_binary("2.12.8")).unwrap_err();
        assert_eq!(fault.reason, Reason::EngineDowngrade);
    }

    /// A nats-server downgrade that the operator accepted survives the loss of the store's version file.
    #[test]
    fn older_nats_server_is_allowed_without_a_version_file_if_the_logs_show_it_ran_last() {
        let fixture = DowngradeGuardFixture::new();
        fixture.create_stream();
        let start_line = |day: u8, version: &str| {
            format!("[7] 2026/11/{day} 20:16:55.000000 [INF]   Version:  {version}\n")
        };
        fs::write(fixture.dir.path().join("state/log/engine.log.1"), start_line(20, "2.15.1")).unwrap();
        fs::write(fixture.dir.path().join("state/log/engine.log"), start_line(22, "2.12.8")).unwrap();
        assert!(fixture.guard.check_binary(&fixture.fake_binary("2.12.8")).is_ok());
        assert!(fixture.guard.check_binary(&fixture.fake_binary("2.11.0")).is_err());
        assert_eq!(fixture.guard.version_record().unwrap().unwrap().newest, NatsVersion::new(2, 15, 1));
    }

    #[test]
    fn accepted_nats_server_downgrade_lasts_until_a_newer_version_writes_to_the_store() {
        let [old, middle, new] =
            ["2.12.8", "2.14.6", "2.15.1"].map(|text| text.parse::<NatsVersion>().unwrap());
        let accepted = StoreWriterVersions { newest: new, accepted: Some(old) };
        assert_eq!(accepted.after_write_by(old), accepted);
        assert_eq!(
            accepted.after_write_by(middle),
            StoreWriterVersions { newest: new, accepted: Some(middle) },
            "the newer version may have used newer store features"
        );
        assert_eq!(accepted.after_write_by(new), StoreWriterVersions { newest: new, accepted: None });
    }
}
