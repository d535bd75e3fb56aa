use forest_basics::binary::Sha256;

use super::*;

const VERSION: NatsVersion = NatsVersion::new(2, 15, 1);

const WORKING: NatsServerDownloadSource = NatsServerDownloadSource { name: "working", fetch: fake_server };
const OUTDATED: NatsServerDownloadSource = NatsServerDownloadSource {
    name: "outdated",
    fetch: |_, scratch| fake_server(NatsVersion::new(2, 14, 0), scratch),
};
const OFFLINE: NatsServerDownloadSource =
    NatsServerDownloadSource { name: "offline", fetch: |_, _| Err(anyhow!("no route to host").into()) };
const TAMPERED: NatsServerDownloadSource = NatsServerDownloadSource {
    name: "tampered",
    fetch: |_, _| {
        let url = "https://mirror.example/archive".to_owned();
        Err(NatsReleaseDownloadError::ChecksumMismatch {
            url,
            expected: Sha256::digest("a"),
            actual: Sha256::digest("b"),
        }
        .into())
    },
};

fn fake_server(version: NatsVersion, scratch: &Path) -> Result<PathBuf, NatsServerDownloadError> {
    // A child process writes the file. If this process did, a concurrent fork could inherit the open descriptor, and
    // executing the file would fail with ETXTBSY.
    let script = format!("printf '#!/bin/sh\\necho nats-server: v{version}\\n' >server && chmod +x server");
    run(Command::new("sh").args(["-c", &script]).current_dir(scratch))?;
    Ok(scratch.join("server"))
}

fn file_count(directory: &Path) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[test]
fn nats_server_is_installed_from_the_first_download_source_with_the_pinned_version() {
    let tools = tempfile::tempdir().unwrap();

    let binary = install_from(&[OFFLINE, OUTDATED, WORKING, TAMPERED], VERSION, tools.path()).unwrap();

    assert_eq!(binary, tools.path().join("nats-server-2.15.1"));
    assert!(fs::read_to_string(binary).unwrap().contains("v2.15.1"));
    assert_eq!(file_count(tools.path()), 1);
}

#[test]
fn already_installed_nats_server_binary_is_reused_without_a_download() {
    let tools = tempfile::tempdir().unwrap();
    let installed = install_from(&[WORKING], VERSION, tools.path()).unwrap();

    assert_eq!(install_from(&[TAMPERED], VERSION, tools.path()).unwrap(), installed);
}

#[test]
fn nats_server_checksum_mismatch_aborts_instead_of_trying_the_next_download_source() {
    let tools = tempfile::tempdir().unwrap();

    let error = install_from(&[TAMPERED, WORKING], VERSION, tools.path()).unwrap_err();

    assert_eq!(error.to_string(), "nats-server 2.15.1 from tampered failed verification");
    assert_eq!(file_count(tools.path()), 0);
}

#[test]
fn failed_nats_server_download_lists_why_each_source_failed() {
    let tools = tempfile::tempdir().unwrap();

    let message = install_from(&[OFFLINE, OUTDATED], VERSION, tools.path()).unwrap_err().to_string();

    assert!(message.contains("offline: no route to host"), "{message}");
    assert!(message.contains("outdated: it has version 2.14.0"), "{message}");
    assert_eq!(file_count(tools.path()), 0);
}

#[test]
fn failed_download_command_counts_as_a_checksum_error_only_if_stderr_reports_a_mismatch() {
    let classify = |stderr: &str| {
        let error = run(Command::new("sh").args(["-c", "echo \"$0\" >&2; exit 100", stderr])).unwrap_err();
        classify_failure(error, &["Hash Sum mismatch"])
    };

    assert!(matches!(
        classify("E: Failed to fetch\n  Hash Sum mismatch"),
        NatsServerDownloadError::Verification(_)
    ));
    assert!(matches!(
        classify("E: Failed to fetch\n  404 Not Found"),
        NatsServerDownloadError::Unavailable(_)
    ));
}
