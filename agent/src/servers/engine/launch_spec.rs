//! Launch spec of a server: its command and the files that it reads.

use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_host::supervisor::ChildCommand;
use tempfile::TempPath;

use super::config_files::{is_written_for_user, write_for_user};
use crate::servers::engine::config_files::staged_path;
use crate::servers::engine::nats_config::RenderedNatsConfig;

/// Desired command and files of a server. The type has no `Debug`, because the files may contain passwords.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerLaunchSpec {
    pub command: ChildCommand,
    /// Path of nats-server's config file or of NimsForest's registry view.
    pub config_path: PathBuf,
    /// Desired contents of the server's config file.
    pub config: RenderedNatsConfig,
    /// Paths and contents of the additional files that the config refers to.
    pub extra_files: Vec<(PathBuf, Secret)>,
}

impl ServerLaunchSpec {
    /// Returns whether all of the server's config files have the desired contents and are readable by the server's
    /// user. The configuration may still be staged.
    pub fn is_written(&self) -> bool {
        let text = self.config.text();
        let staged = staged_path(&self.config_path);
        (self.has_contents(&staged, text) || !staged.exists() && self.has_contents(&self.config_path, text))
            && self.extra_files.iter().all(|(file, text)| self.has_contents(file, text.expose()))
    }

    fn has_contents(&self, file: &Path, text: &str) -> bool {
        is_written_for_user(self.command.user.as_deref(), file, text)
    }

    /// Returns whether the server's latest process has loaded this configuration.
    pub fn is_loaded(&self) -> bool {
        !staged_path(&self.config_path).exists() && self.has_contents(&self.config_path, self.config.text())
    }

    /// Returns whether this spec keeps the listen addresses and the user of the loaded configuration, as far as its file
    /// still shows them. A reload can change neither.
    pub fn keeps_listeners_and_user(&self) -> bool {
        let Ok(loaded) = std::fs::read_to_string(&self.config_path) else { return true };
        let mut listeners = loaded.lines().filter(|line| line.trim_start().starts_with("listen: "));
        listeners.all(|line| self.config.text().contains(line))
            && self.has_contents(&self.config_path, &loaded)
    }

    /// Writes the files like [`Self::write`], but [stages](super::staged_config) a configuration that has changed.
    pub fn stage(&self) -> Result<(), Fault> {
        self.write_extra_files()?;
        if self.is_loaded() {
            return Ok(());
        }
        self.write_if_changed(&staged_path(&self.config_path), self.config.text())
    }

    /// Writes the server's config files and creates their directory if necessary. The mode is 0600, or 0640 with the
    /// service user's group if the server runs as another user. Unchanged files are not rewritten.
    ///
    /// # Errors
    /// Fails with `state_dir` if a file cannot be written, and with `engine_user` if the user does not exist.
    pub fn write(&self) -> Result<(), Fault> {
        self.write_extra_files()?;
        self.write_if_changed(&self.config_path, self.config.text())
    }

    /// Writes the config to a draft file next to the real one, so that it can be validated first. The additional files
    /// are written in place. Dropping the result deletes the draft.
    pub fn write_draft(&self) -> Result<TempPath, Fault> {
        self.write_extra_files()?;
        let draft = self.config_path.with_added_extension("new");
        self.write_if_changed(&draft, self.config.text())?;
        TempPath::try_from_path(draft).map_err(|err| Fault::new(Reason::StateDir, err.to_string()))
    }

    fn write_extra_files(&self) -> Result<(), Fault> {
        self.extra_files.iter().try_for_each(|(file, text)| self.write_if_changed(file, text.expose()))
    }

    fn write_if_changed(&self, file: &Path, text: &str) -> Result<(), Fault> {
        if self.has_contents(file, text) {
            Ok(())
        } else {
            write_for_user(self.command.user.as_deref(), file, text)
        }
    }
}
