//! Uploads binaries and the engines' launch options to the share, and deletes those that are no longer used. Nodes are
//! directed only to files whose digests an operator has signed.

use forest_core::cluster_record;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, RegistryBackendErrorKind};
use forest_core::size;
use jiff::{SignedDuration, Timestamp};

use super::SHARE_BIN_DIR;
use crate::error::CliError;
use crate::forest::artifacts::{self, NodeBinariesOnShare, ShareArtifactRef};
use crate::forest::deployment::{self, SignedBinaries};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::launch_options::{
    EngineEnvAndFiles, StoredEngineLaunchOptions, unverified_launch_options_error,
};
use crate::forest::provider::{ArtifactDelivery, UpgradeBinaryPaths, UpgradeRestartOptions};
use crate::forest::record;
use crate::provider::hetzner::context::HetznerProvider;
use crate::provider::hetzner::preflight::HetznerPreflightResult;
use crate::provider::hetzner::record::HetznerForestRecord;
use crate::provider::hetzner::user_data::mounted_bin_dir;
use crate::provider::remote::binaries::{NodeBinarySet, RemoteUpgradeBinaries};
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;
use crate::webdav::upload::PARTIAL_UPLOAD_PREFIX;

impl ArtifactDelivery for HetznerProvider {
    type UpgradeBinaries = RemoteUpgradeBinaries;

    async fn inspect_upgrade(
        &self,
        record: &HetznerForestRecord,
        files: UpgradeBinaryPaths<'_>,
        ui: &Ui,
    ) -> Result<RemoteUpgradeBinaries, CliError> {
        if record.upgrading.is_some() {
            // The nodes must not get the binaries of a replayed document.
            ForestWithNodeAddresses::locate_live(self, &record.id).await?.import_signed_documents().await?;
        }
        let signed: SignedBinaries = deployment::read(&self.registry_client, record)?;
        RemoteUpgradeBinaries::inspect(
            record,
            signed.as_ref(),
            files,
            &self.machine.image,
            record.upgrading.is_some(),
            ui,
        )
    }

    async fn upload(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: &[&NodeId],
        upgrade: &RemoteUpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Option<NodeBinariesOnShare>, CliError> {
        let files: Vec<_> = upgrade.changed_binaries.iter().map(|(_, binary)| binary.clone()).collect();
        self.upload_missing_binaries(&files, Some(&upgrade.binary_set), progress).await?;
        let downloads = upgrade.downloads(&mounted_bin_dir())?;
        for node in nodes {
            if let Err(refusal) = forest.check_upgrade(node, &downloads, restart, progress).await {
                if let Err(err) = self.discard_artifacts(&forest.record.id, &files) {
                    tracing::warn!(%err, "failed to remove the binaries of a rejected upgrade from the share");
                }
                return Err(refusal);
            }
        }
        forest.refresh_signed_document().await?;
        deployment::update(&self.registry_client, &forest.record, |signed| upgrade.apply_to(signed))?;
        Ok(Some(upgrade.binary_set.to_record()))
    }

    async fn upgrade_node(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        upgrade: &RemoteUpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        forest.run_agent_upgrade(node, &upgrade.downloads(&mounted_bin_dir())?, restart, progress).await
    }

    /// Deletes unused binaries and abandoned uploads from the share. After the last forest is torn down, also deletes
    /// their directories. Failures are not fatal.
    fn delete_unused_artifacts(&self, registry: &Registry, _: &ForestId, files: &[ShareArtifactRef]) {
        for file in artifacts::unused_artifacts(registry, files) {
            self.remove_share_file(&format!("{SHARE_BIN_DIR}/{}", file.file));
        }
        let is_last_forest = artifacts::share_connection_count(registry) == 0;
        let names = self.registry_client.backend().list(SHARE_BIN_DIR).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PARTIAL_UPLOAD_PREFIX)) {
            let path = format!("{SHARE_BIN_DIR}/{name}");
            if is_last_forest || self.is_abandoned_upload(&path) {
                self.remove_share_file(&path);
            }
        }
        if is_last_forest {
            // This removes only empty directories.
            for dir in [SHARE_BIN_DIR, cluster_record::RECORD_DIR] {
                let _ = self.registry_client.backend().rmdir(dir);
            }
        }
    }
}

impl HetznerProvider {
    /// Uploads the engines' files next to the binaries. Returns the launch options for new nodes, which never rely on
    /// the registry alone.
    pub(crate) async fn upload_launch_options(
        &self,
        record: &HetznerForestRecord,
        launch_inputs: &EngineEnvAndFiles,
    ) -> Result<StoredEngineLaunchOptions, CliError> {
        if launch_inputs.launch_options.is_empty() {
            return self.verify_launch_options(record).await;
        }
        for (file, bytes) in &launch_inputs.contents {
            if self.artifact_store.size(&format!("{SHARE_BIN_DIR}/{}", file.file)).await?.is_none() {
                self.artifact_store.upload(SHARE_BIN_DIR, &file.file, bytes, |_| ()).await?;
            }
        }
        deployment::replace(&self.registry_client, record, &launch_inputs.launch_options)?;
        Ok(launch_inputs.launch_options.clone())
    }

    /// Returns the forest's launch options, provided that they are signed and their files are on the share.
    pub(crate) async fn verify_launch_options(
        &self,
        record: &HetznerForestRecord,
    ) -> Result<StoredEngineLaunchOptions, CliError> {
        let deployed: StoredEngineLaunchOptions = deployment::read(&self.registry_client, record)?;
        if deployed != record.launch_options {
            return Err(unverified_launch_options_error(&record.id));
        }
        for file in &deployed.files {
            let path = format!("{SHARE_BIN_DIR}/{}", file.artifact.file);
            if self.artifact_store.size(&path).await?.is_none() {
                let message = format!(
                    "the forest's {} is no longer on the share; upload it to {}, and run the command again",
                    file.path,
                    self.artifact_store.url(&path)
                );
                return Err(CliError::new(Reason::BinaryMissing, message));
            }
        }
        Ok(deployed)
    }

    /// Signs the binaries for new nodes, and records them in the registry if it names different ones.
    pub(crate) fn record_deployment(
        &self,
        record: &mut HetznerForestRecord,
        preflight: &HetznerPreflightResult,
    ) -> Result<(), CliError> {
        let forest = record.id.clone();
        let binaries = &preflight.binaries;
        // The preflight checks may have read a replayed document, which has been refreshed since.
        if deployment::read::<SignedBinaries>(&self.registry_client, record)?
            .is_some_and(|signed| signed != *binaries)
        {
            let message =
                format!("the nodes of {forest} had a newer signed document, which lists other binaries");
            return Err(CliError::new(Reason::DocumentOutdated, message));
        }
        if record.binaries.as_ref() != Some(binaries) {
            let new_binaries = Some(binaries.clone());
            self.registry_client.update(|registry| {
                Ok(record::set_binaries_for_new_nodes(registry, &forest, &new_binaries, Timestamp::now()))
            })?;
            (record.previous, record.binaries) = (record.artifacts(), new_binaries);
        }
        deployment::replace(&self.registry_client, record, &Some(binaries.clone()))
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

    /// Deletes files that a failed command uploaded from the share, except those that a forest uses.
    pub(crate) fn discard_artifacts(
        &self,
        forest: &ForestId,
        files: &[ShareArtifactRef],
    ) -> Result<(), CliError> {
        self.registry_client.update(|registry| {
            self.delete_unused_artifacts(registry, forest, files);
            Ok(None)
        })
    }

    /// Returns whether a file on the share is more than 24 hours old, which is longer than any upload takes.
    fn is_abandoned_upload(&self, path: &str) -> bool {
        let modified = self.registry_client.backend().modified(path);
        modified.is_ok_and(|time| Timestamp::now().duration_since(time) > SignedDuration::from_hours(24))
    }

    fn remove_share_file(&self, path: &str) {
        match self.registry_client.backend().remove(path) {
            Err(err) if err.kind != RegistryBackendErrorKind::NotFound => tracing::warn!(%err,
                "failed to delete a file from the share"),
            _ => {}
        }
    }
}
