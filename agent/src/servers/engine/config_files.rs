//! The paths of the servers' configuration files, and how to write a file that a server's user can read.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::spec::server_config::ConfiguredServer;
use forest_host::atomic_file::create_private_dir;
use forest_host::service_user::ServiceUser;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;

/// Name of nats-server's config file in `runtime_dir`.
pub const CONFIG_FILE_NAME: &str = StateFileKind::EngineConfig.name();

/// Returns the path of the configuration file that `server` reads.
pub fn config_path(settings: &AgentSettings, server: ConfiguredServer) -> PathBuf {
    settings.runtime_dir.join(match server {
        ConfiguredServer::Engine => CONFIG_FILE_NAME,
        ConfiguredServer::Witness => StateFileKind::WitnessConfig.name(),
        ConfiguredServer::Ingress => StateFileKind::IngressConfig.name(),
    })
}

/// Returns the path at which the successor of the configuration at `config_path` is staged.
pub fn staged_path(config_path: &Path) -> PathBuf {
    config_path.with_added_extension("next")
}

/// Reads the configuration with which the server would start now.
pub fn read_newest(config_path: &Path) -> Option<String> {
    fs::read_to_string(staged_path(config_path)).or_else(|_| fs::read_to_string(config_path)).ok()
}

/// Returns whether `file` contains `text` and is readable by a server that runs as `user`.
pub fn is_written_for_user(user: Option<&str>, file: &Path, text: &str) -> bool {
    let is_readable_by = |account: &ServiceUser| {
        let on_disk = fs::metadata(file);
        on_disk.is_ok_and(|on_disk| on_disk.gid() == account.gid && on_disk.permissions().mode() & 0o040 != 0)
    };
    fs::read(file).is_ok_and(|on_disk| on_disk == text.as_bytes())
        && ServiceUser::lookup(user).is_ok_and(|account| account.iter().all(is_readable_by))
}

/// Writes a file for a server that runs as `user`, with mode 0600, or 0640 for that user's group.
///
/// # Errors
/// Fails with `state_dir` if the file cannot be written, and with `engine_user` if the user does not exist.
pub fn write_for_user(user: Option<&str>, file: &Path, text: &str) -> Result<(), Fault> {
    let dir = file.parent().unwrap_or(Path::new("/"));
    let fault = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, format_chain(err));
    create_private_dir(dir).map_err(|err| fault(&err))?;
    let text = text.as_bytes();
    let result = match ServiceUser::lookup(user)? {
        Some(account) => forest_host::atomic_file::write_atomic_for_group(file, text, account.gid),
        None => forest_host::atomic_file::write_atomic(file, text, 0o600),
    };
    result.map_err(|err| fault(&err))
}
