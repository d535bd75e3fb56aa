//! Downloads an official nats-server release and verifies its checksum.
//!
//! The layout follows <https://github.com/nats-io/nats-server/blob/main/.goreleaser.yml>:
//!
//! ```text
//! BASE/v2.15.1/SHA256SUMS                              one "DIGEST  FILE" line per file
//! BASE/v2.15.1/nats-server-v2.15.1-linux-amd64.tar.gz  contains nats-server-v2.15.1-linux-amd64/nats-server
//! ```
//!
//! The checksums of the default versions are compiled in, so that no download server can replace those releases. For any
//! other version they come from the same server as the archive, and are only as trustworthy as the connection. The base
//! URL must therefore use https, unless it points to this machine.
//!
//! The module is public because `xtask` installs the servers for the tests with it.

use std::fs::Permissions;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use flate2::read::GzDecoder;
use forest_basics::binary::Sha256;
use forest_basics::version::{NatsVersion, RECOMMENDED_VERSION};
use url::Url;

use crate::binaries::download::{self, DownloadError, DownloadSecurityLevel, MAX_DOWNLOAD_BYTES};
use crate::host::atomic_file;

/// The nats-server version that morpheus downloads as the engine.
pub const DEFAULT_VERSION: NatsVersion = RECOMMENDED_VERSION;
/// The nats-server version that morpheus downloads to run next to NimsForest. The agent requires the minor version that
/// NimsForest embeds (docs/guides/nimsforest.md).
pub const NIMSFOREST_VERSION: NatsVersion = NatsVersion::new(2, 12, 15);
/// The environment variable that replaces the base URL of nats-server releases, for example with a mirror.
pub const BASE_URL_VARIABLE: &str = "MORPHEUS_NATS_RELEASE_URL";

const OFFICIAL_BASE_URL: &str = "https://github.com/nats-io/nats-server/releases/download";
const CHECKSUMS_FILE: &str = "SHA256SUMS";
/// The checksums of the versions that morpheus chooses or advises, and of the tests' newest and oldest, in the format of
/// [`CHECKSUMS_FILE`]. They are the ones that the NATS project pins for its container images, in
/// <https://github.com/nats-io/nats-docker>.
const PINNED_CHECKSUMS: &str = "\
f18e89a0646174fef4eae3ba9f6e8bec96f277657f089f1c2e6b51d3f37b9d85  nats-server-v2.15.4-linux-amd64.tar.gz
8ce448e40add804c5ed7be3fffe6d0e821d62afe4206c3241dad5c1266434d93  nats-server-v2.15.4-linux-arm64.tar.gz
bf5edc7b1ce98e885c368cb43a886eb148dc5d0551d99f3cf6141fb5e1954c70  nats-server-v2.15.1-linux-amd64.tar.gz
e2fbab4cad7d3c76e3052eb959570393c9d73ba756b70bf8e9eea61e9ae6d49c  nats-server-v2.15.1-linux-arm64.tar.gz
8f3a687c2bce0c5fb24755ed8ba2538dce7ac55b8d2076749da2660599abe883  nats-server-v2.14.11-linux-amd64.tar.gz
c85b76fab00e8b11471bfed1ad4456ad049977154078ffa7fb6d2c3fb9fe9087  nats-server-v2.14.11-linux-arm64.tar.gz
58ab8131f819263897e2fc38e503e1b755b63bcafeecc7d12582487df48ca15e  nats-server-v2.12.15-linux-amd64.tar.gz
b724db99fefbf8f5c808baa82819ee50350aee9734017e4a478f7e545cef3ab6  nats-server-v2.12.15-linux-arm64.tar.gz
6abc397684567e133649688a13564ad6de786d64e88253fbb4f6a3aa8c2fca63  nats-server-v2.12.8-linux-amd64.tar.gz
7d20e93c23924cdd5cb6ec51c92f9478c97f9c8a0dbe049dd7ab88af115d622c  nats-server-v2.12.8-linux-arm64.tar.gz
";

/// The reason that a nats-server release could not be downloaded.
#[derive(Debug, thiserror::Error)]
pub enum NatsReleaseDownloadError {
    /// The base URL for nats-server releases is invalid. The message omits the URL, which may hold a password.
    #[error(
        "{BASE_URL_VARIABLE} must be an https URL (or an http URL on loopback) without credentials or a query"
    )]
    InvalidBaseUrl,
    #[error("the {0} architecture is not supported, only x86_64 and aarch64")]
    UnsupportedArchitecture(String),
    #[error("failed to download {url}")]
    Download { url: String, source: DownloadError },
    #[error("{url} has no checksum for {archive}")]
    MissingChecksum { url: String, archive: String },
    #[error("{url} has the SHA-256 {actual}, but that of the release is {expected}")]
    ChecksumMismatch { url: String, expected: Sha256, actual: Sha256 },
    #[error("failed to extract nats-server from {url}")]
    InvalidArchive { url: String, source: io::Error },
}

/// The Linux release archive of one nats-server version for one architecture.
#[derive(Debug, Clone)]
pub struct NatsServerReleaseArchive {
    /// The release archive's file name without `.tar.gz`, which is also its top-level directory.
    name: String,
    archive_url: Url,
    checksums_url: Url,
}

impl NatsServerReleaseArchive {
    /// Locates a nats-server release without contacting the server.
    ///
    /// `base_url` is the value of [`BASE_URL_VARIABLE`], or `None` for GitHub. `architecture` is `x86_64` or `aarch64`.
    ///
    /// # Errors
    /// [`NatsReleaseDownloadError::InvalidBaseUrl`] or [`NatsReleaseDownloadError::UnsupportedArchitecture`].
    pub fn new(
        base_url: Option<&str>,
        version: NatsVersion,
        architecture: &str,
    ) -> Result<Self, NatsReleaseDownloadError> {
        let go_architecture = match architecture {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => return Err(NatsReleaseDownloadError::UnsupportedArchitecture(other.to_owned())),
        };
        let base_url = base_url.unwrap_or(OFFICIAL_BASE_URL).trim_end_matches('/');
        let file_url = |file: &str| {
            let url = Url::parse(&format!("{base_url}/v{version}/{file}")).ok();
            url.filter(is_safe_url).ok_or(NatsReleaseDownloadError::InvalidBaseUrl)
        };
        let name = format!("nats-server-v{version}-linux-{go_architecture}");
        Ok(Self {
            archive_url: file_url(&format!("{name}.tar.gz"))?,
            checksums_url: file_url(CHECKSUMS_FILE)?,
            name,
        })
    }

    /// Returns the URL of the nats-server release archive. It holds no credentials, so it is safe to print.
    pub fn url(&self) -> &Url {
        &self.archive_url
    }

    /// Downloads and verifies the release archive, and returns the contents of the nats-server binary in it.
    ///
    /// `timeout` applies to connecting and to each read. `on_progress` receives the number of archive bytes so far and
    /// the total, which is 0 if unknown.
    ///
    /// # Errors
    /// [`NatsReleaseDownloadError`] if a file is unavailable, the checksum is missing or wrong, or the archive has no binary.
    pub async fn download(
        &self,
        timeout: Duration,
        on_progress: impl FnMut(u64, u64),
    ) -> Result<Vec<u8>, NatsReleaseDownloadError> {
        let expected = self.expected_checksum(timeout).await?;
        let url = self.archive_url.to_string();
        let archive = download::get(&self.archive_url, timeout, on_progress)
            .await
            .map_err(|source| NatsReleaseDownloadError::Download { url: url.clone(), source })?;
        let actual = Sha256::digest(&archive);
        if actual != expected {
            return Err(NatsReleaseDownloadError::ChecksumMismatch { url, expected, actual });
        }
        extract(&archive, &format!("{}/nats-server", self.name))
            .map_err(|source| NatsReleaseDownloadError::InvalidArchive { url, source })
    }

    async fn expected_checksum(&self, timeout: Duration) -> Result<Sha256, NatsReleaseDownloadError> {
        let archive = format!("{}.tar.gz", self.name);
        if let Some(pinned) = find_checksum(PINNED_CHECKSUMS, &archive) {
            return Ok(pinned);
        }
        let url = self.checksums_url.to_string();
        let checksums = download::get(&self.checksums_url, timeout, |_, _| ())
            .await
            .map_err(|source| NatsReleaseDownloadError::Download { url: url.clone(), source })?;
        find_checksum(&String::from_utf8_lossy(&checksums), &archive)
            .ok_or(NatsReleaseDownloadError::MissingChecksum { url, archive })
    }
}

/// Writes an executable file atomically, so that an interrupted write never leaves a partial binary at `path`.
///
/// # Errors
/// The I/O error, for example if the parent directory does not exist.
pub fn write_executable(path: &Path, contents: &[u8]) -> io::Result<()> {
    atomic_file::replace_with(path, |file| {
        file.write_all(contents)?;
        file.as_file().set_permissions(Permissions::from_mode(0o755))
    })
}

fn is_safe_url(url: &Url) -> bool {
    DownloadSecurityLevel::for_url(url) != DownloadSecurityLevel::Unprotected
        && url.username().is_empty()
        && url.password().is_none()
        && url.query().is_none()
        && url.fragment().is_none()
}

/// Returns the digest of `file` from text in the output format of `sha256sum`.
fn find_checksum(checksums: &str, file: &str) -> Option<Sha256> {
    let mut entries = checksums.lines().filter_map(|line| line.split_once(' '));
    // An asterisk before the name marks binary mode.
    let (digest, _) = entries.find(|(_, name)| name.trim_start_matches([' ', '*']) == file)?;
    digest.parse().ok()
}

/// Reads one regular file from a `.tar.gz` archive. Paths from the archive never reach the file system.
fn extract(archive: &[u8], path: &str) -> io::Result<Vec<u8>> {
    let mut archive = tar::Archive::new(GzDecoder::new(archive));
    for entry in archive.entries()? {
        let mut entry = entry?;
        if !entry.header().entry_type().is_file() || entry.path()? != Path::new(path) {
            continue;
        }
        if entry.size() > MAX_DOWNLOAD_BYTES as u64 {
            return Err(io::Error::other(format!("{path} is too large")));
        }
        let mut contents = Vec::new();
        entry.read_to_end(&mut contents)?;
        // The tar crate reports the end of a truncated entry as a normal end of file.
        if contents.len() as u64 != entry.size() {
            return Err(io::Error::other(format!("{path} is truncated")));
        }
        return Ok(contents);
    }
    Err(io::Error::other(format!("the archive has no file {path}")))
}

#[cfg(test)]
mod tests {
    use forest_basics::version::UPGRADE_STEPS;

    use super::*;

    #[test]
    fn default_nats_server_download_url_is_the_github_release_for_the_cpu_architecture() {
        let version = NatsVersion::new(2, 12, 8);
        for (architecture, file) in [
            ("x86_64", "nats-server-v2.12.8-linux-amd64.tar.gz"),
            ("aarch64", "nats-server-v2.12.8-linux-arm64.tar.gz"),
        ] {
            assert_eq!(
                NatsServerReleaseArchive::new(None, version, architecture).unwrap().url().as_str(),
                format!("https://github.com/nats-io/nats-server/releases/download/v2.12.8/{file}")
            );
        }
        let err = NatsServerReleaseArchive::new(None, version, "riscv64").unwrap_err();
        assert!(matches!(err, NatsReleaseDownloadError::UnsupportedArchitecture(_)), "{err}");
    }

    #[test]
    fn nats_server_mirror_url_is_refused_if_it_is_not_https_or_may_contain_a_secret() {
        for base_url in [
            "http://mirror.example/nats",
            "file:///srv/nats",
            "mirror.example",
            "https://user:hunter2@mirror.example",
            "https://mirror.example/nats?token=hunter2",
            "https://mirror.example/nats#hunter2",
        ] {
            let err = NatsServerReleaseArchive::new(Some(base_url), DEFAULT_VERSION, "x86_64").unwrap_err();
            assert!(matches!(err, NatsReleaseDownloadError::InvalidBaseUrl), "{base_url}: {err}");
        }
    }

    #[test]
    fn checksum_lookup_in_sha256sums_matches_only_the_whole_file_name() {
        let expected = Sha256::digest("expected");
        let other = Sha256::digest("other");
        let checksums = format!("{other}  a.tar.gz.sig\n{other}  extra.tar.gz\n{expected}  a.tar.gz\n");
        assert_eq!(find_checksum(&checksums, "a.tar.gz"), Some(expected));
        assert_eq!(find_checksum(&format!("{expected} *a.tar.gz\r\n"), "a.tar.gz"), Some(expected));
        assert_eq!(find_checksum(&checksums, "b.tar.gz"), None);
    }

    #[tokio::test]
    async fn checksums_of_the_default_versions_are_known_without_a_server() {
        for version in UPGRADE_STEPS.into_iter().chain([NIMSFOREST_VERSION]) {
            for architecture in ["x86_64", "aarch64"] {
                let release =
                    NatsServerReleaseArchive::new(Some("http://127.0.0.1:1"), version, architecture);
                let checksum = release.unwrap().expected_checksum(Duration::from_secs(1)).await;
                assert!(checksum.is_ok(), "add {version} for {architecture} to PINNED_CHECKSUMS");
            }
        }
    }

    #[tokio::test]
    async fn nats_server_download_times_out_when_the_http_server_never_responds() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let base_url = format!("http://{}", listener.local_addr().unwrap());
        let release = NatsServerReleaseArchive::new(Some(&base_url), DEFAULT_VERSION, "x86_64").unwrap();

        let err = release.download(Duration::from_millis(100), |_, _| ()).await.unwrap_err();

        assert!(forest_basics::error::format_chain(&err).contains("timed out"), "{err:?}");
    }
}
