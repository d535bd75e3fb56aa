//! Tests the share step against the real kernel, including mount errors and a hung file system.

use std::fs::{self, Permissions};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::share::{
    HostResolver, KernelMounter, MountSyscalls, ShareDir, ShareMountStep, ShareProbeResult, ShareSettings,
    ShareTimeouts,
};
use forest_tests::hangfs::HangingFuseFilesystem;
use forest_tests::ports;
use rustix::io::Errno;
use tokio::time::{Instant, timeout};

/// Timeout for waits in the tests. Only a hang takes this long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct FailingDnsResolver;

impl HostResolver for FailingDnsResolver {
    fn resolve(&self, _host: &str, _port: u16) -> io::Result<Vec<SocketAddr>> {
        Err(io::Error::other("Name or service not known"))
    }
}

struct ShareMountFixture {
    dir: tempfile::TempDir,
    share: ShareSettings,
}

impl ShareMountFixture {
    fn new(host: &str, port: u16) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let password_file = dir.path().join("password");
        fs::write(&password_file, "s3cret,\n").unwrap();
        fs::set_permissions(&password_file, Permissions::from_mode(0o600)).unwrap();
        let share = ShareSettings {
            host: host.into(),
            path: "backup/morpheus".into(),
            mountpoint: dir.path().join("mnt/forest"),
            username: "u1".into(),
            password_file,
            options: vec!["vers=3.1.1".into(), "soft".into(), format!("port={port}")],
        };
        Self { dir, share }
    }

    fn mount_hangfs(&self) -> HangingFuseFilesystem {
        let backing = self.dir.path().join("backing");
        fs::create_dir_all(&backing).unwrap();
        fs::create_dir_all(&self.share.mountpoint).unwrap();
        HangingFuseFilesystem::mount(&backing, &self.share.mountpoint).unwrap()
    }

    fn step(&self) -> ShareMountStep {
        let timeouts = ShareTimeouts { probe: Duration::from_secs(10), ..ShareTimeouts::default() };
        ShareMountStep::with_deps(
            self.share.clone(),
            Arc::new(KernelMounter),
            Arc::new(FailingDnsResolver),
            timeouts,
        )
    }
}

/// Checks the share until it is healthy again.
async fn wait_until_recovered(step: &ShareMountStep) -> ShareProbeResult {
    let observed = async {
        loop {
            if let Ok(observed) = step.check().await {
                return observed;
            }
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_TIMEOUT, observed).await.expect("the share should recover")
}

fn has_cifs() -> bool {
    let filesystems = fs::read_to_string("/proc/filesystems").unwrap();
    filesystems.lines().any(|line| line.ends_with("\tcifs"))
}

fn threads_named(name: &str) -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|comm| comm.trim_end() == name).count()
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn kernel_errors_when_mounting_the_network_share_map_to_distinct_reason_codes() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let fixture = ShareMountFixture::new("127.0.0.1", server.local_addr().unwrap().port());
    let Fault { reason, message, .. } = fixture.step().apply().await.unwrap_err();
    let may_mount = rustix::process::geteuid().is_root();
    match reason {
        Reason::SharePermission => assert!(!may_mount, "{message}"),
        Reason::ShareNoCifs => {
            assert!(may_mount && !has_cifs(), "{message}");
            assert!(
                message.contains("ENODEV") && message.contains("//127.0.0.1/backup/morpheus"),
                "{message}"
            );
        }
        // With CIFS support, the kernel either finds that the server does not speak SMB or times out.
        Reason::ShareUnreachable | Reason::ShareMountFailed | Reason::ShareHung => {
            assert!(may_mount && has_cifs(), "{message}");
        }
        other => panic!("{other}: {message}"),
    }
    assert!(!message.contains("s3cret"));
    let metadata = fs::metadata(&fixture.share.mountpoint).unwrap();
    assert_eq!(metadata.mode() & 0o777, 0o700);
    assert_eq!(fixture.step().check().await.unwrap_err().reason, Reason::ShareNotMounted);
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn share_mount_reports_a_refused_port_or_unresolvable_host_without_creating_the_mountpoint() {
    let unused_port = ports::reserve_port();
    let port = unused_port.number;
    let fixture = ShareMountFixture::new("127.0.0.1", port);
    let fault = fixture.step().apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareUnreachable);
    assert!(fault.message.contains(&format!("127.0.0.1:{port}: Connection refused")), "{fault}");

    let fixture = ShareMountFixture::new("forest.invalid", port);
    let fault = fixture.step().apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareNameNotResolved);
    assert!(fault.message.contains("forest.invalid"), "{fault}");
    assert!(!fixture.share.mountpoint.exists());
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn any_existing_mount_at_the_mountpoint_is_used_as_the_share() {
    let fixture = ShareMountFixture::new("forest.invalid", 445);
    let step = fixture.step();
    let hangfs = fixture.mount_hangfs();
    let observed = step.apply().await.unwrap();
    assert_eq!((observed.mount.fstype.as_str(), observed.mount.source.as_str()), ("fuse", "hangfs"));

    let dir = step.open(Path::new("")).await.unwrap();
    fs::create_dir(fixture.share.mountpoint.join("bin")).unwrap();
    assert_eq!(step.open(Path::new("bin")).await.unwrap().path(), fixture.share.mountpoint.join("bin"));
    drop(hangfs);
    assert_eq!(step.check().await.unwrap_err().reason, Reason::ShareNotMounted);
    assert_eq!(step.open(Path::new("")).await.unwrap_err().reason, Reason::ShareNotMounted);
    assert!(
        dir.probe().is_err(),
        "the descriptor should refer to the dead mount, not the directory under it"
    );
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn topmost_of_several_mounts_on_one_mountpoint_is_used_as_the_network_share() {
    let fixture = ShareMountFixture::new("forest.invalid", 445);
    let _lower = fixture.mount_hangfs();
    let lower = fixture.step().check().await.unwrap().mount.id;
    let upper = fixture.mount_hangfs();
    fs::write(fixture.dir.path().join("backing/a"), "a").unwrap();
    let observed = fixture.step().check().await.unwrap();
    assert_eq!(observed.mount.parent, lower);
    ShareDir::open_mountpoint(&fixture.share.mountpoint).unwrap();
    drop(upper);
    assert_eq!(fixture.step().check().await.unwrap().mount.id, lower);
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn checking_a_hung_network_share_leaks_no_threads_and_succeeds_once_it_recovers() {
    let fixture = ShareMountFixture::new("forest.invalid", 445);
    let hangfs = fixture.mount_hangfs();
    let step = fixture.step();
    step.check().await.unwrap();
    hangfs.hang();

    let started_at = Instant::now();
    for _ in 0..50 {
        let fault = step.check().await.unwrap_err();
        assert_eq!(fault.reason, Reason::ShareHung);
        assert!(fault.message.contains(fixture.share.mountpoint.to_str().unwrap()), "{fault}");
        assert_eq!(step.apply().await.unwrap_err().reason, Reason::ShareHung);
    }
    assert_eq!(step.open(Path::new("")).await.unwrap_err().reason, Reason::ShareHung);
    assert!(started_at.elapsed() < WAIT_TIMEOUT, "only the first check should wait for the timeout");
    // Each test in this process has one such thread per step. One thread per check would add 50.
    assert!(threads_named("share-probe") < 20);

    hangfs.resume();
    assert_eq!(wait_until_recovered(&step).await.mount.source, "hangfs");
}

#[tokio::test]
#[ignore = "needs root and system packages: make test-system"]
async fn failing_share_mount_that_the_agent_did_not_create_is_reported_dead_and_not_unmounted() {
    let fixture = ShareMountFixture::new("forest.invalid", 445);
    let hangfs = fixture.mount_hangfs();
    let step = fixture.step();
    hangfs.fail_with(Errno::IO.raw_os_error());
    let fault = step.check().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareDead);
    assert!(fault.message.ends_with("fails with EIO"), "{fault}");
    assert_eq!(step.apply().await.unwrap_err().reason, Reason::ShareDead);
    hangfs.resume();
    wait_until_recovered(&step).await;
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn kernel_detaches_a_hung_mount_immediately() {
    let fixture = ShareMountFixture::new("forest.invalid", 445);
    let mountpoint: PathBuf = fixture.share.mountpoint.clone();
    let hangfs = fixture.mount_hangfs();
    hangfs.hang();
    KernelMounter.mount_at(&mountpoint).unwrap();
    KernelMounter.detach(&mountpoint).unwrap();
    assert!(KernelMounter.mount_at(&mountpoint).is_err());
}
