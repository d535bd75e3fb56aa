//! The launch options of a forest's engines: environment variables and files.
//!
//! The values and the files are stored in the forest's signed document. The user data of new nodes contains only names.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use forest_basics::env_var;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::spec::engine_files::{EngineFiles, FOREST_YAML};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::args;
use crate::config::UploadGuard;
use crate::error::CliError;

/// The sections of forest.yaml whose entries refer to a file, each with the key that holds its path.
const FILE_REFERENCE_KEYS: [(&str, &str); 3] =
    [("trees", "script"), ("treehouses", "script"), ("nims", "prompt")];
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

/// Reads variables from a private env file and from the caller's environment. The environment overrides the file.
///
/// # Errors
/// Returns a [`CliError`] if a variable is invalid, unset or refused by `guard`, or if the file is invalid or accessible
/// to other users. The message never contains a value.
pub fn read_variables(
    names: &[String],
    file: Option<&Path>,
    guard: UploadGuard<'_>,
) -> Result<Vec<(String, Secret)>, CliError> {
    let mut variables: Vec<(String, Secret)> = Vec::new();
    let mut set = |name: &str, value: Secret| {
        variables.retain(|(existing, _)| existing != name);
        variables.push((name.to_owned(), value));
    };

    if let Some(path) = file {
        let text = read_private_file(path)?;
        let line_error = |(line, cause)| CliError::usage(format!("{}: line {line}: {cause}", path.display()));
        for (name, value) in env_var::parse_env_file(text.expose()).map_err(line_error)? {
            guard.check_variable(name, value)?;
            set(name, value.into());
        }
    }

    for name in names {
        match env_var::name_error(name) {
            Some(cause) if env_var::is_valid_name(name) => {
                return Err(CliError::usage(format!("{name} {cause}")));
            }
            Some(_) => {
                let message = "pass only the name of a variable and export its value in the environment, because \
                     other users on this machine can read command-line arguments";
                return Err(CliError::usage(message));
            }
            None => {}
        }

        let value = guard.read_variable(name)?.ok_or_else(|| {
            let message = format!("environment variable {name} is not set");
            let next = format!("run `export {name}=…` first");
            CliError::usage(message).with_next(next)
        })?;
        set(name, value);
    }
    Ok(variables)
}

fn read_private_file(path: &Path) -> Result<Secret, CliError> {
    let read_error = |err: std::io::Error| CliError::local_io("read", path, &err);
    let file = File::open(path).map_err(read_error)?;
    let mode = file.metadata().map_err(read_error)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        let message = format!("{path} is accessible to other users (mode {mode:04o})");
        let next = format!("run `chmod 600 {path}`");
        return Err(CliError::usage(message).with_next(next));
    }
    Secret::read(file, MAX_FILE_BYTES).map_err(read_error)
}

/// Reads NimsForest's configuration files, including those that forest.yaml refers to. Their paths are recorded below a
/// common directory, so that each keeps its position relative to forest.yaml, which is how NimsForest finds it.
fn read_engine_files(paths: &[PathBuf]) -> Result<EngineFiles, CliError> {
    let mut files: Vec<(PathBuf, String)> = Vec::new();
    for path in paths {
        let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
        files.push((normalize(&absolute), read_engine_file(path)?));
    }

    let Some((forest_yaml, text)) = files.iter().find(|(path, _)| path.ends_with(FOREST_YAML)).cloned()
    else {
        let message =
            "one of the files must be forest.yaml, because NimsForest locates all other files relative to it";
        return if files.is_empty() { Ok(EngineFiles::default()) } else { Err(CliError::usage(message)) };
    };

    let mut levels_up = 0;
    for reference in find_file_references(&text) {
        let path = normalize(&forest_yaml.with_file_name(&reference));
        let text = read_engine_file(&path).map_err(|err| {
            let context = format!("{} refers to {}", forest_yaml.display(), reference.display());
            CliError { reason: Reason::Usage, ..err.context(context) }
        })?;
        files.push((path, text));
        levels_up =
            levels_up.max(reference.components().filter(|part| *part == Component::ParentDir).count());
    }

    let mut parents = forest_yaml.ancestors().skip(1 + levels_up);
    let base =
        parents.find(|dir| files.iter().all(|(path, _)| path.starts_with(dir))).unwrap_or(Path::new("/"));

    let mut engine_files = BTreeMap::new();
    for (path, text) in files {
        let relative_path = path.strip_prefix(base).ok().and_then(Path::to_str);
        let path = relative_path
            .ok_or_else(|| CliError::usage(format!("the path {} is not valid UTF-8", path.display())))?
            .to_owned();
        engine_files.insert(path, text);
    }
    EngineFiles::try_from(engine_files).map_err(|err| CliError::usage(err.to_string()))
}

fn read_engine_file(path: &Path) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    result.map_err(|err| CliError::local_io("read", path, &err))?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(CliError::usage(format!("{} is larger than 4 MiB", path.display())));
    }
    String::from_utf8(bytes).map_err(|_| {
        let message = format!("{} is not UTF-8 text", path.display());
        CliError::usage(message).with_next("convert it, or leave it out")
    })
}

/// Returns the relative paths of the scripts and prompts in a forest.yaml. An absolute path refers to the node's own
/// disk. A file that cannot be parsed has no references, and NimsForest reports what is wrong with it.
fn find_file_references(forest_yaml: &str) -> Vec<PathBuf> {
    let Ok(root) = serde_saphyr::from_str::<Value>(forest_yaml) else { return Vec::new() };
    let mut references = Vec::new();
    for (section, key) in FILE_REFERENCE_KEYS {
        let entries = root[section].as_object().into_iter().flatten();
        references.extend(entries.filter_map(|(_, entry)| entry[key].as_str()).map(PathBuf::from));
    }
    references.retain(|path| path.is_relative());
    references
}

/// Removes `..` from an absolute path without following symbolic links, as NimsForest does.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = normalized.pop(),
            _ => normalized.push(part),
        }
    }
    normalized
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;

    use super::*;
    use crate::host::environment::EnvironmentVariables;

    #[test]
    fn env_variables_for_the_server_are_read_from_the_cli_environment_and_errors_hide_values() {
        let env = EnvironmentVariables::from([("KEY", "s3cret"), ("EMPTY", "")]);
        let guard = UploadGuard::new(None, &env);
        let read = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            read_variables(&names, None, guard)
        };
        assert_eq!(read(&["KEY", "KEY"]).unwrap(), [("KEY".to_owned(), "s3cret".into())]);
        for invalid in ["EMPTY", "OTHER", "KEY=s3cret", "HOME"] {
            let err = read(&[invalid]).unwrap_err();
            assert!(err.reason == Reason::Usage && !err.to_string().contains("s3cret"), "{err}");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        std::fs::write(&path, "KEY=other\ns3cret").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(
            read_variables(&[], Some(&path), guard).unwrap_err().next_step().unwrap().contains("chmod 600")
        );
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(
            read_variables(&[], Some(&path), guard)
                .unwrap_err()
                .message
                .ends_with("line 2: is not NAME=value")
        );
    }

    fn stored_paths(paths: &[PathBuf]) -> Vec<String> {
        read_engine_files(paths).unwrap().iter().map(|(path, _)| path.to_owned()).collect()
    }

    #[test]
    fn forest_yaml_brings_along_the_scripts_and_prompts_in_a_sibling_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        for name in ["config", "scripts"] {
            std::fs::create_dir(path_of(name)).unwrap();
        }
        let text = "trees: { a: { script: ../scripts/a.lua }, b: { script: /srv/b.lua } }\n\
                    nims: { c: { prompt: ./c.md } }\n";
        let files = [path_of("config/forest.yaml"), path_of("scripts/a.lua")];
        std::fs::write(&files[0], text).unwrap();
        std::fs::write(path_of("config/c.md"), "prompt").unwrap();
        let missing = read_engine_files(&files[..1]).unwrap_err();
        assert!(missing.message.contains("refers to ../scripts/a.lua"), "{missing}");

        // The file keeps the name of the link, under which NimsForest looks for it.
        std::os::unix::fs::symlink(path_of("config/c.md"), &files[1]).unwrap();
        let expected = ["config/c.md", "config/forest.yaml", "scripts/a.lua"];
        assert_eq!(stored_paths(&files[..1]), expected);
        assert_eq!(stored_paths(&files), expected);
    }

    #[test]
    fn paths_of_extra_server_config_files_are_stored_relative_to_forest_yaml() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("conf/scripts")).unwrap();
        let path_of = |name: &str| dir.path().join(name);
        for name in ["conf/forest.yaml", "conf/scripts/a.lua", "other"] {
            std::fs::write(path_of(name), name).unwrap();
        }
        let yaml = path_of("conf/forest.yaml");
        let script = path_of("conf/scripts/a.lua");
        assert_eq!(stored_paths(&[script.clone(), yaml.clone()]), ["forest.yaml", "scripts/a.lua"]);
        assert!(read_engine_files(&[script]).unwrap_err().message.contains("forest.yaml"));
        assert_eq!(stored_paths(&[yaml, path_of("other")]), ["conf/forest.yaml", "other"]);
        assert!(read_engine_files(&[]).unwrap().is_empty());
    }
}
