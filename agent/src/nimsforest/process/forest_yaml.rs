//! Finds and reads NimsForest's configuration file, `forest.yaml`.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::path::Path;

use forest_core::nimsforest::forest_yaml::ConfiguredTree;
use forest_core::streams::BUILT_IN_SUBJECTS;
use forest_host::engine_dir::{EngineOwnedDir, if_exists};
use forest_host::supervisor::ChildCommand;
use forest_shared_file::safe_open::open_configured;

pub use forest_core::nimsforest::forest_yaml::ForestYaml;

/// The variable that names NimsForest's configuration file.
const CONFIG_VARIABLE: &str = "FOREST_CONFIG";
/// The files that NimsForest tries next, relative to its working directory (`getConfigPath` in `cmd/forest/main.go`).
pub const DEFAULT_CONFIG_PATHS: [&str; 3] =
    ["config/forest.yaml", "/etc/nimsforest/forest.yaml", "forest.yaml"];
const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// Returns the subject filters of the built-in trees and of those in `config`. Without one, every subject counts as watched.
pub fn watched_subjects(config: Option<&ForestYaml>) -> Vec<String> {
    let Some(config) = config else { return vec!["river.>".to_owned()] };
    let built_in = BUILT_IN_SUBJECTS.map(str::to_owned);
    let filters: BTreeSet<_> =
        built_in.into_iter().chain(config.trees().map(ConfiguredTree::filter)).collect();
    filters.into_iter().collect()
}

/// Returns the text of the file that NimsForest uses when it is started with `command`. It is empty if there is none.
/// This call blocks.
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn watched_with(command: &ChildCommand) -> Vec<String> {
        let config = read_forest_yaml(command).ok().and_then(|text| ForestYaml::parse(&text));
        watched_subjects(config.as_ref())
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
        assert_eq!(watched_with(&command), ["river.a", "river.general.>", "river.stripe.webhook"]);
        assert_eq!(watched_with(&command.clone().env(CONFIG_VARIABLE, "other.yaml"))[0], "river.b");
        assert_eq!(watched_with(&command.env(CONFIG_VARIABLE, "missing.yaml"))[0], "river.a");
    }

    #[test]
    fn every_subject_counts_as_watched_if_forest_yaml_is_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("other.yaml"), "trees: { a: { watches: river.a } }").unwrap();
        std::os::unix::fs::symlink("other.yaml", dir.path().join("forest.yaml")).unwrap();
        assert_eq!(watched_with(&ChildCommand::new("/opt/forest").cwd(dir.path())), ["river.>"]);
    }

    #[test]
    fn every_subject_counts_as_watched_if_forest_yaml_does_not_parse() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("forest.yaml"), "trees: [").unwrap();
        assert_eq!(watched_with(&ChildCommand::new("/opt/forest").cwd(dir.path())), ["river.>"]);
    }
}
