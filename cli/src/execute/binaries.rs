//! Brings new binaries to a running node: from this machine into the cache, from there into the node's staging area, and
//! then through the agent's own upgrade. It is the same for every provider.

use std::path::Path;

use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind};
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::rpc::Upgrade;

use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::cache::ArtifactCache;
use crate::binaries::elf::{self, CpuArchitecture};
use crate::binaries::file::read_binary;
use crate::binaries::server_download::NatsServerDownloader;
use crate::binaries::set::{BinaryWithSource, NodeBinarySet, TargetPlatform};
use crate::config::EngineBinarySelectionConfig;
use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::Provider;
use crate::machines::binary_selection::{missing_binary_error, unsigned_binaries_error};
use crate::machines::discovery::LocatedForest;
use crate::plan::{BinaryRoles, RollingChange, auxiliary_server};
use crate::record::ForestRecord;
use crate::record::artifacts::{NodeBinaries, NodeBinaryKind, ShareArtifactRef};
use crate::transport::StagingArea;
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

/// Validates files as replacements for a forest's binaries. Both are needed if it has no signed ones.
///
/// # Errors
/// Returns a [`CliError`] that names the file that is missing or cannot run on the nodes.
pub(crate) async fn inspect_new_binaries(
    provider: &Provider,
    record: &ForestRecord,
    agent: Option<&Path>,
    engine: Option<&BinaryLocation>,
    may_run_servers: bool,
    ui: &Ui,
) -> Result<NodeBinarySet, CliError> {
    let Some(signed) = &record.binaries else {
        let (agent, engine) = agent.zip(engine).ok_or_else(|| unsigned_binaries_error(record))?;
        return inspect_complete_set(provider, record, agent, engine, may_run_servers, ui).await;
    };

    let architecture = CpuArchitecture::from_target_name(&signed.architecture);
    let platform = target_platform(provider, record, architecture, may_run_servers)?;
    let mut set = NodeBinarySet { binaries: signed.clone(), sources: Vec::new(), platform };
    if let Some(path) = agent {
        set.insert(BinaryWithSource::from_file(NodeBinaryKind::Agent, path, &set.platform).await?, ui);
    }
    if let Some(location) = engine {
        let role = NodeBinaryKind::Engine(signed.engine_kind);
        set.insert(
            BinaryWithSource::from_location(role, location, &set.platform, &provider.env, ui).await?,
            ui,
        );
    }
    Ok(set)
}

/// Validates both binaries of a forest that has no signed ones.
async fn inspect_complete_set(
    provider: &Provider,
    record: &ForestRecord,
    agent: &Path,
    engine: &BinaryLocation,
    may_run_servers: bool,
    ui: &Ui,
) -> Result<NodeBinarySet, CliError> {
    // Each node refuses an agent that it cannot run, so the file may state the architecture.
    let requirements = elf::parse_requirements(&read_binary(agent)?).ok();
    let architecture = requirements.map(|requirements| requirements.architecture);
    let platform = target_platform(provider, record, architecture, may_run_servers)?;

    let document = provider.registry_client().documents().read_signed(&record.id)?;
    let args = NodeBinaryAndMachineArgs {
        agent_binary: Some(agent.to_owned()),
        needs_auxiliary_server: auxiliary_server::purpose(&document).is_some(),
        ..Default::default()
    };
    let config = EngineBinarySelectionConfig {
        kind: document.spec.engine.kind.or(Some(EngineKind::NatsServer)),
        binary: Some(engine.clone()),
    };
    let downloader = NatsServerDownloader { ui, env: &provider.env, dry_run: false };
    NodeBinarySet::find(&args, &config, platform, downloader).await
}

/// Returns the platform of the forest's nodes. Fails if the agent's `architecture` is unknown.
fn target_platform(
    provider: &Provider,
    record: &ForestRecord,
    architecture: Option<CpuArchitecture>,
    may_run_servers: bool,
) -> Result<TargetPlatform, CliError> {
    let Some(architecture) = architecture else {
        let message = format!("the forest-agent for {} is not built for a supported architecture", record.id);
        return Err(CliError::new(Reason::BinaryArchitecture, message));
    };

    Ok(TargetPlatform {
        architecture,
        image: record.hetzner.image.clone().unwrap_or_default(),
        is_local: provider.is_local(),
        may_run_servers,
    })
}

/// Puts the `binaries` with these `roles` where the node can fetch them, and returns the request that installs them.
/// Unless the operator has named a file, a staged or cached copy with the same digest is used.
///
/// # Errors
/// Fails with `binary_missing` and the option that supplies a file of which no copy is left.
pub(super) async fn stage_upgrade(
    executor: &Executor<'_>,
    node: &NodeId,
    roll: &RollingChange,
    roles: BinaryRoles,
    binaries: &NodeBinaries,
    progress: &mut ProgressReporter,
) -> Result<Upgrade, CliError> {
    let LocatedForest { provider, record, .. } = &executor.forest;
    let cache = ArtifactCache::of(record, &provider.env)?;
    if let Some(files) = &executor.inputs.new_binaries {
        files.store(&cache)?;
    }

    let transport = executor.forest.access(node).await?;
    let area = transport.staging_area();

    let restart = executor.restart_options(roll);
    let mut request = Upgrade { agent: None, engine: None, standby: None, restart, dry_run: false };
    if roles.agent {
        let role = NodeBinaryKind::Agent;
        request.agent = Some(stage(&executor.forest, &cache, area, role, &binaries.agent, progress).await?);
    }
    if roles.engine {
        let role = NodeBinaryKind::Engine(binaries.engine_kind);
        request.engine = Some(stage(&executor.forest, &cache, area, role, &binaries.engine, progress).await?);
    }
    if roles.standby
        && let Some(standby) = &binaries.witness
    {
        let role = NodeBinaryKind::Witness;
        request.standby = Some(stage(&executor.forest, &cache, area, role, standby, progress).await?);
    }
    Ok(request)
}

/// Copies `artifact` to `area` unless it is there, and returns where the node finds it.
async fn stage(
    forest: &LocatedForest<'_>,
    cache: &ArtifactCache,
    area: &dyn StagingArea,
    role: NodeBinaryKind,
    artifact: &ShareArtifactRef,
    progress: &mut ProgressReporter,
) -> Result<BinaryDownloadUrlAndDigest, CliError> {
    let record = &forest.record;
    if !area.has(artifact).await? {
        if !cache.contains(artifact) && !forest.machines()?.find_artifact(record, artifact).await? {
            return Err(missing_binary_error(record, role, artifact, cache));
        }
        cache.stage(artifact, area, progress).await?;
    }
    artifact.to_download(&area.path_on_node())
}
