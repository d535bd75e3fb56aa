//! `plant local` and `apply` on a machine that has no usable nats-server.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use morpheus::nats_release::{BASE_URL_VARIABLE, DEFAULT_VERSION};

use crate::kit::{TempHome, fake_agent_path, run_at_terminal, run_command};
use crate::release_server::{
    CannedHttpResponse, FakeReleaseDownloadServer, SERVED_VERSION, SERVER_BINARY, archive_name, build_tar,
    gzip, valid_archive,
};

const OLD_SERVER: &[u8] = b"#!/bin/sh\necho nats-server: v2.9.10\n";

/// A home directory whose `bin` is the only directory in PATH, and a fake server for nats-server release downloads.
struct NatsServerDownloadFixture {
    home: TempHome,
    releases: FakeReleaseDownloadServer,
}

impl NatsServerDownloadFixture {
    fn new() -> Self {
        let home = TempHome::new();
        let bin = home.path().join("bin");
        fs::create_dir(&bin).unwrap();
        // The fake agent starts `sleep` in place of the server.
        let sleep = ["/usr/bin/sleep", "/bin/sleep"].into_iter().find(|path| fs::exists(path).unwrap());
        std::os::unix::fs::symlink(sleep.unwrap(), bin.join("sleep")).unwrap();
        Self { home, releases: FakeReleaseDownloadServer::start() }
    }

    fn add_to_path(&self, name: &str, script: &str) {
        let path = self.home.path().join("bin").join(name);
        forest_basics::testing::write_script(&path, &format!("#!/bin/sh\n{script}\n"));
    }

    /// Returns a command that needs the default version.
    fn plant_command(&self, arguments: &[&str]) -> Command {
        self.command(&[&["plant", "local"], arguments].concat())
    }

    /// Returns a command that creates the forest `name` with the version that the fake server has.
    fn apply_command(&self, name: &str) -> Command {
        let spec = self.home.path().join("spec.yaml");
        let text =
            format!("name: {name}\nprovider: local\nnodes: 1\nengine: {{version: {SERVED_VERSION}}}\n");
        fs::write(&spec, text).unwrap();
        self.command(&["apply", "--yes", "-f", spec.to_str().unwrap()])
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.home.command(arguments);
        command.arg("--agent-binary").arg(fake_agent_path());
        command.env("PATH", self.home.path().join("bin")).env(BASE_URL_VARIABLE, self.releases.base_url());
        command
    }

    fn cached_files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.home.path().join(".cache/morpheus"));
        entries.into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
    }

    #[track_caller]
    fn assert_download_fails(&self, command: &mut Command, reason: &str, detail: &str) {
        let output = run_command(command.arg("--json")).assert_exit_code(1).json();
        let message = output["error"].to_string();
        assert_eq!(output["error"]["reason"], reason, "{message}");
        assert!(message.contains(detail) && message.contains(BASE_URL_VARIABLE), "{message}");
        assert_eq!(self.cached_files(), [] as [PathBuf; 0]);
        assert_eq!(self.home.pids_using("forests/"), [0; 0]);
    }
}

/// `python3 -m pip` imports from the current directory, so it would execute a `pip.py` that an attacker left there.
#[test]
fn obtaining_nats_server_for_a_new_cluster_never_runs_python_or_pip() {
    let fixture = NatsServerDownloadFixture::new();
    let marker = fixture.home.path().join("canary-ran");
    for name in ["python", "python3", "pip", "pip3"] {
        fixture.add_to_path(name, &format!("echo \"$0 $*\" >>'{}'", marker.display()));
    }

    let output = run_command(&mut fixture.apply_command("grove"));

    assert_eq!(fs::read_to_string(&marker).ok(), None);
    output.assert_exit_code(0);
}

#[test]
fn nats_server_release_is_downloaded_once_and_then_taken_from_the_cache() {
    let fixture = NatsServerDownloadFixture::new();

    run_command(&mut fixture.apply_command("first")).assert_exit_code(0);

    let name = format!(".cache/morpheus/nats-server-{SERVED_VERSION}-{}", std::env::consts::ARCH);
    let cached = fixture.home.path().join(name);
    assert_eq!(fs::read(&cached).unwrap(), SERVER_BINARY);
    assert_eq!(fixture.cached_files(), [cached]);

    let request_count = fixture.releases.request_count();
    run_command(&mut fixture.apply_command("second")).assert_exit_code(0);
    assert_eq!(fixture.releases.request_count(), request_count);
}

#[test]
fn outdated_or_corrupt_cached_nats_server_is_replaced_by_a_download() {
    for contents in [OLD_SERVER, b"\x7fELF".as_slice()] {
        let fixture = NatsServerDownloadFixture::new();
        let name = format!(".cache/morpheus/nats-server-{SERVED_VERSION}-{}", std::env::consts::ARCH);
        let cached = fixture.home.path().join(name);
        fs::create_dir_all(cached.parent().unwrap()).unwrap();
        fs::write(&cached, contents).unwrap();
        fs::set_permissions(&cached, fs::Permissions::from_mode(0o755)).unwrap();

        run_command(&mut fixture.apply_command("grove")).assert_exit_code(0);

        assert_eq!(fs::read(&cached).unwrap(), SERVER_BINARY);
    }
}

#[test]
fn downloaded_nats_server_of_an_unsupported_version_is_refused_and_not_cached() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.releases.publish(&gzip(&build_tar(&[("nats-server", OLD_SERVER)])));

    fixture.assert_download_fails(&mut fixture.apply_command("grove"), "engine_unsupported", "2.9.10");
}

#[test]
fn nats_server_download_requires_the_yes_flag_when_there_is_no_terminal() {
    let fixture = NatsServerDownloadFixture::new();

    let output = run_command(&mut fixture.plant_command(&[])).assert_exit_code(1);

    for expected in ["--yes", "--engine-binary", &archive_name(DEFAULT_VERSION)] {
        assert!(output.stderr.contains(expected), "{output:?}");
    }
    assert_eq!(fixture.releases.request_count(), 0);
}

#[test]
fn nats_server_is_downloaded_only_if_the_user_confirms_the_terminal_prompt() {
    let fixture = NatsServerDownloadFixture::new();

    let (code, terminal_output) = run_at_terminal(fixture.plant_command(&[]), "n");
    assert_eq!(code, Some(1), "{terminal_output}");
    assert!(
        terminal_output.contains(&archive_name(DEFAULT_VERSION)) && terminal_output.contains("[y/N]"),
        "{terminal_output}"
    );
    assert_eq!(fixture.releases.request_count(), 0);

    let (_, terminal_output) = run_at_terminal(fixture.plant_command(&[]), "y");
    assert_eq!(fixture.releases.request_count(), 1, "{terminal_output}");
}

#[test]
fn dry_run_announces_the_nats_server_download_but_sends_no_request() {
    let fixture = NatsServerDownloadFixture::new();

    let output = run_command(&mut fixture.plant_command(&["--dry-run", "--yes"])).assert_exit_code(0);

    assert!(output.stderr.contains(&archive_name(DEFAULT_VERSION)), "{output:?}");
    assert_eq!(fixture.releases.request_count(), 0);
    assert!(!fixture.home.path().join(".cache").exists());
}

#[test]
fn nats_server_in_path_is_used_without_a_download_unless_it_has_known_data_losses() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.add_to_path("nats-server", "echo nats-server: v2.12.0");
    let refused = run_command(&mut fixture.plant_command(&[])).assert_exit_code(1);
    for expected in ["can lose data", "--engine-binary", "--yes"] {
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }

    fixture.add_to_path("nats-server", "echo nats-server: v2.15.0");
    run_command(&mut fixture.plant_command(&["--yes"])).assert_exit_code(0);

    assert_eq!(fixture.releases.request_count(), 0);
}

#[test]
fn outdated_nats_server_in_path_leads_to_an_offer_to_download_a_supported_one() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.add_to_path("nats-server", "echo nats-server: v2.9.10");

    let output = run_command(&mut fixture.plant_command(&[])).assert_exit_code(1);
    for expected in ["bin/nats-server", "2.9.10", "--yes"] {
        assert!(output.stderr.contains(expected), "{output:?}");
    }

    // Only the official archive passes as the default version, so this stands in for its download.
    let cache = fixture.home.path().join(".cache/morpheus");
    fs::create_dir_all(&cache).unwrap();
    let cached = cache.join(format!("nats-server-{DEFAULT_VERSION}-{}", std::env::consts::ARCH));
    forest_basics::testing::write_script(&cached, str::from_utf8(SERVER_BINARY).unwrap());
    run_command(&mut fixture.plant_command(&[])).assert_exit_code(0);
}

#[test]
fn mirror_cannot_replace_the_default_release_even_with_matching_checksums() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.releases.impersonate(DEFAULT_VERSION);

    fixture.assert_download_fails(
        &mut fixture.plant_command(&["--yes"]),
        "download_sha256",
        "has the SHA-256",
    );
}

#[test]
fn nats_server_release_archive_with_a_wrong_checksum_is_refused() {
    let fixture = NatsServerDownloadFixture::new();
    let tampered = gzip(&build_tar(&[("nats-server", SERVER_BINARY)]));
    fixture.releases.serve(&archive_name(SERVED_VERSION), CannedHttpResponse::File(tampered));

    fixture.assert_download_fails(&mut fixture.apply_command("grove"), "download_sha256", "has the SHA-256");
}

#[test]
fn nats_server_release_archive_not_listed_in_sha256sums_is_refused() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.releases.serve("SHA256SUMS", CannedHttpResponse::File(Vec::new()));

    fixture.assert_download_fails(
        &mut fixture.apply_command("grove"),
        "download_sha256",
        "has no checksum for",
    );
}

#[test]
fn release_archive_without_the_nats_server_binary_is_refused() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.releases.publish(&gzip(&build_tar(&[("LICENSE", b"license text")])));

    fixture.assert_download_fails(
        &mut fixture.apply_command("grove"),
        "download_failed",
        "the archive has no file",
    );
}

#[test]
fn truncated_nats_server_archive_is_refused_even_if_its_checksum_matches() {
    let fixture = NatsServerDownloadFixture::new();
    let tar = build_tar(&[("nats-server", SERVER_BINARY)]);
    let header_size = 512;
    fixture.releases.publish(&gzip(&tar[..header_size + SERVER_BINARY.len() / 2]));

    fixture.assert_download_fails(&mut fixture.apply_command("grove"), "download_failed", "is truncated");
}

#[test]
fn interrupted_nats_server_download_caches_nothing_and_can_be_repeated() {
    let fixture = NatsServerDownloadFixture::new();
    fixture.releases.serve(&archive_name(SERVED_VERSION), CannedHttpResponse::Interrupted(valid_archive()));
    fixture.assert_download_fails(
        &mut fixture.apply_command("grove"),
        "download_failed",
        &archive_name(SERVED_VERSION),
    );

    fixture.releases.publish(&valid_archive());
    run_command(&mut fixture.apply_command("grove")).assert_exit_code(0);
}

#[test]
fn nats_server_download_refuses_a_redirect_to_a_plain_http_remote_host() {
    let fixture = NatsServerDownloadFixture::new();
    fixture
        .releases
        .serve("SHA256SUMS", CannedHttpResponse::Redirect("http://mirror.invalid/SHA256SUMS".to_owned()));

    fixture.assert_download_fails(
        &mut fixture.apply_command("grove"),
        "download_failed",
        "refused a redirect",
    );
}

#[test]
fn nats_server_download_fails_on_an_http_redirect_loop() {
    let fixture = NatsServerDownloadFixture::new();
    let start = format!("{}/v{SERVED_VERSION}/SHA256SUMS", fixture.releases.base_url());
    fixture.releases.serve("SHA256SUMS", CannedHttpResponse::Redirect(start));

    fixture.assert_download_fails(
        &mut fixture.apply_command("grove"),
        "download_failed",
        "too many redirects",
    );
}

#[test]
fn unavailable_nats_server_release_is_reported_with_its_url_and_the_cause() {
    let fixture = NatsServerDownloadFixture::new();
    let wrong_path = format!("{}/elsewhere", fixture.releases.base_url());
    // Port 1 is privileged, so no other test listens there.
    for (base_url, cause) in [(wrong_path.as_str(), "HTTP 404"), ("http://127.0.0.1:1", "Connection refused")]
    {
        let detail = format!("{base_url}/v{SERVED_VERSION}/SHA256SUMS: {cause}");
        fixture.assert_download_fails(
            fixture.apply_command("grove").env(BASE_URL_VARIABLE, base_url),
            "download_failed",
            &detail,
        );
    }
}
