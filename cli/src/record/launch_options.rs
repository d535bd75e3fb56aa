//! The launch options of a forest's engines: environment variables and files.
//!
//! The values and the files are stored in the forest's signed document. The user data of new nodes contains only names.

mod engine_files;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use forest_basics::sanitize;
use forest_basics::secret::Secret;
use forest_core::nimsforest::relayed_nim::NimSpec;
use forest_core::spec::engine_files::EngineFiles;
use serde::{Deserialize, Serialize};

use self::engine_files::read_engine_files;
pub use self::variables::read_variables;
use crate::args;
use crate::config::UploadGuard;
use crate::error::CliError;

/// Maximum size of a file passed with `--file` or `--env-file`, in bytes.
const MAX_FILE_BYTES: usize = 4 << 20;

/// The engines' launch options that are written to the agent.yaml of new nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredEngineLaunchOptions {
    /// The names of the engines' environment variables.
    pub secrets: Vec<String>,
}

/// Returns instructions for making remote engines use changed environment variables.
#[must_use]
pub fn restart_instructions(
    launch_options: &StoredEngineLaunchOptions,
    values: &[(String, Secret)],
) -> String {
    let unknown = values.iter().filter(|(name, _)| !launch_options.secrets.contains(name));
    let unknown: Vec<&str> = unknown.map(|(name, _)| name.as_str()).collect();
    let advice = "the new values take effect when an engine restarts; run `morpheus node restart FOREST`";
    if unknown.is_empty() {
        return advice.to_owned();
    }
    format!(
        "{advice}\nthe nodes are not configured to pass on {0}: on each node, first add {0} to \
         engine.secrets in /etc/morpheus/agent.yaml and run `sudo systemctl reload forest-agent`",
        unknown.join(", ")
    )
}

/// Returns `files` with the settings of the `nims`.
///
/// # Errors
/// Fails with `usage` if they do not suit each other.
pub(crate) fn with_nims(
    files: EngineFiles,
    nims: &BTreeMap<String, NimSpec>,
) -> Result<EngineFiles, CliError> {
    let files = files.with_nims(nims);
    match files.check_nims() {
        Ok(()) => Ok(files),
        Err(err) => Err(CliError::usage(format!("engine.nims: {}", sanitize::line(&err.to_string())))),
    }
}

/// The engine environment variables and files that a command read from its arguments, including values and file
/// contents.
#[derive(Debug, Clone, Default)]
pub struct EngineEnvAndFiles {
    /// The names and values of the engines' environment variables.
    pub values: Vec<(String, Secret)>,
    /// NimsForest's files.
    pub files: EngineFiles,
    /// The place on this machine from which each of them was read.
    pub origins: BTreeMap<String, PathBuf>,
}

impl EngineEnvAndFiles {
    /// Reads the engine environment variables and files that the command line names.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the missing or invalid input.
    pub fn read(args: &args::EngineEnvAndFileArgs, guard: UploadGuard<'_>) -> Result<Self, CliError> {
        let values = read_variables(&args.env, args.env_file.as_deref(), guard)?;
        let (files, origins) = read_engine_files(&args.files)?;
        for (path, text) in files.iter() {
            guard.check_file(path, text.as_bytes())?;
        }
        let files = if files.is_empty() { files } else { with_nims(files, &args.nims)? };
        Ok(Self { values, files, origins })
    }

    /// Returns the paths of the files that were read from regular files below `dir`, wherever links lead.
    pub(crate) fn files_below(&self, dir: &Path) -> BTreeSet<String> {
        let Ok(dir) = dir.canonicalize() else { return BTreeSet::new() };
        let is_below = |origin: &Path| {
            let is_regular = origin.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
            is_regular && origin.canonicalize().is_ok_and(|origin| origin.starts_with(&dir))
        };
        self.origins.iter().filter(|(_, origin)| is_below(origin)).map(|(path, _)| path.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn neither_a_link_nor_a_parent_directory_brings_a_file_below_the_spec() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("app");
        fs::create_dir(&dir).unwrap();
        fs::write(root.path().join("private"), "canary").unwrap();
        symlink("../private", dir.join("link")).unwrap();
        symlink("..", dir.join("up")).unwrap();
        let text = "trees: { a: { script: ../private }, b: { script: link }, c: { script: up/private } }";
        fs::write(dir.join("forest.yaml"), text).unwrap();

        let (files, origins) = read_engine_files(&[dir.join("forest.yaml")]).unwrap();
        let inputs = EngineEnvAndFiles { values: Vec::new(), files, origins };

        assert_eq!(inputs.origins.len(), 4);
        assert_eq!(Vec::from_iter(inputs.files_below(&dir)), ["app/forest.yaml"]);
    }
}
