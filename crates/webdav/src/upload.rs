//! Uploads large files, such as binaries, in chunks and with progress reports.
//!
//! A file is uploaded under a temporary name and then moved into place, so readers never see a partial file.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use backon::{ExponentialBuilder, Retryable as _};
use forest_basics::error::root_cause_message;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use futures::stream;
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Method, StatusCode};
use url::Url;

use crate::http::{REQUEST_TIMEOUT, WebDavCredentials, WebDavSetupError};
use crate::location::WebDavRegistryUrl;

/// Base timeout of an upload, regardless of its size.
const BASE_UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Slowest supported upload rate in bytes per second, from which the size-dependent part of an upload's timeout is
/// calculated.
const MIN_UPLOAD_BYTES_PER_SEC: u64 = 20_000;
/// Size of an upload chunk, in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Name prefix of incomplete uploads.
pub const PARTIAL_UPLOAD_PREFIX: &str = ".part.";

/// Client for large files in the registry's WebDAV directory.
pub struct WebDavArtifactStore {
    location: WebDavRegistryUrl,
    credentials: WebDavCredentials,
    client: reqwest::Client,
}

impl WebDavArtifactStore {
    /// Creates a WebDAV upload client for the directory of `location`.
    ///
    /// # Errors
    /// Fails if TLS cannot be initialized.
    pub fn new(
        location: WebDavRegistryUrl,
        credentials: WebDavCredentials,
    ) -> Result<Self, WebDavSetupError> {
        let builder = crate::http::client_builder(&location).connect_timeout(REQUEST_TIMEOUT);
        let client = builder.build().map_err(WebDavSetupError::HttpClient)?;
        Ok(Self { location, credentials, client })
    }

    /// Returns the WebDAV URL of a file on the share.
    pub fn url(&self, path: &str) -> Url {
        self.location.url(path)
    }

    /// Returns whether a file exists.
    ///
    /// # Errors
    /// Fails if the server still refuses the request or does not respond after three retries.
    pub async fn exists(&self, path: &str) -> Result<bool, Fault> {
        let head = || async {
            let response = self.request(Method::HEAD, path).timeout(REQUEST_TIMEOUT).send().await;
            let response = response.map_err(|err| self.transport_error(path, &err))?;
            match response.status() {
                StatusCode::NOT_FOUND => Ok(false),
                status if status.is_success() => Ok(true),
                status => Err(self.status_error("HEAD", path, status)),
            }
        };
        head.retry(retry_policy()).await
    }

    /// Uploads a file atomically. The callback receives the number of bytes sent so far.
    ///
    /// # Errors
    /// Fails if the upload or the move fails. A partial file never appears under the final name.
    pub async fn upload(
        &self,
        dir: &str,
        name: &str,
        bytes: &Arc<Vec<u8>>,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), Fault> {
        let partial = format!("{dir}/{PARTIAL_UPLOAD_PREFIX}{name}.{:016x}", rand::random::<u64>());
        let mut attempts_left = 3;
        let result = loop {
            match self.put_chunked(&partial, bytes, &mut on_progress).await {
                Ok(()) => break self.move_into_place(&partial, &format!("{dir}/{name}")).await,
                Err(_) if attempts_left > 1 => attempts_left -= 1,
                Err(err) => break Err(err),
            }
        };
        // If this fails, a later cleanup of the directory removes the file.
        let _ = self.request(Method::DELETE, &partial).timeout(REQUEST_TIMEOUT).send().await;
        result
    }

    #[expect(clippy::disallowed_methods, reason = "progress is reported periodically")]
    async fn put_chunked(
        &self,
        path: &str,
        bytes: &Arc<Vec<u8>>,
        on_progress: &mut impl FnMut(u64),
    ) -> Result<(), Fault> {
        let sent = Arc::new(AtomicU64::new(0));
        let length = bytes.len() as u64;
        let counter = Arc::clone(&sent);
        let contents = Arc::clone(bytes);
        let chunks = (0..bytes.len().div_ceil(CHUNK_BYTES)).map(move |n| {
            let chunk = contents[n * CHUNK_BYTES..contents.len().min((n + 1) * CHUNK_BYTES)].to_vec();
            counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            Ok::<_, std::io::Error>(chunk)
        });

        let request = self
            .request(Method::PUT, path)
            .timeout(BASE_UPLOAD_TIMEOUT + Duration::from_secs(length / MIN_UPLOAD_BYTES_PER_SEC))
            .header(CONTENT_LENGTH, length)
            .body(Body::wrap_stream(stream::iter(chunks)));

        let response_future = request.send();
        tokio::pin!(response_future);
        let response = loop {
            tokio::select! {
                response = &mut response_future => break response.map_err(|err| self.transport_error(path, &err))?,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => on_progress(sent.load(Ordering::Relaxed)),
            }
        };

        if !response.status().is_success() {
            return Err(self.status_error("PUT", path, response.status()));
        }
        on_progress(length);
        Ok(())
    }

    /// Moves an uploaded file from its temporary name to its final one. Also succeeds if another client has uploaded
    /// the same file in the meantime.
    async fn move_into_place(&self, from: &str, to: &str) -> Result<(), Fault> {
        let method = Method::from_bytes(b"MOVE").unwrap_or_default();
        let request = self.request(method, from).timeout(REQUEST_TIMEOUT);
        let request = request.header("Destination", self.location.url(to).as_str()).header("Overwrite", "F");
        let error = match request.send().await.map(|response| response.status()) {
            Ok(status) if status.is_success() || status == StatusCode::PRECONDITION_FAILED => return Ok(()),
            Ok(status) => self.status_error("MOVE", to, status),
            Err(err) => self.transport_error(to, &err),
        };
        // The move may have succeeded even though its response was lost.
        if self.exists(to).await? { Ok(()) } else { Err(error) }
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let WebDavCredentials { username, password } = &self.credentials;
        self.client.request(method, self.url(path)).basic_auth(username, Some(password.expose()))
    }

    fn transport_error(&self, path: &str, err: &reqwest::Error) -> Fault {
        let cause = if err.source().is_none() { "no response".to_owned() } else { root_cause_message(err) };
        let cause = if err.is_timeout() { "timed out".to_owned() } else { cause };
        Fault::new(Reason::UploadFailed, format!("request to {} failed: {cause}", self.url(path)))
    }

    fn status_error(&self, method: &str, path: &str, status: StatusCode) -> Fault {
        let reason = match status.as_u16() {
            401 => Reason::RegistryWrongPassword,
            507 => Reason::RegistryFull,
            _ => Reason::UploadFailed,
        };
        let url = self.url(path);
        Fault::new(reason, format!("{method} {url} failed with HTTP {status}"))
    }
}

fn retry_policy() -> ExponentialBuilder {
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(300)).with_max_times(3).with_jitter()
}
