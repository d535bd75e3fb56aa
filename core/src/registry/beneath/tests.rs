use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;

use rustix::fs::CWD;

use super::*;

type Open = fn(BorrowedFd<'_>, &str, OFlags, Mode) -> Result<OwnedFd, Errno>;

/// The `openat2` resolver and its fallback.
const WAYS: [Open; 2] = [resolve, walk];

fn dir() -> (tempfile::TempDir, OwnedFd) {
    let dir = tempfile::tempdir().unwrap();
    let fd = rustix::fs::openat(CWD, dir.path(), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).unwrap();
    (dir, fd)
}

fn pipe(path: &Path) {
    rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
}

#[test]
fn symlinks_and_escaping_paths_are_rejected_at_every_level() {
    let (dir, fd) = dir();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir_all(at("in/deep")).unwrap();
    fs::write(at("in/deep/file"), "1").unwrap();
    symlink("deep", at("in/link")).unwrap();
    symlink("file", at("in/deep/other")).unwrap();
    symlink("/", at("root")).unwrap();
    let flags = OFlags::RDONLY | ALWAYS;
    for open in WAYS {
        let open = |path: &str| open(fd.as_fd(), path, flags, Mode::empty()).map(drop);
        assert_eq!(open("in/deep/file"), Ok(()));
        for link in ["in/link/file", "in/deep/other", "root", "root/etc/passwd"] {
            assert_eq!(open(link), Err(Errno::LOOP), "{link}");
        }
        for out in ["..", "../x", "/etc/passwd", "in/../../x"] {
            assert_eq!(open(out), Err(Errno::XDEV), "{out}");
        }
        assert_eq!(open("in/none/file"), Err(Errno::NOENT));
    }
    assert!(
        open_dir(&fd, "in/deep").is_ok() && open_dir(&fd, "").is_ok() && open_dir(&fd, "in/link").is_err()
    );
}

#[test]
fn non_regular_file_is_rejected_without_blocking() {
    let (dir, fd) = dir();
    let at = |name: &str| dir.path().join(name);
    pipe(&at("pipe"));
    let _socket = UnixListener::bind(at("socket")).unwrap();
    fs::create_dir(at("dir")).unwrap();
    symlink("/dev/zero", at("link")).unwrap();
    for (name, what) in
        [("pipe", "a pipe"), ("socket", "a socket"), ("dir", "a directory"), ("link", "a symbolic link")]
    {
        for mode in [OFlags::RDONLY, OFlags::WRONLY, OFlags::RDWR] {
            let err = open(&fd, name, mode, Mode::empty()).unwrap_err();
            assert_eq!(Unfit::of(&err), Some(Unfit::NoFile(what)), "{name} opened with {mode:?}: {err}");
        }
    }
    for named in ["pipe", "dir", "link"] {
        assert!(Unfit::of(&open_named(&at(named)).unwrap_err()).is_some(), "{named}");
    }
    fs::write(at("file"), "1").unwrap();
    symlink("file", at("named")).unwrap();
    assert!(open_named(&at("named")).is_ok(), "a configured path may be a symbolic link");
}

#[test]
fn read_rejects_files_above_the_size_limit() {
    let (dir, fd) = dir();
    let path = dir.path().join("file");
    let file = File::create(&path).unwrap();
    let read = || read(&fd, "file", OFlags::RDONLY);
    file.set_len(MAX_BYTES).unwrap();
    assert_eq!(read().unwrap().len() as u64, MAX_BYTES);
    // A sparse file of one terabyte is rejected without being read.
    for size in [MAX_BYTES + 1, 1 << 40] {
        file.set_len(size).unwrap();
        assert_eq!(Unfit::of(&read().unwrap_err()), Some(Unfit::TooBig(size)));
    }
}
