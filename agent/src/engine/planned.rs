//! Launch spec of a server: its command and the files that it reads.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use jiff::Timestamp;

use crate::account::Account;
use crate::child::Command;
use crate::engine::nats_config::Config;
use crate::fault::{Fault, chain};
use crate::files::private_dir;

/// Desired command and files of a server. The type has no `Debug`, because the files may contain passwords.
#[derive(Clone, PartialEq, Eq)]
pub struct Planned {
    pub command: Command,
    /// Path of nats-server's config file or of NimsForest's registry view.
    pub file: PathBuf,
    /// Desired contents of that file.
    pub text: Config,
    /// Paths and contents of the additional files that the config refers to.
    pub beside: Vec<(PathBuf, Secret)>,
}

impl Planned {
    /// Returns whether all files have the desired contents and are readable by the server's user.
    pub fn is_written(&self) -> bool {
        self.holds(&self.file, &self.text.text())
            && self.beside.iter().all(|(file, text)| self.holds(file, text.expose()))
    }

    fn holds(&self, file: &Path, text: &str) -> bool {
        let read_by = |account: &Account| {
            let found = std::fs::metadata(file);
            found.is_ok_and(|found| found.gid() == account.gid && found.permissions().mode() & 0o040 != 0)
        };
        std::fs::read(file).is_ok_and(|found| found == text.as_bytes())
            && Account::of(self.command.user.as_deref()).is_ok_and(|account| account.iter().all(read_by))
    }

    /// Returns whether a [`Draft`] exists, which means that the server may not have loaded the latest config yet.
    pub fn has_draft(&self) -> bool {
        draft_of(&self.file).exists()
    }

    /// Returns when the config file last changed, according to its ctime.
    pub fn written_at(&self) -> Option<Timestamp> {
        let metadata = std::fs::metadata(&self.file).ok()?;
        let nanos = i32::try_from(metadata.ctime_nsec()).ok()?;
        Timestamp::new(metadata.ctime(), nanos).ok()
    }

    /// Writes the files and creates their directory if necessary. The mode is 0600, or 0640 with the service user's
    /// group if the server runs as another user. Unchanged files are not rewritten.
    ///
    /// # Errors
    /// Fails with `state_dir` if a file cannot be written, and with `engine_user` if the user does not exist.
    pub fn write(&self) -> Result<(), Fault> {
        self.write_beside()?;
        self.put(&self.file, &self.text.text())
    }

    /// Writes the config to a draft file next to the real one, so that it can be validated first. The additional files
    /// are written in place.
    pub fn write_draft(&self) -> Result<Draft, Fault> {
        self.write_beside()?;
        let draft = Draft(draft_of(&self.file));
        self.put(&draft.0, &self.text.text())?;
        Ok(draft)
    }

    fn write_beside(&self) -> Result<(), Fault> {
        self.beside.iter().try_for_each(|(file, text)| self.put(file, text.expose()))
    }

    fn put(&self, file: &Path, text: &str) -> Result<(), Fault> {
        if self.holds(file, text) { Ok(()) } else { put_for(self.command.user.as_deref(), file, text) }
    }
}

/// Writes a file for a server that runs as `user`, with mode 0600, or 0640 for that user's group.
///
/// # Errors
/// Fails like [`Planned::write`].
pub fn put_for(user: Option<&str>, file: &Path, text: &str) -> Result<(), Fault> {
    let dir = file.parent().unwrap_or(Path::new("/"));
    let fault = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, chain(err));
    private_dir(dir).map_err(|err| fault(&err))?;
    let text = text.as_bytes();
    let put = match Account::of(user)? {
        Some(account) => crate::files::put_for_group(file, text, account.gid),
        None => crate::files::put(file, text, 0o600),
    };
    put.map_err(|err| fault(&err))
}

fn draft_of(file: &Path) -> PathBuf {
    file.with_added_extension("new")
}

/// A draft config file, which is deleted on drop.
#[derive(Debug)]
pub struct Draft(PathBuf);

impl Draft {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // If the removal fails, the next draft overwrites the file.
        let _ = std::fs::remove_file(&self.0);
    }
}
