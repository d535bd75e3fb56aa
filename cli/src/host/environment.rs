//! A copy of the process environment, which is made once in `main`.

use std::collections::HashMap;
use std::path::PathBuf;

use forest_basics::platform::OperatingSystem;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;

use crate::error::CliError;

/// The variables that hold a token or a password of morpheus.
pub const CREDENTIAL_VARIABLES: [&str; 3] = ["STORAGEBOX_PASSWORD", "HETZNER_API_TOKEN", "HCLOUD_TOKEN"];
/// The variables that hold the secrets of the operator's own access key for buckets.
pub const BUCKET_SECRET_VARIABLES: [&str; 2] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// The variable that overrides the operator key in the configuration.
pub const OPERATOR_KEY_VARIABLE: &str = "MORPHEUS_OPERATOR_KEY";

/// Returns whether an environment variable is reserved for morpheus. The configuration may refer to such a variable,
/// and it is not passed on to other programs.
pub fn is_reserved(name: &str) -> bool {
    CREDENTIAL_VARIABLES.contains(&name) || name.starts_with("MORPHEUS_")
}

/// Returns the variables of the operator's own access key for buckets. No node gets them, but unlike the
/// [reserved](is_reserved) ones they reach ssh, whose `ProxyCommand` may need them.
pub fn bucket_credential_variables() -> impl Iterator<Item = &'static str> {
    BUCKET_SECRET_VARIABLES.into_iter().chain(["AWS_ACCESS_KEY_ID"])
}

/// Environment variables by name. Every value is treated as a secret.
#[derive(Clone, Default)]
pub struct EnvironmentVariables(HashMap<String, Secret>);

impl EnvironmentVariables {
    /// Reads the environment of this process. Variables that are not valid UTF-8 are ignored.
    pub fn from_process() -> Self {
        let to_utf8 = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?.into()))
        };
        Self(std::env::vars_os().filter_map(to_utf8).collect())
    }

    /// Returns the value of an environment variable that is set and not empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(Secret::expose).filter(|value| !value.is_empty())
    }

    /// Returns the names of the set environment variables that are reserved for morpheus.
    pub fn reserved_names(&self) -> Vec<String> {
        self.0.keys().filter(|name| is_reserved(name)).cloned().collect()
    }

    /// Returns the operating system whose code paths a test has selected with `MORPHEUS_SIMULATE_OS`.
    ///
    /// # Errors
    /// Fails with `usage` if the value is unknown.
    pub fn simulated_system(&self) -> Result<Option<OperatingSystem>, CliError> {
        match self.get("MORPHEUS_SIMULATE_OS") {
            None => Ok(None),
            Some("macos") => Ok(Some(OperatingSystem::MacOs)),
            Some("android") => Ok(Some(OperatingSystem::Android)),
            Some(_) => Err(CliError::usage("MORPHEUS_SIMULATE_OS must be macos or android, or not be set")),
        }
    }

    /// Returns the directories in which to search for binaries, in order.
    ///
    /// Relative entries of PATH are skipped, so that the current directory cannot supply a binary. The `sbin` directory
    /// next to `/usr/bin` and `/usr/local/bin` is added, because Debian installs nats-server there but leaves it out
    /// of an ordinary user's PATH.
    pub fn binary_directories(&self) -> Vec<PathBuf> {
        let path = std::env::split_paths(self.get("PATH").unwrap_or_default());
        let mut directories: Vec<PathBuf> = path.filter(|directory| directory.is_absolute()).collect();
        for prefix in ["/usr", "/usr/local"].map(PathBuf::from) {
            if directories.contains(&prefix.join("bin")) && !directories.contains(&prefix.join("sbin")) {
                directories.push(prefix.join("sbin"));
            }
        }
        directories
    }

    /// Returns the directory in which morpheus keeps its state on this machine.
    pub fn state_dir(&self) -> Result<PathBuf, CliError> {
        let base = self.xdg_dir("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
            let message = "cannot locate the state directory";
            CliError::new(Reason::LocalState, message).with_next("set HOME or XDG_STATE_HOME")
        })?;
        Ok(base.join("morpheus"))
    }

    /// Returns an XDG base directory: `variable` if it is an absolute path, or else `default` under the home directory.
    pub fn xdg_dir(&self, variable: &str, default: &str) -> Option<PathBuf> {
        let configured = self.get(variable).map(PathBuf::from);
        configured
            .filter(|path| path.is_absolute())
            .or_else(|| Some(PathBuf::from(self.get("HOME")?).join(default)))
    }
}

impl<const N: usize> From<[(&str, &str); N]> for EnvironmentVariables {
    fn from(pairs: [(&str, &str); N]) -> Self {
        let to_owned = |(name, value): (&str, &str)| (name.to_owned(), value.into());
        Self(pairs.into_iter().map(to_owned).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executable_search_path_skips_relative_path_entries_and_adds_usr_sbin() {
        let env = EnvironmentVariables::from([("PATH", ".:/opt/bin::relative:/usr/bin")]);
        assert_eq!(env.binary_directories(), ["/opt/bin", "/usr/bin", "/usr/sbin"].map(PathBuf::from));
    }

    #[test]
    fn xdg_directory_ignores_relative_paths() {
        let dir = |pairs: [(&str, &str); 2]| {
            EnvironmentVariables::from(pairs).xdg_dir("XDG_STATE_HOME", ".local/state")
        };
        assert_eq!(dir([("HOME", "/h"), ("XDG_STATE_HOME", "/s")]), Some("/s".into()));
        assert_eq!(dir([("HOME", "/h"), ("XDG_STATE_HOME", "s")]), Some("/h/.local/state".into()));
        assert_eq!(dir([("HOME", ""), ("XDG_STATE_HOME", "")]), None);
    }
}
