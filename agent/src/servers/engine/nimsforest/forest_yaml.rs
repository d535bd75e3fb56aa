//! Finds the subjects of `RIVER` that NimsForest's trees will consume as soon as it starts.
//!
//! The trees in `forest.yaml` start before the treehouses and nims in that file, so they lose waiting messages just as
//! the built-in trees do (`Forest.Start` in NimsForest's `pkg/runtime/forest.go`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::Path;

pub use forest_core::streams::BUILT_IN_SUBJECTS;
use forest_host::engine_dir::{EngineOwnedDir, if_exists};
use forest_host::supervisor::ChildCommand;
use forest_shared_file::safe_open::open_configured;
use serde::Deserialize;

use super::stream_names::RIVER_SUBJECTS;

/// The variable that names NimsForest's configuration file.
const CONFIG_VARIABLE: &str = "FOREST_CONFIG";
/// The files that NimsForest tries next, relative to its working directory (`getConfigPath` in `cmd/forest/main.go`).
pub const DEFAULT_CONFIG_PATHS: [&str; 3] =
    ["config/forest.yaml", "/etc/nimsforest/forest.yaml", "forest.yaml"];
const MAX_CONFIG_BYTES: u64 = 4 << 20;

#[derive(Deserialize)]
struct ForestYamlTrees {
    trees: Option<BTreeMap<String, ForestYamlTree>>,
}

#[derive(Deserialize)]
struct ForestYamlTree {
    watches: String,
}

/// Returns the subject filters that NimsForest consumes when it is started with `command`. This call blocks.
///
/// Every subject counts as watched if the configuration file cannot be read or parsed. NimsForest may still be able to
/// use it, because it has another YAML parser and follows symbolic links in its working directory.
pub fn watched_subjects(command: &ChildCommand) -> Vec<String> {
    let Some(configured) = read_forest_yaml(command).ok().and_then(|text| configured_subjects(&text)) else {
        return vec![RIVER_SUBJECTS.to_owned()];
    };
    let built_in = BUILT_IN_SUBJECTS.map(str::to_owned);
    built_in.into_iter().chain(configured).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the text of the configuration file that NimsForest uses when it is started with `command`. It is empty if
/// there is none. This call blocks.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_forest_yaml(command: &ChildCommand) -> io::Result<String> {
    let mut configs = config_paths(command).map(|path| if_exists(read_config(&command.cwd, path)));
    configs.find_map(Result::transpose).transpose().map(Option::unwrap_or_default)
}

/// Returns the paths of which NimsForest uses the first that exists.
fn config_paths(command: &ChildCommand) -> impl Iterator<Item = &Path> {
    let from_agent = command.env.iter().find(|(name, _)| name == CONFIG_VARIABLE);
    let from_operator = command.operator_env.iter().find(|(name, _)| name == CONFIG_VARIABLE);
    let named = from_agent
        .map(|(_, path)| Path::new(path))
        .or(from_operator.map(|(_, path)| Path::new(path.expose())));
    named.into_iter().chain(DEFAULT_CONFIG_PATHS.map(Path::new))
}

/// Reads the file at `path`, which may be relative to `working_dir`. The engine's user can write that directory.
fn read_config(working_dir: &Path, path: &Path) -> io::Result<String> {
    let path = working_dir.join(path);
    let file = match path.strip_prefix(working_dir) {
        Ok(relative) => EngineOwnedDir::open(working_dir)?.open_file(&relative.to_string_lossy())?,
        Err(_) => open_configured(&path)?,
    };
    io::read_to_string(file.take(MAX_CONFIG_BYTES))
}

/// Returns the filters of the trees in a `forest.yaml`, or `None` if it does not parse.
fn configured_subjects(text: &str) -> Option<Vec<String>> {
    let trees = serde_saphyr::from_str::<Option<ForestYamlTrees>>(text).ok()?.and_then(|config| config.trees);
    let filters = trees.into_iter().flat_map(BTreeMap::into_values).map(|tree| tree.watches);
    // NimsForest adds the prefix if it is missing.
    let filters =
        filters.map(|filter| if filter.starts_with("river.") { filter } else { format!("river.{filter}") });
    Some(filters.filter(|filter| is_valid_filter(filter)).collect())
}

/// Returns whether a consumer can have this filter. NimsForest reports any other as a failure of its tree.
fn is_valid_filter(filter: &str) -> bool {
    let literal_part = filter.strip_suffix(".>").unwrap_or(filter);
    literal_part
        .split('.')
        .all(|token| !token.is_empty() && token != ">" && !token.contains(char::is_whitespace))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn watched_subjects_include_the_valid_filters_of_the_trees_in_forest_yaml() {
        let text = "sources: {}\ntrees:\n  a: { watches: river.chat.*, script: a.lua }\n  b: { watches: mail.> }\n  \
                    c: { watches: river..x }\n";
        assert_eq!(configured_subjects(text).unwrap(), ["river.chat.*", "river.mail.>"]);
        for without_trees in ["", "trees:\n", "nims: {}\n"] {
            assert_eq!(configured_subjects(without_trees).unwrap(), [""; 0], "{without_trees}");
        }
    }

    #[test]
    fn forest_yaml_is_found_where_nimsforest_looks_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let command = ChildCommand::new("/opt/forest").cwd(dir.path());
        let write = |name: &str, subject: &str| {
            fs::write(dir.path().join(name), format!("trees: {{ a: {{ watches: {subject} }} }}")).unwrap();
        };
        write("forest.yaml", "river.a");
        write("other.yaml", "river.b");
        assert_eq!(watched_subjects(&command), ["river.a", "river.general.>", "river.stripe.webhook"]);
        assert_eq!(watched_subjects(&command.clone().env(CONFIG_VARIABLE, "other.yaml"))[0], "river.b");
        assert_eq!(watched_subjects(&command.env(CONFIG_VARIABLE, "missing.yaml"))[0], "river.a");
    }

    #[test]
    fn every_subject_counts_as_watched_if_forest_yaml_is_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("other.yaml"), "trees: { a: { watches: river.a } }").unwrap();
        std::os::unix::fs::symlink("other.yaml", dir.path().join("forest.yaml")).unwrap();
        assert_eq!(watched_subjects(&ChildCommand::new("/opt/forest").cwd(dir.path())), [RIVER_SUBJECTS]);
    }

    #[test]
    fn every_subject_counts_as_watched_if_forest_yaml_does_not_parse() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("forest.yaml"), "trees: [").unwrap();
        assert_eq!(watched_subjects(&ChildCommand::new("/opt/forest").cwd(dir.path())), [RIVER_SUBJECTS]);
    }
}
