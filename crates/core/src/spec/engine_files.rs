//! NimsForest's forest.yaml with its scripts and prompts. The module is pure.
//!
//! The files are part of the signed document. Whoever has a version of that document therefore has one complete set of
//! them: a node that was off or is new, a second device, and a backup.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::nimsforest::forest_yaml::ForestYaml;

/// The file name of NimsForest's main configuration file, which refers to the other files.
pub const FOREST_YAML: &str = "forest.yaml";

/// Maximum size of all files as JSON, in bytes. The signed document may have 2 MiB, and holds two sets during a deployment.
pub const MAX_ENGINE_FILES_BYTES: usize = 512 << 10;

/// The text of each file by its relative path. The set is empty or has one forest.yaml, and no path leaves its directory.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub struct EngineFiles(BTreeMap<String, String>);

/// The reason why files cannot be given to NimsForest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEngineFiles {
    /// The path could leave the directory of the files, or lies below another file.
    #[error("{0:?} is not a plain relative path; rename the file")]
    Path(String),
    /// There is no forest.yaml, or more than one.
    #[error(
        "exactly one of the files must be named forest.yaml, because NimsForest locates the others relative to it"
    )]
    ForestYaml,
    /// The files have this many bytes as JSON.
    #[error(
        "the files take {0} bytes, but only {MAX_ENGINE_FILES_BYTES} fit into the signed document; copy large files to \
         the nodes yourself, and refer to them by an absolute path"
    )]
    TooLarge(usize),
}

impl TryFrom<BTreeMap<String, String>> for EngineFiles {
    type Error = InvalidEngineFiles;

    fn try_from(files: BTreeMap<String, String>) -> Result<Self, Self::Error> {
        // The agent writes the files as root, and the signing key alone must not give root on a node.
        let is_invalid = |path: &&String| {
            path.contains(char::is_control)
                || path.split('/').any(|part| matches!(part, "" | "." | ".."))
                || Path::new(path)
                    .ancestors()
                    .skip(1)
                    .filter_map(Path::to_str)
                    .any(|dir| files.contains_key(dir))
        };
        if let Some(path) = files.keys().find(is_invalid) {
            return Err(InvalidEngineFiles::Path(path.clone()));
        }
        if !files.is_empty() && files.keys().filter(|path| is_forest_yaml(path)).count() != 1 {
            return Err(InvalidEngineFiles::ForestYaml);
        }
        match json!(files).to_string().len() {
            ..=MAX_ENGINE_FILES_BYTES => Ok(Self(files)),
            size => Err(InvalidEngineFiles::TooLarge(size)),
        }
    }
}

impl EngineFiles {
    /// Returns whether there are no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the path and the text of each file, in the order of the paths.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// Returns the text of the file at `path`.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<&str> {
        self.0.get(path).map(String::as_str)
    }

    /// Returns the path of forest.yaml, unless there are no files.
    #[must_use]
    pub fn forest_yaml(&self) -> Option<&str> {
        self.0.keys().map(String::as_str).find(|path| is_forest_yaml(path))
    }

    /// Returns the text of forest.yaml, which is empty if there are no files.
    #[must_use]
    pub fn forest_yaml_text(&self) -> &str {
        self.forest_yaml().and_then(|path| self.get(path)).unwrap_or_default()
    }

    /// Returns the content of forest.yaml, or `None` if it does not parse.
    #[must_use]
    pub fn config(&self) -> Option<ForestYaml> {
        ForestYaml::parse(self.forest_yaml_text())
    }
}

/// Shows only the paths, because forest.yaml may contain the secret of a webhook.
impl fmt::Debug for EngineFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

fn is_forest_yaml(path: &str) -> bool {
    Path::new(path).ends_with(FOREST_YAML)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_with(path: &str, text: &str) -> serde_json::Result<EngineFiles> {
        serde_json::from_value(json!({"config/forest.yaml": "", path: text}))
    }

    #[test]
    fn signed_files_can_neither_leave_their_directory_nor_conflict() {
        assert_eq!(parse_with("a/b.lua", "").unwrap().forest_yaml(), Some("config/forest.yaml"));
        for path in ["/etc/cron.d/a", "../a", "a/../../b", "", "a/", "./a", "a\nb", "config", "forest.yaml"] {
            assert!(parse_with(path, "").is_err(), "{path:?}");
        }
    }

    #[test]
    fn size_limit_counts_the_escapes_of_json() {
        assert!(parse_with("a", &"a".repeat(MAX_ENGINE_FILES_BYTES / 2)).is_ok());
        assert!(parse_with("a", &"\n".repeat(MAX_ENGINE_FILES_BYTES / 2)).is_err());
    }
}
