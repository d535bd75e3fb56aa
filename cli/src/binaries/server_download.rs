//! Provides a nats-server when none is configured or installed: from the cache, or by offering to download it.

use std::path::{Path, PathBuf};

use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use url::Url;

use crate::binaries::download::NETWORK_TIMEOUT;
use crate::binaries::file::read_binary;
use crate::binaries::nats_release::{
    self, BASE_URL_VARIABLE, NatsReleaseDownloadError, NatsServerReleaseArchive,
};
use crate::binaries::{elf, server_version};
use crate::error::{CliError, format_error_chain};
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::ui::Ui;

/// Downloads official nats-server releases with the user's consent.
#[derive(Clone, Copy)]
pub(crate) struct NatsServerDownloader<'a> {
    pub(crate) ui: &'a Ui,
    pub(crate) env: &'a EnvironmentVariables,
    /// If set, the nats-server download is only planned: nothing is asked, downloaded or written.
    pub(crate) dry_run: bool,
}

/// A nats-server binary in the cache, or in a dry run the URL from which it would be downloaded.
#[derive(Debug, Clone)]
pub(crate) enum NatsServerDownloadOutcome {
    /// The path of a verified nats-server binary on this machine.
    Cached(PathBuf),
    /// The nats-server release URL that a real run would download. Only a dry run returns this.
    Planned(Url),
}

impl NatsServerDownloadOutcome {
    /// Returns the path of the binary, or `None` if a dry run has not downloaded it.
    pub(crate) fn into_path(self) -> Option<PathBuf> {
        match self {
            Self::Cached(path) => Some(path),
            Self::Planned(_) => None,
        }
    }
}

impl NatsServerDownloader<'_> {
    /// Returns the directory of the downloaded releases, unless no home directory is known.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.env.xdg_dir("XDG_CACHE_HOME", ".cache").map(|cache| cache.join("morpheus"))
    }

    /// Returns nats-server `version` for Linux on `architecture` (`x86_64` or `aarch64`).
    ///
    /// `not_found` is the result of the caller's own search. It says what was found and how to provide a
    /// server by hand. It becomes the error if the user declines or cannot be asked. An unusable cached
    /// file counts as absent, and the download replaces it.
    ///
    /// # Errors
    /// [`CliError`] without consent, or if the release cannot be downloaded, verified or stored.
    pub(crate) async fn obtain(
        &self,
        version: NatsVersion,
        architecture: &str,
        not_found: CliError,
    ) -> Result<NatsServerDownloadOutcome, CliError> {
        let Some(cache) = self.directory() else {
            return Err(not_found);
        };

        let path = cache.join(format!("nats-server-{version}-{architecture}"));
        if path.is_file() {
            match require_usable(&path, &path.display().to_string(), architecture).await {
                Ok(()) => return Ok(NatsServerDownloadOutcome::Cached(path)),
                Err(error) => {
                    self.ui.print_note(&format!("ignoring the cached download: {}", error.message));
                }
            }
        }

        let release = NatsServerReleaseArchive::new(self.env.get(BASE_URL_VARIABLE), version, architecture)
            .map_err(|err| download_failure(&err, version, &not_found))?;
        let url = release.url();
        if self.dry_run {
            self.ui.print_note(&format!("{not_found}. Without --dry-run, morpheus offers to download {url}"));
            return Ok(NatsServerDownloadOutcome::Planned(url.clone()));
        }
        if !self.ui.ask_unless_assume_yes(&format!("{not_found}.\nDownload {url} to {}?", cache.display())) {
            let fallback = format!("to download {url} instead, run the command again with --yes");
            return Err(not_found.with_fallback(&fallback));
        }

        let label = format!("downloading nats-server {version}");
        let mut progress = self.ui.progress();
        let result = release
            .download(NETWORK_TIMEOUT, |received, total| {
                progress.set_transfer_progress(&label, received, total);
            })
            .await;
        progress.finish(&label, if result.is_ok() { "checksum verified" } else { "failed" });
        let binary = result.map_err(|err| download_failure(&err, version, &not_found))?;

        atomic_file::create_private_dir(&cache)?;
        // The check may execute the binary, so it needs a file, but not yet under the name that later runs look for.
        let staging =
            tempfile::tempdir_in(&cache).map_err(|err| CliError::local_io("write", &cache, &err))?;
        let staged = staging.path().join("nats-server");
        nats_release::write_executable(&staged, &binary)
            .map_err(|err| CliError::local_io("write", &staged, &err))?;
        require_usable(&staged, url.as_str(), architecture).await.map_err(|error| {
            let message = format!("{}; nothing was installed", error.message);
            let next = format!("check the mirror in {BASE_URL_VARIABLE}, if you set one");
            CliError::new(error.reason, message).with_next(next)
        })?;

        std::fs::rename(&staged, &path).map_err(|err| CliError::local_io("write", &path, &err))?;
        Ok(NatsServerDownloadOutcome::Cached(path))
    }
}

/// Checks that the file at `path` is a supported nats-server for `architecture`. The error calls it `source`.
///
/// A binary that does not run on this machine may still run on the nodes, so it is judged by its contents.
async fn require_usable(path: &Path, source: &str, architecture: &str) -> Result<(), CliError> {
    if architecture == std::env::consts::ARCH
        && let Some(version) = server_version::query_binary_version(path).await
    {
        return Ok(version.require_supported(source)?);
    }
    let contents = read_binary(path)?;
    let matches_architecture = elf::parse_requirements(&contents)
        .is_ok_and(|requirements| requirements.architecture.name() == architecture);
    if !matches_architecture || !elf::is_complete(&contents) {
        let message = format!("{source} is truncated or is not a nats-server for Linux on {architecture}");
        return Err(CliError::new(Reason::DownloadFailed, message));
    }
    server_version::require_supported_contents(source, &contents)
}

fn download_failure(err: &NatsReleaseDownloadError, version: NatsVersion, not_found: &CliError) -> CliError {
    let reason = match err {
        NatsReleaseDownloadError::InvalidBaseUrl => {
            return CliError::new(Reason::ConfigInvalid, err.to_string());
        }
        NatsReleaseDownloadError::UnsupportedArchitecture(_) => return not_found.clone(),
        NatsReleaseDownloadError::MissingChecksum { .. }
        | NatsReleaseDownloadError::ChecksumMismatch { .. } => Reason::DownloadSha256,
        NatsReleaseDownloadError::Download { .. } | NatsReleaseDownloadError::InvalidArchive { .. } => {
            Reason::DownloadFailed
        }
    };
    let message = format!("{}; nothing was installed", format_error_chain(err));
    if let NatsReleaseDownloadError::Download { source, .. } = err
        && let Some(next) = source.next_step()
    {
        return CliError::new(reason, message).with_next(next);
    }

    let next =
        format!("try again, set {BASE_URL_VARIABLE} to a mirror, or put nats-server {version} in PATH");
    CliError::new(reason, message).with_next(next)
}
