//! Finds the binaries for the nodes on the CLI host, validates them before any cost is incurred, and provides them for
//! upload to the share or to the machines.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::binary::{Sha256, redact_url};
use forest_core::build::UNOPTIMIZED_AGENT_MARKER;
use forest_core::reason::Reason;

use crate::args;
use crate::config::{BinaryDownloadUrlAndDigest, EngineBinarySelectionConfig, EngineKind};
use crate::elf::{self, CpuArchitecture};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, NodeBinaryKind, ShareArtifactRef};
use crate::forest::binary_search::{candidate_paths, search_binary};
use crate::forest::engine_binary::{self, StandbyServerRequirement, read_binary};
use crate::forest::fetch;
use crate::forest::provider::UpgradeBinaryPaths;
use crate::forest::record::ForestRegistryRecord;
use crate::forest::server_download::{NatsServerDownloadOutcome, NatsServerDownloader};
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;
use crate::{nats_release, sanitize};

/// Number of bytes of a binary's SHA-256 that appear in its file name.
const DIGEST_PREFIX_BYTES: usize = 8;

/// The target platform that the binaries must run on.
#[derive(Debug, Clone)]
pub struct TargetPlatform {
    pub architecture: CpuArchitecture,
    pub image: String,
}

/// Where a binary for new nodes comes from: a local file, a URL or the share.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BinarySource {
    File(PathBuf),
    /// The binary is already on the share.
    Share,
    Url(BinaryDownloadUrlAndDigest),
}

/// A binary for new nodes, and where it comes from.
#[derive(Debug, Clone)]
pub struct BinaryWithSource {
    /// The binary's file name and SHA-256 digest on the share.
    pub artifact: ShareArtifactRef,
    /// The validated contents of the binary, or `None` if the binary has not been loaded or downloaded.
    bytes: Option<Arc<Vec<u8>>>,
    source: BinarySource,
    name: &'static str,
}

/// The binaries for new nodes.
#[derive(Debug, Clone)]
pub struct NodeBinarySet {
    platform: TargetPlatform,
    engine_kind: EngineKind,
    agent: BinaryWithSource,
    engine: BinaryWithSource,
    witness: Option<BinaryWithSource>,
}

impl NodeBinarySet {
    /// Returns the path of the engine binary, if it is a file on this machine.
    pub(crate) fn local_engine_path(&self) -> Option<&Path> {
        match &self.engine.source {
            BinarySource::File(path) => Some(path),
            _ => None,
        }
    }

    /// Finds and validates the agent and engine binaries for new nodes. The command line takes precedence, then the
    /// configuration, then the directory of morpheus and `PATH`. If that yields no suitable nats-server as the
    /// engine or as NimsForest's standby server, `downloader` provides one.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the binary that is missing or cannot run on the target platform.
    pub(crate) async fn find(
        args: &args::NodeBinaryAndMachineArgs,
        engine: &EngineBinarySelectionConfig,
        platform: TargetPlatform,
        env: &EnvironmentVariables,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<Self, CliError> {
        let named = |name, path: &Path, option: &str| -> Result<BinaryWithSource, CliError> {
            BinaryWithSource::from_file(name, resolve_file(path, option)?, &platform)
        };
        let agent = match &args.agent_binary {
            Some(path) => named("forest-agent", path, "--agent-binary")?,
            None => {
                let path = search_binary("forest-agent", platform.architecture.name(), env)?;
                BinaryWithSource::from_file("forest-agent", path, &platform)?
            }
        };
        agent.warn_if_unoptimized(downloader.ui);
        let engine_kind = match (args.named_engine(), args.engine_version) {
            (Some((kind, _)), _) => kind,
            (None, Some(_)) => EngineKind::NatsServer,
            (None, None) => infer_engine_kind(engine),
        };
        engine_binary::require_standby_applies(args, engine_kind)?;
        let name = engine_binary_name(engine_kind);
        let mut engine = match (args.named_engine(), &engine.download, &engine.binary) {
            (Some((_, path)), ..) => named(name, path, args::engine_option(engine_kind))?,
            (None, ..) if let Some(version) = args.engine_version => {
                let architecture = platform.architecture.name();
                let server =
                    engine_binary::find_or_download_release(version, architecture, downloader).await?;
                BinaryWithSource::from_download(server, &platform)?
            }
            (None, Some(download), _) => BinaryWithSource::from_url(name, download, &platform),
            (None, None, Some(path)) => named(name, path, "engine.binary")?,
            (None, None, None) if engine_kind == EngineKind::NatsServer => {
                find_or_download_server(&platform, env, downloader).await?
            }
            (None, None, None) => {
                let message = "engine.kind is nimsforest but no binary is configured; set engine.binary or \
                               engine.download_url, or pass --forest-binary";
                return Err(CliError::new(Reason::BinaryMissing, message));
            }
        };
        let mut witness = None;
        if engine_kind == EngineKind::Nimsforest {
            // The standby server depends on the contents, so a download cannot wait for the upload.
            if !downloader.dry_run {
                engine.bytes = Some(engine.load(&platform, &mut downloader.ui.progress()).await?);
            }
            let requirement = engine.bytes.as_ref().map(|bytes| StandbyServerRequirement::of(bytes));
            witness = Some(
                find_standby_server(args, requirement.unwrap_or_default(), &platform, downloader).await?,
            );
        }
        Ok(Self { engine_kind, agent, engine, witness, platform })
    }

    /// Returns the binaries in the form that the registry stores.
    pub fn to_record(&self) -> NodeBinariesOnShare {
        NodeBinariesOnShare {
            architecture: self.platform.architecture.name().to_owned(),
            agent: self.agent.artifact.clone(),
            engine_kind: self.engine_kind,
            engine: self.engine.artifact.clone(),
            witness: self.witness.as_ref().map(|binary| binary.artifact.clone()),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &BinaryWithSource> {
        [&self.agent, &self.engine].into_iter().chain(&self.witness)
    }

    /// Returns the contents of the binary `artifact`, downloading and validating it if necessary.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the CLI host does not have the binary or cannot download it.
    pub async fn load_contents(
        &self,
        artifact: &ShareArtifactRef,
        progress: &mut ProgressReporter,
    ) -> Result<Arc<Vec<u8>>, CliError> {
        let Some(binary) = self.all().find(|binary| binary.artifact == *artifact) else {
            let message = format!(
                "{} is not on the share yet, and this machine has different binaries; rerun the command on \
                 the machine that started it, or tear down the forest",
                artifact.file
            );
            return Err(CliError::new(Reason::BinaryMissing, message));
        };
        binary.load(&self.platform, progress).await
    }
}

/// The binaries that a forest is being upgraded to.
pub(crate) struct RemoteUpgradeBinaries {
    /// All binaries that the nodes will run, including the new files.
    pub(crate) binary_set: NodeBinarySet,
    /// The binaries that nodes are asked to upgrade to. These are only the ones that an operator specified, now or in the
    /// upgrade being resumed. The registry alone cannot cause an upgrade.
    pub(crate) changed_binaries: Vec<(NodeBinaryKind, ShareArtifactRef)>,
}

impl RemoteUpgradeBinaries {
    /// Validates the given files as replacements for the binaries of nodes that run `image`. With `is_resumed`, the nodes
    /// also get the `signed` binaries that no file replaces.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the forest's binaries are unknown, or a file cannot run on the nodes.
    pub(crate) fn inspect(
        record: &ForestRegistryRecord<Option<NodeBinariesOnShare>>,
        signed: Option<&NodeBinariesOnShare>,
        files: UpgradeBinaryPaths<'_>,
        image: &str,
        is_resumed: bool,
        ui: &Ui,
    ) -> Result<Self, CliError> {
        let current = signed.or(record.binaries.as_ref()).ok_or_else(|| {
            let message =
                format!("the registry does not record which binaries the nodes of {} run", record.id);
            CliError::new(Reason::NotSupported, message)
        })?;
        let architecture = CpuArchitecture::from_target_name(&current.architecture).ok_or_else(|| {
            let name = sanitize::line(&current.architecture);
            let message = format!(
                "forest {} has an unsupported architecture in its registry record: {name}",
                record.id
            );
            CliError::new(Reason::BinaryArchitecture, message)
        })?;
        let platform = TargetPlatform { architecture, image: image.to_owned() };
        let binary = |name, file: Option<&Path>, option, artifact: &ShareArtifactRef| match file {
            Some(file) => BinaryWithSource::from_file(name, resolve_file(file, option)?, &platform),
            // This binary is already on the share.
            None => Ok(BinaryWithSource::from_share(name, artifact)),
        };
        let engine_kind = current.engine_kind;
        let binary_set = NodeBinarySet {
            engine_kind,
            agent: binary("forest-agent", files.agent, "--agent-binary", &current.agent)?,
            engine: binary(
                engine_binary_name(engine_kind),
                files.engine,
                "--engine-binary",
                &current.engine,
            )?,
            witness: current
                .witness
                .as_ref()
                .map(|artifact| BinaryWithSource::from_share("nats-server", artifact)),
            platform,
        };
        binary_set.agent.warn_if_unoptimized(ui);
        let candidates = [
            (NodeBinaryKind::Agent, files.agent, &binary_set.agent.artifact),
            (NodeBinaryKind::Engine(engine_kind), files.engine, &binary_set.engine.artifact),
        ];
        let changed =
            candidates.into_iter().filter(|(_, file, _)| file.is_some() || is_resumed && signed.is_some());
        let changed_binaries = changed.map(|(role, _, binary)| (role, binary.clone())).collect();
        Ok(Self { binary_set, changed_binaries })
    }

    /// Puts the changed binaries into `signed`. If nothing is signed yet, that remains so, because only the registry
    /// vouches for the unchanged binaries.
    pub(crate) fn apply_to(&self, signed: &mut Option<NodeBinariesOnShare>) {
        let Some(signed) = signed else { return };
        for (role, binary) in &self.changed_binaries {
            signed.set(*role, binary.clone());
        }
    }

    /// Returns each changed binary as the name of its `forest-agent upgrade` option and its URL in a node's `dir`.
    pub(crate) fn downloads(
        &self,
        dir: &str,
    ) -> Result<Vec<(&'static str, BinaryDownloadUrlAndDigest)>, CliError> {
        let option = |role| if role == NodeBinaryKind::Agent { "agent" } else { "engine" };
        let changed = self.changed_binaries.iter();
        changed.map(|(role, binary)| Ok((option(*role), binary.to_download(dir)?))).collect()
    }
}

impl BinaryWithSource {
    fn from_file(name: &'static str, path: PathBuf, platform: &TargetPlatform) -> Result<Self, CliError> {
        let bytes = read_binary(&path)?;
        validate_binary(name, &path.display().to_string(), &bytes, platform)?;
        Ok(Self {
            artifact: artifact_for(name, platform, Sha256::digest(&bytes)),
            bytes: Some(Arc::new(bytes)),
            source: BinarySource::File(path),
            name,
        })
    }

    fn from_share(name: &'static str, artifact: &ShareArtifactRef) -> Self {
        Self { artifact: artifact.clone(), bytes: None, source: BinarySource::Share, name }
    }

    fn from_url(
        name: &'static str,
        download: &BinaryDownloadUrlAndDigest,
        platform: &TargetPlatform,
    ) -> Self {
        let artifact = artifact_for(name, platform, download.sha256);
        Self { artifact, bytes: None, source: BinarySource::Url(download.clone()), name }
    }

    /// Returns a nats-server that was found or downloaded.
    fn from_download(
        outcome: NatsServerDownloadOutcome,
        platform: &TargetPlatform,
    ) -> Result<Self, CliError> {
        match outcome {
            NatsServerDownloadOutcome::Cached(path) => Self::from_file("nats-server", path, platform),
            // The digest is unknown until the download, so the dry run shows zeros. They match no file.
            NatsServerDownloadOutcome::Planned(url) => {
                let download = BinaryDownloadUrlAndDigest { url, sha256: Sha256([0; 32]) };
                Ok(Self::from_url("nats-server", &download, platform))
            }
        }
    }

    /// Returns the contents of the binary, downloading and validating it if necessary.
    async fn load(
        &self,
        platform: &TargetPlatform,
        progress: &mut ProgressReporter,
    ) -> Result<Arc<Vec<u8>>, CliError> {
        match (&self.bytes, &self.source) {
            (Some(bytes), _) => Ok(Arc::clone(bytes)),
            (None, BinarySource::File(path)) => read_binary(path).map(Arc::new),
            (None, BinarySource::Share) => {
                let message = format!("{} is no longer on the share", self.artifact.file);
                Err(CliError::new(Reason::BinaryMissing, message))
            }
            (None, BinarySource::Url(download)) => {
                let bytes = fetch::download_verified(self.name, download, progress).await?;
                validate_binary(self.name, &redact_url(&download.url), &bytes, platform)?;
                Ok(Arc::new(bytes))
            }
        }
    }

    /// Warns if this agent is a development build, such as the one that `make demo` leaves next to morpheus.
    fn warn_if_unoptimized(&self, ui: &Ui) {
        let Some(bytes) = &self.bytes else { return };
        if memchr::memmem::find(bytes, UNOPTIMIZED_AGENT_MARKER.as_bytes()).is_some() {
            ui.print_info(&format!(
                "warning: {} is an unoptimized build, which is several times larger and slower; for production, run \
                 `make install` and use the programs that it installs",
                self.describe_source()
            ));
        }
    }

    /// Describes where a binary comes from (file, URL or share), for display.
    pub fn describe_source(&self) -> String {
        match &self.source {
            BinarySource::File(path) => path.display().to_string(),
            BinarySource::Share => "the share".to_owned(),
            BinarySource::Url(download) => redact_url(&download.url),
        }
    }
}

/// Returns a supported nats-server for the nodes from this machine, or else the default official release.
async fn find_or_download_server(
    platform: &TargetPlatform,
    env: &EnvironmentVariables,
    downloader: NatsServerDownloader<'_>,
) -> Result<BinaryWithSource, CliError> {
    let outcome = match search_binary("nats-server", platform.architecture.name(), env) {
        Ok(path) => NatsServerDownloadOutcome::Cached(path),
        Err(not_found) => {
            downloader.obtain(nats_release::DEFAULT_VERSION, platform.architecture.name(), not_found).await?
        }
    };
    BinaryWithSource::from_download(outcome, platform)
}

/// Returns the standby server that the operator named, or else one that meets `requirement`.
async fn find_standby_server(
    args: &args::NodeBinaryAndMachineArgs,
    requirement: StandbyServerRequirement,
    platform: &TargetPlatform,
    downloader: NatsServerDownloader<'_>,
) -> Result<BinaryWithSource, CliError> {
    if let Some(path) = &args.standby_binary {
        let path = resolve_file(path, "--standby-binary")?;
        requirement.check(&path).await?;
        return BinaryWithSource::from_file("nats-server", path, platform);
    }
    let candidates = candidate_paths("nats-server", platform.architecture.name(), downloader.env);
    let outcome = requirement.find_or_download(candidates, platform.architecture.name(), downloader).await?;
    BinaryWithSource::from_download(outcome, platform)
}

/// Returns the configured engine kind, or infers it from the file name of the binary or download.
fn infer_engine_kind(engine: &EngineBinarySelectionConfig) -> EngineKind {
    let file_name = engine
        .binary
        .as_ref()
        .and_then(|path| path.file_name())
        .map(|name| name.to_string_lossy().into_owned());
    let url = engine
        .download
        .as_ref()
        .and_then(|download| download.url.path().rsplit('/').next().map(str::to_owned));
    let name = file_name.or(url);
    engine.kind.unwrap_or(match name {
        Some(name) if !name.starts_with("nats-server") => EngineKind::Nimsforest,
        _ => EngineKind::NatsServer,
    })
}

fn engine_binary_name(kind: EngineKind) -> &'static str {
    match kind {
        EngineKind::NatsServer => "nats-server",
        EngineKind::Nimsforest => "forest",
    }
}

fn artifact_for(name: &str, platform: &TargetPlatform, sha256: Sha256) -> ShareArtifactRef {
    ShareArtifactRef {
        file: format!("{name}-{}-{}", platform.architecture, sha256.hex_prefix(DIGEST_PREFIX_BYTES)),
        sha256: sha256.to_string(),
    }
}

/// Resolves the path of a binary that the operator specified. `option` is the option or key that specified it.
fn resolve_file(path: &Path, option: &str) -> Result<PathBuf, CliError> {
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("find", path, &err))?;
    match absolute.is_file() {
        true => Ok(absolute),
        false => {
            let message =
                format!("{} is not a file; {option} must be the path of a binary", absolute.display());
            Err(CliError::new(Reason::BinaryMissing, message))
        }
    }
}

/// Checks that the binary can run on the target platform and, for an engine, that it has the kind that `name`
/// stands for and a supported version.
fn validate_binary(
    name: &str,
    origin: &str,
    bytes: &[u8],
    platform: &TargetPlatform,
) -> Result<(), CliError> {
    let requirements = elf::parse_requirements(bytes)
        .map_err(|err| CliError::new(Reason::BinaryArchitecture, format!("{name}: {origin}: {err}")))?;
    if requirements.architecture != platform.architecture {
        let message = format!(
            "{name}: {origin} is built for {}, but the nodes are {} machines; {}",
            requirements.architecture,
            platform.architecture,
            Reason::BinaryArchitecture.remedy()
        );
        return Err(CliError::new(Reason::BinaryArchitecture, message));
    }
    let engine_kinds = [EngineKind::NatsServer, EngineKind::Nimsforest];
    if let Some(kind) = engine_kinds.into_iter().find(|kind| engine_binary_name(*kind) == name) {
        engine_binary::require_engine(kind, origin, bytes)?;
    }
    match (requirements.glibc, elf::image_glibc_version(&platform.image)) {
        (Some(required), Some(available)) if required > available => {
            let message = format!(
                "{name}: {origin} needs glibc {required}, but {} has {available}; {}",
                platform.image,
                Reason::BinaryGlibc.remedy()
            );
            Err(CliError::new(Reason::BinaryGlibc, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
