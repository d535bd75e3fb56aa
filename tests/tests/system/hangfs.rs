//! The FUSE file system of the test kit behaves like a network share that hangs or fails.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_core::registry::{Registry, add_tombstone};
use forest_shared_file::{
    Clock as _, FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, SystemClock, update,
};
use forest_tests::hangfs::HangingFuseFilesystem;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// Timeout for waits in the tests. Only a hang takes this long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct HangingFilesystemFixture {
    fs: HangingFuseFilesystem,
    dir: tempfile::TempDir,
}

impl HangingFilesystemFixture {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("backing")).unwrap();
        fs::create_dir(dir.path().join("mountpoint")).unwrap();
        let fs = HangingFuseFilesystem::mount(&dir.path().join("backing"), &dir.path().join("mountpoint"))
            .unwrap();
        Self { fs, dir }
    }

    fn mounted_path(&self, name: &str) -> PathBuf {
        self.fs.path().join(name)
    }

    fn backing_path(&self, name: &str) -> PathBuf {
        self.dir.path().join("backing").join(name)
    }
}

/// Runs `job` in a thread called `name`, and returns once the thread is blocked on the file system.
fn spawn_until_blocked<T: Send + 'static>(
    name: &str,
    job: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(job).unwrap();
    let started_at = Instant::now();
    while !is_blocked_in_fuse("/proc/self/task", name) {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting for a blocked FUSE request");
        thread::yield_now();
    }
    thread
}

/// Returns whether a thread called `name` in the `/proc` directory `tasks` is waiting for a FUSE response.
fn is_blocked_in_fuse(tasks: &str, name: &str) -> bool {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    fs::read_dir(tasks).unwrap().flatten().any(|task| {
        read(task.path().join("comm")).trim_end() == name
            && read(task.path().join("wchan")) == "request_wait_answer"
    })
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn fuse_test_filesystem_passes_file_operations_through_to_the_backing_directory() {
    let fixture = HangingFilesystemFixture::mount();
    let content: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    let mut file = File::create_new(fixture.mounted_path("a")).unwrap();
    file.write_all(&content).unwrap();
    file.sync_all().unwrap();
    drop(file);
    assert_eq!(fs::read(fixture.mounted_path("a")).unwrap(), content);
    assert_eq!(fs::read(fixture.backing_path("a")).unwrap(), content);

    let mut file = OpenOptions::new().append(true).open(fixture.mounted_path("a")).unwrap();
    file.write_all(b"more").unwrap();
    file.set_len(10).unwrap();
    assert_eq!(fs::metadata(fixture.mounted_path("a")).unwrap().size(), 10);
    fs::write(fixture.mounted_path("a"), "next").unwrap();
    assert_eq!(fs::read(fixture.backing_path("a")).unwrap(), b"next");
    fs::write(fixture.backing_path("a"), "direct").unwrap();
    assert_eq!(fs::read(fixture.mounted_path("a")).unwrap(), b"direct");
    assert_eq!(File::create_new(fixture.mounted_path("a")).unwrap_err().raw_os_error(), Some(17));
    fs::remove_file(fixture.mounted_path("a")).unwrap();
    assert!(!fixture.backing_path("a").exists() && !fixture.mounted_path("a").exists());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn fuse_test_filesystem_passes_directory_operations_and_renames_through() {
    let fixture = HangingFilesystemFixture::mount();
    fs::create_dir(fixture.mounted_path("d")).unwrap();
    for n in 0..500 {
        fs::write(fixture.mounted_path(&format!("d/file-{n}")), "x").unwrap();
    }
    assert_eq!(fs::read_dir(fixture.mounted_path("d")).unwrap().count(), 500);
    File::open(fixture.mounted_path("d")).unwrap().sync_all().unwrap();

    fs::write(fixture.mounted_path("b"), "b").unwrap();
    fs::rename(fixture.mounted_path("d/file-0"), fixture.mounted_path("b")).unwrap();
    assert_eq!(fs::read(fixture.backing_path("b")).unwrap(), b"x");
    let refused = renameat_with(
        CWD,
        fixture.mounted_path("b"),
        CWD,
        fixture.mounted_path("d/file-1"),
        RenameFlags::NOREPLACE,
    );
    assert_eq!(refused.unwrap_err(), Errno::EXIST);
    renameat_with(CWD, fixture.mounted_path("b"), CWD, fixture.mounted_path("c"), RenameFlags::NOREPLACE)
        .unwrap();
    let refused = fs::remove_dir(fixture.mounted_path("d")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(Errno::NOTEMPTY.raw_os_error()));
    fs::rename(fixture.mounted_path("d"), fixture.mounted_path("e")).unwrap();
    fs::remove_dir_all(fixture.mounted_path("e")).unwrap();
    assert_eq!(fs::read_dir(fixture.backing_path("")).unwrap().count(), 1);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
#[expect(clippy::disallowed_methods, reason = "whether the file system locks is what is tested")]
fn flock_on_the_fuse_test_filesystem_excludes_a_second_locker() {
    let fixture = HangingFilesystemFixture::mount();
    let open = || {
        File::options().create(true).truncate(false).write(true).open(fixture.mounted_path("lock")).unwrap()
    };
    let first = open();
    let second = open();
    rustix::fs::flock(&first, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let refused = rustix::fs::flock(&second, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    assert_eq!(refused.unwrap_err(), Errno::WOULDBLOCK);
    drop(first);
    // A child that another test is spawning holds a copy of the first descriptor until it calls exec.
    let started_at = Instant::now();
    while let Err(err) = rustix::fs::flock(&second, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        assert!(err == Errno::WOULDBLOCK && started_at.elapsed() < WAIT_TIMEOUT, "{err}");
        thread::yield_now();
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn hung_fuse_test_filesystem_blocks_reads_until_resumed_even_on_an_open_file() {
    let fixture = HangingFilesystemFixture::mount();
    fs::write(fixture.mounted_path("a"), "content").unwrap();
    let mut open = File::open(fixture.mounted_path("a")).unwrap();
    let path = fixture.mounted_path("a");
    fixture.fs.hang();
    fixture.fs.hang();
    let by_path = spawn_until_blocked("by-path", move || fs::read_to_string(path));
    let by_file = spawn_until_blocked("by-file", move || {
        let mut text = String::new();
        open.read_to_string(&mut text).map(|_| text)
    });
    assert!(!by_path.is_finished() && !by_file.is_finished());
    fixture.fs.resume();
    assert_eq!(by_path.join().unwrap().unwrap(), "content");
    assert_eq!(by_file.join().unwrap().unwrap(), "content");
    fixture.fs.hang();
    fixture.fs.resume();
    assert_eq!(fs::read(fixture.mounted_path("a")).unwrap(), b"content");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn process_blocked_on_the_hung_fuse_test_filesystem_can_be_killed() {
    let fixture = HangingFilesystemFixture::mount();
    fixture.fs.hang();
    let mut child = Command::new("ls").arg(fixture.fs.path()).spawn().unwrap();
    let started_at = Instant::now();
    while !is_blocked_in_fuse(&format!("/proc/{}/task", child.id()), "ls") {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting for a blocked FUSE request");
        thread::yield_now();
    }
    child.kill().unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(9));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn failing_fuse_test_filesystem_returns_the_configured_errno_for_every_request() {
    let fixture = HangingFilesystemFixture::mount();
    fs::write(fixture.mounted_path("a"), "content").unwrap();
    let mut open = File::open(fixture.mounted_path("a")).unwrap();
    fixture.fs.fail_with(Errno::HOSTDOWN.raw_os_error());
    let dead = Some(Errno::HOSTDOWN.raw_os_error());
    assert_eq!(fs::read(fixture.mounted_path("a")).unwrap_err().raw_os_error(), dead);
    assert_eq!(open.read(&mut [0; 4]).unwrap_err().raw_os_error(), dead);
    assert_eq!(fs::write(fixture.mounted_path("b"), "b").unwrap_err().raw_os_error(), dead);
    assert_eq!(rustix::fs::statfs(fixture.fs.path()).unwrap_err(), Errno::HOSTDOWN);
    assert_eq!(fs::read_dir(fixture.fs.path()).unwrap_err().raw_os_error(), dead);
    fixture.fs.fail_with(Errno::IO.raw_os_error());
    assert_eq!(
        fs::read(fixture.mounted_path("a")).unwrap_err().raw_os_error(),
        Some(Errno::IO.raw_os_error())
    );
    fixture.fs.resume();
    assert_eq!(fs::read(fixture.mounted_path("a")).unwrap(), b"content");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn dropping_the_hung_fuse_test_filesystem_fails_pending_requests_and_unmounts_it() {
    let fixture = HangingFilesystemFixture::mount();
    fs::write(fixture.mounted_path("a"), "content").unwrap();
    let path = fixture.mounted_path("a");
    let _open = File::open(&path).unwrap();
    fixture.fs.hang();
    let reader = spawn_until_blocked("reader", move || fs::read(path).map_err(|err| err.raw_os_error()));
    let HangingFilesystemFixture { fs: mounted, dir } = fixture;
    drop(mounted);
    assert_eq!(reader.join().unwrap(), Err(Some(Errno::IO.raw_os_error())));
    assert_eq!(
        fs::read_dir(dir.path().join("mountpoint")).unwrap().count(),
        0,
        "the file system should be unmounted"
    );
    dir.close().unwrap();
}

/// A registry update fails on a share that rejects names with a leading dot, because the name of the registry's write
/// lease begins with one.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn registry_update_reports_a_share_that_rejects_dot_files() {
    let fixture = HangingFilesystemFixture::mount();
    let register = || {
        let backend = FsRegistryBackend::open(fixture.fs.path(), None).unwrap();
        let options = FileUpdateOptions { create_missing: true, ..FileUpdateOptions::default() };
        let owner = ProcessIdentity::current("test");
        let timeouts = RegistryTimeouts::default();
        update(&backend, &SystemClock, &owner, &timeouts, &options, |registry: &Registry| {
            let forest = "grove".parse().unwrap();
            let node = "grove-node-1".parse().unwrap();
            Ok::<_, !>(add_tombstone(registry, &forest, &node, SystemClock.now()))
        })
    };
    fixture.fs.veto_dot_names();
    assert_eq!(register().unwrap_err().reason(), Some(Reason::ShareDotNames));
    fixture.fs.resume();
    register().unwrap();
}
