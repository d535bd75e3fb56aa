//! The directory on the share from which cloud nodes fetch binaries. Nodes are directed only to files
//! whose digests an operator has signed.
//!
//! A binary is uploaded as `NAME.gz`, and a share may still have `NAME` from release 0.1. The signed document and the nodes'
//! configuration always have `NAME`, and the agents take either file.

use std::io::{Read, Write as _};
use std::sync::Arc;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use forest_basics::binary::COMPRESSED_SUFFIX;
use forest_basics::reason::Reason;
use forest_basics::size;
use forest_core::registry::Registry;
use forest_core::signed_document::RECORD_DIR;
use forest_shared_file::backend::ignore_not_found;
use forest_webdav::WebDavArtifactStore;
use forest_webdav::upload::PARTIAL_UPLOAD_PREFIX;
use jiff::{SignedDuration, Timestamp};

use super::context::HetznerProvider;
use crate::error::CliError;
use crate::record::artifacts::{self, ShareArtifactRef};
use crate::share::registry_client::RegistryClient;
use crate::ui::progress::ProgressReporter;

/// Mount point of the share on nodes.
const MOUNTPOINT: &str = "/mnt/forest";
/// Directory of binaries on the share.
pub const SHARE_BIN_DIR: &str = "bin";
/// Maximum size of a binary that is unpacked from the share, which is also the most that an agent installs.
const MAX_UNPACKED_BYTES: u64 = 512 << 20;
/// The level of gzip. The default takes twice as long, for a few percent of the size.
const COMPRESSION: Compression = Compression::new(2);

/// The form in which the share stores a binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredForm {
    Plain,
    Compressed,
}

impl StoredForm {
    const ALL: [Self; 2] = [Self::Plain, Self::Compressed];

    /// Returns the name under which the binary `file` is stored.
    pub(super) fn name(self, file: &str) -> String {
        match self {
            Self::Plain => file.to_owned(),
            Self::Compressed => format!("{file}{COMPRESSED_SUFFIX}"),
        }
    }

    /// Returns the path of that file on the share.
    pub(super) fn path(self, file: &str) -> String {
        format!("{SHARE_BIN_DIR}/{}", self.name(file))
    }
}

/// Compresses a `binary`. The work starts at once, on another thread.
pub(super) fn compress(binary: Arc<Vec<u8>>) -> impl Future<Output = Result<Arc<Vec<u8>>, CliError>> {
    let task = tokio::task::spawn_blocking(move || {
        let mut encoder = GzEncoder::new(Vec::new(), COMPRESSION);
        encoder.write_all(&binary)?;
        encoder.finish().map(Arc::new)
    });
    async move {
        let result = task.await.map_err(|_| CliError::panicked())?;
        result.map_err(|err| CliError::new(Reason::LocalState, format!("failed to compress a binary: {err}")))
    }
}

/// Returns the form in which `store` has `artifact`. Of two, it is the plain one, which the agents prefer.
pub(super) async fn find_stored(
    store: &WebDavArtifactStore,
    artifact: &ShareArtifactRef,
) -> Result<Option<StoredForm>, CliError> {
    for form in StoredForm::ALL {
        if store.exists(&form.path(&artifact.file)).await? {
            return Ok(Some(form));
        }
    }
    Ok(None)
}

/// Stores `binary` as `artifact`.
pub(super) async fn upload(
    store: &WebDavArtifactStore,
    artifact: &ShareArtifactRef,
    binary: &Arc<Vec<u8>>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let bytes = compress(Arc::clone(binary)).await?;
    let task = format!("uploading {}", artifact.file);
    let length = bytes.len() as u64;
    progress.set_transfer_progress(&task, 0, length);
    let show = |sent| progress.set_transfer_progress(&task, sent, length);
    store.upload(SHARE_BIN_DIR, &StoredForm::Compressed.name(&artifact.file), &bytes, show).await?;
    progress.finish(&task, &describe_upload(length));
    Ok(())
}

/// Returns the line that ends the progress of an upload of `length` bytes.
pub(super) fn describe_upload(length: u64) -> String {
    format!("{} uploaded to the share", size::format_bytes(length))
}

/// Opens the unverified contents of `artifact` on the `share`.
pub(in crate::machines) fn open_stored(
    share: &RegistryClient,
    artifact: &ShareArtifactRef,
) -> Result<Box<dyn Read>, CliError> {
    if let Ok(file) = share.storage.open_file(&StoredForm::Plain.path(&artifact.file)) {
        return Ok(Box::new(file));
    }
    let file = share.storage.open_file(&StoredForm::Compressed.path(&artifact.file))?;
    Ok(Box::new(GzDecoder::new(file).take(MAX_UNPACKED_BYTES)))
}

impl HetznerProvider {
    /// Deletes unused binaries and abandoned uploads from the share. After the last forest is torn down, also deletes
    /// their directories. Failures are not fatal.
    pub(super) fn delete_from_share(&self, registry: &Registry, files: &[String]) {
        for file in artifacts::unused_artifacts(registry, files) {
            for form in StoredForm::ALL {
                self.remove_share_file(&form.path(&file));
            }
        }
        let is_last_forest = artifacts::share_connection_count(registry) == 0;
        let names = self.registry_client.storage.backend().list(SHARE_BIN_DIR).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PARTIAL_UPLOAD_PREFIX)) {
            let path = format!("{SHARE_BIN_DIR}/{name}");
            if is_last_forest || self.is_abandoned_upload(&path) {
                self.remove_share_file(&path);
            }
        }
        if is_last_forest {
            // This removes only empty directories.
            for dir in [SHARE_BIN_DIR, RECORD_DIR] {
                let _ = self.registry_client.storage.backend().rmdir(dir);
            }
        }
    }

    /// Returns whether a file on the share is more than 24 hours old, which is longer than any upload takes.
    fn is_abandoned_upload(&self, path: &str) -> bool {
        let modified = self.registry_client.storage.backend().modified(path);
        modified.is_ok_and(|time| Timestamp::now().duration_since(time) > SignedDuration::from_hours(24))
    }

    fn remove_share_file(&self, path: &str) {
        if let Err(err) = ignore_not_found(self.registry_client.storage.backend().remove(path)) {
            tracing::warn!(%err, "failed to delete a file from the share");
        }
    }
}

/// Returns the directory of the share's binaries on a node.
pub(super) fn mounted_bin_dir() -> String {
    format!("{MOUNTPOINT}/{SHARE_BIN_DIR}")
}
