//! The launch options of a forest's engines: environment variables and files.
//!
//! Variable values are stored in the forest's secrets, and files are stored next to its binaries. The forest record and
//! the user data of new nodes contain only names and digests.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::agent_yaml;
use forest_core::program::{Download, Sha256};
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::variable;
use serde::{Deserialize, Serialize};

use super::shelf::Shelved;
use crate::args;
use crate::environment::Environment;
use crate::failure::Failure;

/// The main configuration file of NimsForest. It refers to all other files.
const FOREST_YAML: &str = "forest.yaml";
/// Maximum size of an input file, in bytes.
const MOST: usize = 4 << 20;

/// The launch options as stored in the forest record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gifts {
    /// The names of the environment variables.
    pub secrets: Vec<String>,
    /// The configuration files of NimsForest.
    pub files: Vec<Gift>,
}

/// A file that is delivered to the engines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gift {
    /// The destination path, relative to the directory of `forest.yaml`.
    pub path: String,
    /// The name and digest of the stored artifact.
    #[serde(flatten)]
    pub shelved: Shelved,
}

impl Gifts {
    /// Returns whether there are no variables and no files.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the `agent.yaml` entries for the files, given the directory on the node that holds the artifacts.
    ///
    /// # Errors
    /// Returns a [`Failure`] if a recorded name or digest is invalid.
    pub fn files_in(&self, dir: &str) -> Result<Vec<agent_yaml::File>, Failure> {
        let file = |gift: &Gift| {
            let Download { sha256, .. } = gift.shelved.lying_in(dir)?;
            let source = format!("{dir}/{}", gift.shelved.file).into();
            Ok(agent_yaml::File { path: gift.path.clone().into(), source, sha256 })
        };
        self.files.iter().map(file).collect()
    }
}

/// Returns instructions for making remote engines use these variables.
#[must_use]
pub fn taken_over(gifts: &Gifts, values: &[(String, Secret)]) -> String {
    let unknown = values.iter().filter(|(name, _)| !gifts.secrets.contains(name));
    let unknown: Vec<&str> = unknown.map(|(name, _)| name.as_str()).collect();
    let next = "the new values take effect when an engine restarts; run `forest-agent restart` on each node";
    if unknown.is_empty() {
        return next.to_owned();
    }
    format!(
        "{next}\nthe nodes are not configured to pass on {0}: on each node, first add {0} to \
         engine.secrets in /etc/morpheus/agent.yaml and run `systemctl reload forest-agent`",
        unknown.join(", ")
    )
}

/// An artifact and its contents.
pub type Content = (Shelved, Arc<Vec<u8>>);

/// The launch options that a command read from its arguments, including values and file contents.
#[derive(Debug, Clone, Default)]
pub struct Brought {
    /// The names and digests to record.
    pub gifts: Gifts,
    /// The names and values of the variables.
    pub values: Vec<(String, Secret)>,
    /// The contents of the files.
    pub contents: Vec<Content>,
}

impl Brought {
    /// Reads the variables and files that the command line names.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the missing or invalid input.
    pub fn read(args: &args::Gifts, env: &Environment) -> Result<Self, Failure> {
        let values = variables(&args.env, args.env_file.as_deref(), env)?;
        let secrets = values.iter().map(|(name, _)| name.clone()).collect();
        let (files, contents) = files(&args.files)?.into_iter().unzip();
        Ok(Self { gifts: Gifts { secrets, files }, values, contents })
    }
}

/// Reads variables from a private env file and from the caller's environment. The environment overrides the file.
///
/// # Errors
/// Returns a [`Failure`] if a variable is invalid or unset, or if the file is invalid or accessible to other users. The
/// message never contains a value.
pub fn variables(
    names: &[String],
    file: Option<&Path>,
    env: &Environment,
) -> Result<Vec<(String, Secret)>, Failure> {
    let usage = |message: String| Failure::new(Reason::Usage, message);
    let mut all: Vec<(String, Secret)> = Vec::new();
    let mut set = |name: &str, value: Secret| {
        all.retain(|(known, _)| known != name);
        all.push((name.to_owned(), value));
    };
    if let Some(path) = file {
        let text = private(path)?;
        let wrong = |(line, why)| usage(format!("{}: line {line}: {why}", path.display()));
        for (name, value) in variable::read(text.expose()).map_err(wrong)? {
            set(name, value.into());
        }
    }
    for name in names {
        match variable::objection(name) {
            Some(why) if variable::is_name(name) => return Err(usage(format!("{name} {why}"))),
            Some(_) => {
                let message = "pass only the name of a variable and export its value in the environment, because \
                     other users on this machine can read command-line arguments";
                return Err(usage(message.to_owned()));
            }
            None => {}
        }
        let value = env.get(name).ok_or_else(|| usage(format!("environment variable {name} is not set; run `export {name}=…` first")))?;
        set(name, value.into());
    }
    Ok(all)
}

fn private(path: &Path) -> Result<Secret, Failure> {
    let failed = |err: std::io::Error| Failure::state("read", path, &err);
    let file = File::open(path).map_err(failed)?;
    let mode = file.metadata().map_err(failed)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        let message = format!("{path} is accessible to other users (mode {mode:04o}); run `chmod 600 {path}`");
        return Err(Failure::new(Reason::Usage, message));
    }
    Secret::read(file, MOST).map_err(failed)
}

/// Reads the files and records each path relative to `forest.yaml`, which is how NimsForest resolves it.
fn files(paths: &[PathBuf]) -> Result<Vec<(Gift, Content)>, Failure> {
    let usage = |message: String| Failure::new(Reason::Usage, message);
    let mut found = Vec::new();
    for path in paths {
        found.push(path.canonicalize().map_err(|err| Failure::state("resolve", path, &err))?);
    }
    let first = found.iter().find(|path| path.ends_with(FOREST_YAML));
    let Some(base) = first.and_then(|path| path.parent()) else {
        return match found.is_empty() {
            true => Ok(Vec::new()),
            false => Err(usage(
                "one --file must be forest.yaml, because NimsForest locates all other files relative to it".to_owned(),
            )),
        };
    };
    let one = |path: &PathBuf| {
        let inside = path.strip_prefix(base).ok().and_then(Path::to_str).ok_or_else(|| {
            let (path, base) = (path.display(), base.display());
            usage(format!(
                "{path} is outside {base}, the directory of forest.yaml; NimsForest locates its files \
                 relative to that directory"
            ))
        })?;
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MOST as u64 + 1).read_to_end(&mut bytes));
        read.map_err(|err| Failure::state("read", path, &err))?;
        if bytes.len() > MOST {
            return Err(usage(format!("{} is larger than 4 MiB", path.display())));
        }
        let sha256 = Sha256::of(&bytes);
        let shelved =
            Shelved { file: format!("engine-file-{}", sha256.prefix(8)), sha256: sha256.to_string() };
        Ok((Gift { path: inside.to_owned(), shelved: shelved.clone() }, (shelved, Arc::new(bytes))))
    };
    found.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_come_from_the_environment_and_errors_hide_values() {
        let env = Environment::from([("KEY", "s3cret"), ("EMPTY", "")]);
        let told = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            variables(&names, None, &env)
        };
        assert_eq!(told(&["KEY", "KEY"]).unwrap(), [("KEY".to_owned(), "s3cret".into())]);
        for wrong in ["EMPTY", "OTHER", "KEY=s3cret", "HOME"] {
            let err = told(&[wrong]).unwrap_err();
            assert!(err.reason == Reason::Usage && !err.message.contains("s3cret"), "{err}");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        std::fs::write(&path, "KEY=other\ns3cret").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(variables(&[], Some(&path), &env).unwrap_err().message.contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(
            variables(&[], Some(&path), &env).unwrap_err().message.ends_with("line 2: is not NAME=value")
        );
    }

    #[test]
    fn file_paths_are_relative_to_forest_yaml() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("conf/scripts")).unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["conf/forest.yaml", "conf/scripts/a.lua", "other"] {
            std::fs::write(at(name), name).unwrap();
        }
        let (yaml, script) = (at("conf/forest.yaml"), at("conf/scripts/a.lua"));
        let found = files(&[script.clone(), yaml.clone()]).unwrap();
        let paths: Vec<_> = found.iter().map(|(gift, _)| gift.path.as_str()).collect();
        assert_eq!(paths, ["scripts/a.lua", "forest.yaml"]);
        assert!(found.iter().all(|(gift, _)| gift.shelved.is_sound()));
        assert!(files(&[script]).unwrap_err().message.contains("forest.yaml"));
        assert!(files(&[yaml, at("other")]).unwrap_err().message.contains("is outside"));
        assert!(files(&[]).unwrap().is_empty());
    }
}
