//! Collects NimsForest's files: forest.yaml, and the scripts and prompts that it refers to.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use forest_basics::reason::Reason;
use forest_core::nimsforest::forest_yaml::ForestYaml;
use forest_core::spec::engine_files::{EngineFiles, FOREST_YAML};

use super::MAX_FILE_BYTES;
use crate::error::CliError;

/// Reads NimsForest's configuration files, including those that forest.yaml refers to. Their paths are recorded below a
/// common directory, so that each keeps its position relative to forest.yaml, which is how NimsForest finds it. The
/// map has the place from which each was read.
pub(super) fn read_engine_files(
    paths: &[PathBuf],
) -> Result<(EngineFiles, BTreeMap<String, PathBuf>), CliError> {
    if paths.is_empty() {
        return Ok((EngineFiles::default(), BTreeMap::new()));
    }

    let mut files: Vec<(PathBuf, String)> = Vec::new();
    for path in paths {
        let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
        files.push((normalize(&absolute), read_engine_file(path)?));
    }

    let Some((forest_yaml, text)) = files.iter().find(|(path, _)| path.ends_with(FOREST_YAML)).cloned()
    else {
        let message =
            "one of the files must be forest.yaml, because NimsForest locates all other files relative to it";
        return Err(CliError::usage(message));
    };

    let references = find_file_references(&text);
    for reference in &references {
        let path = normalize(&forest_yaml.with_file_name(reference));
        let text = read_engine_file(&path).map_err(|err| {
            let context = format!("{} refers to {}", forest_yaml.display(), reference.display());
            CliError { reason: Reason::Usage, ..err.context(context) }
        })?;
        files.push((path, text));
    }

    let base = common_directory(&forest_yaml, &references, &files);
    let mut engine_files = BTreeMap::new();
    let mut origins = BTreeMap::new();
    for (origin, text) in files {
        let relative_path = origin.strip_prefix(&base).ok().and_then(Path::to_str);
        let path = relative_path
            .ok_or_else(|| CliError::usage(format!("the path {} is not valid UTF-8", origin.display())))?
            .to_owned();
        engine_files.insert(path.clone(), text);
        origins.insert(path, origin);
    }
    let engine_files = EngineFiles::try_from(engine_files).map_err(|err| CliError::usage(err.to_string()))?;
    Ok((engine_files, origins))
}

/// Returns the lowest directory that contains all `files`, and above which none of the `references` climbs with `..`.
fn common_directory(forest_yaml: &Path, references: &[PathBuf], files: &[(PathBuf, String)]) -> PathBuf {
    let count_parents =
        |path: &PathBuf| path.components().filter(|part| *part == Component::ParentDir).count();
    let levels_up = references.iter().map(count_parents).max().unwrap_or_default();

    let mut directories = forest_yaml.ancestors().skip(1 + levels_up);
    let common = directories.find(|dir| files.iter().all(|(path, _)| path.starts_with(dir)));
    common.unwrap_or(Path::new("/")).to_owned()
}

fn read_engine_file(path: &Path) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    result.map_err(|err| CliError::local_io("read", path, &err))?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(CliError::usage(format!(
            "{} is larger than {} MiB",
            path.display(),
            MAX_FILE_BYTES >> 20
        )));
    }
    String::from_utf8(bytes).map_err(|_| {
        let message = format!("{} is not UTF-8 text", path.display());
        CliError::usage(message).with_next("convert it, or leave it out")
    })
}

/// Returns the relative paths of the scripts and prompts in a forest.yaml. An absolute path refers to the node's own
/// disk. A file that cannot be parsed has no references, and NimsForest reports what is wrong with it.
fn find_file_references(forest_yaml: &str) -> Vec<PathBuf> {
    let config = ForestYaml::parse(forest_yaml).unwrap_or_default();
    let files = config.components().into_iter().filter_map(|component| component.file);
    files.map(PathBuf::from).filter(|path| path.is_relative()).collect()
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
    use super::*;

    fn stored_paths(paths: &[PathBuf]) -> Vec<String> {
        read_engine_files(paths).unwrap().0.iter().map(|(path, _)| path.to_owned()).collect()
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
        assert!(read_engine_files(&[]).unwrap().0.is_empty());
    }
}
