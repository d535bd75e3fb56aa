//! Locates the files in which this machine remembers one share.

use std::path::PathBuf;

use forest_basics::binary::Sha256;

use crate::host::environment::EnvironmentVariables;

/// The state directory, as one share uses it. The default remembers nothing.
#[derive(Clone, Default)]
pub(super) struct DeviceDirectory {
    pub(super) env: Option<EnvironmentVariables>,
    /// Part of each file's name, because another registry may have a forest of the same name.
    registry_digest: String,
}

impl DeviceDirectory {
    /// `registry` is the full path or URL of the share's registry.
    pub(super) fn new(env: &EnvironmentVariables, registry: &str) -> Self {
        Self { env: Some(env.clone()), registry_digest: Sha256::digest(registry).hex_prefix(8) }
    }

    /// Returns the path of the file `name` in `dir` of the state directory.
    pub(super) fn path(&self, dir: &str, name: &str) -> Option<PathBuf> {
        let state_dir = self.env.as_ref()?.state_dir().ok()?;
        Some(state_dir.join(dir).join(format!("{name}-{}.json", self.registry_digest)))
    }
}
