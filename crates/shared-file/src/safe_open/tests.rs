use std::fs;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;

use forest_basics::platform::fs::open_by_components;
use rustix::fs::CWD;

use super::*;

type OpenFn = fn(BorrowedFd<'_>, &str, OFlags, Mode) -> Result<OwnedFd, Errno>;

/// The `openat2` resolver and its fallback.
const RESOLVERS: [OpenFn; 2] = [open_beneath, open_by_components];

fn open_temp_dir() -> (tempfile::TempDir, OwnedFd) {
    let dir = tempfile::tempdir().unwrap();
    let fd = rustix::fs::openat(CWD, dir.path(), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).unwrap();
    (dir, fd)
}

fn create_fifo(path: &Path) {
    rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
}

#[test]
fn safe_file_open_rejects_symlinks_and_directory_escapes_in_any_path_component() {
    let (dir, fd) = open_temp_dir();
    let path_of = |name: &str| dir.path().join(name);
    fs::create_dir_all(path_of("in/deep")).unwrap();
    fs::write(path_of("in/deep/file"), "1").unwrap();
    symlink("deep", path_of("in/link")).unwrap();
    symlink("file", path_of("in/deep/other")).unwrap();
    symlink("/", path_of("root")).unwrap();
    create_fifo(&path_of("pipe"));
    let flags = OFlags::RDONLY | BASE_OPEN_FLAGS;
    for open in RESOLVERS {
        let open = |path: &str| open(fd.as_fd(), path, flags, Mode::empty()).map(drop);
        assert_eq!(open("in/deep/file"), Ok(()));
        for link in ["in/link/file", "in/deep/other", "root", "root/etc/passwd"] {
            assert_eq!(open(link), Err(Errno::LOOP), "{link}");
        }
        for escaping in ["..", "../x", "/etc/passwd", "in/../../x"] {
            assert_eq!(open(escaping), Err(Errno::XDEV), "{escaping}");
        }
        assert_eq!(open("in/none/file"), Err(Errno::NOENT));
        assert_eq!(open("pipe/file"), Err(Errno::NOTDIR));
    }
    assert!(
        open_dir(&fd, "in/deep").is_ok() && open_dir(&fd, "").is_ok() && open_dir(&fd, "in/link").is_err()
    );
}

#[test]
fn safe_file_open_rejects_pipes_sockets_directories_and_symlinks_without_blocking() {
    let (dir, fd) = open_temp_dir();
    let path_of = |name: &str| dir.path().join(name);
    create_fifo(&path_of("pipe"));
    let _socket = UnixListener::bind(path_of("socket")).unwrap();
    fs::create_dir(path_of("dir")).unwrap();
    symlink("/dev/zero", path_of("link")).unwrap();
    for (name, description) in
        [("pipe", "a pipe"), ("socket", "a socket"), ("dir", "a directory"), ("link", "a symbolic link")]
    {
        for mode in [OFlags::RDONLY, OFlags::WRONLY, OFlags::RDWR] {
            let err = open(&fd, name, mode, Mode::empty()).unwrap_err();
            assert_eq!(
                FileReadRefusalReason::from_io_error(&err),
                Some(FileReadRefusalReason::NotRegular(description)),
                "{name} opened with {mode:?}: {err}"
            );
        }
    }
    for name in ["pipe", "dir", "link"] {
        assert!(
            FileReadRefusalReason::from_io_error(&open_configured(&path_of(name)).unwrap_err()).is_some(),
            "{name}"
        );
    }
    fs::write(path_of("file"), "1").unwrap();
    symlink("file", path_of("named")).unwrap();
    assert!(open_configured(&path_of("named")).is_ok(), "a configured path may be a symbolic link");
}

#[test]
fn registry_file_read_rejects_files_above_the_size_limit() {
    let (dir, fd) = open_temp_dir();
    let path = dir.path().join("file");
    let file = File::create(&path).unwrap();
    let read = || read(&fd, "file", OFlags::RDONLY);
    file.set_len(MAX_SHARED_FILE_BYTES).unwrap();
    assert_eq!(read().unwrap().len() as u64, MAX_SHARED_FILE_BYTES);
    // A sparse file of one terabyte is rejected without being read.
    for size in [MAX_SHARED_FILE_BYTES + 1, 1 << 40] {
        file.set_len(size).unwrap();
        assert_eq!(
            FileReadRefusalReason::from_io_error(&read().unwrap_err()),
            Some(FileReadRefusalReason::TooLarge(size))
        );
    }
}
