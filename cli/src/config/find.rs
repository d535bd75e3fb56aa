//! Locates the configuration file. An explicitly named file must exist. Otherwise the first existing file in a fixed
//! search order is used. The working directory is never searched, because the configuration determines where passwords
//! and tokens are sent.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::yaml::{self, ConfigError};
use rustix::process::geteuid;

use crate::environment::Environment;
use crate::failure::Failure;

/// Path of the system-wide configuration file.
const SYSTEM: &str = "/etc/morpheus/config.yaml";
const NAME: &str = "config.yaml";

/// Result of the search for the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The file to use, or `None` if none was found.
    pub path: Option<PathBuf>,
    /// The paths that were searched.
    pub searched: Vec<PathBuf>,
    /// The path at which a new file should be created.
    pub fresh: PathBuf,
}

/// Locates the configuration file: `explicit_path` (from `--config`), then `$MORPHEUS_CONFIG`, then the default paths.
pub fn find(named: Option<&Path>, env: &Environment) -> Found {
    let named = named.map(Path::to_owned).or_else(|| env.get("MORPHEUS_CONFIG").map(PathBuf::from));
    if let Some(path) = named {
        return Found { path: Some(path.clone()), searched: vec![path.clone()], fresh: path };
    }
    let xdg = env.xdg("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("morpheus").join(NAME));
    let home = env.get("HOME").map(|home| Path::new(home).join(".morpheus").join(NAME));
    let searched: Vec<PathBuf> =
        [home, xdg.clone(), Some(PathBuf::from(SYSTEM))].into_iter().flatten().collect();
    Found {
        path: searched.iter().find(|path| path.exists()).cloned(),
        searched,
        fresh: xdg.unwrap_or_else(|| PathBuf::from(SYSTEM)),
    }
}

impl Found {
    /// Returns the path of the file to use.
    ///
    /// # Errors
    /// Returns a [`Failure`] that lists the searched paths if no file was found.
    pub fn file(self) -> Result<PathBuf, Failure> {
        let searched: Vec<String> = self.searched.iter().map(|path| path.display().to_string()).collect();
        self.path.ok_or_else(|| {
            // Older versions read this file implicitly.
            let here = match Path::new(NAME).exists() {
                true => "; to use the config.yaml in the current directory, pass --config config.yaml",
                false => "",
            };
            let message = format!(
                "no configuration file found (searched {}); run `morpheus init` to create one{here}",
                searched.join(", ")
            );
            Failure::new(Reason::ConfigUnreadable, message)
        })
    }
}

/// Reads the file at `path`, which only the current user or root may be able to write.
///
/// # Errors
/// Returns a [`ConfigError`] if the file cannot be read or another user could have written it.
pub fn load(path: &Path) -> Result<String, ConfigError> {
    yaml::load_if(path, |meta: &Metadata| objection(meta.uid(), meta.mode(), geteuid().as_raw()))
}

/// Checks that the user `current_uid` can trust a file with this owner and mode. An error holds the problem and the
/// remedy.
fn objection(owner: u32, mode: u32, me: u32) -> Result<(), (String, &'static str)> {
    if owner != me && owner != 0 {
        let what =
            format!("is owned by another user (uid {owner}), who could redirect your passwords and tokens");
        return Err((what, "review the file, then use a copy that you own"));
    }
    if mode & 0o022 != 0 {
        let what = "is writable by other users, who could redirect your passwords and tokens".to_owned();
        return Err((what, "review the file, then run chmod go-w on it"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_must_be_owned_by_the_user_or_root_and_not_writable_by_others() {
        for (owner, mode, me) in [(1000, 0o100_600, 1000), (0, 0o100_644, 1000), (0, 0o100_600, 0)] {
            assert_eq!(objection(owner, mode, me), Ok(()), "{owner} {mode:o} {me}");
        }
        for (owner, mode, me) in
            [(1001, 0o100_600, 1000), (1000, 0o100_600, 0), (1000, 0o100_660, 1000), (0, 0o100_602, 1000)]
        {
            assert!(objection(owner, mode, me).is_err(), "{owner} {mode:o} {me}");
        }
    }
}
