//! Uploads large files, such as binaries, in chunks and with progress reports.
//!
//! A file is uploaded under a temporary name and then moved into place, so readers never see a partial file.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use backon::{ExponentialBuilder, Retryable as _};
use forest_core::reason::Reason;
use futures::stream;
use reqwest::header::CONTENT_LENGTH;
use reqwest::redirect::Policy;
use reqwest::{Body, Method, StatusCode};
use url::Url;

use super::http::Login;
use super::place::Place;
use crate::failure::{Failure, chain};

/// Timeout for connecting, and for requests without a body.
const CONNECT: Duration = Duration::from_secs(10);
/// Base timeout of an upload, regardless of its size.
const AT_LEAST: Duration = Duration::from_secs(120);
/// Slowest supported upload rate in bytes per second, from which the rest of the timeout is calculated.
const SLOWEST: u64 = 20_000;
/// Size of an upload chunk, in bytes.
const PIECE: usize = 64 << 10;
/// Interval between progress reports.
const TICK: Duration = Duration::from_millis(200);
/// Name prefix of incomplete uploads.
pub const PARTIAL: &str = ".part.";

/// Client for large files in the registry's WebDAV directory.
pub struct Shelf {
    place: Place,
    login: Login,
    client: reqwest::Client,
}

impl Shelf {
    /// Creates a client for the directory of `location`. The process's TLS provider must already be installed.
    pub fn new(place: Place, login: Login) -> Result<Self, Failure> {
        let builder =
            reqwest::Client::builder().redirect(Policy::none()).http1_only().connect_timeout(CONNECT);
        let builder = if place.is_local() { builder.no_proxy() } else { builder };
        let client = builder
            .build()
            .map_err(|err| Failure::new(Reason::NotSupported, format!("failed to create the HTTP client: {}", chain(&err))))?;
        Ok(Self { place, login, client })
    }

    /// Returns the URL of a file.
    pub fn url(&self, path: &str) -> Url {
        self.place.url(path)
    }

    /// Returns the size of a file in bytes, or `None` if it does not exist.
    pub async fn size(&self, path: &str) -> Result<Option<u64>, Failure> {
        let ask = || async {
            let answer = self.request(Method::HEAD, &self.place.url(path)).timeout(CONNECT).send().await;
            let answer = answer.map_err(|err| self.silent(path, &err))?;
            match answer.status() {
                StatusCode::NOT_FOUND => Ok(None),
                status if status.is_success() => {
                    let length = answer.headers().get(CONTENT_LENGTH);
                    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
                    Ok(Some(length.unwrap_or_default()))
                }
                status => Err(self.refused("HEAD", path, status)),
            }
        };
        ask.retry(tries()).await
    }

    /// Uploads a file atomically. The callback receives the number of bytes sent so far.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the upload or the move fails. A partial file never appears under the final name.
    pub async fn put(
        &self,
        dir: &str,
        name: &str,
        bytes: &Arc<Vec<u8>>,
        mut told: impl FnMut(u64),
    ) -> Result<(), Failure> {
        let partial = format!("{dir}/{PARTIAL}{name}.{:016x}", rand::random::<u64>());
        let mut left = 3;
        loop {
            match self.send(&partial, bytes, &mut told).await {
                Ok(()) => break,
                Err(_) if left > 1 => left -= 1,
                Err(err) => {
                    self.forget(&partial).await;
                    return Err(err);
                }
            }
        }
        let moved = self.shift(&partial, &format!("{dir}/{name}")).await;
        self.forget(&partial).await;
        moved
    }

    async fn send(
        &self,
        path: &str,
        bytes: &Arc<Vec<u8>>,
        told: &mut impl FnMut(u64),
    ) -> Result<(), Failure> {
        let sent = Arc::new(AtomicU64::new(0));
        let length = bytes.len() as u64;
        let (counter, whole) = (Arc::clone(&sent), Arc::clone(bytes));
        let pieces = (0..bytes.len().div_ceil(PIECE)).map(move |n| {
            let piece = whole[n * PIECE..whole.len().min((n + 1) * PIECE)].to_vec();
            counter.fetch_add(piece.len() as u64, Ordering::Relaxed);
            Ok::<_, std::io::Error>(piece)
        });
        let request = self
            .request(Method::PUT, &self.place.url(path))
            .timeout(AT_LEAST + Duration::from_secs(length / SLOWEST))
            .header(CONTENT_LENGTH, length)
            .body(Body::wrap_stream(stream::iter(pieces)));
        let sending = request.send();
        tokio::pin!(sending);
        let answer = loop {
            tokio::select! {
                answer = &mut sending => break answer.map_err(|err| self.silent(path, &err))?,
                () = tokio::time::sleep(TICK) => told(sent.load(Ordering::Relaxed)),
            }
        };
        if !answer.status().is_success() {
            return Err(self.refused("PUT", path, answer.status()));
        }
        told(length);
        Ok(())
    }

    /// Moves the upload into place. Also succeeds if another client has uploaded the same file in the meantime.
    async fn shift(&self, from: &str, to: &str) -> Result<(), Failure> {
        let method = Method::from_bytes(b"MOVE").unwrap_or_default();
        let request = self.request(method, &self.place.url(from)).timeout(CONNECT);
        let request = request.header("Destination", self.place.url(to).as_str()).header("Overwrite", "F");
        let answer = request.send().await.map_err(|err| self.silent(to, &err));
        match answer {
            Ok(answer) if answer.status().is_success() => Ok(()),
            Ok(answer) if answer.status() == StatusCode::PRECONDITION_FAILED => Ok(()),
            // The move may have succeeded even though its response was lost.
            other => match self.size(to).await? {
                Some(_) => Ok(()),
                None => Err(other
                    .map(|answer| self.refused("MOVE", to, answer.status()))
                    .unwrap_or_else(|err| err)),
            },
        }
    }

    /// Deletes a file on a best-effort basis. A later cleanup of the directory removes leftovers.
    async fn forget(&self, path: &str) {
        let _ = self.request(Method::DELETE, &self.place.url(path)).timeout(CONNECT).send().await;
    }

    fn request(&self, method: Method, url: &Url) -> reqwest::RequestBuilder {
        let Login { username, password } = &self.login;
        self.client.request(method, url.clone()).basic_auth(username, Some(password.expose()))
    }

    fn silent(&self, path: &str, err: &reqwest::Error) -> Failure {
        let mut last: &dyn std::error::Error = err;
        while let Some(next) = last.source() {
            last = next;
        }
        let why = if err.source().is_none() { "no response".to_owned() } else { last.to_string() };
        let why = if err.is_timeout() { "timed out".to_owned() } else { why };
        Failure::new(
            Reason::UploadFailed,
            format!("request to {} failed: {why}; {}", self.url(path), Reason::UploadFailed.remedy()),
        )
    }

    fn refused(&self, method: &str, path: &str, status: StatusCode) -> Failure {
        let reason = match status.as_u16() {
            401 => Reason::RegistryWrongPassword,
            507 => Reason::RegistryFull,
            _ => Reason::UploadFailed,
        };
        let url = self.url(path);
        Failure::new(reason, format!("{method} {url} failed with HTTP {status}; {}", reason.remedy()))
    }
}

fn tries() -> ExponentialBuilder {
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(300)).with_max_times(3).with_jitter()
}
