//! Uploads binaries and the engines' launch options to the share. Nodes are directed only to files that this CLI host
//! uploaded or specified itself.

use std::path::Path;

use forest_core::binary::BinaryDownloadUrlAndDigest;
use forest_core::reason::Reason;
use forest_core::size;
use jiff::Timestamp;

use crate::elf::CpuArchitecture;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, ShareArtifactRef};
use crate::forest::launch_options::{EngineEnvAndFiles, StoredEngineLaunchOptions};
use crate::forest::provider::UpgradeBinaryPaths;
use crate::forest::record;
use crate::provider::hetzner::artifacts::trust::{DeployedBinaries, NodeBinaryKind};
use crate::provider::hetzner::artifacts::{NodeBinarySet, SHARE_BIN_DIR, TargetPlatform};
use crate::provider::hetzner::context::HetznerProvider;
use crate::provider::hetzner::preflight::HetznerPreflightResult;
use crate::provider::hetzner::record::HetznerForestRecord;
use crate::provider::hetzner::user_data::download_from_share;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// The binaries that a Hetzner forest is being upgraded to.
pub(crate) struct HetznerUpgradeBinaries {
    /// All binaries that the nodes will run, including the new files.
    pub(crate) binary_set: NodeBinarySet,
    /// The binaries that nodes are asked to upgrade to. These are only the ones that the operator specified on this CLI
    /// host, now or in the upgrade being resumed. The registry alone cannot cause an upgrade.
    pub(crate) changed_binaries: Vec<(NodeBinaryKind, ShareArtifactRef)>,
}

impl HetznerUpgradeBinaries {
    /// Returns each changed binary as the name of its `forest-agent upgrade` option and its location on a node.
    pub(crate) fn downloads(&self) -> Result<Vec<(&'static str, BinaryDownloadUrlAndDigest)>, CliError> {
        let option = |role| if role == NodeBinaryKind::Agent { "agent" } else { "engine" };
        self.changed_binaries
            .iter()
            .map(|(role, binary)| Ok((option(*role), download_from_share(binary)?)))
            .collect()
    }
}

impl HetznerProvider {
    /// Validates the given files as replacements for the nodes' current binaries.
    pub(crate) fn inspect_upgrade_binaries(
        &self,
        record: &HetznerForestRecord,
        files: UpgradeBinaryPaths<'_>,
    ) -> Result<HetznerUpgradeBinaries, CliError> {
        let current = record.binaries.as_ref().ok_or_else(|| {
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
        let platform = TargetPlatform { architecture, image: self.machine.image.clone() };
        let binary_set = NodeBinarySet::for_upgrade(current, files.agent, files.engine, platform)?;
        let changed_binaries = select_changed_binaries(
            files,
            record,
            &binary_set.to_record(),
            &self.deployment_records.deployed_binaries(&record.forest_labels()),
        );
        Ok(HetznerUpgradeBinaries { binary_set, changed_binaries })
    }

    /// Uploads the engines' launch options: variables into the forest's secrets, and files next to the binaries.
    /// Returns the options for new nodes, which never rely on the registry alone.
    pub(crate) async fn upload_launch_options(
        &self,
        record: &HetznerForestRecord,
        launch_inputs: &EngineEnvAndFiles,
    ) -> Result<StoredEngineLaunchOptions, CliError> {
        let forest = &record.id;
        let forest_labels = record.forest_labels();
        if launch_inputs.launch_options.is_empty() {
            let recorded = self.deployment_records.launch_options(&forest_labels);
            if recorded == record.launch_options {
                return Ok(recorded);
            }
            let message = format!(
                "cannot verify the engine launch options of {forest}: this machine did not set them, and \
                 any node can modify the registry; run the command on the machine that planted the forest \
                 or, if the plant is unfinished, pass the options again (--env, --env-file, --file)"
            );
            return Err(CliError::new(Reason::BinaryMissing, message));
        }
        for (file, bytes) in &launch_inputs.contents {
            if self.artifact_store.size(&format!("{SHARE_BIN_DIR}/{}", file.file)).await?.is_none() {
                self.artifact_store.upload(SHARE_BIN_DIR, &file.file, bytes, |_| ()).await?;
            }
        }
        if !launch_inputs.values.is_empty() {
            self.registry_client.set_variables(forest, &launch_inputs.values)?;
        }
        self.deployment_records.record_launch_options(&forest_labels, &launch_inputs.launch_options)?;
        Ok(launch_inputs.launch_options.clone())
    }

    /// Records the binaries for new nodes locally, and in the registry if it names different ones.
    pub(crate) fn record_deployment(
        &self,
        record: &mut HetznerForestRecord,
        preflight: &HetznerPreflightResult,
    ) -> Result<(), CliError> {
        let forest = record.id.clone();
        let binaries = &preflight.binaries;
        if record.binaries.as_ref() != Some(binaries) {
            // Another CLI host may have recorded different binaries since the preflight checks.
            if record.binaries.is_some() && record.binaries != preflight.recorded_binaries {
                let message = format!(
                    "another command has just changed the binaries of {forest} in the registry; rerun this \
                     command"
                );
                return Err(CliError::new(Reason::Busy, message));
            }
            let new_binaries = Some(binaries.clone());
            self.registry_client.update(|registry| {
                Ok(record::set_binaries_for_new_nodes(registry, &forest, &new_binaries, Timestamp::now()))
            })?;
            (record.previous, record.binaries) = (record.artifacts(), new_binaries);
        }
        self.deployment_records.record_binaries(&record.forest_labels(), binaries.with_roles())
    }

    /// Atomically uploads each binary that is not on the share yet.
    pub(crate) async fn upload_missing_binaries(
        &self,
        binaries: impl IntoIterator<Item = &ShareArtifactRef>,
        binary_set: Option<&NodeBinarySet>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        for binary in binaries {
            let path = format!("{SHARE_BIN_DIR}/{}", binary.file);
            if self.artifact_store.size(&path).await?.is_some() {
                continue;
            }
            let Some(binary_set) = binary_set else {
                let message = format!(
                    "{} was just deleted from the share; rerun the command",
                    self.artifact_store.url(&path)
                );
                return Err(CliError::new(Reason::UploadFailed, message));
            };
            let bytes = binary_set.load_contents(binary, progress).await?;
            let task = format!("uploading {}", binary.file);
            let length = bytes.len() as u64;
            progress.set_transfer_progress(&task, 0, length);
            self.artifact_store
                .upload(SHARE_BIN_DIR, &binary.file, &bytes, |sent| {
                    progress.set_transfer_progress(&task, sent, length);
                })
                .await?;
            progress.finish(&task, &format!("{} uploaded to the share", size::format_bytes(length)));
        }
        Ok(())
    }
}

/// Returns the binaries to upgrade: those specified now and, for an interrupted upgrade, those that this CLI host has
/// already deployed. Each node keeps its other binaries.
fn select_changed_binaries(
    files: UpgradeBinaryPaths<'_>,
    record: &HetznerForestRecord,
    binaries: &NodeBinariesOnShare,
    deployed: &DeployedBinaries,
) -> Vec<(NodeBinaryKind, ShareArtifactRef)> {
    let is_specified = |file: Option<&Path>, role, binary: &ShareArtifactRef| {
        file.is_some() || record.upgrading.is_some() && deployed.contains(role, binary)
    };
    let should_upgrade = |role: NodeBinaryKind, binary: &ShareArtifactRef| match role {
        NodeBinaryKind::Agent => is_specified(files.agent, role, binary),
        NodeBinaryKind::Engine(_) => is_specified(files.engine, role, binary),
        NodeBinaryKind::Witness => false,
    };
    let changed = binaries.with_roles().filter(|(role, binary)| should_upgrade(*role, binary));
    changed.map(|(role, binary)| (role, binary.clone())).collect()
}
