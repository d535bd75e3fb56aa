//! The launch options of a forest's engines: environment variables and files.
//!
//! The values and the files are stored in the forest's signed document. The user data of new nodes contains only names.

mod engine_files;
mod variables;

use forest_basics::secret::Secret;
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

/// The engine environment variables and files that a command read from its arguments, including values and file
/// contents.
#[derive(Debug, Clone, Default)]
pub struct EngineEnvAndFiles {
    /// The names and values of the engines' environment variables.
    pub values: Vec<(String, Secret)>,
    /// NimsForest's files.
    pub files: EngineFiles,
}

impl EngineEnvAndFiles {
    /// Reads the engine environment variables and files that the command line names.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the missing or invalid input.
    pub fn read(args: &args::EngineEnvAndFileArgs, guard: UploadGuard<'_>) -> Result<Self, CliError> {
        let values = read_variables(&args.env, args.env_file.as_deref(), guard)?;
        let files = read_engine_files(&args.files)?;
        for (path, text) in files.iter() {
            guard.check_file(path, text.as_bytes())?;
        }
        Ok(Self { values, files })
    }
}
