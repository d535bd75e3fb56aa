//! The only way for the agent to access a directory that the engine's user can write: `engine.data_dir`, a witness's
//! store, and that user's home.
//!
//! The agent runs as root, and a compromised engine controls everything inside these directories. An [`EngineOwnedDir`]
//! is therefore a file descriptor and not a path. It never follows a symbolic link, never blocks on a special file, and
//! limits the size of every file and listing and the depth of every traversal. Only the configured path of the top
//! directory is trusted, because its parents belong to root.
//!
//! `tests/tests/offline/architecture.rs` checks that the code that handles these directories uses no other file API.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use forest_shared_file::safe_open::{self, FileReadRefusalReason};
use rustix::fs::{
    AtFlags, Dir, FileType, Gid, IFlags, Mode, OFlags, Stat, Uid, ioctl_getflags, ioctl_setflags,
};
use rustix::io::Errno;

use crate::atomic_file::{self, FileError};

/// Maximum size in bytes of a file that is read into memory. The largest is a stream's configuration, which arrives in
/// a single message.
const MAX_FILE_BYTES: u64 = 8 << 20;
/// Maximum memory for the names that one operation collects, in bytes. That is enough for a million message blocks.
const MAX_LISTING_BYTES: usize = 48 << 20;
/// Maximum depth of a traversal. A JetStream store has seven levels.
const MAX_DEPTH: u32 = 32;
/// Number of bytes that [`EngineOwnedDir::test_write`] writes.
const WRITE_TEST_BYTES: usize = 1 << 20;
/// The file that shows whether a directory passes its attributes on.
const ATTRIBUTE_TEST_FILE: &str = ".attribute-test";

/// The numeric user and group that own a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileOwner {
    /// The user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
}

impl FileOwner {
    fn of(stat: &Stat) -> Self {
        Self { uid: stat.st_uid, gid: stat.st_gid }
    }
}

/// The bytes that an operation may still use for the names that it collects. An operation that keeps the names of
/// several directories uses one budget for all of them, because the engine chooses how many directories there are.
#[derive(Debug)]
pub struct ListingBudget(pub usize);

impl Default for ListingBudget {
    fn default() -> Self {
        Self(MAX_LISTING_BYTES)
    }
}

impl ListingBudget {
    /// Accounts for keeping one copy of `name`.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::OutOfMemory`] if the budget is used up.
    pub fn charge(&mut self, name: &str) -> io::Result<()> {
        let remaining = self.0.checked_sub(size_of::<String>() + name.len());
        self.0 = remaining
            .ok_or_else(|| io::Error::new(io::ErrorKind::OutOfMemory, "there are too many entries"))?;
        Ok(())
    }
}

/// An open directory whose contents are untrusted. Its methods take one name, unless they say that they take a path.
/// They return the system's errors, and [`FileReadRefusalReason::NotRegular`] for a link or a special file.
#[derive(Debug)]
pub struct EngineOwnedDir {
    fd: OwnedFd,
    path: PathBuf,
    /// Number of levels below the top directory.
    depth: u32,
}

/// Converts the error for a file or directory that does not exist into `None`.
///
/// # Errors
/// Returns any other error unchanged.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Atomically and durably replaces the file `name` directly inside the top directory `dir`, with mode 0600. This is
/// safe by path, because neither an exclusive creation nor a rename follows a link.
///
/// # Errors
/// Fails as [`atomic_file::write_atomic`] does.
pub fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), FileError> {
    atomic_file::write_atomic(&dir.join(name), bytes, 0o600)
}

/// Deletes the file or directory tree at `path`, whose parent must be trusted or a top directory.
///
/// # Errors
/// Fails if `path` is missing, does not end in a UTF-8 name, or cannot be deleted completely.
pub fn remove_path(path: &Path) -> io::Result<()> {
    let name = path.file_name().and_then(|name| name.to_str()).ok_or(Errno::INVAL)?;
    EngineOwnedDir::open(path.parent().ok_or(Errno::INVAL)?)?.remove(name)
}

impl EngineOwnedDir {
    /// Opens the top directory at `path`, which comes from the configuration and may therefore contain links.
    ///
    /// # Errors
    /// Fails if `path` is not a readable directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        let fd = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { fd, path: path.to_owned(), depth: 0 })
    }

    /// Returns the path that the directory had when it was opened. It is for messages and for processes that run as the
    /// engine's user, because it may lead elsewhere by now.
    pub fn untrusted_path(&self) -> &Path {
        &self.path
    }

    /// Returns the owner of the directory itself.
    ///
    /// # Errors
    /// Fails if the file system reports an I/O error.
    pub fn owner(&self) -> io::Result<FileOwner> {
        Ok(FileOwner::of(&rustix::fs::fstat(&self.fd)?))
    }

    /// Opens the directory at the relative `path`. A link on the way is an error, and never counts as missing.
    ///
    /// # Errors
    /// Fails if a part of `path` is missing, is `..` or is not a directory, or if the directory is nested too deeply.
    pub fn subdir(&self, path: &str) -> io::Result<Self> {
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        let dir = self.open_child(name.as_ref())?;
        if rest.is_empty() { Ok(dir) } else { dir.subdir(rest) }
    }

    /// Opens the directory `name`, which contains no slash and need not be UTF-8.
    fn open_child(&self, name: &OsStr) -> io::Result<Self> {
        if name == ".." {
            return Err(Errno::XDEV.into());
        }
        if self.depth >= MAX_DEPTH {
            return Err(io::Error::other(format!(
                "directories are nested more than {MAX_DEPTH} levels deep"
            )));
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(&self.fd, name, flags, Mode::empty()).map_err(|err| {
            match self.file_type(name) {
                Ok(FileType::Symlink) => io::Error::other(format!(
                    "{} is a symbolic link, which the agent does not follow; use a bind mount instead",
                    self.path.join(name).display()
                )),
                _ => err.into(),
            }
        })?;
        Ok(Self { fd, path: self.path.join(name), depth: self.depth + 1 })
    }

    /// Returns the names of the directory's entries, in no particular order.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or its names exceed the default [`ListingBudget`].
    pub fn list(&self) -> io::Result<Vec<String>> {
        self.list_within(&mut ListingBudget::default())
    }

    /// Like [`Self::list`], but charges the names to `budget`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or the budget is used up.
    pub fn list_within(&self, budget: &mut ListingBudget) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for name in self.entries()? {
            let name = name?.to_string_lossy().into_owned();
            budget.charge(&name)?;
            names.push(name);
        }
        Ok(names)
    }

    /// Iterates over the exact names of the directory's entries, in constant memory.
    fn entries(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>>> {
        Ok(Dir::read_from(&self.fd)?.filter_map(|entry| match entry {
            Ok(entry) => {
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                if name == "." || name == ".." { None } else { Some(Ok(name.to_owned())) }
            }
            Err(err) => Some(Err(err.into())),
        }))
    }

    /// Returns whether the directory has an entry `name` of any type.
    pub fn contains(&self, name: &str) -> bool {
        self.file_type(name).is_ok()
    }

    /// Returns the size in bytes of the entry `name` itself, even if it is a link.
    ///
    /// # Errors
    /// Fails if the entry is missing.
    pub fn size_of(&self, name: &str) -> io::Result<u64> {
        Ok(self.stat(name)?.st_size.unsigned_abs())
    }

    /// Opens the regular file at the relative `path` for reading.
    ///
    /// # Errors
    /// Fails if the file is missing, or is a symbolic link, a special file or a hard link to another user's file.
    pub fn open_file(&self, path: &str) -> io::Result<File> {
        if let Some((parent, name)) = path.rsplit_once('/') {
            return self.subdir(parent)?.open_file(name);
        }
        let file = safe_open::open(&self.fd, path, OFlags::RDONLY, Mode::empty())?;
        let metadata = file.metadata()?;
        // Without `fs.protected_hardlinks`, any user can link to a file that only root can read.
        if metadata.nlink() > 1 && metadata.uid() != self.owner()?.uid {
            return Err(FileReadRefusalReason::NotRegular("a hard link to another user's file").into());
        }
        Ok(file)
    }

    /// Reads the regular file at the relative `path`.
    ///
    /// # Errors
    /// Fails as [`Self::open_file`] does, and without reading the file if it is larger than 8 MiB.
    pub fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let file = self.open_file(path)?;
        let size = file.metadata()?.len();
        if size > MAX_FILE_BYTES {
            let message = format!("{size} bytes exceed the limit of {MAX_FILE_BYTES}");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        let mut bytes = Vec::new();
        file.take(size).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Creates the file `name` with mode 0600, and opens it for writing.
    ///
    /// # Errors
    /// Fails if the name exists, or the directory is not writable.
    pub fn create_file(&self, name: &str) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        safe_open::open(&self.fd, name, flags, Mode::RUSR | Mode::WUSR)
    }

    /// Renames the entry `name` to `new_name`.
    ///
    /// # Errors
    /// Returns the error of `renameat(2)`.
    pub fn rename(&self, name: &str, new_name: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.fd, name, &self.fd, new_name)?)
    }

    /// Deletes the entry `name`, and everything in it if it is a directory, whatever its size, depth and names are.
    ///
    /// # Errors
    /// Fails if the entry is missing or cannot be deleted. A part of its contents may be gone by then.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        if self.file_type(name)? != FileType::Directory {
            return Ok(rustix::fs::unlinkat(&self.fd, name, AtFlags::empty())?);
        }
        let root = Self { depth: 0, ..self.subdir(name)? };
        let mut moved_count = 0;
        loop {
            let moved_before = moved_count;
            root.remove_entries(&root, &mut moved_count)?;
            if moved_count == moved_before {
                return Ok(rustix::fs::unlinkat(&self.fd, name, AtFlags::REMOVEDIR)?);
            }
        }
    }

    /// Empties the directory. A directory beyond the depth limit moves up into `root` for another pass, so that neither
    /// the stack nor the number of open descriptors grows with the depth of the tree.
    fn remove_entries(&self, root: &Self, moved_count: &mut u64) -> io::Result<()> {
        self.entries()?.try_for_each(|name| if_exists(self.remove_entry(&name?, root, moved_count)).map(drop))
    }

    fn remove_entry(&self, name: &OsStr, root: &Self, moved_count: &mut u64) -> io::Result<()> {
        if self.file_type(name)? != FileType::Directory {
            return Ok(rustix::fs::unlinkat(&self.fd, name, AtFlags::empty())?);
        }
        if self.depth < MAX_DEPTH {
            self.open_child(name)?.remove_entries(root, moved_count)?;
            return Ok(rustix::fs::unlinkat(&self.fd, name, AtFlags::REMOVEDIR)?);
        }
        loop {
            *moved_count += 1;
            let new_name = format!("deleting-{moved_count}");
            if !root.contains(&new_name) {
                return Ok(rustix::fs::renameat(&self.fd, name, &root.fd, new_name)?);
            }
        }
    }

    /// Changes the owner of the directory itself.
    pub(crate) fn chown(&self, owner: FileOwner) -> io::Result<()> {
        chown_if_different(&self.fd, owner)
    }

    /// Changes the owner of the directory and of all directories and regular files in it. A file with several links
    /// changes its owner only if it belongs to the user `previous_uid`, because it may be someone else's file.
    ///
    /// # Errors
    /// Fails if an owner cannot be changed, or the tree is too deep. The directory itself then keeps its owner.
    pub fn chown_tree(&self, owner: FileOwner, previous_uid: u32) -> io::Result<()> {
        for name in self.entries()? {
            let name = name?;
            // Open the entry before inspecting it, so that it cannot be swapped between the check and the change.
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let fd = match rustix::fs::openat(&self.fd, &name, flags, Mode::empty()) {
                Err(Errno::NOENT) => continue,
                fd => fd?,
            };
            let stat = rustix::fs::fstat(&fd)?;
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::Directory => self.open_child(&name)?.chown_tree(owner, previous_uid)?,
                FileType::RegularFile if stat.st_nlink == 1 || stat.st_uid == previous_uid => {
                    chown_if_different(&fd, owner)?;
                }
                _ => {}
            }
        }
        self.chown(owner)
    }

    /// Returns whether the directory is on a tmpfs.
    ///
    /// # Errors
    /// Fails if the file system reports an I/O error.
    pub fn is_in_memory(&self) -> io::Result<bool> {
        Ok(nix::sys::statfs::fstatfs(&self.fd)?.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
    }

    /// Sets or clears the sync attribute (`chattr +S`) of the directory and of everything in it. A write to such a file
    /// returns only once it is on disk, and a new file inherits the attribute. This call blocks.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::Unsupported`] if the file system lacks the attribute, or does not pass it on.
    pub fn set_sync_attribute(&self, is_set: bool) -> io::Result<()> {
        let owner = Uid::from_raw(self.owner()?.uid);
        let change = || {
            // Only a file's owner may change its attributes. Linux keeps credentials per thread.
            if owner != rustix::process::geteuid() {
                rustix::thread::set_thread_uid(owner)?;
            }
            self.set_sync_flags(is_set)?;

            if_exists(self.remove(ATTRIBUTE_TEST_FILE))?;
            let new_file = self.create_file(ATTRIBUTE_TEST_FILE)?;
            self.remove(ATTRIBUTE_TEST_FILE)?;
            let is_inherited = ioctl_getflags(&new_file)?.contains(IFlags::SYNC) == is_set;
            if is_inherited { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, change)?;
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread has panicked")))
        })
    }

    /// A directory comes before its entries, so that none is created in between without the attribute.
    fn set_sync_flags(&self, is_set: bool) -> io::Result<()> {
        set_sync_flag(&self.fd, is_set)?;
        for name in self.list()? {
            let change = || match self.stat(&name)? {
                // Such as `lost+found`, or the agent's own files.
                stat if stat.st_uid != rustix::process::geteuid().as_raw() => Ok(()),
                stat if FileType::from_raw_mode(stat.st_mode).is_dir() => {
                    self.subdir(&name)?.set_sync_flags(is_set)
                }
                _ => set_sync_flag(self.open_file(&name)?, is_set),
            };
            if_exists(change())?;
        }
        Ok(())
    }

    /// Returns a hash of the names, sizes and change times of everything below the directory.
    ///
    /// # Errors
    /// Fails once the names have used up `budget`, or if an entry disappears meanwhile.
    pub fn fingerprint(&self, budget: &mut ListingBudget) -> io::Result<u64> {
        let mut hasher = DefaultHasher::new();
        for name in self.list_within(budget)? {
            let stat = self.stat(&name)?;
            (&name, stat.st_size, stat.st_ctime, stat.st_ctime_nsec).hash(&mut hasher);
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                self.subdir(&name)?.fingerprint(budget)?.hash(&mut hasher);
            }
        }
        Ok(hasher.finish())
    }

    /// Makes the directory's entries durable.
    ///
    /// # Errors
    /// Fails if the file system reports an I/O error.
    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::fsync(&self.fd)?)
    }

    /// Makes all files on the directory's file system durable.
    ///
    /// # Errors
    /// Fails if the file system reports an I/O error.
    pub fn sync_file_system(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.fd)?)
    }

    /// Writes and syncs 1 MiB in the top directory `dir`, leaving no file behind.
    ///
    /// # Errors
    /// Fails if the directory is not writable, or its file system is full or reports an I/O error.
    pub fn test_write(dir: &Path) -> io::Result<()> {
        let mut file = tempfile::tempfile_in(dir)?;
        file.write_all(&vec![1; WRITE_TEST_BYTES])?;
        file.sync_all()
    }

    /// Allocates `bytes` in the top directory `dir` to a file without a name. Closing the file frees them.
    ///
    /// # Errors
    /// Fails if the directory is not writable, or its file system lacks the space or `fallocate(2)`.
    pub fn reserve_space(dir: &Path, bytes: u64) -> io::Result<File> {
        let file = tempfile::tempfile_in(dir)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
        Ok(file)
    }

    fn stat(&self, name: impl AsRef<OsStr>) -> io::Result<Stat> {
        Ok(rustix::fs::statat(&self.fd, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn file_type(&self, name: impl AsRef<OsStr>) -> io::Result<FileType> {
        Ok(FileType::from_raw_mode(self.stat(name)?.st_mode))
    }
}

fn set_sync_flag(file: impl AsFd, is_set: bool) -> io::Result<()> {
    let change = || {
        let mut flags = ioctl_getflags(&file)?;
        if flags.contains(IFlags::SYNC) == is_set {
            return Ok(());
        }
        flags.set(IFlags::SYNC, is_set);
        ioctl_setflags(&file, flags)
    };
    match change() {
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL) => Err(io::ErrorKind::Unsupported.into()),
        result => Ok(result?),
    }
}

fn chown_if_different(fd: &OwnedFd, owner: FileOwner) -> io::Result<()> {
    if FileOwner::of(&rustix::fs::fstat(fd)?) == owner {
        return Ok(());
    }
    let user = Uid::from_raw(owner.uid);
    let group = Gid::from_raw(owner.gid);
    Ok(rustix::fs::chownat(fd, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    /// A store with one regular file, next to a directory with a canary that the store's links lead to.
    fn store_with_canary() -> (tempfile::TempDir, EngineOwnedDir) {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("store/inner")).unwrap();
        fs::create_dir(root.path().join("outside")).unwrap();
        fs::write(root.path().join("outside/canary"), "canary").unwrap();
        fs::write(root.path().join("store/inner/block"), "data").unwrap();
        let store = EngineOwnedDir::open(&root.path().join("store")).unwrap();
        (root, store)
    }

    #[test]
    fn links_pipes_and_large_files_are_refused_and_never_count_as_missing() {
        let (root, store) = store_with_canary();
        let path = |name: &str| root.path().join(name);
        symlink(path("outside"), path("store/linked-dir")).unwrap();
        symlink(path("outside/canary"), path("store/linked-file")).unwrap();
        rustix::fs::mknodat(&store.fd, "pipe", FileType::Fifo, Mode::RUSR, 0).unwrap();
        File::create(path("store/large")).unwrap().set_len(MAX_FILE_BYTES + 1).unwrap();

        for (name, cause) in [
            ("linked-dir/canary", "symbolic link"),
            ("linked-file", "symbolic link"),
            ("pipe", "a pipe"),
            ("large", "exceed the limit"),
            ("../outside/canary", "cross-device"),
        ] {
            let error = if_exists(store.read(name)).unwrap_err().to_string().to_lowercase();
            assert!(error.contains(cause), "{name}: {error}");
        }
        assert!(store.create_file("linked-file").is_err());
        assert_eq!(store.read("inner/block").unwrap(), b"data");
        assert_eq!(if_exists(store.read("inner/missing")).unwrap(), None);
    }

    #[test]
    fn sync_attribute_reaches_old_and_new_files_and_can_be_cleared() {
        let (root, store) = store_with_canary();
        let is_set = |name: &str| {
            let file = File::open(root.path().join(name)).unwrap();
            ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::SYNC))
        };

        let result = store.set_sync_attribute(true);
        fs::write(root.path().join("store/inner/new"), "data").unwrap();

        // The temporary directory may be in memory.
        let is_supported = !result.is_err_and(|err| err.kind() == io::ErrorKind::Unsupported);
        assert_eq!(is_set("store/inner/block") && is_set("store/inner/new"), is_supported);
        assert!(!is_set("outside/canary"));
        drop(store.set_sync_attribute(false));
        assert!(!is_set("store/inner/block") && !is_set("store/inner/new"));
    }

    #[test]
    fn traversal_stops_at_the_depth_limit() {
        let (root, store) = store_with_canary();
        fs::create_dir_all(root.path().join("store").join("deep/".repeat(40))).unwrap();
        assert!(store.chown_tree(store.owner().unwrap(), 0).unwrap_err().to_string().contains("nested"));
    }

    #[test]
    fn removal_deletes_deep_trees_and_names_that_are_not_utf8() {
        let (root, store) = store_with_canary();
        let name = OsStr::from_bytes(b"canary-\xff");
        let deepest = root.path().join("store/inner/deleting-1").join(name).join("deep/".repeat(200));
        fs::create_dir_all(&deepest).unwrap();
        symlink(root.path().join("outside"), deepest.join(name)).unwrap();

        store.remove("inner").unwrap();

        assert!(store.list().unwrap().is_empty() && root.path().join("outside/canary").exists());
    }

    #[test]
    fn hard_link_is_read_only_if_the_file_belongs_to_the_owner_of_its_directory() {
        let (root, store) = store_with_canary();
        fs::hard_link(root.path().join("outside/canary"), root.path().join("store/hard")).unwrap();
        assert_eq!(store.read("hard").unwrap(), b"canary");
        // Only root can change the owner.
        if chown(root.path().join("store"), Some(54_321), None).is_ok() {
            assert!(store.read("hard").unwrap_err().to_string().contains("hard link"));
        }
    }
}
