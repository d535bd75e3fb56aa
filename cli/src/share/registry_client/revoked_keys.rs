//! Remembers the keys of revoked nodes on this machine, as one empty file each. A node's backups outlive the forest and
//! its signed document, so its revocation must too.

use std::io;

use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

/// The directory of the files, relative to the state directory.
const DIR: &str = "revoked-keys";

/// Adds the revoked keys of a verified `document`, unless it is open and could therefore be anyone's.
pub(super) fn remember(document: &ForestDocument, env: &EnvironmentVariables) -> Result<(), CliError> {
    let (Ok(state_dir), None) = (env.state_dir(), &document.open_key) else { return Ok(()) };
    let dir = state_dir.join(DIR);
    for path in document.revoked_identities().map(|key| dir.join(key)).filter(|path| !path.exists()) {
        atomic_file::replace_in_private_dir(&path, "")?;
    }
    Ok(())
}

/// Returns the remembered identity keys of all forests.
pub(crate) fn read(env: &EnvironmentVariables) -> Result<Vec<String>, CliError> {
    let Ok(state_dir) = env.state_dir() else { return Ok(Vec::new()) };
    let dir = state_dir.join(DIR);
    let list = || -> io::Result<Vec<String>> {
        dir.read_dir()?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    match list() {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(|err| CliError::local_io("list", &dir, &err)),
    }
}
