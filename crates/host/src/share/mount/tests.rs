use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Mutex, mpsc};

use proptest::prelude::*;

use super::*;

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A fake kernel that returns scripted results and records the calls.
#[derive(Default)]
struct FakeMounter {
    state: Mutex<FakeMounterState>,
}

#[derive(Default)]
struct FakeMounterState {
    /// The mount stack, with the topmost mount last.
    mounts: Vec<MountinfoEntry>,
    /// Error that probes of the fake mount return, or `None` if they succeed.
    probe_error: Option<Errno>,
    /// Errors for the next mount calls. Once it is empty, they succeed.
    mount_errors: VecDeque<Errno>,
    /// Whether another process mounts the same share during a mount call.
    loses_mount_race: bool,
    calls: Vec<&'static str>,
    last_mount_id: u64,
    /// If set, the next mount call blocks on this channel.
    mount_gate: Option<mpsc::Receiver<()>>,
    /// If set, the next probe of the fake mount blocks on this channel.
    probe_gate: Option<mpsc::Receiver<()>>,
}

impl FakeMounterState {
    fn push(&mut self, fstype: &str, source: &str) {
        self.last_mount_id += 1;
        self.mounts.push(MountinfoEntry {
            id: self.last_mount_id,
            parent: 0,
            mountpoint: "/mnt/forest".into(),
            fstype: fstype.into(),
            source: source.into(),
        });
    }
}

impl FakeMounter {
    fn state(&self) -> std::sync::MutexGuard<'_, FakeMounterState> {
        self.state.lock().unwrap()
    }

    fn calls(&self) -> Vec<&'static str> {
        self.state().calls.clone()
    }
}

impl MountSyscalls for FakeMounter {
    fn mount_at(&self, path: &Path) -> Result<MountinfoEntry, ShareDirError> {
        let top = self.state().mounts.last().cloned();
        top.ok_or_else(|| ShareDirError::NotMounted { path: path.into() })
    }

    fn probe(&self, path: &Path, _mount: &MountinfoEntry) -> Result<(), ShareDirError> {
        let gate = self.state().probe_gate.take();
        if let Some(gate) = gate {
            let _ = gate.recv();
        }
        let operation = "list";
        let path = path.into();
        self.state().probe_error.map_or(Ok(()), |source| Err(ShareDirError::Io { operation, path, source }))
    }

    fn create_mountpoint(&self, _mountpoint: &Path) -> Result<(), ShareDirError> {
        self.state().calls.push("create");
        Ok(())
    }

    fn mount(&self, request: &CifsMountArgs) -> Result<(), Errno> {
        self.state().calls.push("mount");
        let gate = self.state().mount_gate.take();
        if let Some(gate) = gate {
            let _ = gate.recv();
        }
        if let Some(errno) = self.state().mount_errors.pop_front() {
            return Err(errno);
        }
        let mut state = self.state();
        state.probe_error = None;
        state.push("cifs", &request.source);
        if state.loses_mount_race { Err(Errno::BUSY) } else { Ok(()) }
    }

    fn detach(&self, _mountpoint: &Path) -> Result<(), Errno> {
        let mut state = self.state();
        state.calls.push("detach");
        state.mounts.pop();
        Ok(())
    }

    fn has_cifs(&self) -> bool {
        true
    }
}

struct FakeResolver(Vec<&'static str>);

impl HostResolver for FakeResolver {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if host != "box.test" {
            return Err(io::Error::other("Name or service not known"));
        }
        Ok(self.0.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), port)).collect())
    }
}

/// Fixture: a share whose server listens only on 127.0.0.1.
struct ShareFixture {
    _dir: tempfile::TempDir,
    _server: std::net::TcpListener,
    mounter: Arc<FakeMounter>,
    share: ShareSettings,
}

impl ShareFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let password_file = dir.path().join("password");
        fs::write(&password_file, "s3cret\n").unwrap();
        fs::set_permissions(&password_file, fs::Permissions::from_mode(0o600)).unwrap();
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = server.local_addr().unwrap().port();
        let share = ShareSettings {
            host: "box.test".into(),
            path: "backup".into(),
            mountpoint: "/mnt/forest".into(),
            username: "u1".into(),
            password_file,
            options: vec!["seal".into(), format!("port={port}")],
        };
        Self { _dir: dir, _server: server, mounter: Arc::default(), share }
    }

    fn step(&self, addresses: &[&'static str]) -> ShareMountStep {
        self.step_with_mount_timeout(addresses, TEST_TIMEOUT)
    }

    fn step_with_mount_timeout(&self, addresses: &[&'static str], mount: Duration) -> ShareMountStep {
        let timeouts = ShareTimeouts { probe: TEST_TIMEOUT, mount, ..ShareTimeouts::default() };
        let resolver = Arc::new(FakeResolver(addresses.to_vec()));
        ShareMountStep::with_deps(self.share.clone(), Arc::clone(&self.mounter) as _, resolver, timeouts)
    }

    fn with_mount(self, fstype: &str, source: &str, probe: Option<Errno>) -> Self {
        self.mounter.state().push(fstype, source);
        self.mounter.state().probe_error = probe;
        self
    }
}

fn source(share: &ShareSettings) -> String {
    cifs::mount_source(share)
}

#[tokio::test]
async fn share_that_another_process_mounts_at_the_same_time_counts_as_mounted() {
    let fixture = ShareFixture::new();
    fixture.mounter.state().loses_mount_race = true;
    assert_eq!(fixture.step(&["127.0.0.1"]).apply().await.unwrap().mount.source, source(&fixture.share));
}

#[tokio::test]
async fn unmounted_network_share_is_reported_and_then_mounted_only_once() {
    let fixture = ShareFixture::new();
    let step = fixture.step(&["127.0.0.1"]);
    let fault = step.check().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareNotMounted);
    assert_eq!(fault.message, "nothing is mounted at /mnt/forest (expected //box.test/backup)");
    assert_eq!(step.apply().await.unwrap().mount.source, source(&fixture.share));
    step.apply().await.unwrap();
    assert_eq!(fixture.mounter.calls(), ["create", "mount"]);
}

#[tokio::test]
async fn any_working_filesystem_at_the_mountpoint_is_accepted_instead_of_mounting_the_smb_share() {
    let fixture = ShareFixture::new().with_mount("tmpfs", "something", None);
    assert_eq!(fixture.step(&[]).apply().await.unwrap().mount.fstype, "tmpfs");
    assert_eq!(fixture.mounter.calls(), [""; 0]);
}

#[tokio::test]
async fn smb_mount_tries_every_ip_address_of_the_server_in_turn() {
    let fixture = ShareFixture::new();
    fixture.step(&["127.0.0.2", "127.0.0.1"]).apply().await.unwrap();
    assert_eq!(fixture.mounter.calls(), ["create", "mount"]);

    let fault = fault_when_unreachable().await;
    assert_eq!(fault.reason, Reason::ShareUnreachable);
    for part in ["127.0.0.2:", "127.0.0.3:", "refused", "//box.test/backup", "u1"] {
        assert!(fault.message.contains(part), "{part}: {fault}");
    }
}

async fn fault_when_unreachable() -> Fault {
    let fixture = ShareFixture::new();
    let fault = fixture.step(&["127.0.0.2", "127.0.0.3"]).apply().await.unwrap_err();
    assert_eq!(fixture.mounter.calls(), [""; 0]);
    fault
}

#[tokio::test]
async fn mount_fails_on_a_reset_connection_and_does_not_retry_a_wrong_password() {
    let fixture = ShareFixture::new();
    fixture.mounter.state().mount_errors.push_back(Errno::CONNRESET);
    fixture.step(&["127.0.0.1", "127.0.0.1"]).apply().await.unwrap_err();
    fixture.mounter.state().mount_errors = VecDeque::from([Errno::ACCESS, Errno::ACCESS]);
    let fault = fixture.step(&["127.0.0.1"]).apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareWrongPassword);
    assert!(!fault.message.contains("s3cret"));
    assert_eq!(fixture.mounter.state().mount_errors.len(), 1, "a rejected password should not be retried");
}

/// After a password change the old mount only ever reports `EHOSTDOWN`. Only a new mount reveals the real cause.
#[tokio::test]
async fn remounting_a_dead_smb_share_reports_wrong_password_if_the_password_has_changed() {
    let fixture = ShareFixture::new();
    fixture.step(&["127.0.0.1"]).apply().await.unwrap();
    fixture.mounter.state().probe_error = Some(Errno::HOSTDOWN);
    fixture.mounter.state().mount_errors.push_back(Errno::ACCESS);
    let fault = fixture.step(&["127.0.0.1"]).apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareWrongPassword, "{fault}");
    fixture
        .step(&["127.0.0.1"])
        .apply()
        .await
        .expect("the mount should succeed once the password is accepted");
}

#[tokio::test]
async fn failed_smb_mount_returns_the_reason_code_that_matches_its_errno() {
    for (errno, reason) in [
        (Errno::NODEV, Reason::ShareNoCifs),
        (Errno::PERM, Reason::SharePermission),
        (Errno::NOENT, Reason::ShareNotFound),
        (Errno::HOSTDOWN, Reason::ShareUnreachable),
        (Errno::AGAIN, Reason::ShareConnectionLimit),
        (Errno::OPNOTSUPP, Reason::ShareNoEncryption),
        (Errno::INVAL, Reason::ShareMountFailed),
    ] {
        let fixture = ShareFixture::new();
        fixture.mounter.state().mount_errors.push_back(errno);
        assert_eq!(fixture.step(&["127.0.0.1"]).apply().await.unwrap_err().reason, reason);
    }
}

#[tokio::test]
async fn smb_mount_reports_an_unresolved_host_and_a_missing_password_file_as_different_errors() {
    let mut fixture = ShareFixture::new();
    fixture.share.host = "box.invalid".into();
    let fault = fixture.step(&[]).apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareNameNotResolved);
    fs::remove_file(&fixture.share.password_file).unwrap();
    let fault = fixture.step(&[]).apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::SharePasswordFile);
    assert_eq!(fixture.mounter.calls(), [""; 0]);
}

#[tokio::test]
async fn dead_mount_of_the_configured_smb_share_is_detached_and_remounted() {
    let fixture = ShareFixture::new().with_mount("cifs", "//box.test/backup/", Some(Errno::HOSTDOWN));
    let step = fixture.step(&["127.0.0.1"]);
    assert_eq!(step.check().await.unwrap_err().reason, Reason::ShareDead);
    assert_eq!(step.apply().await.unwrap().mount.id, 2);
    assert_eq!(fixture.mounter.calls(), ["detach", "create", "mount"]);
}

#[tokio::test]
async fn dead_mount_of_the_configured_smb_share_is_kept_while_its_server_is_unreachable() {
    let fixture = ShareFixture::new().with_mount("cifs", "//box.test/backup", Some(Errno::HOSTDOWN));
    let fault = fixture.step(&["127.0.0.2"]).apply().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareUnreachable);
    assert_eq!(fixture.mounter.calls(), [""; 0]);
}

#[tokio::test]
async fn smb_share_is_not_mounted_over_a_filesystem_uncovered_by_detaching_a_dead_mount() {
    let fixture = ShareFixture::new().with_mount("tmpfs", "below", None).with_mount(
        "cifs",
        "//box.test/backup",
        Some(Errno::HOSTDOWN),
    );
    fixture.step(&["127.0.0.1"]).apply().await.unwrap_err();
    assert_eq!(fixture.mounter.calls(), ["detach"]);
}

#[tokio::test]
async fn broken_mounts_of_other_filesystems_and_mounts_that_deny_access_are_not_unmounted() {
    for (fstype, source, errno, reason, advice) in [
        ("fuse", "//box.test/backup", Errno::IO, Reason::ShareDead, "did not mount it"),
        ("cifs", "//other/backup", Errno::IO, Reason::ShareDead, "did not mount it"),
        ("cifs", "//box.test/backup", Errno::ACCESS, Reason::SharePermission, "user u1"),
    ] {
        let fixture = ShareFixture::new().with_mount(fstype, source, Some(errno));
        let fault = fixture.step(&["127.0.0.1"]).apply().await.unwrap_err();
        assert_eq!(fault.reason, reason);
        assert!(
            fault.remedy().contains(advice) && fault.remedy().contains("umount -l /mnt/forest"),
            "{fault}"
        );
        assert_eq!(fixture.mounter.calls(), [""; 0]);
    }
}

#[tokio::test]
async fn hung_mount_syscall_is_reported_and_its_mount_is_recognized_once_it_returns() {
    let fixture = ShareFixture::new();
    let (release, gate) = mpsc::channel();
    fixture.mounter.state().mount_gate = Some(gate);
    let step = fixture.step_with_mount_timeout(&["127.0.0.1"], Duration::from_millis(200));
    for _ in 0..3 {
        let fault = step.apply().await.unwrap_err();
        assert_eq!(fault.reason, Reason::ShareHung);
        assert!(
            fault.message.contains("mounting //box.test/backup at /mnt/forest has been blocked"),
            "{fault}"
        );
    }
    assert_eq!(
        fixture.mounter.calls(),
        ["create", "mount"],
        "no second mount should start while one is blocked"
    );
    drop(release);
    let wait_for_mount = async { while step.check().await.is_err() {} };
    timeout(TEST_TIMEOUT, wait_for_mount).await.expect("the probe should find the late mount");
    step.apply().await.unwrap();
    assert_eq!(fixture.mounter.calls(), ["create", "mount"]);
}

#[tokio::test]
async fn hung_smb_share_is_distinguished_from_an_unreachable_file_server() {
    for (addresses, source, reason) in [
        (["127.0.0.1"], "//box.test/backup", Reason::ShareHung),
        (["127.0.0.2"], "//box.test/backup", Reason::ShareUnreachable),
        // The reachability of the configured server says nothing about a foreign mount.
        (["127.0.0.2"], "//other.test/share", Reason::ShareHung),
    ] {
        let fixture = ShareFixture::new();
        let (_release, gate) = mpsc::channel();
        fixture.mounter.state().push("cifs", source);
        fixture.mounter.state().probe_gate = Some(gate);
        let timeouts = ShareTimeouts {
            probe: Duration::from_millis(200),
            connect: TEST_TIMEOUT,
            resolve: TEST_TIMEOUT,
            mount: TEST_TIMEOUT,
        };
        let resolver = Arc::new(FakeResolver(addresses.to_vec()));
        let step = ShareMountStep::with_deps(
            fixture.share.clone(),
            Arc::clone(&fixture.mounter) as _,
            resolver,
            timeouts,
        );
        for _ in 0..2 {
            let fault = step.check().await.unwrap_err();
            assert_eq!(fault.reason, reason, "{fault}");
            assert!(fault.message.contains("probing /mnt/forest has been blocked"), "{fault}");
        }
    }
}

#[tokio::test]
async fn smb_preflight_check_tests_that_the_server_is_reachable_without_mounting() {
    let fixture = ShareFixture::new();
    fixture.step(&["127.0.0.2", "127.0.0.1"]).preflight().await.unwrap();
    let fault = fixture.step(&["127.0.0.2"]).preflight().await.unwrap_err();
    assert_eq!(fault.reason, Reason::ShareUnreachable);
    assert_eq!(fixture.mounter.calls(), [""; 0]);
}

proptest! {
    /// For any existing mount and probe result, only the agent's own dead mount is detached, and nothing is mounted
    /// over another mount.
    #[test]
    fn only_the_agents_own_dead_mount_is_detached(
        fstype in "cifs|smb3|fuse|tmpfs",
        source in "//box\\.test/backup/?|//box\\.test/other|none",
        errno in prop::sample::select(vec![None, Some(Errno::IO), Some(Errno::ACCESS), Some(Errno::MFILE), Some(Errno::STALE)]),
    ) {
        let fixture = ShareFixture::new().with_mount(&fstype, &source, errno);
        let step = fixture.step(&["127.0.0.1"]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let result = runtime.block_on(step.apply());
        let is_own_mount = matches!(fstype.as_str(), "cifs" | "smb3") && source.starts_with("//box.test/backup");
        let is_dead = matches!(errno, Some(Errno::IO | Errno::STALE));
        prop_assert_eq!(result.is_ok(), errno.is_none() || (is_own_mount && is_dead));
        let calls = fixture.mounter.calls();
        prop_assert_eq!(calls.contains(&"detach"), is_own_mount && is_dead);
        prop_assert_eq!(fixture.mounter.state().mounts.len(), 1);
    }
}
