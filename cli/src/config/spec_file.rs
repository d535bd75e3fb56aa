//! Reads the file of a forest spec.

use std::path::{Path, PathBuf};

use forest_basics::yaml::raw::YamlNode;
use forest_basics::yaml::{self, ConfigError, YamlLineAndColumn};
use forest_core::spec::ForestSpec;

use crate::error::CliError;

/// The file from which a spec was read.
#[derive(Debug)]
pub(crate) struct SpecSource {
    path: PathBuf,
    root: YamlNode,
}

impl SpecSource {
    /// Returns the path as the operator has given it.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the file, or `None` if the spec has come from standard input or a pipe.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        let path = std::path::absolute(&self.path).ok().filter(|path| path.is_file())?;
        path.parent().map(Path::to_owned)
    }

    /// Returns whether the file has the dotted `key`.
    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.root.find(key).is_some()
    }

    /// Returns the position of the dotted `key`, or of the closest section above it that the file has.
    pub(crate) fn position(&self, key: &str) -> (&Path, YamlLineAndColumn) {
        let mut node = &self.root;
        let mut position = YamlLineAndColumn::START;
        for part in key.split('.') {
            let Some((found, value)) = node.entries().iter().find(|(key, _)| key.name == part) else { break };
            node = value;
            position = found.position;
        }
        (&self.path, position)
    }
}

/// Reads and validates the spec at `path`, where `-` is standard input.
pub(crate) fn load_spec(path: &Path) -> Result<(ForestSpec, SpecSource), CliError> {
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    if !source.exists() || source.is_dir() {
        let remedy = "pass a spec with --file; `morpheus export FOREST` prints that of an existing forest";
        return Err(ConfigError::unreadable(path, "is not a file", remedy).into());
    }
    let (mut spec, root) = ForestSpec::parse_with_positions(&yaml::load(source)?)
        .map_err(|problem| ConfigError::invalid(path, &problem))?;
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
    spec.resolve_paths(absolute.parent().unwrap_or(&absolute));
    Ok((spec, SpecSource { path: path.to_owned(), root }))
}
