//! Backups of the forest's streams. These modules connect [`forest_jetstream::snapshot`] to the node and to the
//! encrypted files of a repository ([`forest_core::backup`]). Only [`schedule`] runs in the daemon.

pub mod caller;
pub mod create;
pub mod data;
mod pipeline;
pub mod schedule;
pub mod source;
pub mod temp_server;

use std::io;
use std::path::Path;
use std::sync::Arc;

use forest_core::backup::{BackupDirectory, BackupError, BackupRepository};
use forest_core::id::ForestId;
use forest_core::registry::safe_open;

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::share::dir::{ShareDir, ShareDirError};

/// Opens the repository of `forest` next to this node's registry. It blocks if the share hangs.
///
/// # Errors
/// Fails if the directory cannot be opened. That includes a share that is not mounted, so that no backup goes to the
/// node's own disk.
pub fn open_share_repository(
    settings: &AgentSettings,
    forest: &ForestId,
) -> Result<BackupRepository<BackupDirectory>, Fault> {
    let path = settings.registry.parent().unwrap_or(Path::new("/"));
    let directory = match &settings.share {
        None => BackupDirectory::at(path)?,
        Some(share) => {
            let root = ShareDir::open_mountpoint(&share.mountpoint).map_err(ShareDirError::into_fault)?;
            let relative = path.strip_prefix(&share.mountpoint).unwrap_or(path);
            let dir = safe_open::open_dir(&root, &relative.to_string_lossy());
            BackupDirectory::new(dir.map_err(|err| file_fault("open", &path.to_string_lossy(), &err))?, path)
        }
    };
    Ok(BackupRepository::on_share(Arc::new(directory), forest))
}

fn file_fault(operation: &str, path: &str, err: &io::Error) -> Fault {
    BackupError::io(operation, path, err).into()
}
