//! The launch options of a forest's engines: environment variables and files.
//!
//! Variable values are stored in the forest's signed document, and files are stored next to its binaries. The forest record and
//! the user data of new nodes contain only names and digests.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use forest_core::agent_yaml::{self, FOREST_YAML};
use forest_core::binary::{BinaryDownloadUrlAndDigest, Sha256};
use forest_core::env_var;
use forest_core::secret::Secret;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::args;
use crate::config::UploadGuard;
use crate::error::CliError;
use crate::record::artifacts::ShareArtifactRef;

/// The sections of forest.yaml whose entries refer to a file, each with the key that holds its path.
const FILE_REFERENCE_KEYS: [(&str, &str); 3] =
    [("trees", "script"), ("treehouses", "script"), ("nims", "prompt")];
/// Maximum size of a file passed with `--file` or `--env-file`, in bytes.
const MAX_FILE_BYTES: usize = 4 << 20;

/// The engines' launch options (environment variables and files) as stored in the forest record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredEngineLaunchOptions {
    /// The names of the engines' environment variables.
    pub secrets: Vec<String>,
    /// The configuration files of NimsForest.
    pub files: Vec<ShareEngineFileRef>,
}

/// A file that is delivered to the engines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareEngineFileRef {
    /// The engine file's destination path, relative to the directory that contains all the files.
    pub path: String,
    /// The name and SHA-256 digest under which the engine file is stored on the share.
    #[serde(flatten)]
    pub artifact: ShareArtifactRef,
}

impl StoredEngineLaunchOptions {
    /// Returns whether the engines get no environment variables and no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the `agent.yaml` entries for the engine's files, given the directory on the node that holds the
    /// artifacts.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a recorded name or digest is invalid.
    pub fn agent_yaml_files(&self, dir: &str) -> Result<Vec<agent_yaml::EngineFileEntry>, CliError> {
        let file = |engine_file: &ShareEngineFileRef| {
            let BinaryDownloadUrlAndDigest { sha256, .. } = engine_file.artifact.to_download(dir)?;
            let source = format!("{dir}/{}", engine_file.artifact.file).into();
            Ok(agent_yaml::EngineFileEntry { path: engine_file.path.clone().into(), source, sha256 })
        };
        self.files.iter().map(file).collect()
    }
}

/// Returns instructions for making remote engines use changed environment variables.
#[must_use]
pub fn restart_instructions(
    launch_options: &StoredEngineLaunchOptions,
    values: &[(String, Secret)],
) -> String {
    let unknown = values.iter().filter(|(name, _)| !launch_options.secrets.contains(name));
    let unknown: Vec<&str> = unknown.map(|(name, _)| name.as_str()).collect();
    let advice = "the new values take effect when an engine restarts; run `morpheus restart FOREST`";
    if unknown.is_empty() {
        return advice.to_owned();
    }
    format!(
        "{advice}\nthe nodes are not configured to pass on {0}: on each node, first add {0} to \
         engine.secrets in /etc/morpheus/agent.yaml and run `sudo systemctl reload forest-agent`",
        unknown.join(", ")
    )
}

/// A file to store on the share: its name and digest, and its contents.
pub type ArtifactContents = (ShareArtifactRef, Arc<Vec<u8>>);

/// The engine environment variables and files that a command read from its arguments, including values and file
/// contents.
#[derive(Debug, Clone, Default)]
pub struct EngineEnvAndFiles {
    /// The variable names and file digests to store in the forest record.
    pub launch_options: StoredEngineLaunchOptions,
    /// The names and values of the engines' environment variables.
    pub values: Vec<(String, Secret)>,
    /// The contents of the files for the engines.
    pub contents: Vec<ArtifactContents>,
}

impl EngineEnvAndFiles {
    /// Reads the engine environment variables and files that the command line names.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the missing or invalid input.
    pub fn read(args: &args::EngineEnvAndFileArgs, guard: UploadGuard<'_>) -> Result<Self, CliError> {
        let values = read_variables(&args.env, args.env_file.as_deref(), guard)?;
        let secrets = values.iter().map(|(name, _)| name.clone()).collect();
        let engine_files = read_engine_files(&args.files)?;
        for (file, (_, bytes)) in &engine_files {
            guard.check_file(&file.path, bytes)?;
        }
        let (files, contents) = engine_files.into_iter().unzip();
        Ok(Self { launch_options: StoredEngineLaunchOptions { secrets, files }, values, contents })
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
            CliError::usage(format!("environment variable {name} is not set; run `export {name}=…` first"))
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
        let message =
            format!("{path} is accessible to other users (mode {mode:04o}); run `chmod 600 {path}`");
        return Err(CliError::usage(message));
    }
    Secret::read(file, MAX_FILE_BYTES).map_err(read_error)
}

/// Reads NimsForest's configuration files, including those that forest.yaml refers to. Their paths are recorded below a
/// common directory, so that each keeps its position relative to forest.yaml, which is how NimsForest finds it.
fn read_engine_files(paths: &[PathBuf]) -> Result<Vec<(ShareEngineFileRef, ArtifactContents)>, CliError> {
    let mut files: Vec<(PathBuf, Vec<u8>)> = Vec::new();
    for path in paths {
        let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
        files.push((normalize(&absolute), read_engine_file(path)?));
    }
    let Some((forest_yaml, text)) = files.iter().find(|(path, _)| path.ends_with(FOREST_YAML)).cloned()
    else {
        let message =
            "one --file must be forest.yaml, because NimsForest locates all other files relative to it";
        return if files.is_empty() { Ok(Vec::new()) } else { Err(CliError::usage(message)) };
    };
    let mut levels_up = 0;
    for reference in find_file_references(&String::from_utf8_lossy(&text)) {
        let path = normalize(&forest_yaml.with_file_name(&reference));
        let bytes = read_engine_file(&path).map_err(|err| {
            CliError::usage(format!("{} refers to {}: {err}", forest_yaml.display(), reference.display()))
        })?;
        files.push((path, bytes));
        levels_up =
            levels_up.max(reference.components().filter(|part| *part == Component::ParentDir).count());
    }
    let mut parents = forest_yaml.ancestors().skip(1 + levels_up);
    let base =
        parents.find(|dir| files.iter().all(|(path, _)| path.starts_with(dir))).unwrap_or(Path::new("/"));
    let mut engine_files: Vec<(ShareEngineFileRef, ArtifactContents)> = Vec::new();
    for (path, bytes) in files {
        let relative_path = path.strip_prefix(base).ok().and_then(Path::to_str);
        let path = relative_path
            .ok_or_else(|| CliError::usage(format!("the path {} is not valid UTF-8", path.display())))?
            .to_owned();
        let sha256 = Sha256::digest(&bytes);
        let artifact = ShareArtifactRef {
            file: format!("engine-file-{}", sha256.hex_prefix(8)),
            sha256: sha256.to_string(),
        };
        if engine_files.iter().all(|(earlier, _)| earlier.path != path) {
            engine_files
                .push((ShareEngineFileRef { path, artifact: artifact.clone() }, (artifact, Arc::new(bytes))));
        }
    }
    Ok(engine_files)
}

fn read_engine_file(path: &Path) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    result.map_err(|err| CliError::local_io("read", path, &err))?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(CliError::usage(format!("{} is larger than 4 MiB", path.display())));
    }
    Ok(bytes)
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
    use forest_core::reason::Reason;

    use super::*;
    use crate::environment::EnvironmentVariables;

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
            assert!(err.reason == Reason::Usage && !err.message.contains("s3cret"), "{err}");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        std::fs::write(&path, "KEY=other\ns3cret").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(read_variables(&[], Some(&path), guard).unwrap_err().message.contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(
            read_variables(&[], Some(&path), guard)
                .unwrap_err()
                .message
                .ends_with("line 2: is not NAME=value")
        );
    }

    fn stored_paths(paths: &[PathBuf]) -> Vec<String> {
        read_engine_files(paths).unwrap().into_iter().map(|(engine_file, _)| engine_file.path).collect()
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
        let expected = ["config/forest.yaml", "scripts/a.lua", "config/c.md"];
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
        let resolved = read_engine_files(&[script.clone(), yaml.clone()]).unwrap();
        let paths: Vec<_> = resolved.iter().map(|(engine_file, _)| engine_file.path.as_str()).collect();
        assert_eq!(paths, ["scripts/a.lua", "forest.yaml"]);
        assert!(resolved.iter().all(|(engine_file, _)| engine_file.artifact.is_valid()));
        assert!(read_engine_files(&[script]).unwrap_err().message.contains("forest.yaml"));
        assert_eq!(stored_paths(&[yaml, path_of("other")]), ["conf/forest.yaml", "other"]);
        assert!(read_engine_files(&[]).unwrap().is_empty());
    }
}
