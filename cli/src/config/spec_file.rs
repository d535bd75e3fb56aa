//! Reads the file of a forest spec.

use std::path::Path;

use forest_core::spec::ForestSpec;
use forest_core::yaml::{self, ConfigError};

use crate::error::CliError;

/// Reads and validates the spec at `path`, where `-` is standard input.
pub(crate) fn load_spec(path: &Path) -> Result<ForestSpec, CliError> {
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    if !source.exists() || source.is_dir() {
        let remedy = "pass a spec with --file; `morpheus export FOREST` prints that of an existing forest";
        return Err(ConfigError::unreadable(path, "is not a file", remedy).into());
    }
    let mut spec =
        ForestSpec::parse(&yaml::load(source)?).map_err(|problem| ConfigError::invalid(path, problem))?;
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
    spec.resolve_paths(absolute.parent().unwrap_or(&absolute));
    Ok(spec)
}
