//! Downloads a binary. It is hashed while it streams to a temporary file, and is moved into place only if its SHA-256
//! matches the configured one. A failure leaves no partial file and keeps the existing binary.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use flate2::read::GzDecoder;
use forest_basics::binary::{COMPRESSED_SUFFIX, Sha256Hasher, redact_url};
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::reason::Reason;
use forest_host::atomic_file::{self, AtomicFile, FileError};
use forest_shared_file::safe_open::open_configured;
use reqwest::{Client, Response, StatusCode, redirect};
use tokio::sync::mpsc;
use url::Url;

use crate::config::BinaryDownloadUrlAndDigest;

/// Size limit and timeouts of a download.
#[derive(Debug, Clone, Copy)]
pub struct DownloadLimits {
    /// Maximum size of a download, in bytes.
    pub max_bytes: u64,
    /// Timeout for connecting to the download server.
    pub connect_timeout: Duration,
    /// Maximum time between two received chunks of a download.
    pub stall_timeout: Duration,
    /// Timeout for the whole download.
    pub total_timeout: Duration,
}

impl Default for DownloadLimits {
    fn default() -> Self {
        Self {
            max_bytes: 512 << 20,
            connect_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(30),
            total_timeout: Duration::from_secs(1800),
        }
    }
}

/// Downloads an http or https URL to `target` with mode 0755. Cancel safe: dropping the future leaves no partial file.
///
/// # Errors
/// Fails with [`Reason::DownloadSha256`] if the digest does not match, and with [`Reason::DownloadFailed`] otherwise.
pub async fn fetch_http(
    download: &BinaryDownloadUrlAndDigest,
    target: &Path,
    limits: DownloadLimits,
) -> Result<(), Fault> {
    let mut response = send_request(&download.url, limits).await?;
    let content_length = response.content_length().unwrap_or(0);
    if content_length > limits.max_bytes {
        return Err(too_large_fault(&download.url, limits.max_bytes));
    }

    // Write on a separate thread, because the disk may stall. If this future is dropped, the channel closes without an
    // end marker and the thread discards the file.
    let (chunk_tx, mut chunk_rx) = mpsc::channel::<reqwest::Result<Option<Bytes>>>(16);
    let next_chunk = move || match chunk_rx.blocking_recv() {
        Some(chunk) => Ok(chunk.map_err(reqwest::Error::without_url)?),
        None => Err(anyhow!("the download ended early")),
    };
    let writer = {
        let download = download.clone();
        let target = target.to_owned();
        tokio::task::spawn_blocking(move || install(next_chunk, &download, &target, limits.max_bytes))
    };

    loop {
        let chunk = response.chunk().await;
        let is_last = !matches!(chunk, Ok(Some(_)));
        // A failed writer closes the channel.
        if chunk_tx.send(chunk).await.is_err() || is_last {
            break;
        }
    }

    writer.await.map_err(|err| {
        download_fault(&download.url, format!("the task that saves the download failed: {err}"))
    })?
}

/// Opens the binary at `path`, or else the compressed copy next to it, which is how morpheus uploads it to the share.
pub fn open_source(path: &Path) -> io::Result<Box<dyn Read>> {
    match open_configured(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => {}
        result => return Ok(Box::new(result?)),
    }

    let mut compressed = path.as_os_str().to_owned();
    compressed.push(COMPRESSED_SUFFIX);
    match open_configured(Path::new(&compressed)) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => {
            Err(io::Error::new(err.kind(), "neither it nor a compressed copy exists"))
        }
        result => Ok(Box::new(GzDecoder::new(result?))),
    }
}

/// Copies `source`, opened from the file URL of `download`, to `target` with mode 0755, and verifies its digest. This
/// blocks whenever `source` does, so a file on the share must be copied on the share's I/O worker.
pub fn copy(
    source: &mut dyn Read,
    download: &BinaryDownloadUrlAndDigest,
    target: &Path,
    limits: DownloadLimits,
) -> Result<(), Fault> {
    const CHUNK_BYTES: usize = 64 << 10;
    let next_chunk = || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match Read::take(&mut *source, CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(Bytes::from(chunk))),
            Err(err) => Err(anyhow!("failed to read the source file: {err}")),
        }
    };
    install(next_chunk, download, target, limits.max_bytes)
}

/// Returns the path of a file URL, or `None` for any other URL.
pub fn file_path(url: &Url) -> Option<PathBuf> {
    if url.scheme() != "file" {
        return None;
    }
    url.to_file_path().ok()
}

async fn send_request(url: &Url, limits: DownloadLimits) -> Result<Response, Fault> {
    let response = build_client(limits)
        .map_err(|err| download_fault(url, format_chain(&err)))?
        .get(url.clone())
        .send()
        .await
        .map_err(|err| download_fault(url, format_chain(&err.without_url())))?;
    match response.status() {
        StatusCode::OK => Ok(response),
        status => Err(download_fault(url, format!("the download server responded with {status}"))),
    }
}

fn build_client(limits: DownloadLimits) -> Result<Client, reqwest::Error> {
    http::client_builder(ProxyPolicy::FromEnvironment, TrustRoots::System)
        .connect_timeout(limits.connect_timeout)
        .read_timeout(limits.stall_timeout)
        .timeout(limits.total_timeout)
        .redirect(redirect::Policy::limited(5))
        .referer(false)
        .user_agent(concat!("forest-agent/", env!("CARGO_PKG_VERSION")))
        .build()
}

/// Writes the chunks up to the end marker `None`, and installs the file if its size and its digest are acceptable.
fn install(
    mut next_chunk: impl FnMut() -> anyhow::Result<Option<Bytes>>,
    download: &BinaryDownloadUrlAndDigest,
    target: &Path,
    max_bytes: u64,
) -> Result<(), Fault> {
    let url = &download.url;
    let disk_fault = |err: FileError| download_fault(url, format_chain(&err));
    atomic_file::create_parent_dirs(target).map_err(disk_fault)?;
    let mut file = AtomicFile::create(target, 0o755).map_err(disk_fault)?;

    let mut hasher = Sha256Hasher::default();
    let mut total_bytes = 0;
    while let Some(chunk) = next_chunk().map_err(|cause| download_fault(url, format_chain(&*cause)))? {
        total_bytes += chunk.len() as u64;
        if total_bytes > max_bytes {
            return Err(too_large_fault(url, max_bytes));
        }
        hasher.update(&chunk);
        file.write(&chunk).map_err(disk_fault)?;
    }

    let actual = hasher.finish();
    let expected = download.sha256;
    if actual != expected {
        let message = format!("sha256 mismatch for {}: expected {expected}, got {actual}", redact_url(url));
        return Err(Fault::new(Reason::DownloadSha256, message));
    }
    file.commit().map_err(disk_fault)
}

fn download_fault(url: &Url, cause: impl AsRef<str>) -> Fault {
    let message = format!("failed to download {}: {}", redact_url(url), cause.as_ref());
    Fault::new(Reason::DownloadFailed, message)
}

fn too_large_fault(url: &Url, max_bytes: u64) -> Fault {
    download_fault(url, format!("the downloaded file is larger than {} MiB", max_bytes >> 20))
}

#[cfg(test)]
mod tests;
