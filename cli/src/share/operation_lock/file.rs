//! The files of the operation lock: `FOREST.operation-RANDOM.lock`, next to the registry.
//!
//! A command first writes its own file and then lists the others, so of two commands at least one sees the other. No
//! name is used twice. A renewal writes a new file and deletes the previous one, and fails if that is gone. Ages are
//! differences between two modification times on the share, so the operators' clocks do not matter.
//!
//! The registry's write lease is not involved, because a command that waits for it must keep its lock.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::operation_lock::{LOCK_TTL, name_prefix, unexpired_files};
use forest_shared_file::{
    ProcessIdentity, RegistryBackendError, RegistryBackendErrorKind, SingleInstanceLock,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::sanitize;
use crate::share::registry_client::RegistryClient;

/// Maximum number of times that the files are listed, if a renewal replaces one while they are being read.
const MAX_LISTINGS: usize = 5;

/// The contents of a lock file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LockHolder {
    /// Identifies one run of a command across renewals.
    run_id: u64,
    user: String,
    since: Timestamp,
    pub(super) process: ProcessIdentity,
}

impl LockHolder {
    pub(super) fn current(command: &str, user: &str) -> Self {
        let process = ProcessIdentity::current(command);
        Self { run_id: rand::random(), user: user.to_owned(), since: Timestamp::now(), process }
    }

    /// Returns the file that the holder keeps locked on its own machine. If it exists and is not locked, the holder has
    /// exited. Unlike a check of the process, this also works after a reboot and without /proc.
    pub(super) fn liveness_path(&self, state_dir: &Path) -> PathBuf {
        state_dir.join(format!("operation-{:016x}.lock", self.run_id))
    }
}

impl fmt::Display for LockHolder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessIdentity { label, host, pid, .. } = &self.process;
        let since = rfc3339(self.since);
        let text = format!(
            "`{label:.40}`, which {:.40} started on {host:.64} at {since} (process {pid})",
            self.user
        );
        formatter.write_str(&sanitize::line(&text))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RenewalOutcome {
    Renewed,
    /// Another client of the share has deleted the file.
    Lost,
}

/// This command's lock file, which is deleted on drop.
pub(super) struct LockFile {
    share: RegistryClient,
    forest: ForestId,
    name: String,
    holder: LockHolder,
    state_dir: Option<PathBuf>,
    _liveness: Option<SingleInstanceLock>,
}

impl LockFile {
    /// Writes a lock file. The caller has the lock only after it has dealt with any other holders.
    pub(super) fn create(
        share: &RegistryClient,
        forest: &ForestId,
        holder: LockHolder,
        state_dir: Option<&Path>,
    ) -> Result<Self, CliError> {
        // Without this file, the lock of a killed command may have to expire.
        let liveness = state_dir.and_then(|dir| {
            atomic_file::create_private_dir(dir).ok()?;
            SingleInstanceLock::acquire(&holder.liveness_path(dir)).ok()
        });
        let file = Self {
            share: share.clone(),
            forest: forest.clone(),
            name: unused_name(forest),
            holder,
            state_dir: state_dir.map(Path::to_owned),
            _liveness: liveness,
        };
        match file.write(&file.name) {
            // The first plant locks its forest before the share's directory exists.
            Err(_) if share.storage.directory_exists() == Ok(false) => {
                share.storage.create_directories(&[])?;
                file.write(&file.name)?;
            }
            result => result?,
        }
        Ok(file)
    }

    /// Deletes the files that have expired or whose commands have exited.
    ///
    /// # Errors
    /// Fails with `busy` if another file remains.
    pub(super) fn require_no_other_holder(&self) -> Result<(), CliError> {
        let Some(holder) = self.visit_live_holders(|_| Ok(()))? else { return Ok(()) };
        let message = format!("forest {} is locked by {holder}; nothing was changed", self.forest);
        let next = format!(
            "wait for that command to finish, or for its lock to expire {} s after it was killed",
            LOCK_TTL.as_secs()
        );
        Err(CliError::new(Reason::Busy, message).with_next(next))
    }

    /// Deletes the files of all other commands, and returns one of those that may still be running.
    pub(super) fn evict_other_holders(&self) -> Result<Option<LockHolder>, CliError> {
        self.visit_live_holders(|name| self.share.storage.backend().remove(name))
    }

    /// Replaces the file with a new one.
    ///
    /// # Errors
    /// Fails if the share cannot be accessed. The lock then remains valid until it expires.
    pub(super) fn renew(&mut self) -> Result<RenewalOutcome, CliError> {
        let share = self.share.storage.backend();
        // A command that has lost the lock must not write another file, not even briefly.
        let mut result = share.read(&self.name).map(drop);
        if result.is_ok() {
            let next = unused_name(&self.forest);
            self.write(&next)?;
            let previous = std::mem::replace(&mut self.name, next);
            result = share.remove(&previous);
        }

        match result {
            Ok(()) => Ok(RenewalOutcome::Renewed),
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Ok(RenewalOutcome::Lost),
            Err(err) => Err(err.into()),
        }
    }

    fn write(&self, name: &str) -> Result<(), CliError> {
        let text = format!("{:#}\n", json!(self.holder));
        self.share.storage.backend().write_new_unsynced(name, text.as_bytes()).map_err(CliError::from)
    }

    /// Calls `visit` with the name of each other lock file that is in force, and returns the holder of the last one.
    fn visit_live_holders(
        &self,
        visit: impl Fn(&str) -> Result<(), RegistryBackendError>,
    ) -> Result<Option<LockHolder>, CliError> {
        let mut last_holder = None;
        let prefix = name_prefix(&self.forest);
        for _ in 0..MAX_LISTINGS {
            let names = self.share.storage.backend().list("")?;
            let mut others = names.iter().filter(|name| name.starts_with(&prefix) && **name != self.name);
            let visit_if_live = |name: &String| -> Result<(), RegistryBackendError> {
                let Some(holder) = self.read_if_live(name)? else { return Ok(()) };
                last_holder = Some(holder);
                visit(name)
            };
            match others.try_for_each(visit_if_live) {
                Err(err) if err.kind == RegistryBackendErrorKind::NotFound => {}
                result => return result.map(|()| last_holder).map_err(CliError::from),
            }
        }

        let message = format!("the operation lock of forest {} keeps changing", self.forest);
        Err(CliError::new(Reason::Busy, message).with_next("run this command again"))
    }

    /// Returns the holder of the lock file `name`, or deletes the file if it is no longer in force.
    fn read_if_live(&self, name: &str) -> Result<Option<LockHolder>, RegistryBackendError> {
        use RegistryBackendErrorKind::{NotRegularFile, TooLarge};

        let share = self.share.storage.backend();
        let holder: Option<LockHolder> = match share.read(name) {
            Ok((bytes, _)) => serde_json::from_slice(&bytes).ok(),
            Err(err) if matches!(err.kind, NotRegularFile | TooLarge) => return Ok(None),
            Err(err) => return Err(err),
        };
        // A time far in the future must not make a lock permanent.
        let age = share.modified(&self.name)?.duration_since(share.modified(name)?).unsigned_abs();
        if holder.as_ref().is_some_and(|holder| self.has_exited(holder)) || age > LOCK_TTL {
            return share.remove(name).map(|()| None);
        }
        // An incomplete file does not count. Its writer either has a previous file or has yet to see this command's.
        Ok(holder)
    }

    fn has_exited(&self, other: &LockHolder) -> bool {
        let liveness_path = self.state_dir.as_deref().map(|dir| other.liveness_path(dir));
        match liveness_path.filter(|path| path.exists()) {
            Some(path) => SingleInstanceLock::acquire(&path).is_ok() && std::fs::remove_file(&path).is_ok(),
            None => other.process.has_exited(&self.holder.process),
        }
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        match self.share.storage.backend().remove(&self.name) {
            // The liveness file stays, so that the next command on this machine need not wait for the expiry.
            Err(err) if err.kind != RegistryBackendErrorKind::NotFound => {
                tracing::info!(%err, "failed to release the operation lock");
            }
            _ => {
                if let Some(dir) = &self.state_dir {
                    // The file may not exist.
                    let _ = std::fs::remove_file(self.holder.liveness_path(dir));
                }
            }
        }
    }
}

/// Describes the command that holds the lock of `forest`. It writes nothing. A holder that ran on this machine, with
/// this `state_dir`, stops counting as soon as it has exited, and any other when its lock expires.
pub(crate) fn describe_lock_holder(
    share: &RegistryClient,
    forest: &ForestId,
    state_dir: Option<&Path>,
) -> Option<String> {
    let has_exited = |holder: &LockHolder| match state_dir
        .and_then(|dir| File::open(holder.liveness_path(dir)).ok())
    {
        #[expect(clippy::disallowed_methods, reason = "the file is on this machine, and not on the share")]
        Some(file) => rustix::fs::flock(file, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok(),
        None => holder.process.has_exited(&ProcessIdentity::current("morpheus")),
    };
    let describe = |name: &String| match share.storage.backend().read(name) {
        // An incomplete file keeps no command from taking the lock.
        Ok((bytes, _)) => serde_json::from_slice(&bytes)
            .ok()
            .filter(|holder| !has_exited(holder))
            .map(|holder| holder.to_string()),
        // The holder has just renewed it.
        Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Some("another command".to_owned()),
        Err(_) => None,
    };
    unexpired_files(share.storage.backend(), forest).ok()?.iter().find_map(describe)
}

fn unused_name(forest: &ForestId) -> String {
    format!("{}{:016x}.lock", name_prefix(forest), rand::random::<u64>())
}
