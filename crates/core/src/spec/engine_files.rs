//! NimsForest's forest.yaml with its scripts and prompts. The module is pure.
//!
//! The files are part of the signed document. Whoever has a version of that document therefore has one complete set of
//! them: a node that was off or is new, a second device, and a backup.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::nimsforest::copies::{self, InvalidNims};
use crate::nimsforest::forest_yaml::ForestYaml;
use crate::nimsforest::relayed_nim::NimSpec;

/// The file name of NimsForest's main configuration file, which refers to the other files.
pub const FOREST_YAML: &str = "forest.yaml";

/// The entry with `engine.nims` as JSON. Those settings must suit the files, so they are deployed and rolled back with them.
const NIMS_ENTRY: &str = ".morpheus-nims.json";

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
        self.0
            .iter()
            .map(|(path, text)| (path.as_str(), text.as_str()))
            .filter(|(path, _)| *path != NIMS_ENTRY)
    }

    /// Returns the settings of the nims, by their names.
    #[must_use]
    pub fn nims(&self) -> BTreeMap<String, NimSpec> {
        self.get(NIMS_ENTRY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the same files with other settings of the nims, which [`Self::check_nims`] must accept.
    #[must_use]
    pub fn with_nims(mut self, nims: &BTreeMap<String, NimSpec>) -> Self {
        self.0.remove(NIMS_ENTRY);
        if !nims.is_empty() {
            self.0.insert(NIMS_ENTRY.to_owned(), json!(nims).to_string());
        }
        self
    }

    /// Checks that the nims can have their settings.
    ///
    /// # Errors
    /// Returns the first reason why they cannot.
    pub fn check_nims(&self) -> Result<(), InvalidNims> {
        copies::check(self.forest_yaml_text(), &self.nims(), &Vec::from_iter(self.iter()))
    }

    /// Returns the files that a node gives NimsForest.
    ///
    /// # Errors
    /// Fails if the nims cannot be copied.
    pub fn as_installed(&self) -> Result<Self, InvalidNims> {
        let mut installed = self.clone().with_nims(&BTreeMap::new());
        if let Some(path) = self.forest_yaml() {
            installed.0.insert(path.to_owned(), copies::render(self.forest_yaml_text(), &self.nims())?);
        }
        Ok(installed)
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

    const NIMS_CONFIG: &str = "trees:\n  in: { watches: chat, publishes: song.in, script: in.lua }\n\
        nims:\n  chat: { subscribes: song.in, publishes: 'song.{chat_id}', prompt: chat.md }\n\
        \x20 mail: { subscribes: mail, publishes: sent, prompt: mail.md }\nsongbirds:\n  bird: { listens: song.1 }\n";

    fn with_copies(config: &str, script: &str, nim: &str, copies: usize) -> EngineFiles {
        let files: EngineFiles =
            serde_json::from_value(json!({"forest.yaml": config, "in.lua": script})).unwrap();
        files.with_nims(&[(nim.to_owned(), NimSpec { copies: Some(copies), order_by: None })].into())
    }

    #[test]
    fn installed_file_has_copies_of_every_nim_and_the_other_sections_unchanged() {
        for text in
            [NIMS_CONFIG.to_owned(), format!("\u{feff}{}", NIMS_CONFIG.replace('\n', "\r\n").trim_end())]
        {
            let files = with_copies(&text, "", "chat", 2);

            let installed = files.as_installed().unwrap().config().unwrap();

            let names: Vec<_> =
                installed.components().iter().map(crate::nimsforest::forest_yaml::Component::label).collect();
            assert_eq!(names, ["tree in", "nim chat#1", "nim chat#2", "nim mail#1", "songbird bird"]);
            assert_eq!(
                installed.nims.unwrap()["chat#2"].publishes,
                "_FOREST_AGENT.nim.63686174.2.out.song.{chat_id}"
            );
            assert_eq!(installed.relayed_nims[0].subscribes, "song.in");
            assert_eq!((files.forest_yaml_text(), files.iter().count()), (text.as_str(), 2));
        }
    }

    #[test]
    fn settings_that_cannot_work_are_refused() {
        let stateful = "os.setenv('CHAT', input.id)";
        let anchored = NIMS_CONFIG.replace("chat: {", "chat: &a {").replace("{ listens: song.1 }", "*a");

        assert!(matches!(
            with_copies(NIMS_CONFIG, "", "chats", 2).check_nims(),
            Err(InvalidNims::Unknown(..))
        ));
        assert!(matches!(
            with_copies(NIMS_CONFIG, stateful, "chat", 2).check_nims(),
            Err(InvalidNims::SharedState(..))
        ));
        assert_eq!(with_copies(&anchored, "", "chat", 2).check_nims(), Err(InvalidNims::Layout));
        assert_eq!(with_copies(NIMS_CONFIG, stateful, "chat", 1).check_nims(), Ok(()));
        assert_eq!(with_copies(NIMS_CONFIG, stateful, "mail", 2).check_nims(), Ok(()));
    }
}
