//! Checks that a binary is the engine that a forest runs, and selects the nats-server beside NimsForest.
//!
//! NimsForest is only read and never executed here. Nothing is changed, apart from the cache of downloads.

use std::path::{Path, PathBuf};

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;

use crate::args::{NodeBinaryAndMachineArgs, engine_option};
use crate::binaries::binary_search::{candidate_paths, runs_on_linux};
use crate::binaries::file::read_binary;
use crate::binaries::nats_release::NIMSFOREST_VERSION;
use crate::binaries::server_download::{NatsServerDownloadOutcome, NatsServerDownloader};
use crate::binaries::server_version::{query_binary_version, require_supported_contents};
use crate::error::CliError;

/// Checks that `contents` is an engine of this kind with a supported version. The error calls it `source`.
///
/// # Errors
/// Fails with `binary_kind` or `engine_unsupported`.
pub(crate) fn require_engine(kind: EngineKind, source: &str, contents: &[u8]) -> Result<(), CliError> {
    kind.require_matching_binary(source, contents)?;
    require_supported_contents(source, contents)
}

/// Checks that the binaries on the command line suit an existing forest whose engine is of this `kind`.
///
/// # Errors
/// Fails with `binary_kind` if an option or its file belongs to the other engine.
pub(crate) fn require_forest_engine(
    args: &NodeBinaryAndMachineArgs,
    forest: &ForestId,
    kind: EngineKind,
) -> Result<(), CliError> {
    require_standby_applies(args, kind)?;
    match args.named_engine() {
        Some((named_kind, _)) if named_kind != kind => {
            let message = format!(
                "forest {forest} runs {}, so {} does not apply; nothing was changed",
                kind.display_name(),
                engine_option(named_kind)
            );
            let next = format!(
                "omit it, because new nodes get the forest's own binaries, or use {} FILE",
                engine_option(kind)
            );
            Err(CliError::new(Reason::BinaryKind, message).with_next(next))
        }
        // The provider reports a path that is not a file.
        Some((_, BinaryLocation::File(path))) if path.is_file() => {
            Ok(kind.require_matching_binary(&path.display().to_string(), &read_binary(&path)?)?)
        }
        _ => Ok(()),
    }
}

/// Checks that `--standby-binary` is given only for NimsForest.
///
/// # Errors
/// Fails with `usage` otherwise.
pub(crate) fn require_standby_applies(
    args: &NodeBinaryAndMachineArgs,
    kind: EngineKind,
) -> Result<(), CliError> {
    match kind == EngineKind::NatsServer && args.standby_binary.is_some() {
        true => Err(CliError::usage("--standby-binary applies only to NimsForest")
            .with_next("omit it, or add --forest-binary")),
        false => Ok(()),
    }
}

/// The version that a nats-server beside NimsForest must have. NimsForest cannot restart in a cluster with
/// servers of another minor version than its own.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StandbyServerRequirement {
    /// The version of the embedded server, or `None` if the binary does not record it.
    embedded: Option<NatsVersion>,
}

impl StandbyServerRequirement {
    /// Reads the requirement from the contents of a NimsForest binary.
    pub(crate) fn of(nimsforest: &[u8]) -> Self {
        Self { embedded: NatsVersion::from_go_build_info(nimsforest).ok().flatten() }
    }

    /// Returns the requirement of a NimsForest whose server reports the version `embedded`.
    pub(crate) fn beside(embedded: Option<NatsVersion>) -> Self {
        Self { embedded }
    }

    /// Returns the release to download. An unknown embedded version is assumed to be of the tested minor version.
    fn release(self) -> NatsVersion {
        let is_untested = |embedded: &NatsVersion| {
            !embedded.has_same_minor(NIMSFOREST_VERSION) || *embedded > NIMSFOREST_VERSION
        };
        self.embedded.filter(is_untested).unwrap_or(NIMSFOREST_VERSION)
    }

    /// Returns the embedded version if it is known and does not have the minor version of `server`.
    pub(crate) fn conflict_with(self, server: NatsVersion) -> Option<NatsVersion> {
        self.embedded.filter(|embedded| !embedded.has_same_minor(server))
    }

    /// Checks the nats-server that the operator named. An unknown version passes, and each agent checks it again.
    ///
    /// # Errors
    /// Fails like [`require_engine`], and with `nimsforest_no_server` for another minor version.
    pub(crate) async fn check(self, path: &Path) -> Result<(), CliError> {
        let contents = read_binary(path)?;
        require_engine(EngineKind::NatsServer, &path.display().to_string(), &contents)?;
        let Some(version) = server_version(path, &contents).await else { return Ok(()) };
        version.require_supported(path.display())?;
        let Some(embedded) = self.conflict_with(version) else { return Ok(()) };
        let message = format!(
            "NimsForest embeds NATS server {embedded}, but {} is version {version}; \
             nothing was changed",
            path.display()
        );
        let next = format!("pass a {} release with --standby-binary", embedded.minor());
        Err(CliError::new(Reason::NimsforestNoServer, message).with_next(next))
    }

    /// Returns the first of `candidates` that has the right minor version and is built for `architecture`, or else
    /// the official release from `downloader`.
    ///
    /// # Errors
    /// Fails with `binary_missing` if there is no such server and the download is declined, or if the download fails.
    pub(crate) async fn find_or_download(
        self,
        candidates: Vec<PathBuf>,
        architecture: &str,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<NatsServerDownloadOutcome, CliError> {
        let release = self.release();
        let mut rejected = Vec::new();
        for path in candidates {
            let contents = read_binary(&path)?;
            if !runs_on_linux(&contents, architecture) {
                continue;
            }
            match server_version(&path, &contents).await {
                Some(version) if version.has_same_minor(release) => {
                    return Ok(NatsServerDownloadOutcome::Cached(path));
                }
                Some(version) => rejected.push(format!(" ({} is version {version})", path.display())),
                None => rejected.push(format!(" (the version of {} is unknown)", path.display())),
            }
        }

        let message = format!(
            "NimsForest needs nats-server {} for {architecture} beside it for users or with fewer than three nodes, but none is in \
             PATH{}",
            release.minor(),
            rejected.concat()
        );
        let next =
            "put it there, or name it with engine.standby_binary in the spec, or with --standby-binary";
        downloader
            .obtain(release, architecture, CliError::new(Reason::BinaryMissing, message).with_next(next))
            .await
    }
}

/// Returns nats-server `version` for `architecture`: one in `PATH`, or else the official release from `downloader`.
///
/// # Errors
/// Fails with `binary_missing` if there is no such server and the download is declined, or if the download fails.
pub(crate) async fn find_or_download_release(
    version: NatsVersion,
    architecture: &str,
    downloader: NatsServerDownloader<'_>,
) -> Result<NatsServerDownloadOutcome, CliError> {
    for path in candidate_paths("nats-server", architecture, downloader.env) {
        let Ok(contents) = read_binary(&path) else { continue };
        if runs_on_linux(&contents, architecture) && server_version(&path, &contents).await == Some(version) {
            return Ok(NatsServerDownloadOutcome::Cached(path));
        }
    }
    let message = format!("nats-server {version} for {architecture} is not in PATH");
    let next = "put it there, or name a binary instead of a version (engine.binary or --engine-binary, and with \
                NimsForest, engine.standby_binary)";
    downloader
        .obtain(version, architecture, CliError::new(Reason::BinaryMissing, message).with_next(next))
        .await
}

/// Returns the version of a nats-server. Builds from a source archive reveal it only when they run.
async fn server_version(path: &Path, contents: &[u8]) -> Option<NatsVersion> {
    match NatsVersion::from_go_build_info(contents) {
        Ok(Some(version)) => Some(version),
        _ => query_binary_version(path).await,
    }
}

#[cfg(test)]
mod tests {
    use std::env::consts::ARCH;

    use super::*;
    use crate::host::environment::EnvironmentVariables;
    use crate::ui::Ui;

    fn embedding(version: &str) -> StandbyServerRequirement {
        StandbyServerRequirement::of(
            format!("dep\tgithub.com/nats-io/nats-server/v2\t{version}\t").as_bytes(),
        )
    }

    fn write_server(dir: &Path, version: &str) -> PathBuf {
        let path = dir.join(version);
        forest_basics::testing::write_script(&path, &format!("#!/bin/sh\necho 'nats-server: v{version}'\n"));
        path
    }

    #[tokio::test]
    async fn standby_server_is_the_first_with_the_embedded_minor_version_or_else_a_download_of_it() {
        let dir = tempfile::tempdir().unwrap();
        let servers = ["2.15.1", "2.12.5"].map(|version| write_server(dir.path(), version));
        let env = EnvironmentVariables::from([("XDG_CACHE_HOME", dir.path().to_str().unwrap())]);
        let downloader = NatsServerDownloader { ui: &Ui::non_interactive(), env: &env, dry_run: false };
        for (embedded, expected) in
            [("v2.12.3", &servers[1]), ("(devel)", &servers[1]), ("v2.15.0", &servers[0])]
        {
            let found = embedding(embedded).find_or_download(servers.to_vec(), ARCH, downloader).await;
            assert!(
                matches!(&found, Ok(NatsServerDownloadOutcome::Cached(path)) if path == expected),
                "{found:?}"
            );
        }
        for (embedded, release) in [("v2.12.3", "v2.12.15"), ("v2.14.2", "v2.14.2")] {
            let search = embedding(embedded).find_or_download(servers[..1].to_vec(), ARCH, downloader);
            let message = search.await.unwrap_err().to_string();
            assert!(
                message.contains("is version 2.15.1") && message.contains("--standby-binary"),
                "{message}"
            );
            assert!(message.contains(&format!("/download/{release}/")), "{message}");
        }
    }

    #[tokio::test]
    async fn named_standby_server_must_have_the_embedded_minor_version_if_that_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let [newer, matching] = ["2.15.1", "2.12.8"].map(|version| write_server(dir.path(), version));
        assert_eq!(embedding("v2.12.3").check(&matching).await, Ok(()));
        assert_eq!(embedding("v2.12.3").check(&newer).await.unwrap_err().reason, Reason::NimsforestNoServer);
        assert_eq!(embedding("(devel)").check(&newer).await, Ok(()));
    }

    #[test]
    fn existing_forest_refuses_the_option_and_the_binary_of_the_other_engine() {
        let server = || Some(PathBuf::from("/bin/true"));
        let reason = |args: NodeBinaryAndMachineArgs, kind| {
            require_forest_engine(&args, &"grove".parse().unwrap(), kind).err().map(|error| error.reason)
        };
        let engine = NodeBinaryAndMachineArgs { engine_binary: server(), ..Default::default() };
        let forest = NodeBinaryAndMachineArgs {
            forest_binary: server().map(BinaryLocation::File),
            ..Default::default()
        };
        let standby = NodeBinaryAndMachineArgs { standby_binary: server(), ..Default::default() };
        assert_eq!(reason(engine.clone(), EngineKind::NatsServer), None);
        assert_eq!(reason(engine, EngineKind::Nimsforest), Some(Reason::BinaryKind));
        assert_eq!(reason(forest.clone(), EngineKind::NatsServer), Some(Reason::BinaryKind));
        assert_eq!(reason(forest, EngineKind::Nimsforest), Some(Reason::BinaryKind));
        assert_eq!(reason(standby, EngineKind::NatsServer), Some(Reason::Usage));
    }

    #[test]
    fn binary_beyond_the_limit_is_refused_without_being_read() {
        let sparse = tempfile::NamedTempFile::new().unwrap();
        sparse.as_file().set_len(20 << 30).unwrap();
        assert!(read_binary(sparse.path()).unwrap_err().message.contains("limit of 512 MiB"));
    }
}
