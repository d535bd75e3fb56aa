//! Downgrade guard: records the newest server version that has written a store, and checks each server against it
//! before it starts. An older server can silently lose data.

use std::fmt;
use std::fs;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::reason::Reason;
use forest_core::version::{Succession, Version};
use serde::{Deserialize, Serialize};

use crate::child::Gate;
use crate::engine::program::Versions;
use crate::engine::store::{self, Store};
use crate::engine::{logged, written};
use crate::fault::Fault;
use crate::settings::{EngineKind, Settings};
use crate::state::{File, Kept, StateFile};

/// Name of a witness's version file. It is inside the witness's store and is deleted with it.
const OF_WITNESS: &str = "engine-version.json";

/// Version record of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub newest: Version,
    /// Older version that the operator has accepted, raised to the newest version that has written since. This version
    /// and all newer ones may use the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<Version>,
}

/// Returns the directory that holds the stores of all witnesses that this node has run.
pub fn witnesses(settings: &Settings) -> PathBuf {
    settings.state_dir.join("witness")
}

/// Returns a pre-start hook that applies the downgrade guard to a witness, whose store is its working directory.
pub fn witness_gate(settings: &Arc<Settings>, versions: &Versions) -> Gate {
    let (settings, versions) = (Arc::clone(settings), versions.clone());
    Gate::new(move |command| Written::by_witness(&settings, &command.cwd, &versions).begins(&command.program))
}

impl Kept for Writer {
    const FILE: File = File::EngineVersion;
}

impl Writer {
    /// Returns the record as it is after the version `candidate` has also written to the store.
    fn then(self, next: Version) -> Self {
        let accepted = self.accepted.map(|accepted| accepted.max(next));
        Self { newest: self.newest.max(next), accepted: accepted.filter(|_| next < self.newest) }
    }
}

/// Reads the version record of the engine's store, which is a small file on the local disk.
pub fn noted(settings: &Settings) -> Option<Writer> {
    StateFile::new(settings).read()
}

/// Downgrade guard for one store.
#[derive(Debug, Clone)]
pub struct Written {
    dir: PathBuf,
    note: StateFile<Writer>,
    /// Path of the server's log. The names of rotated logs start with the same file name.
    log: PathBuf,
    kind: EngineKind,
    /// Whether NimsForest and a standby server alternate on the store. Any patch release of the same minor version is
    /// then allowed.
    take_turns: bool,
    versions: Versions,
    /// Directory with the stores of the witnesses that use the same binary.
    witnesses: Option<PathBuf>,
}

impl Written {
    /// Returns the guard for the engine's store.
    pub fn by_engine(settings: &Settings, versions: &Versions) -> Self {
        Self {
            dir: settings.engine.data_dir.clone(),
            note: StateFile::new(settings),
            log: settings.state_dir.join("log/engine.log"),
            kind: settings.engine.kind,
            take_turns: settings.engine.kind == EngineKind::Nimsforest,
            versions: versions.clone(),
            witnesses: (settings.engine.kind == EngineKind::NatsServer).then(|| witnesses(settings)),
        }
    }

    /// Returns the guard for the same store when a standby server is to run on it.
    pub fn by_server(&self) -> Self {
        Self { kind: EngineKind::NatsServer, ..self.clone() }
    }

    /// Returns the guard for the witness store in `dir`.
    pub fn by_witness(settings: &Settings, dir: &Path, versions: &Versions) -> Self {
        Self {
            dir: dir.to_owned(),
            note: StateFile::new(settings).at(dir.join(OF_WITNESS)),
            log: settings.state_dir.join("log/witness.log"),
            kind: EngineKind::NatsServer,
            take_turns: false,
            versions: versions.clone(),
            witnesses: None,
        }
    }

    /// Returns the store's version record, reconstructed from the logs and the store if the file is missing. Returns
    /// `None` if the store is empty or no version can be determined.
    pub fn writer(&self) -> Result<Option<Writer>, Fault> {
        if store::look(&self.dir)? == Store::Empty {
            return Ok(None);
        }
        let noted = self.note.read();
        if noted.is_some() {
            return Ok(noted);
        }
        // The version file is lost, or the store was imported. Logs may be rotated, so check the store too.
        let logged = self.logged();
        let newest = logged.iter().map(|(_, version)| *version).max().max(written::at_least(&self.dir)?);
        // If an older server ran last, the operator accepted that downgrade.
        let last = logged.into_iter().max().map(|(_, version)| version);
        Ok(newest.map(|newest| Writer { newest, accepted: last.filter(|last| *last < newest) }))
    }

    /// Returns the timestamp text and version of each server start in the current and rotated logs.
    fn logged(&self) -> Vec<(String, Version)> {
        let (Some(name), Some(dir)) = (self.log.file_name(), self.log.parent()) else { return Vec::new() };
        let name = name.to_string_lossy().into_owned();
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        let ours = files.filter(|file| file.file_name().to_string_lossy().starts_with(&name));
        let opened = ours.filter_map(|file| fs::File::open(file.path()).ok());
        opened.flat_map(|file| logged::servers(BufReader::new(file))).collect()
    }

    /// Checks that `binary` may use the store, and returns its version if it reports one.
    ///
    /// # Errors
    /// Fails with `engine_downgrade` if it is older than the store allows, and with `engine_unsupported` if it is older
    /// than the minimum supported version. Fails with `data_dir` or `engine_not_executable` if the store or the version
    /// cannot be read.
    pub fn admits(&self, program: &Path) -> Result<Option<Version>, Fault> {
        let next = self.versions.supported(program, self.kind);
        let Some(writer) = self.writer()? else {
            // An empty store is not at risk, so a binary that does not answer `--version` may start.
            return match next {
                Err(fault) if fault.reason == Reason::EngineNotExecutable => Ok(None),
                next => next,
            };
        };
        let next = next?;
        next.map_or(Ok(()), |next| self.compare(writer, next, &program.display()))?;
        Ok(next)
    }

    /// Checks a binary that is about to be installed as the engine, like `check_binary`. Error messages refer to it as
    /// `display_name`.
    pub fn would_admit(&self, program: &Path, called: &str) -> Result<(), Fault> {
        let Some(next) = self.versions.of(program, self.kind)? else { return Ok(()) };
        next.require_supported(called)?;
        self.writer()?.map_or(Ok(()), |writer| self.compare(writer, next, &called))
    }

    fn compare(&self, writer: Writer, next: Version, program: &dyn fmt::Display) -> Result<(), Fault> {
        let Writer { newest, accepted } = writer;
        let turn = self.take_turns && next.is_of_minor(newest);
        if turn || next >= accepted.unwrap_or(newest) {
            return Ok(());
        }
        let dir = self.dir.display();
        let message = format!(
            "refusing to downgrade: {program} is version {next}, but the store in {dir} was written by \
             {newest}, and the older server might lose data"
        );
        let advice =
            format!("install server version {newest} or newer; the agent then continues automatically");
        Err(Fault::new(Reason::EngineDowngrade, message).advise(advice))
    }

    /// Checks `binary` and durably records that it is about to write to the store.
    ///
    /// # Errors
    /// Fails like [`Written::admits`], and with `state_dir` if the record cannot be written.
    pub fn begins(&self, program: &Path) -> Result<(), Fault> {
        match self.admits(program)? {
            Some(next) => self.wrote(next),
            None => Ok(()),
        }
    }

    fn wrote(&self, version: Version) -> Result<(), Fault> {
        let before = self.writer()?;
        let writer = before.map_or(Writer { newest: version, accepted: None }, |before| before.then(version));
        self.note.write(&writer)
    }

    /// Records that a server of this version is running. A downgrade that the operator has accepted for the next start
    /// is preserved.
    ///
    /// # Errors
    /// Fails with `state_dir` if the record cannot be written, and with `data_dir` if the store cannot be read.
    pub fn runs(&self, version: Version) -> Result<(), Fault> {
        let before = self.writer()?.filter(|writer| writer.newest >= version);
        let writer = before.unwrap_or(Writer { newest: version, accepted: None });
        // Write only on a change, because a command may be recording an accepted downgrade at the same time.
        if self.note.read() == Some(writer) { Ok(()) } else { self.note.write(&writer) }
    }

    /// Records that the operator accepts a downgrade to `binary`, provided that it can read every stream. This also
    /// covers the local witnesses, which have no streams.
    ///
    /// # Errors
    /// Fails with `engine_downgrade`, naming the streams that it cannot read. Fails with `data_dir`, `state_dir` or
    /// `engine_not_executable` if the check cannot be made or the record cannot be written.
    pub fn accept(&self, program: &Path) -> Result<(), Fault> {
        self.downgrades(program)?.iter().try_for_each(|(written, writer)| written.note.write(writer))
    }

    /// Checks that [`Written::accept`] would accept `binary`. Writes nothing.
    ///
    /// # Errors
    /// Fails like [`Written::accept`].
    pub fn would_accept(&self, program: &Path) -> Result<(), Fault> {
        self.downgrades(program).map(drop)
    }

    /// Returns the stores for which `binary` is a downgrade, each with the record that accepts it.
    fn downgrades(&self, program: &Path) -> Result<Vec<(Self, Writer)>, Fault> {
        let mut downgrades = Vec::new();
        let Some(next) = self.versions.supported(program, self.kind)? else { return Ok(downgrades) };
        let witnesses = self.witnesses.iter().flat_map(|root| self.of_witnesses(root));
        for written in std::iter::once(self.clone()).chain(witnesses) {
            let Some(writer) = written.writer()? else { continue };
            let streams = match writer.newest.followed_by(next) {
                Succession::Upward => continue,
                Succession::Downward(level) => {
                    [written::above(&written.dir, level)?, written::untold(&written.dir)?].concat()
                }
            };
            if !streams.is_empty() {
                let message = format!(
                    "refusing to downgrade: {} is version {next}, but the store was written by {}, and \
                     the older server cannot read these streams: {}",
                    program.display(),
                    writer.newest,
                    streams.join(", ")
                );
                let advice = "keep the newer server, or delete these streams first";
                return Err(Fault::new(Reason::EngineDowngrade, message).advise(advice));
            }
            downgrades.push((written, Writer { accepted: Some(next), ..writer }));
        }
        Ok(downgrades)
    }

    fn of_witnesses(&self, root: &Path) -> Vec<Self> {
        let stores = fs::read_dir(root).into_iter().flatten().flatten().map(|store| store.path());
        let of = |dir: PathBuf| {
            let note = self.note.clone().at(dir.join(OF_WITNESS));
            Self { note, dir, witnesses: None, ..self.clone() }
        };
        stores.map(of).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    struct Bench {
        dir: tempfile::TempDir,
        written: Written,
    }

    impl Bench {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let at = |name: &str| dir.path().join(name).display().to_string();
            let text = format!(
                "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, state_dir: {}}}",
                at("data"),
                at("state")
            );
            let settings = Settings::parse(&text, Path::new("agent.yaml")).unwrap();
            fs::create_dir_all(dir.path().join("state/log")).unwrap();
            let written = Written::by_engine(&settings, &Versions::default());
            Self { dir, written }
        }

        fn stream(&self) {
            fs::create_dir_all(self.dir.path().join("data/jetstream/$G/streams/ORDERS")).unwrap();
        }

        fn program(&self, version: &str) -> PathBuf {
            let path = self.dir.path().join(version);
            fs::write(&path, format!("#!/bin/sh\necho 'nats-server: v{version}'\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            path
        }
    }

    #[test]
    fn older_server_is_refused_once_the_store_has_streams() {
        let bench = Bench::new();
        let (old, new) = (bench.program("2.12.8"), bench.program("2.15.1"));
        bench.written.begins(&new).unwrap();
        assert_eq!(bench.written.begins(&old), Ok(()), "the store is still empty");
        bench.stream();
        bench.written.begins(&new).unwrap();
        let fault = bench.written.begins(&old).unwrap_err();
        assert_eq!(fault.reason, Reason::EngineDowngrade);
        assert!(fault.message.contains("2.12.8") && fault.message.contains("2.15.1"), "{fault}");
        assert_eq!(bench.written.writer().unwrap().unwrap().newest, Version::new(2, 15, 1));
        assert_eq!(bench.written.begins(&new), Ok(()));
    }

    #[test]
    fn unsupported_server_is_refused_even_on_an_empty_store() {
        let bench = Bench::new();
        let old = bench.program("2.11.11");
        let results = [
            bench.written.begins(&old),
            bench.written.accept(&old),
            bench.written.would_admit(&old, "a URL"),
        ];
        for result in results {
            assert_eq!(result.unwrap_err().reason, Reason::EngineUnsupported);
        }
        assert_eq!(bench.written.note.read(), None);
    }

    #[test]
    fn downgrade_is_accepted_only_if_all_streams_are_readable() {
        let bench = Bench::new();
        bench.stream();
        let meta = bench.dir.path().join("data/jetstream/$G/streams/ORDERS/meta.inf");
        let needs = |level: u32| {
            fs::write(&meta, format!(r#"{{"metadata":{{"_nats.req.level":"{level}"}}}}"#)).unwrap();
        };
        let [ancient, old, new] = ["2.12.0", "2.12.8", "2.15.1"].map(|version| bench.program(version));
        needs(4);
        bench.written.begins(&new).unwrap();
        let refused = bench.written.accept(&old).unwrap_err();
        assert!(refused.reason == Reason::EngineDowngrade && refused.message.contains("ORDERS"), "{refused}");
        needs(3);
        assert_eq!(bench.written.accept(&ancient).unwrap_err().reason, Reason::EngineDowngrade);
        assert!(bench.written.begins(&old).is_err(), "the downgrade has not been accepted yet");
        bench.written.accept(&old).unwrap();
        // The newer server is still running, which must not revoke the accepted downgrade.
        bench.written.runs(Version::new(2, 15, 1)).unwrap();
        bench.written.begins(&old).unwrap();
        bench.written.begins(&old).unwrap();
        assert!(bench.written.begins(&ancient).is_err());
        bench.written.begins(&new).unwrap();
        assert!(bench.written.begins(&old).is_err(), "the newer server has written to the store since");
    }

    #[test]
    fn downgrade_guard_reads_logs_when_no_version_is_recorded() {
        let bench = Bench::new();
        bench.stream();
        assert_eq!(bench.written.writer(), Ok(None));
        let log = "[7] 2026/12/17 16:26:49.17 [INF] Starting nats-server\n[7] [INF]   Version:  2.15.1\n";
        fs::write(bench.dir.path().join("state/log/engine.log.1"), log).unwrap();
        fs::write(bench.dir.path().join("state/log/engine.log"), "[7] [INF]   Version:  2.9.10\n").unwrap();
        let refused = bench.written.admits(&bench.program("2.12.8")).unwrap_err();
        assert_eq!(refused.reason, Reason::EngineDowngrade);
    }

    /// An accepted downgrade survives the loss of the version file.
    #[test]
    fn older_server_that_ran_last_is_allowed_without_a_version_file() {
        let bench = Bench::new();
        bench.stream();
        let begun = |day: u8, version: &str| {
            format!("[7] 2026/11/{day} 20:16:55.000000 [INF]   Version:  {version}\n")
        };
        fs::write(bench.dir.path().join("state/log/engine.log.1"), begun(20, "2.15.1")).unwrap();
        fs::write(bench.dir.path().join("state/log/engine.log"), begun(22, "2.12.8")).unwrap();
        assert!(bench.written.admits(&bench.program("2.12.8")).is_ok());
        assert!(bench.written.admits(&bench.program("2.11.0")).is_err());
        assert_eq!(bench.written.writer().unwrap().unwrap().newest, Version::new(2, 15, 1));
    }

    #[test]
    fn accepted_downgrade_lasts_until_a_newer_server_writes() {
        let [old, middle, new] = ["2.12.8", "2.14.6", "2.15.1"].map(|text| text.parse::<Version>().unwrap());
        let accepted = Writer { newest: new, accepted: Some(old) };
        assert_eq!(accepted.then(old), accepted);
        assert_eq!(accepted.then(middle), Writer { newest: new, accepted: Some(middle) }, "the newer version may have used newer store features");
        assert_eq!(accepted.then(new), Writer { newest: new, accepted: None });
    }
}
