//! The directory on the share from which cloud nodes fetch binaries. Nodes are directed only to files
//! whose digests an operator has signed.

use std::sync::Arc;

use async_trait::async_trait;
use forest_basics::size;
use forest_core::registry::Registry;
use forest_core::signed_document::RECORD_DIR;
use forest_shared_file::RegistryBackendErrorKind;
use forest_webdav::WebDavArtifactStore;
use forest_webdav::upload::PARTIAL_UPLOAD_PREFIX;
use jiff::{SignedDuration, Timestamp};

use super::context::HetznerProvider;
use crate::error::CliError;
use crate::record::artifacts::{self, ShareArtifactRef};
use crate::transport::StagingArea;
use crate::ui::progress::ProgressReporter;

/// Mount point of the share on nodes.
const MOUNTPOINT: &str = "/mnt/forest";
/// Directory of binaries on the share.
pub const SHARE_BIN_DIR: &str = "bin";

#[async_trait(?Send)]
impl StagingArea for WebDavArtifactStore {
    fn path_on_node(&self) -> String {
        mounted_bin_dir()
    }

    async fn has(&self, artifact: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(self.exists(&format!("{SHARE_BIN_DIR}/{}", artifact.file)).await?)
    }

    async fn put(
        &self,
        artifact: &ShareArtifactRef,
        bytes: &Arc<Vec<u8>>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let task = format!("uploading {}", artifact.file);
        let length = bytes.len() as u64;
        progress.set_transfer_progress(&task, 0, length);
        self.upload(SHARE_BIN_DIR, &artifact.file, bytes, |sent| {
            progress.set_transfer_progress(&task, sent, length);
        })
        .await?;
        progress.finish(&task, &format!("{} uploaded to the share", size::format_bytes(length)));
        Ok(())
    }
}

impl HetznerProvider {
    /// Deletes unused binaries and abandoned uploads from the share. After the last forest is torn down, also deletes
    /// their directories. Failures are not fatal.
    pub(super) fn delete_from_share(&self, registry: &Registry, files: &[String]) {
        for file in artifacts::unused_artifacts(registry, files) {
            self.remove_share_file(&format!("{SHARE_BIN_DIR}/{file}"));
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
            for dir in [SHARE_BIN_DIR, RECORD_DIR] {
                let _ = self.registry_client.backend().rmdir(dir);
            }
        }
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

/// Returns the directory of the share's binaries on a node.
pub(super) fn mounted_bin_dir() -> String {
    format!("{MOUNTPOINT}/{SHARE_BIN_DIR}")
}
