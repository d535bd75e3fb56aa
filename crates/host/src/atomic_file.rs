//! Atomic file writes: the data goes to a temporary file in the same directory, which is synced and renamed into place.
//! The module also reads secret files, and creates and checks private and trusted directories.
//!
//! A power cut or a kill at any point leaves either the old file or the new one. `write_atomic_unsynced` guarantees
//! that only for a kill. The next writer of the same file removes leftover temporary files whose process has exited.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use forest_basics::secret::Secret;
use forest_shared_file::ProcessIdentity;
use tempfile::NamedTempFile;

/// Identity of this process, which is embedded in the names of its temporary files.
static CURRENT_PROCESS: LazyLock<ProcessIdentity> = LazyLock::new(|| ProcessIdentity::current("files"));

/// Device, inode, size and ctime in nanoseconds. The value changes whenever a file is replaced or modified.
pub type FileIdentity = (u64, u64, u64, i128);

/// Returns the identity of the file at `path`, or `None` if its metadata cannot be read.
pub fn file_identity(path: &Path) -> Option<FileIdentity> {
    fs::metadata(path).ok().as_ref().map(identity_from_metadata)
}

/// Returns the device and inode of `path`, which change when it is replaced but not when it is modified.
pub fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()))
}

/// Returns the identity of a file from its metadata.
pub fn identity_from_metadata(meta: &fs::Metadata) -> FileIdentity {
    let ctime_ns = i128::from(meta.ctime()) * 1_000_000_000 + i128::from(meta.ctime_nsec());
    (meta.dev(), meta.ino(), meta.size(), ctime_ns)
}

/// A failed file operation, with the action and the path.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct FileError {
    /// A verb phrase that fits between "cannot" and the path, such as "create the directory".
    pub action: &'static str,
    /// The file or directory on which the action failed.
    pub path: PathBuf,
    /// The cause.
    pub source: io::Error,
}

fn to_file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
    let path = path.to_owned();
    move |source| FileError { action, path, source }
}

/// A temporary file that will replace its target. Dropping it without [`AtomicFile::commit`] deletes it.
#[derive(Debug)]
pub struct AtomicFile {
    file: NamedTempFile,
    target: PathBuf,
    mode: u32,
    group: Option<u32>,
}

impl AtomicFile {
    /// Creates a temporary file that will become `target` with the permission bits `mode`. Until the commit only the
    /// owner can read it.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    pub fn create(target: &Path, mode: u32) -> Result<Self, FileError> {
        let name = target.file_name().unwrap_or_default().to_string_lossy();
        let dir = containing_dir(target);
        remove_orphaned_temp_files(dir, &name);
        let prefix = format!(".{name}.{}-{}-", CURRENT_PROCESS.pid, CURRENT_PROCESS.pid_start);
        let open = |path: &Path| OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let file = tempfile::Builder::new().prefix(&prefix).suffix(".tmp").make_in(dir, open);
        Ok(Self {
            file: file.map_err(to_file_error("create", target))?,
            target: target.to_owned(),
            mode,
            group: None,
        })
    }

    /// Appends `bytes` to the temporary file.
    ///
    /// # Errors
    /// Fails if the file system is full or reports an I/O error.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        self.file.as_file_mut().write_all(bytes).map_err(to_file_error("write", self.file.path()))
    }

    /// Renames the temporary file over its target. Once this returns, the file survives a power cut.
    ///
    /// # Errors
    /// Fails if the file system is full or reports an I/O error. The old file is then unchanged, unless only the final
    /// sync of the directory failed.
    pub fn commit(self) -> Result<(), FileError> {
        self.file.as_file().sync_all().map_err(to_file_error("sync", self.file.path()))?;
        let target = self.rename_into_place()?;
        let dir = containing_dir(&target);
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(to_file_error("sync", dir))
    }

    fn rename_into_place(self) -> Result<PathBuf, FileError> {
        let file = self.file.as_file();
        let temp = self.file.path();
        if self.group.is_some() {
            std::os::unix::fs::fchown(file, None, self.group)
                .map_err(to_file_error("change the group of", temp))?;
        }
        let mode = fs::Permissions::from_mode(self.mode);
        file.set_permissions(mode).map_err(to_file_error("set the mode of", temp))?;
        let result = self.file.persist(&self.target);
        result.map_err(|err| to_file_error("rename the temporary file to", &self.target)(err.error))?;
        Ok(self.target)
    }
}

/// Writes `bytes` to `target` atomically and durably, with the permission bits `mode`.
///
/// # Errors
/// Fails if the directory is missing or not writable, or for the reasons of [`AtomicFile::commit`].
pub fn write_atomic(target: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let mut file = AtomicFile::create(target, mode)?;
    file.write(bytes)?;
    file.commit()
}

/// Writes `bytes` to `target` atomically and durably, with mode 0640 and the group id `group`.
///
/// # Errors
/// Fails as [`write_atomic`] does, or if this process may not assign the group.
pub fn write_atomic_for_group(target: &Path, bytes: &[u8], group: u32) -> Result<(), FileError> {
    let mut file = AtomicFile::create(target, 0o640)?;
    file.group = Some(group);
    file.write(bytes)?;
    file.commit()
}

/// Writes `bytes` to `target` atomically but without syncing. This is for data that changes often and is cheap to lose.
/// After a power cut the file may have its old contents or be empty.
///
/// # Errors
/// Fails as [`write_atomic`] does.
pub fn write_atomic_unsynced(target: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let mut file = AtomicFile::create(target, mode)?;
    file.write(bytes)?;
    file.rename_into_place().map(drop)
}

/// The reason that [`read_secret_file`] failed. It is displayed as a phrase to append to the file's name, and never
/// includes the file's contents.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    /// The file does not exist.
    #[error("is missing")]
    Missing,
    /// The file is not text.
    #[error("is not valid UTF-8")]
    NotUtf8,
    /// The path leads to a directory or a special file.
    #[error("is not a regular file")]
    NotRegularFile,
    /// The group or other users have a permission on the file.
    #[error("is accessible to other users (mode {mode:04o}); run chmod 600 {}", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// Opening or reading the file failed for another reason.
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
}

impl From<io::Error> for SecretFileError {
    fn from(err: io::Error) -> Self {
        match err.kind() {
            io::ErrorKind::NotFound => Self::Missing,
            io::ErrorKind::InvalidData => Self::NotUtf8,
            _ => Self::Unreadable(err),
        }
    }
}

/// Reads a text file that only its owner may access, and that has at most `max_bytes`.
///
/// # Errors
/// Fails if the file is missing, unreadable, not a regular file, too large, not UTF-8 or accessible to others.
pub fn read_secret_file(path: &Path, max_bytes: usize) -> Result<Secret, SecretFileError> {
    // Open with `O_NONBLOCK`, because opening a FIFO would otherwise block.
    let nonblock = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap_or(0);
    let file = File::options().read(true).custom_flags(nonblock).open(path)?;
    let meta = file.metadata()?;
    if !meta.is_file() {
        return Err(SecretFileError::NotRegularFile);
    }
    let mode = meta.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(SecretFileError::Exposed { path: path.to_owned(), mode });
    }
    Ok(Secret::read(&file, max_bytes)?)
}

/// Creates `path` and its parents. New directories get mode 0700.
///
/// # Errors
/// Fails if a parent is not writable, or a part of the path is not a directory.
pub fn create_private_dir(path: &Path) -> Result<(), FileError> {
    let result = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    result.map_err(to_file_error("create the directory", path))
}

/// Creates a private directory and verifies it with [`check_trusted_dir`]. This is for directories whose files the
/// agent trusts and starts its child processes from.
///
/// # Errors
/// Fails if the directory cannot be created, or another user could change it.
pub fn create_trusted_dir(path: &Path) -> Result<(), FileError> {
    create_private_dir(path)?;
    check_trusted_dir(path)
}

/// Checks that the directory, if it exists, belongs to this user or root and is not writable by anyone else.
///
/// # Errors
/// Fails otherwise. The error names the path and the command that fixes it.
pub fn check_trusted_dir(path: &Path) -> Result<(), FileError> {
    let Ok(meta) = fs::metadata(path) else { return Ok(()) };
    let current_uid = rustix::process::geteuid().as_raw();
    let owner = meta.uid();
    let mode = meta.mode() & 0o7777;
    let display_path = path.display();
    let problem = if owner != current_uid && owner != 0 {
        format!(
            "the directory is owned by another user ({owner}), who could tamper with it; run chown {current_uid} {display_path}"
        )
    } else if mode & 0o022 != 0 {
        format!("the directory is writable by other users (mode {mode:04o}); run chmod go-w {display_path}")
    } else {
        return Ok(());
    };
    Err(to_file_error("use", path)(io::Error::other(problem)))
}

/// Adds search permission for everyone to `path`. Other users can then reach entries that they have access to, but gain
/// no right to list the directory.
///
/// # Errors
/// Fails if `path` is missing, or this process may not change its mode.
pub fn allow_traversal(path: &Path) -> Result<(), FileError> {
    let map_error = || to_file_error("set the mode of", path);
    let mode = fs::metadata(path).map_err(map_error())?.permissions().mode() & 0o7777;
    match mode & 0o111 {
        0o111 => Ok(()),
        _ => fs::set_permissions(path, fs::Permissions::from_mode(mode | 0o111)).map_err(map_error()),
    }
}

/// Creates the parent directories of `target`, which a fresh host does not have for our binaries. New directories get
/// mode 0755 regardless of the umask, because other users must be able to run the binaries.
///
/// # Errors
/// Fails if a directory cannot be created, or its mode cannot be set.
pub fn create_parent_dirs(target: &Path) -> Result<(), FileError> {
    let dir = containing_dir(target);
    let missing_dirs: Vec<_> =
        dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    fs::create_dir_all(dir).map_err(to_file_error("create the directory", dir))?;
    let mode = fs::Permissions::from_mode(0o755);
    for dir in missing_dirs {
        fs::set_permissions(dir, mode.clone()).map_err(to_file_error("set the mode of", dir))?;
    }
    Ok(())
}

fn containing_dir(target: &Path) -> &Path {
    match target.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

/// Removes temporary files of `name` whose writer has exited, which means that its pid is unused or has been reused.
fn remove_orphaned_temp_files(dir: &Path, name: &str) {
    let prefix = format!(".{name}.");
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let file_name = entry.file_name();
        let writer = file_name.to_str().and_then(|text| parse_writer(text.strip_prefix(&prefix)?));
        if writer.is_some_and(|writer| writer.has_exited(&CURRENT_PROCESS)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Parses the writer from `PID-START-RANDOM.tmp`. The name has no boot id, so the current boot is assumed. A writer
/// from an earlier boot then matches no running process.
fn parse_writer(name: &str) -> Option<ProcessIdentity> {
    let (pid, rest) = name.strip_suffix(".tmp")?.split_once('-')?;
    let (start, _) = rest.split_once('-')?;
    Some(ProcessIdentity {
        pid: pid.parse().ok()?,
        pid_start: start.parse().ok()?,
        ..CURRENT_PROCESS.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn atomic_write_replaces_the_contents_and_permissions_of_an_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        write_atomic(&path, b"one", 0o644).unwrap();
        write_atomic(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(file_names(dir.path()), ["x.conf"]);
    }

    #[test]
    fn atomic_write_removes_its_own_abandoned_temp_file_and_those_of_dead_writers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        let pid = CURRENT_PROCESS.pid;
        let start = CURRENT_PROCESS.pid_start;
        for dead_writer in [format!("{}-1-0", i32::MAX), format!("{pid}-{}-0", start + 1)] {
            fs::write(dir.path().join(format!(".x.conf.{dead_writer}.tmp")), b"half").unwrap();
        }
        let mut file = AtomicFile::create(&path, 0o600).unwrap();
        file.write(b"half").unwrap();
        drop(file);
        assert_eq!(file_names(dir.path()), [""; 0]);
    }

    #[test]
    fn two_atomic_writes_of_one_file_in_the_same_process_do_not_interfere() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        let mut first = AtomicFile::create(&path, 0o600).unwrap();
        let mut second = AtomicFile::create(&path, 0o600).unwrap();
        first.write(b"first").unwrap();
        second.write(b"second").unwrap();
        second.commit().unwrap();
        first.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(file_names(dir.path()), ["x.conf"]);
    }

    #[test]
    fn directory_that_others_can_modify_is_rejected_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert_eq!(
            check_trusted_dir(&path).map_err(|err| err.to_string()),
            Ok(()),
            "a missing directory is accepted"
        );
        create_trusted_dir(&path).unwrap();
        for (mode, is_accepted) in [(0o700, true), (0o755, true), (0o770, false), (0o1777, false)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let outcome = create_trusted_dir(&path).map_err(|err| err.source.to_string());
            assert_eq!(outcome.is_ok(), is_accepted, "{outcome:?}");
            assert!(outcome.is_ok() || outcome.unwrap_err().contains("chmod go-w /"));
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        // Only root can change the owner.
        if std::os::unix::fs::chown(&path, Some(4711), None).is_ok() {
            let outcome = create_trusted_dir(&path).unwrap_err();
            assert!(outcome.source.to_string().contains("another user (4711)"), "{outcome:?}");
        }
    }

    #[test]
    fn atomic_write_error_names_the_path_that_could_not_be_created() {
        let err = write_atomic(Path::new("/nowhere/at/all"), b"", 0o600).unwrap_err();
        assert!(err.to_string().starts_with("cannot create /nowhere/at/"), "{err}");
    }
}
