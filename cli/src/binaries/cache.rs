//! This machine's copies of a forest's binaries. Every file passes through here on its way to a node,
//! so a forest outlives the build or download that its binaries came from.
//!
//! A copy is named after its digest and never changes. Forests and local nodes therefore share one through hard links.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use forest_basics::reason::Reason;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::record::ForestRecord;
use crate::record::artifacts::ShareArtifactRef;
use crate::transport::StagingArea;
use crate::ui::progress::ProgressReporter;

/// The directory, in the state directory, that holds the caches of all forests.
const CACHES_DIR: &str = "artifacts";

/// The directory with the copies of one forest.
pub(crate) struct ArtifactCache(PathBuf);

impl ArtifactCache {
    /// Returns the cache of a forest, without creating it. Fails if no home directory is known.
    pub(crate) fn of(record: &ForestRecord, env: &EnvironmentVariables) -> Result<Self, CliError> {
        Ok(Self(env.state_dir()?.join(CACHES_DIR).join(format!("{}-{}", record.id, record.provisioning_id))))
    }

    /// Returns the path that the copy of `artifact` has or would have.
    pub(crate) fn path(&self, artifact: &ShareArtifactRef) -> PathBuf {
        self.0.join(&artifact.file)
    }

    /// Returns whether there is an intact copy of `artifact`.
    pub(crate) fn contains(&self, artifact: &ShareArtifactRef) -> bool {
        artifact.matches_file(&self.path(artifact))
    }

    /// Stores `contents` as `artifact`, unless this or another forest has a copy already.
    ///
    /// # Errors
    /// Fails with `local_state` if the copy cannot be written or does not have the artifact's digest.
    pub(crate) fn insert(
        &self,
        artifact: &ShareArtifactRef,
        mut contents: impl Read,
    ) -> Result<(), CliError> {
        if self.contains(artifact) {
            return Ok(());
        }

        atomic_file::create_private_dir(&self.0)?;
        let target = self.path(artifact);
        if let Some(caches) = self.0.parent()
            && intact_copies(caches, artifact).any(|copy| fs::hard_link(copy, &target).is_ok())
        {
            return Ok(());
        }

        let written = atomic_file::replace_with(&target, |copy| {
            io::copy(&mut contents, copy.as_file_mut())?;
            if !artifact.matches_file(copy.path()) {
                return Err(io::Error::other("the original has changed since it was checked"));
            }
            copy.as_file().set_permissions(Permissions::from_mode(0o700))
        });
        written.map_err(|err| CliError::local_io("write", &target, &err))
    }

    /// Returns an intact copy of `artifact` from the cache of any forest on this machine.
    pub(crate) fn find_in_any_forest(
        artifact: &ShareArtifactRef,
        env: &EnvironmentVariables,
    ) -> Option<PathBuf> {
        intact_copies(&env.state_dir().ok()?.join(CACHES_DIR), artifact).next()
    }

    /// Like [`Self::insert`] for the file at `source`. The copy shares its blocks if the file system supports that.
    pub(crate) fn insert_file(&self, artifact: &ShareArtifactRef, source: &Path) -> Result<(), CliError> {
        self.insert(artifact, File::open(source).map_err(|err| CliError::local_io("read", source, &err))?)
    }

    /// Copies `artifact` to the nodes' staging `area`, unless it is there already.
    ///
    /// # Errors
    /// Fails with `binary_missing` if neither has it, or with the error of the transfer.
    pub(crate) async fn stage(
        &self,
        artifact: &ShareArtifactRef,
        area: &dyn StagingArea,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        if area.has(artifact).await? {
            return Ok(());
        }
        area.put(artifact, &self.read(artifact)?, progress).await
    }

    /// Returns the contents of `artifact`, or fails with `binary_missing` if there is no intact copy.
    pub(crate) fn read(&self, artifact: &ShareArtifactRef) -> Result<Arc<Vec<u8>>, CliError> {
        let bytes = fs::read(self.path(artifact)).ok().filter(|bytes| artifact.matches(bytes));
        bytes.map(Arc::new).ok_or_else(|| self.missing_error(artifact))
    }

    /// Returns the error for an artifact of which no copy is left.
    fn missing_error(&self, artifact: &ShareArtifactRef) -> CliError {
        let message = format!("found no intact copy of the forest's {}", artifact.file);
        let next = format!("copy the file to {}, and run the command again", self.path(artifact).display());
        CliError::new(Reason::BinaryMissing, message).with_next(next)
    }

    /// Deletes all files but those with the `kept` names.
    pub(crate) fn retain(&self, kept: &[String]) {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        for unused in entries.filter(|entry| kept.iter().all(|name| entry.file_name() != name.as_str())) {
            // A copy that remains only takes up space.
            let _ = fs::remove_file(unused.path());
        }
    }

    /// Deletes all copies of the forest.
    pub(crate) fn delete(&self) -> Result<(), CliError> {
        atomic_file::remove_dir_if_exists(&self.0)
    }
}

/// Returns the intact copies of `artifact` in the forests' directories under `caches`.
fn intact_copies(caches: &Path, artifact: &ShareArtifactRef) -> impl Iterator<Item = PathBuf> {
    let forests = fs::read_dir(caches).into_iter().flatten().flatten();
    forests.map(|forest| forest.path().join(&artifact.file)).filter(|copy| artifact.matches_file(copy))
}

/// Local nodes fetch their files straight from the cache.
#[async_trait(?Send)]
impl StagingArea for ArtifactCache {
    fn path_on_node(&self) -> String {
        self.0.display().to_string()
    }

    async fn has(&self, artifact: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(self.path(artifact).is_file())
    }

    async fn put(
        &self,
        artifact: &ShareArtifactRef,
        bytes: &Arc<Vec<u8>>,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        self.insert(artifact, bytes.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use forest_basics::binary::Sha256;

    use super::*;

    #[test]
    fn forests_share_one_copy_that_a_rebuild_of_the_original_does_not_change() {
        let dir = tempfile::tempdir().unwrap();
        let [grove, elm] =
            ["grove", "elm"].map(|name| ArtifactCache(dir.path().join("artifacts").join(name)));
        let artifact = ShareArtifactRef { file: "agent".to_owned(), sha256: Sha256::digest("first") };
        let build = dir.path().join("build");
        fs::write(&build, "first").unwrap();
        grove.insert_file(&artifact, &build).unwrap();
        elm.insert_file(&artifact, &build).unwrap();
        assert_eq!(grove.path(&artifact).metadata().unwrap().nlink(), 2);

        fs::write(&build, "second").unwrap();
        grove.retain(&[]);
        assert!(!grove.contains(&artifact) && elm.contains(&artifact));

        elm.delete().unwrap();
        assert!(grove.insert_file(&artifact, &build).unwrap_err().message.contains("has changed"));
    }
}
