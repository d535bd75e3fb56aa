//! Downloads a binary. It is hashed while it streams to a temporary file, and is moved into place only if its SHA-256
//! matches the configured one. A failure leaves no partial file and keeps the existing binary.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_core::program::{Sha256, printable};
use forest_core::reason::Reason;
use reqwest::{Client, Response, StatusCode, redirect};
use sha2::{Digest as _, Sha256 as Hasher};
use tokio::sync::mpsc;
use url::Url;

use crate::fault::{Fault, chain};
use crate::files::{self, FileError, Pending};
use crate::settings::Download;

/// Size limit and timeouts of a download.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum size in bytes.
    pub size: u64,
    /// Timeout for connecting.
    pub connect: Duration,
    /// Maximum time between two chunks.
    pub stall: Duration,
    /// Timeout for the whole download.
    pub total: Duration,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            size: 512 << 20,
            connect: Duration::from_secs(10),
            stall: Duration::from_secs(30),
            total: Duration::from_secs(1800),
        }
    }
}

/// Downloads an http or https URL to `target` with mode 0755. Cancel safe: dropping the future leaves no partial file.
///
/// # Errors
/// Fails with [`Reason::DownloadSha256`] if the digest does not match, and with [`Reason::DownloadFailed`] otherwise.
pub async fn fetch_http(download: &Download, target: &Path, bounds: Bounds) -> Result<(), Fault> {
    let response = request(&download.url, bounds).await?;
    let expected = response.content_length().unwrap_or(0);
    if expected > bounds.size {
        return Err(too_large(&download.url, bounds.size));
    }
    // Write on a separate thread, because the disk may stall. If this future is dropped, the channel closes without an
    // end marker and the thread discards the file.
    let (pieces, inbox) = mpsc::channel(16);
    let writer = {
        let (download, target) = (download.clone(), target.to_owned());
        tokio::task::spawn_blocking(move || write_pieces(inbox, &download, &target, bounds.size))
    };
    let sent = send_pieces(response, &download.url, &pieces).await;
    drop(pieces);
    let written = writer.await.map_err(|err| failed(&download.url, format!("the write task failed: {err}")))?;
    // A failed writer closes the channel, so its error is the root cause.
    match (sent, written) {
        (_, Written::Failed(fault)) | (Err(fault), _) => Err(fault),
        (Ok(()), Written::Placed) => Ok(()),
        (Ok(()), Written::Cut) => Err(failed(&download.url, "the transfer ended early")),
    }
}

/// Copies `source`, opened from the file URL of `download`, to `target` with mode 0755, and verifies its digest. This
/// blocks whenever `source` does, so a file on the share must be copied on the share's I/O worker.
pub fn copy(source: &mut dyn Read, download: &Download, target: &Path, bounds: Bounds) -> Result<(), Fault> {
    let mut sink = Sink::create(download, target, bounds.size)?;
    let mut piece = vec![0; 64 << 10];
    loop {
        match source.read(&mut piece) {
            Ok(0) => return sink.finish(),
            Ok(n) => sink.take(&piece[..n])?,
            Err(err) if err.kind() == std::io::ErrorKind::Interrupted => {}
            Err(err) => return Err(failed(&download.url, format!("read error: {err}"))),
        }
    }
}

/// Returns the path of a file URL, or `None` for any other URL.
pub fn file_path(url: &Url) -> Option<PathBuf> {
    (url.scheme() == "file").then(|| url.to_file_path().ok()).flatten()
}

async fn request(url: &Url, bounds: Bounds) -> Result<Response, Fault> {
    let response = client(bounds)
        .map_err(|err| failed(url, chain(&err)))?
        .get(url.clone())
        .send()
        .await
        .map_err(|err| failed(url, chain(&err.without_url())))?;
    match response.status() {
        StatusCode::OK => Ok(response),
        status => Err(failed(url, format!("the server responded with {status}"))),
    }
}

fn client(bounds: Bounds) -> Result<Client, reqwest::Error> {
    crate::jetstream::monitor::install_crypto();
    Client::builder()
        .connect_timeout(bounds.connect)
        .read_timeout(bounds.stall)
        .timeout(bounds.total)
        .redirect(redirect::Policy::limited(5))
        .referer(false)
        .user_agent(concat!("forest-agent/", env!("CARGO_PKG_VERSION")))
        .build()
}

/// A chunk of the file, or `None` as the end marker.
type Piece = Option<Vec<u8>>;

async fn send_pieces(mut response: Response, url: &Url, pieces: &mpsc::Sender<Piece>) -> Result<(), Fault> {
    loop {
        let chunk = response.chunk().await.map_err(|err| failed(url, chain(&err.without_url())))?;
        let end = chunk.is_none();
        let gone = pieces.send(chunk.map(|chunk| chunk.to_vec())).await.is_err();
        if end || gone {
            return Ok(());
        }
    }
}

enum Written {
    Placed,
    /// The channel closed without the end marker.
    Cut,
    Failed(Fault),
}

fn write_pieces(mut inbox: mpsc::Receiver<Piece>, download: &Download, target: &Path, size: u64) -> Written {
    let mut write = || -> Result<Written, Fault> {
        let mut sink = Sink::create(download, target, size)?;
        while let Some(piece) = inbox.blocking_recv() {
            match piece {
                Some(bytes) => sink.take(&bytes)?,
                None => return sink.finish().map(|()| Written::Placed),
            }
        }
        Ok(Written::Cut)
    };
    write().unwrap_or_else(Written::Failed)
}

/// Destination of a download. It enforces the size limit, hashes the data and writes it.
struct Sink<'a> {
    download: &'a Download,
    pending: Pending,
    hasher: Hasher,
    room: u64,
    size: u64,
}

impl<'a> Sink<'a> {
    fn create(download: &'a Download, target: &Path, size: u64) -> Result<Self, Fault> {
        files::parent_dir(target).map_err(disk(&download.url))?;
        Ok(Self {
            download,
            pending: Pending::create(target, 0o755).map_err(disk(&download.url))?,
            hasher: Hasher::new(),
            room: size,
            size,
        })
    }

    fn take(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        let left = self.room.checked_sub(bytes.len() as u64);
        self.room = left.ok_or_else(|| too_large(&self.download.url, self.size))?;
        self.hasher.update(bytes);
        self.pending.write(bytes).map_err(disk(&self.download.url))
    }

    fn finish(self) -> Result<(), Fault> {
        let (found, expected) = (Sha256(self.hasher.finalize().into()), self.download.sha256);
        if found != expected {
            let url = printable(&self.download.url);
            let message = format!("sha256 mismatch for {url}: expected {expected}, got {found}");
            return Err(Fault::new(Reason::DownloadSha256, message));
        }
        self.pending.commit().map_err(disk(&self.download.url))
    }
}

fn failed(url: &Url, why: impl AsRef<str>) -> Fault {
    let message = format!("failed to download {}: {}", printable(url), why.as_ref());
    Fault::new(Reason::DownloadFailed, message)
}

fn too_large(url: &Url, size: u64) -> Fault {
    failed(url, format!("the file is larger than {} MiB", size >> 20))
}

fn disk(url: &Url) -> impl FnOnce(FileError) -> Fault {
    move |err| failed(url, chain(&err))
}

#[cfg(test)]
mod tests;
