//! Locates the configuration file. An explicitly named file must exist. Otherwise the first existing file in a fixed
//! search order is used. The working directory is never searched, because the configuration determines where passwords
//! and tokens are sent.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use forest_basics::reason::Reason;
use forest_basics::yaml::{self, ConfigError};
use rustix::process::geteuid;

use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;

/// Path of the system-wide configuration file.
const SYSTEM_CONFIG_PATH: &str = "/etc/morpheus/config.yaml";
const CONFIG_FILE_NAME: &str = "config.yaml";

/// Result of the search for the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFileSearchResult {
    /// The configuration file to use, or `None` if none was found.
    pub path: Option<PathBuf>,
    /// The paths that were searched for a configuration file.
    pub searched: Vec<PathBuf>,
    /// The path at which a new configuration file should be created.
    pub path_for_new_file: PathBuf,
}

/// Locates the configuration file: `explicit_path` (from `--config`), then `$MORPHEUS_CONFIG`, then the default paths.
pub fn locate_config(explicit_path: Option<&Path>, env: &EnvironmentVariables) -> ConfigFileSearchResult {
    let explicit_path =
        explicit_path.map(Path::to_owned).or_else(|| env.get("MORPHEUS_CONFIG").map(PathBuf::from));
    if let Some(path) = explicit_path {
        return ConfigFileSearchResult {
            path: Some(path.clone()),
            searched: vec![path.clone()],
            path_for_new_file: path,
        };
    }

    let xdg =
        env.xdg_dir("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("morpheus").join(CONFIG_FILE_NAME));
    let home = env.get("HOME").map(|home| Path::new(home).join(".morpheus").join(CONFIG_FILE_NAME));
    let searched: Vec<PathBuf> =
        [home, xdg.clone(), Some(PathBuf::from(SYSTEM_CONFIG_PATH))].into_iter().flatten().collect();
    ConfigFileSearchResult {
        path: searched.iter().find(|path| may_exist(path)).cloned(),
        searched,
        path_for_new_file: xdg.unwrap_or_else(|| PathBuf::from(SYSTEM_CONFIG_PATH)),
    }
}

/// A file of the user's that cannot be examined must not give way to another one, which may name another share. The system's
/// file comes last, and on a node only root can look for it.
fn may_exist(path: &Path) -> bool {
    match path.try_exists() {
        Ok(exists) => exists,
        Err(err) => err.kind() != std::io::ErrorKind::NotADirectory && path != Path::new(SYSTEM_CONFIG_PATH),
    }
}

impl ConfigFileSearchResult {
    /// Returns the path of the configuration file to use.
    ///
    /// # Errors
    /// Returns a [`CliError`] that lists the searched paths if no file was found.
    pub fn require_path(self) -> Result<PathBuf, CliError> {
        let searched: Vec<String> = self.searched.iter().map(|path| path.display().to_string()).collect();
        self.path.ok_or_else(|| {
            // Older versions read this file implicitly.
            let cwd_hint = match Path::new(CONFIG_FILE_NAME).exists() {
                true => "; to use the config.yaml in the current directory, pass --config config.yaml",
                false => "",
            };
            let message = format!("no configuration file found (searched {})", searched.join(", "));
            let next = format!(
                "run `morpheus config init` to create one, or `morpheus config init cloud` to set up \
                 Hetzner Cloud{cwd_hint}"
            );
            CliError::new(Reason::ConfigUnreadable, message).with_next(next)
        })
    }
}

/// Reads the configuration file at `path`, which only the current user or root may be able to write.
///
/// # Errors
/// Returns a [`ConfigError`] if the file cannot be read or another user could have written it.
pub fn read_config_file(path: &Path) -> Result<String, ConfigError> {
    yaml::load_checked(path, |meta: &Metadata| {
        check_owner_and_mode(meta.uid(), meta.mode(), geteuid().as_raw())
    })
}

/// Checks that the user `current_uid` can trust a configuration file with this owner and mode. An error holds the
/// problem and the remedy.
fn check_owner_and_mode(owner: u32, mode: u32, current_uid: u32) -> Result<(), (String, &'static str)> {
    if owner != current_uid && owner != 0 {
        let problem = format!(
            "the file is owned by another user (uid {owner}), who could redirect your passwords and tokens"
        );
        return Err((problem, "review the file, then use a copy that you own"));
    }
    if mode & 0o022 != 0 {
        let problem =
            "the file is writable by other users, who could redirect your passwords and tokens".to_owned();
        return Err((problem, "review the file, then run chmod go-w on it"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_must_be_owned_by_the_user_or_root_and_not_writable_by_others() {
        for (owner, mode, current_uid) in [(1000, 0o100_600, 1000), (0, 0o100_644, 1000), (0, 0o100_600, 0)] {
            assert_eq!(
                check_owner_and_mode(owner, mode, current_uid),
                Ok(()),
                "{owner} {mode:o} {current_uid}"
            );
        }
        for (owner, mode, current_uid) in
            [(1001, 0o100_600, 1000), (1000, 0o100_600, 0), (1000, 0o100_660, 1000), (0, 0o100_602, 1000)]
        {
            assert!(
                check_owner_and_mode(owner, mode, current_uid).is_err(),
                "{owner} {mode:o} {current_uid}"
            );
        }
    }
}
