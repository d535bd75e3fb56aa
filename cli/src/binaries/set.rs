//! Finds the binaries for the nodes of any provider on this machine or at a URL, and validates them before anything is changed.

use std::path::{Path, PathBuf};

use forest_basics::binary::{Sha256, redact_url};
use forest_basics::binary_location::{BinaryLocation, BinaryUrl};
use forest_basics::build::UNOPTIMIZED_AGENT_MARKER;
use forest_basics::reason::Reason;
use url::Url;

use crate::args;
use crate::binaries::binary_search::{
    candidate_paths, search_binary, search_local_binary, search_safe_server,
};
use crate::binaries::cache::ArtifactCache;
use crate::binaries::elf::{self, CpuArchitecture};
use crate::binaries::engine_binary::{self, StandbyServerRequirement};
use crate::binaries::file::read_binary;
use crate::binaries::server_download::{NatsServerDownloadOutcome, NatsServerDownloader};
use crate::binaries::server_version::query_binary_version;
use crate::binaries::upgrade_check::is_agent;
use crate::binaries::{nats_release, nimsforest_download};
use crate::config::{EngineBinarySelectionConfig, EngineKind};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::record::artifacts::{NodeBinaries, NodeBinaryKind, ShareArtifactRef};
use crate::ui::Ui;

/// Number of bytes of a binary's SHA-256 that appear in its file name.
const DIGEST_PREFIX_BYTES: usize = 8;

/// The machines that the binaries must run on.
#[derive(Debug, Clone)]
pub(crate) struct TargetPlatform {
    pub(crate) architecture: CpuArchitecture,
    /// The name of the operating system image, or an empty string if it is unknown.
    pub(crate) image: String,
    /// Whether the nodes run on this machine. A program is then checked by running it, and may be a script.
    pub(crate) is_local: bool,
    /// Whether that also applies to a nats-server. Otherwise only its contents are checked.
    pub(crate) may_run_servers: bool,
}

impl TargetPlatform {
    /// Returns the platform of nodes that run on other machines.
    pub(crate) fn remote(architecture: CpuArchitecture, image: String) -> Self {
        Self { architecture, image, is_local: false, may_run_servers: false }
    }
}

/// The source of a binary.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BinarySource {
    File(PathBuf),
    /// The URL of NimsForest. Its contents are only in memory.
    Download(Url),
    /// A release that a real run would download. Only a dry run has this source.
    PlannedDownload(Url),
}

/// A binary that this machine can supply.
#[derive(Debug, Clone)]
pub(crate) struct BinaryWithSource {
    /// The binary's file name and SHA-256 digest.
    pub(crate) artifact: ShareArtifactRef,
    /// The validated contents. They are empty if the binary has not been downloaded.
    bytes: Vec<u8>,
    source: BinarySource,
    role: NodeBinaryKind,
}

/// The binaries for a forest's nodes.
#[derive(Debug, Clone)]
pub(crate) struct NodeBinarySet {
    pub(crate) binaries: NodeBinaries,
    /// The sources of those binaries that the forest may not have a copy of.
    pub(crate) sources: Vec<BinaryWithSource>,
    pub(crate) platform: TargetPlatform,
}

impl NodeBinarySet {
    /// Finds and validates the binaries for a forest that has none. The command line takes precedence, then the
    /// configuration, then the directory of morpheus and `PATH`. If that yields no suitable nats-server as the
    /// engine or beside NimsForest, `downloader` provides one.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the binary that is missing or cannot run on the target platform.
    pub(crate) async fn find(
        args: &args::NodeBinaryAndMachineArgs,
        config: &EngineBinarySelectionConfig,
        platform: TargetPlatform,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<Self, CliError> {
        let agent = match &args.agent_binary {
            Some(path) => path.clone(),
            None => search(NodeBinaryKind::Agent, &platform, downloader).await?,
        };
        let agent = BinaryWithSource::from_file(NodeBinaryKind::Agent, &agent, &platform).await?;
        agent.warn_if_unoptimized(&platform, downloader.ui);

        let engine_kind = match (args.named_engine(), args.engine_version) {
            (Some((kind, _)), _) => kind,
            (None, Some(_)) => EngineKind::NatsServer,
            (None, None) => infer_engine_kind(config),
        };
        engine_binary::require_standby_applies(args, engine_kind)?;
        let engine = find_engine(engine_kind, args, config, &platform, downloader).await?;

        let mut witness = None;
        if engine_kind == EngineKind::Nimsforest
            && (args.needs_auxiliary_server || args.standby_binary.is_some())
        {
            witness = Some(find_standby_server(args, &engine.bytes, &platform, downloader).await?);
        }

        let binaries = NodeBinaries {
            architecture: platform.architecture.name().to_owned(),
            agent: agent.artifact.clone(),
            engine_kind,
            engine: engine.artifact.clone(),
            engine_url: engine.download_url(),
            witness: witness.as_ref().map(|binary| binary.artifact.clone()),
        };
        Ok(Self { binaries, sources: [agent, engine].into_iter().chain(witness).collect(), platform })
    }

    /// Makes `binary` the one for its role.
    pub(crate) fn insert(&mut self, binary: BinaryWithSource, ui: &Ui) {
        binary.warn_if_unoptimized(&self.platform, ui);
        self.binaries.set(binary.role, binary.artifact.clone());
        if let Some(url) = binary.download_url() {
            self.binaries.engine_url = Some(url);
        }
        self.sources.push(binary);
    }

    /// Returns the contents of the engine binary, or `None` if the forest's stored copy is used.
    pub(crate) fn engine_contents(&self) -> Option<&[u8]> {
        let engine = self.sources.iter().find(|binary| binary.artifact == self.binaries.engine)?;
        Some(&engine.bytes)
    }

    /// Returns the path of the engine binary, if it is a file on this machine.
    pub(crate) fn local_engine(&self, cache: &ArtifactCache) -> Option<PathBuf> {
        let engine = &self.binaries.engine;
        match self.sources.iter().find(|binary| binary.artifact == *engine).map(|binary| &binary.source) {
            Some(BinarySource::File(path)) => Some(path.clone()),
            _ if cache.contains(engine) => Some(cache.path(engine)),
            _ => None,
        }
    }

    /// Puts the binaries that this machine supplies into `cache`.
    ///
    /// # Errors
    /// Returns a [`CliError`] if one cannot be copied.
    pub(crate) fn store(&self, cache: &ArtifactCache) -> Result<(), CliError> {
        for binary in &self.sources {
            match &binary.source {
                BinarySource::File(path) => cache.insert_file(&binary.artifact, path)?,
                BinarySource::Download(_) => cache.insert(&binary.artifact, binary.bytes.as_slice())?,
                BinarySource::PlannedDownload(_) => {}
            }
        }
        Ok(())
    }
}

impl BinaryWithSource {
    /// Reads or downloads the binary at `location`, and checks that it can serve in this `role` on the `platform`.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the path or URL, and says why it is unavailable or unsuitable.
    pub(crate) async fn from_location(
        role: NodeBinaryKind,
        location: &BinaryLocation,
        platform: &TargetPlatform,
        env: &EnvironmentVariables,
        ui: &Ui,
    ) -> Result<Self, CliError> {
        match location {
            BinaryLocation::File(path) => Self::from_file(role, path, platform).await,
            BinaryLocation::Url(source) => Box::pin(Self::from_url(role, source, platform, env, ui)).await,
        }
    }

    async fn from_url(
        role: NodeBinaryKind,
        source: &BinaryUrl,
        platform: &TargetPlatform,
        env: &EnvironmentVariables,
        ui: &Ui,
    ) -> Result<Self, CliError> {
        // morpheus checks the other programs by running them.
        if role != NodeBinaryKind::Engine(EngineKind::Nimsforest) {
            let message =
                "a URL applies only to NimsForest, but the forest runs nats-server; nothing was changed";
            let next = "select a release with --engine-version";
            return Err(CliError::new(Reason::BinaryKind, message).with_next(next));
        }

        // A stored copy still serves after the URL has moved on to another release.
        let artifact_with = |digest| artifact_for(role.program_name(), platform, digest);
        let (bytes, digest) = if let Some(digest) = source.sha256
            && let Some(copy) = ArtifactCache::find_in_any_forest(&artifact_with(digest), env)
        {
            (read_binary(&copy)?, digest)
        } else {
            nimsforest_download::fetch(source, ui).await?
        };

        validate_binary(role, source.url.as_str(), &bytes, platform)?;
        Ok(Self {
            artifact: artifact_with(digest),
            bytes,
            source: BinarySource::Download(source.url.clone()),
            role,
        })
    }

    /// Reads the file at `path`, and checks that it can serve in this `role` on the `platform`.
    pub(crate) async fn from_file(
        role: NodeBinaryKind,
        path: &Path,
        platform: &TargetPlatform,
    ) -> Result<Self, CliError> {
        let path = resolve_file(path, role)?;
        let bytes = read_binary(&path)?;
        if platform.is_local {
            validate_local_program(role, &path, &bytes, platform).await?;
        } else {
            validate_binary(role, &path.display().to_string(), &bytes, platform)?;
        }
        let artifact = artifact_for(role.program_name(), platform, Sha256::digest(&bytes));
        Ok(Self { artifact, bytes, source: BinarySource::File(path), role })
    }

    /// Returns a nats-server that was found or downloaded.
    pub(crate) async fn from_download(
        role: NodeBinaryKind,
        outcome: NatsServerDownloadOutcome,
        platform: &TargetPlatform,
    ) -> Result<Self, CliError> {
        match outcome {
            NatsServerDownloadOutcome::Cached(path) => Self::from_file(role, &path, platform).await,
            // The digest is unknown until the download, so the dry run shows zeros. They match no file.
            NatsServerDownloadOutcome::Planned(url) => {
                let artifact = artifact_for(role.program_name(), platform, Sha256([0; 32]));
                Ok(Self { artifact, bytes: Vec::new(), source: BinarySource::PlannedDownload(url), role })
            }
        }
    }

    /// Warns if this agent is a development build, such as the one that `make demo` leaves next to morpheus.
    fn warn_if_unoptimized(&self, platform: &TargetPlatform, ui: &Ui) {
        if !platform.is_local
            && memchr::memmem::find(&self.bytes, UNOPTIMIZED_AGENT_MARKER.as_bytes()).is_some()
        {
            ui.print_warning(&format!(
                "{} is an unoptimized build, which is several times larger and slower; for production, run \
                 `make install` and use the programs that it installs",
                self.describe_source()
            ));
        }
    }

    fn download_url(&self) -> Option<Url> {
        match &self.source {
            BinarySource::Download(url) => Some(url.clone()),
            BinarySource::File(_) | BinarySource::PlannedDownload(_) => None,
        }
    }

    /// Returns the binary's path or URL, for display.
    pub(crate) fn describe_source(&self) -> String {
        match &self.source {
            BinarySource::File(path) => path.display().to_string(),
            BinarySource::Download(url) | BinarySource::PlannedDownload(url) => redact_url(url),
        }
    }
}

/// Returns the first suitable program for this `role` that is installed on this machine.
async fn search(
    role: NodeBinaryKind,
    platform: &TargetPlatform,
    downloader: NatsServerDownloader<'_>,
) -> Result<PathBuf, CliError> {
    match platform.is_local {
        true => search_local_binary(role, downloader.env).await,
        false => search_binary(role.program_name(), platform.architecture.name(), downloader.env),
    }
}

/// Returns the installed nats-server for a forest whose operator has named none.
async fn search_server(
    args: &args::NodeBinaryAndMachineArgs,
    platform: &TargetPlatform,
    downloader: NatsServerDownloader<'_>,
) -> Result<PathBuf, CliError> {
    let supported = search(NodeBinaryKind::Engine(EngineKind::NatsServer), platform, downloader).await?;
    if args.has_existing_data {
        return Ok(supported);
    }

    search_safe_server(platform.architecture.name(), platform.is_local, downloader.env).await.ok_or_else(|| {
        let message = format!(
            "{} is older than nats-server {}, and can lose data in ways that newer versions do not",
            supported.display(),
            nats_release::DEFAULT_VERSION.minor()
        );
        let next = "put a current release in PATH, or name that file with --engine-binary (engine.binary in a spec)";
        CliError::new(Reason::BinaryMissing, message).with_next(next)
    })
}

async fn find_engine(
    kind: EngineKind,
    args: &args::NodeBinaryAndMachineArgs,
    config: &EngineBinarySelectionConfig,
    platform: &TargetPlatform,
    downloader: NatsServerDownloader<'_>,
) -> Result<BinaryWithSource, CliError> {
    let role = NodeBinaryKind::Engine(kind);
    let architecture = platform.architecture.name();
    let NatsServerDownloader { env, ui, .. } = downloader;

    let outcome = match (&role.named_in(args), &config.binary) {
        (None, _) if let Some(version) = args.engine_version => {
            engine_binary::find_or_download_release(version, architecture, downloader).await?
        }
        (Some(location), _) | (None, Some(location @ BinaryLocation::Url(_))) => {
            return BinaryWithSource::from_location(role, location, platform, env, ui).await;
        }
        (None, Some(BinaryLocation::File(path))) => {
            NatsServerDownloadOutcome::Cached(resolve_file(path, role)?)
        }
        (None, None) if kind == EngineKind::NatsServer => {
            match search_server(args, platform, downloader).await {
                Ok(path) => NatsServerDownloadOutcome::Cached(path),
                Err(not_found) => {
                    downloader.obtain(nats_release::DEFAULT_VERSION, architecture, not_found).await?
                }
            }
        }
        (None, None) => {
            let message = "engine.kind is nimsforest but no binary is configured";
            let next = "set engine.binary, or pass --forest-binary";
            return Err(CliError::new(Reason::BinaryMissing, message).with_next(next));
        }
    };
    BinaryWithSource::from_download(role, outcome, platform).await
}

/// Returns the nats-server that the operator named, or else one that suits the binary `nimsforest`.
async fn find_standby_server(
    args: &args::NodeBinaryAndMachineArgs,
    nimsforest: &[u8],
    platform: &TargetPlatform,
    downloader: NatsServerDownloader<'_>,
) -> Result<BinaryWithSource, CliError> {
    let requirement = StandbyServerRequirement::of(nimsforest);
    if let Some(path) = &args.standby_binary {
        let path = resolve_file(path, NodeBinaryKind::Witness)?;
        if !args.has_unconfirmed_servers {
            requirement.check(&path).await?;
        }
        return BinaryWithSource::from_file(NodeBinaryKind::Witness, &path, platform).await;
    }
    let candidates = candidate_paths("nats-server", platform.architecture.name(), downloader.env);
    let outcome = requirement.find_or_download(candidates, platform.architecture.name(), downloader).await?;
    BinaryWithSource::from_download(NodeBinaryKind::Witness, outcome, platform).await
}

/// Returns the configured engine kind, or infers it from the file name of the binary.
fn infer_engine_kind(engine: &EngineBinarySelectionConfig) -> EngineKind {
    let file_name = engine.binary_path().and_then(Path::file_name);
    engine.kind.unwrap_or(match file_name {
        Some(name) if !name.to_string_lossy().starts_with("nats-server") => EngineKind::Nimsforest,
        _ => EngineKind::NatsServer,
    })
}

fn artifact_for(name: &str, platform: &TargetPlatform, sha256: Sha256) -> ShareArtifactRef {
    ShareArtifactRef {
        file: format!("{name}-{}-{}", platform.architecture, sha256.hex_prefix(DIGEST_PREFIX_BYTES)),
        sha256,
    }
}

/// Resolves the path that the operator gave for the binary with this `role`, in an option, a spec or the configuration.
pub(crate) fn resolve_file(path: &Path, role: NodeBinaryKind) -> Result<PathBuf, CliError> {
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("find", path, &err))?;
    if absolute.is_file() {
        return Ok(absolute);
    }
    let problem = if absolute.exists() { "is not a file" } else { "does not exist" };
    let message = format!("{} {problem}", absolute.display());
    let next = format!("put the `{}` binary there, or correct the path", role.program_name());
    Err(CliError::new(Reason::BinaryMissing, message).with_next(next))
}

/// Checks that the file at `path` runs on this machine and is the program for this `role`. NimsForest is only read.
async fn validate_local_program(
    role: NodeBinaryKind,
    path: &Path,
    bytes: &[u8],
    platform: &TargetPlatform,
) -> Result<(), CliError> {
    let origin = path.display().to_string();
    let reason = match role {
        NodeBinaryKind::Engine(kind @ EngineKind::Nimsforest) => {
            return engine_binary::require_engine(kind, &origin, bytes);
        }
        NodeBinaryKind::Agent if is_agent(path).await => return Ok(()),
        NodeBinaryKind::Agent => Reason::AgentStart,
        _ if !platform.may_run_servers => {
            return engine_binary::require_engine(EngineKind::NatsServer, &origin, bytes);
        }
        NodeBinaryKind::Engine(EngineKind::NatsServer) | NodeBinaryKind::Witness => {
            EngineKind::NatsServer.require_matching_binary(&origin, bytes)?;
            match query_binary_version(path).await {
                Some(version) => return Ok(version.require_supported(origin)?),
                None => Reason::EngineNotExecutable,
            }
        }
    };

    let name = role.program_name();
    let message = format!(
        "{origin} is not a {name} binary for this machine: `{origin} --version` did not print a {name} version"
    );
    Err(CliError::new(reason, message))
}

/// Checks that the binary can run on the target platform and, for an engine, that it has the kind that `role`
/// stands for and a supported version.
fn validate_binary(
    role: NodeBinaryKind,
    origin: &str,
    bytes: &[u8],
    platform: &TargetPlatform,
) -> Result<(), CliError> {
    let name = role.program_name();
    let requirements = elf::parse_requirements(bytes)
        .map_err(|err| CliError::new(Reason::BinaryArchitecture, format!("{name}: {origin}: {err}")))?;
    if requirements.architecture != platform.architecture {
        let message = format!(
            "{name}: {origin} is built for {}, but the nodes are {} machines",
            requirements.architecture, platform.architecture
        );
        return Err(CliError::with_remedy(Reason::BinaryArchitecture, message));
    }

    match role {
        NodeBinaryKind::Agent => {}
        NodeBinaryKind::Engine(kind) => engine_binary::require_engine(kind, origin, bytes)?,
        NodeBinaryKind::Witness => engine_binary::require_engine(EngineKind::NatsServer, origin, bytes)?,
    }

    match (requirements.glibc, elf::image_glibc_version(&platform.image)) {
        (Some(required), Some(available)) if required > available => {
            let message =
                format!("{name}: {origin} needs glibc {required}, but {} has {available}", platform.image);
            Err(CliError::with_remedy(Reason::BinaryGlibc, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
