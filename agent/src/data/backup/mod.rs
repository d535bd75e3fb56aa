//! Backups of the forest's streams. These modules connect [`forest_jetstream::snapshot`] to the node and to the
//! encrypted files of a repository ([`forest_core::backup`]). No backup runs in the daemon.

pub mod create;
pub mod pipeline;
pub mod server_access;
mod sink;
pub mod source;
pub mod temp_server;

use std::path::Path;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::http::TrustRoots;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupDirectory, S3Storage, WritableRepository};
use forest_core::backup_location::BucketAccess;
use forest_core::signed_document::ForestDocument;
use forest_host::share::{ShareDir, ShareDirError};
use forest_shared_file::safe_open;

use crate::config::AgentSettings;
use crate::host::share_volume::ShareVolumeChecker;

/// Opens the repository to which the backups of this node's forest go: that in the bucket of `backup.to`, or else that on
/// the share.
pub fn open_target(settings: &AgentSettings, document: &ForestDocument) -> Result<WritableRepository, Fault> {
    match document.backup_bucket()? {
        Some(bucket) => open_bucket_repository(&bucket, &settings.forest),
        None => open_share_repository(settings, &settings.forest),
    }
}

/// Opens the repository of `forest` in `bucket`. It sends no request.
pub fn open_bucket_repository(bucket: &BucketAccess, forest: &ForestId) -> Result<WritableRepository, Fault> {
    Ok(WritableRepository::in_directory(Arc::new(S3Storage::new(bucket, || TrustRoots::System)?), forest))
}

/// Opens the repository of `forest` next to this node's registry. It blocks if the share hangs.
///
/// # Errors
/// Fails if the directory cannot be opened. That includes a share that is not mounted, so that no backup goes to the
/// node's own disk.
pub fn open_share_repository(
    settings: &AgentSettings,
    forest: &ForestId,
) -> Result<WritableRepository, Fault> {
    if settings.has_built_in_share {
        return Err(Fault::new(Reason::BackupTargetMissing, "a backup needs a target outside the forest"));
    }
    let path = settings.registry.parent().unwrap_or(Path::new("/"));
    let directory = match &settings.share {
        None => {
            ShareVolumeChecker::new(settings).check()?;
            BackupDirectory::at(path)?
        }
        Some(share) => {
            let root = ShareDir::open_mountpoint(&share.mountpoint).map_err(ShareDirError::into_fault)?;
            let relative = path.strip_prefix(&share.mountpoint).unwrap_or(path);
            let dir = safe_open::open_dir(&root, &relative.to_string_lossy());
            let dir = dir.map_err(|err| Fault::backup_io("open", &path.to_string_lossy(), &err))?;
            BackupDirectory::new(dir, path)
        }
    };
    Ok(WritableRepository::on_share(Arc::new(directory), forest))
}

/// Returns the fault of a command that was cancelled before it changed a stream or a backup.
pub fn interrupted_fault() -> Fault {
    Fault::new(Reason::BackupInterrupted, "the command was interrupted, and has changed nothing")
}
