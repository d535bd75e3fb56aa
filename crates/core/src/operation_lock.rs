//! The reader's view of the operation lock, which morpheus holds on the share while it changes a forest.
//!
//! Every node can write these files, so they only tell a running operation from an interrupted one in reports.

use std::time::Duration;

use forest_basics::id::ForestId;
use forest_shared_file::{DirectoryStorage, RegistryBackendError};
use jiff::Timestamp;

/// Age at which a lock file expires.
pub const LOCK_TTL: Duration = Duration::from_secs(60);

/// Returns the start of the names of a forest's lock files. It has no leading dot, because nginx does not list such names.
#[must_use]
pub fn name_prefix(forest: &ForestId) -> String {
    format!("{forest}.operation-")
}

/// Returns the names of the lock files of `forest` that have not expired. It writes nothing, so it has to compare the
/// share's clock with this machine's.
///
/// # Errors
/// Fails if the share cannot be listed.
pub fn unexpired_files(
    share: &dyn DirectoryStorage,
    forest: &ForestId,
) -> Result<Vec<String>, RegistryBackendError> {
    let prefix = name_prefix(forest);
    let has_expired = |modified| Timestamp::now().duration_since(modified).unsigned_abs() > LOCK_TTL;
    let mut names = share.list("")?;
    // A file that has vanished since the listing has just been renewed.
    names.retain(|name| name.starts_with(&prefix) && !share.modified(name).is_ok_and(has_expired));
    Ok(names)
}
