//! Selects the binaries for the nodes of an order, in the same way for every provider.
//!
//! A node gets the signed binaries. Another file takes the place of one only if the operator names it, never because it
//! lies on this machine, and it is then signed for the whole forest.

use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;

use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::binary_search::candidate_paths;
use crate::binaries::cache::ArtifactCache;
use crate::binaries::engine_binary::{StandbyServerRequirement, require_forest_engine};
use crate::binaries::file::read_binary;
use crate::binaries::server_download::NatsServerDownloader;
use crate::binaries::set::{BinaryWithSource, NodeBinarySet, TargetPlatform};
use crate::binaries::upgrade_check::check_join_version;
use crate::config::EngineBinarySelectionConfig;
use crate::error::CliError;
use crate::machines::Machines;
use crate::record::artifacts::{NodeBinaries, NodeBinaryKind, ShareArtifactRef};
use crate::record::{ForestLifecycleStatus, ForestRecord};

/// The inputs that decide which binaries the nodes of an order get.
pub(crate) struct BinarySelection<'a> {
    pub(crate) machines: &'a dyn Machines,
    pub(crate) record: &'a ForestRecord,
    pub(crate) args: &'a NodeBinaryAndMachineArgs,
    pub(crate) config: &'a EngineBinarySelectionConfig,
    pub(crate) platform: TargetPlatform,
    /// Whether a named binary replaces a signed one of which a copy still exists.
    pub(crate) prefers_named: bool,
    pub(crate) downloader: NatsServerDownloader<'a>,
}

/// The binaries that the nodes of an order get.
pub(crate) struct SelectedBinaries {
    pub(crate) files: NodeBinarySet,
    /// The path of the engine, if it is a file on this machine.
    pub(crate) local_engine: Option<PathBuf>,
}

impl BinarySelection<'_> {
    /// Selects the binaries.
    ///
    /// # Errors
    /// Fails with `binary_missing` if no copy of a signed file is left, or says why a binary is unsuitable.
    pub(crate) async fn select(&self, registry: &Registry) -> Result<SelectedBinaries, CliError> {
        let Self { record, args, .. } = *self;
        let cache = ArtifactCache::of(record, self.downloader.env)?;

        let is_planted = record.status != ForestLifecycleStatus::Provisioning;
        let names_all =
            args.agent_binary.is_some() && (args.named_engine().is_some() || args.engine_version.is_some());
        let set = match &record.binaries {
            Some(signed) => self.select_signed(signed, &cache).await?,
            None if is_planted && !names_all && !self.platform.is_local => {
                return Err(unsigned_binaries_error(record));
            }
            None => {
                let has_existing_data = args.has_existing_data || is_planted;
                let args = NodeBinaryAndMachineArgs { has_existing_data, ..args.clone() };
                NodeBinarySet::find(&args, self.config, self.platform.clone(), self.downloader).await?
            }
        };

        let engine = set.local_engine(&cache);
        if args.has_unconfirmed_servers {
            return Ok(SelectedBinaries { files: set, local_engine: engine });
        }

        let is_other_engine =
            record.binaries.as_ref().is_none_or(|signed| signed.engine != set.binaries.engine);
        match (&engine, set.binaries.engine_kind, &args.standby_binary) {
            (Some(path), EngineKind::NatsServer, _) if is_planted && is_other_engine => {
                check_join_version(registry, &record.id, path).await?;
            }
            (Some(path), EngineKind::Nimsforest, Some(standby)) if is_planted => {
                StandbyServerRequirement::of(&read_binary(path)?).check(standby).await?;
            }
            _ => {}
        }
        Ok(SelectedBinaries { files: set, local_engine: engine })
    }

    async fn select_signed(
        &self,
        signed: &NodeBinaries,
        cache: &ArtifactCache,
    ) -> Result<NodeBinarySet, CliError> {
        let forest = &self.record.id;
        let NatsServerDownloader { env, ui, .. } = self.downloader;
        require_forest_engine(self.args, forest, signed.engine_kind)?;

        let mut set =
            NodeBinarySet { binaries: signed.clone(), sources: Vec::new(), platform: self.platform.clone() };
        for (role, artifact) in signed.with_roles() {
            match role.named_in(self.args).filter(|location| !signed.has_engine_from(location)) {
                Some(location)
                    if self.prefers_named
                        || location.as_path().is_some_and(|path| artifact.matches_file(path))
                        || !self.has_copy(artifact, cache).await? =>
                {
                    set.insert(
                        BinaryWithSource::from_location(role, &location, &self.platform, env, ui).await?,
                        ui,
                    );
                }
                Some(location) => return Err(ignored_binary_error(forest, &location, artifact)),
                None if self.has_copy(artifact, cache).await? => {}
                None => set.insert(self.search_by_digest(role, artifact, cache).await?, ui),
            }
        }
        Ok(set)
    }

    async fn has_copy(&self, artifact: &ShareArtifactRef, cache: &ArtifactCache) -> Result<bool, CliError> {
        Ok(cache.contains(artifact) || self.machines.find_artifact(self.record, artifact).await?)
    }

    /// Returns the installed, downloaded or configured binary that has the digest of `artifact`. The last resort is
    /// the URL from which it came.
    async fn search_by_digest(
        &self,
        role: NodeBinaryKind,
        artifact: &ShareArtifactRef,
        cache: &ArtifactCache,
    ) -> Result<BinaryWithSource, CliError> {
        let mut paths =
            candidate_paths(role.program_name(), self.platform.architecture.name(), self.downloader.env);
        paths.extend(self.config.binary_path().map(PathBuf::from));
        let downloads = self.downloader.directory().and_then(|dir| dir.read_dir().ok());
        paths.extend(downloads.into_iter().flatten().flatten().map(|entry| entry.path()));
        if let Some(path) = paths.iter().find(|path| artifact.matches_file(path)) {
            return BinaryWithSource::from_file(role, path, &self.platform).await;
        }

        if let NodeBinaryKind::Engine(_) = role
            && let Some(url) = self.record.binaries.as_ref().and_then(NodeBinaries::pinned_engine_url)
        {
            let NatsServerDownloader { env, ui, .. } = self.downloader;
            return BinaryWithSource::from_location(role, &url, &self.platform, env, ui).await;
        }
        Err(missing_binary_error(self.record, role, artifact, cache))
    }
}

/// Returns the error for a `named` binary that no node would get, because the forest keeps its `signed` one.
pub(crate) fn ignored_binary_error(
    forest: &ForestId,
    named: &BinaryLocation,
    signed: &ShareArtifactRef,
) -> CliError {
    let message = format!(
        "{named} would be ignored, because forest {forest} runs {}; nothing was changed",
        signed.file
    );
    let next = "omit it; `upgrade` changes a forest's binaries";
    CliError::usage(message).with_next(next)
}

/// Returns the error for a signed binary of which no copy is left. Only the cache works for every command, because
/// some have no option for the binary.
pub(crate) fn missing_binary_error(
    record: &ForestRecord,
    role: NodeBinaryKind,
    artifact: &ShareArtifactRef,
    cache: &ArtifactCache,
) -> CliError {
    let message = format!(
        "found no verified copy of {}, which forest {forest} runs",
        artifact.file,
        forest = record.id
    );
    let next = format!(
        "copy the binary to {}, and run this command again; `morpheus node repair {forest} {option} FILE` \
         also supplies it to unfinished work",
        cache.path(artifact).display(),
        option = role.cli_option(),
        forest = record.id
    );
    CliError::new(Reason::BinaryMissing, message).with_next(next)
}

/// Returns the error for a forest whose binaries a recovery from scratch has discarded.
pub(crate) fn unsigned_binaries_error(record: &ForestRecord) -> CliError {
    let message = format!("the signed document of {} names no binaries; nothing was changed", record.id);
    let next = "specify them with --agent-binary FILE --engine-binary FILE (--forest-binary FILE for new \
                NimsForest nodes)";
    CliError::new(Reason::BinaryMissing, message).with_next(next)
}
