//! Keeps a copy of the binaries and engine files that a forest runs, and selects those for new nodes.
//!
//! The copies are next to the inventory on the CLI host, where no node can change them. The registry can reveal that
//! they are outdated, but it never selects a binary.

use std::path::PathBuf;
use std::sync::Arc;

use forest_core::binary::{EngineKind, Sha256};
use forest_core::reason::Reason;

use super::inventory::{SshInventoryStore, SshMachineInventory};
use super::{SshForestRecord, SshProvider};
use crate::args::{NodeBinaryAndMachineArgs, engine_option};
use crate::atomic_file;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, ShareArtifactRef};
use crate::forest::engine_binary;
use crate::forest::launch_options::{ArtifactContents, unverified_launch_options_error};
use crate::forest::server_download::NatsServerDownloader;
use crate::provider::remote::binaries::{NodeBinarySet, TargetPlatform};

impl SshInventoryStore {
    /// Saves `inventory` with copies of those `artifacts` that it lists, and deletes the copies that it no longer lists.
    pub(super) fn save_with_artifacts(
        &self,
        record: &SshForestRecord,
        inventory: &SshMachineInventory,
        artifacts: &[ArtifactContents],
    ) -> Result<(), CliError> {
        let dir = self.artifacts_dir(record);
        let binaries = inventory.binaries.iter().flat_map(NodeBinariesOnShare::all);
        let files = inventory.launch_options.files.iter().map(|file| &file.artifact);
        let listed: Vec<PathBuf> = binaries.chain(files).map(|artifact| dir.join(&artifact.file)).collect();
        atomic_file::create_private_dir(&dir)?;
        for (artifact, bytes) in artifacts {
            let path = dir.join(&artifact.file);
            if listed.contains(&path) && self.read_artifact(record, artifact).is_none() {
                atomic_file::replace_bytes(&path, bytes)?;
            }
        }
        self.save(record, inventory)?;
        let copies = std::fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for unused in copies.filter(|path| !listed.contains(path)) {
            // A copy that remains only takes up space.
            let _ = std::fs::remove_file(unused);
        }
        Ok(())
    }

    /// Returns the path and the contents of the copy of `artifact`, unless it is missing or damaged.
    fn read_artifact(
        &self,
        record: &SshForestRecord,
        artifact: &ShareArtifactRef,
    ) -> Option<(PathBuf, Vec<u8>)> {
        let path = self.artifacts_dir(record).join(&artifact.file);
        let bytes = std::fs::read(&path).ok()?;
        (Sha256::digest(&bytes).to_string() == artifact.sha256).then_some((path, bytes))
    }
}

impl SshProvider {
    /// Returns the binaries for nodes of an existing forest. The command line takes precedence, then the copies, and
    /// then a search of this machine. `has_new_machine` is set if a machine has no node installed.
    ///
    /// # Errors
    /// Fails with `binary_kind` for a binary of the other engine, and with `binary_missing` if a new machine would get
    /// a binary that the operator did not name and the other nodes do not run.
    pub(super) async fn select_binaries(
        &self,
        record: &SshForestRecord,
        named: &NodeBinaryAndMachineArgs,
        platform: TargetPlatform,
        has_new_machine: bool,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<NodeBinarySet, CliError> {
        let deployed = self.inventories.load(record)?.binaries;
        let Some(expected) = deployed.as_ref().or(record.binaries.as_ref()) else {
            return NodeBinarySet::find(named, &self.engine, platform, &self.env, downloader).await;
        };
        let kind = expected.engine_kind;
        engine_binary::require_forest_engine(named, &record.id, kind)?;
        let mut args = named.clone();
        if let Some(deployed) = &deployed {
            let copy =
                |artifact: &ShareArtifactRef| Some(self.inventories.read_artifact(record, artifact)?.0);
            let engine = match kind {
                EngineKind::NatsServer => &mut args.engine_binary,
                EngineKind::Nimsforest => &mut args.forest_binary,
            };
            *engine = engine.take().or_else(|| copy(&deployed.engine));
            args.agent_binary = args.agent_binary.or_else(|| copy(&deployed.agent));
            args.standby_binary = args.standby_binary.or_else(|| deployed.witness.as_ref().and_then(copy));
        }
        let unknown_binary_error = |name: &str, option: &str| {
            let message = format!(
                "this machine does not have the {name} binary that the registry lists for {}; choose the binary for \
                 new nodes with {option} FILE; nothing was changed",
                record.id
            );
            CliError::new(Reason::BinaryMissing, message)
        };
        // Without this, the search would fall back to nats-server.
        let is_engine_configured = self.engine.binary.is_some() || self.engine.download.is_some();
        if kind == EngineKind::Nimsforest && args.forest_binary.is_none() && !is_engine_configured {
            return Err(unknown_binary_error(kind.display_name(), engine_option(kind)));
        }
        let binary_set = NodeBinarySet::find(&args, &self.engine, platform, &self.env, downloader).await?;
        if !has_new_machine {
            return Ok(binary_set);
        }
        let selected = binary_set.to_record();
        let mut known = deployed.iter().chain(&record.binaries);
        if named.named_engine().is_none() && known.any(|known| known.engine != selected.engine) {
            return Err(unknown_binary_error(kind.display_name(), engine_option(kind)));
        }
        // Another CLI host may have upgraded the agents since the copy was made.
        let mut pairs = deployed.iter().zip(&record.binaries);
        if named.agent_binary.is_none() && pairs.any(|(deployed, recorded)| deployed.agent != recorded.agent)
        {
            return Err(unknown_binary_error("forest-agent", "--agent-binary"));
        }
        Ok(binary_set)
    }

    /// Returns the engine files that a new machine of an existing forest needs.
    ///
    /// # Errors
    /// Fails with `binary_missing` if only the registry knows the launch options, or if a copy is missing or damaged.
    pub(super) fn load_engine_files(
        &self,
        record: &SshForestRecord,
    ) -> Result<Vec<ArtifactContents>, CliError> {
        let inventory = self.inventories.load(record)?;
        if inventory.launch_options.is_empty() && !record.launch_options.is_empty() {
            return Err(unverified_launch_options_error(&record.id));
        }
        let mut files = Vec::new();
        for file in inventory.launch_options.files {
            let Some((_, bytes)) = self.inventories.read_artifact(record, &file.artifact) else {
                let message = format!(
                    "this machine's copy of the forest's {} is missing or damaged; copy the file to {}, and run the \
                     command again; nothing was changed",
                    file.path,
                    self.inventories.artifacts_dir(record).join(&file.artifact.file).display()
                );
                return Err(CliError::new(Reason::BinaryMissing, message));
            };
            files.push((file.artifact, Arc::new(bytes)));
        }
        Ok(files)
    }
}
