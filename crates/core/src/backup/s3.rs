//! Backup storage in an S3-compatible bucket.
//!
//! It uses only what MinIO, SeaweedFS, Garage and `rclone serve s3` all get right. Some of them ignore the conditions of
//! a write, delete the old object when a write fails, or hide keys from a list with a delimiter. So no write is
//! conditional, only a marker is written twice, and lists have no delimiter. On all four, an object is listed as soon as
//! its write has been acknowledged.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::reason::Reason;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, MultipartUpload, ObjectStore as _, ObjectStoreExt as _,
    RetryConfig,
};
use reqwest::header::{CONTENT_RANGE, HeaderValue};
use reqwest::{Method, StatusCode};
use tokio::runtime::{Handle, Runtime};
use url::Url;

use super::{BackupStorage, FileSizes, RangeReader, StoredFileInfo, WritableBackupStorage};
use crate::backup_location::{BucketAccess, BucketUrl};

const DEFAULT_REGION: &str = "us-east-1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one request, which carries at most one range or one part.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// A request that is refused at once is repeated for about half a minute.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(500),
        max_backoff: Duration::from_secs(8),
        base: 3.0,
    },
    max_retries: 8,
    retry_timeout: Duration::from_mins(2),
};
const RANGE_BYTES: u64 = 4 << 20;
/// The smallest part that S3 accepts.
const MIN_PART_BYTES: usize = 5 << 20;
/// Number of parts after which their size doubles, because an upload has at most 10,000.
const PARTS_PER_SIZE: usize = 1000;
/// Maximum wait for the server to discard the parts of an abandoned upload.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A place in a bucket. Its methods block, and may be called from any thread, including that of a tokio runtime.
#[derive(Debug, Clone)]
pub struct S3Storage {
    store: AmazonS3,
    url: BucketUrl,
    runtime: Arc<RequestRuntime>,
}

/// The runtime on which the requests run. Unlike a plain one, it may be dropped inside another.
#[derive(Debug)]
struct RequestRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Drop for RequestRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Gives `object_store` a client with our rules for proxies, roots and redirects. It also signs the requests, because a
/// signature must cover the checksum that it adds.
#[derive(Debug, Clone)]
struct OwnClient {
    client: reqwest::Client,
    credential: Arc<AwsCredential>,
    region: String,
}

impl HttpConnector for OwnClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for OwnClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // With a default Object Lock retention, Amazon refuses an upload without a checksum. `object_store` offers only the
        // `x-amz-checksum` headers, which not every provider knows.
        if request.method() == Method::PUT {
            let body = HttpResponseBody::new(request.body().clone()).bytes().await?;
            let checksum =
                HeaderValue::try_from(BASE64.encode(Md5::digest(&body))).map_err(invalid_request)?;
            request.headers_mut().insert("content-md5", checksum);
            *request.body_mut() = body.into();
        }
        let authorizer = AwsAuthorizer::new(&self.credential, "s3", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(invalid_request)?;

        let mut response = HttpService::call(&self.client, request).await?;
        // See `findings/rclone-serves-an-s3-range-with-status-200.sh`.
        if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response)
    }
}

fn invalid_request(err: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, err)
}

impl S3Storage {
    /// Prepares the requests to a bucket, but sends none. `roots` is called unless the endpoint uses plain HTTP.
    ///
    /// # Errors
    /// Fails with `backup_storage` if the endpoint is invalid, or if no thread can be started.
    pub fn new(access: &BucketAccess, roots: impl FnOnce() -> TrustRoots) -> Result<Self, Fault> {
        let BucketAccess { url, endpoint, region, credentials } = access;
        let failure = |err: &(dyn std::error::Error + 'static)| {
            Fault::new(Reason::BackupStorage, format!("cannot use {url}: {}", format_chain(err)))
        };

        let server = endpoint.as_deref().map(Url::parse).transpose().map_err(|err| failure(&err))?;
        let is_loopback = server.as_ref().is_some_and(http::has_loopback_host);
        let is_plain_http = server.as_ref().is_some_and(|server| server.scheme() == "http");
        let roots = if is_plain_http { TrustRoots::Empty } else { roots() };
        let client = http::client_builder(ProxyPolicy::unless_loopback(is_loopback), roots)
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build();

        let region = region.as_deref().unwrap_or(DEFAULT_REGION);
        let credential = Arc::new(AwsCredential {
            key_id: credentials.access_key_id.expose().to_owned(),
            secret_key: credentials.secret_access_key.expose().to_owned(),
            token: credentials.session_token.as_ref().map(|token| token.expose().to_owned()),
        });
        let client =
            OwnClient { client: client.map_err(|err| failure(&err))?, credential, region: region.to_owned() };

        let mut builder = AmazonS3Builder::new()
            .with_http_connector(client)
            .with_skip_signature(true)
            .with_retry(RETRY)
            .with_disable_bulk_delete(true)
            .with_bucket_name(&url.bucket)
            .with_region(region)
            // Without credentials, the builder would prepare to ask a cloud's metadata service for them.
            .with_access_key_id(credentials.access_key_id.expose())
            .with_secret_access_key(credentials.secret_access_key.expose())
            // Amazon's other endpoints have no IPv6. An explicit endpoint stays as it is.
            .with_use_dualstack_endpoint(true);
        if let Some(server) = server {
            builder =
                builder.with_endpoint(server.as_str().trim_end_matches('/')).with_allow_http(is_plain_http);
        }
        let store = builder.build().map_err(|err| failure(&err))?;

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|err| failure(&err))?;
        let runtime = Arc::new(RequestRuntime { handle: runtime.handle().clone(), runtime: Some(runtime) });
        Ok(Self { store, url: url.clone(), runtime })
    }

    fn key(&self, path: &str) -> Path {
        self.url.prefix.iter().map(String::as_str).chain(path.split('/')).collect()
    }

    fn start<T: Send + 'static>(&self, request: impl Future<Output = T> + Send + 'static) -> Receiver<T> {
        let (sender, result) = mpsc::channel();
        self.runtime.handle.spawn(async move { drop(sender.send(request.await)) });
        result
    }

    /// Sends the request that `request` makes for the key of `path`, and waits for its result.
    fn call<T, F>(&self, path: &str, request: impl FnOnce(AmazonS3, Path) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let result = self.start(request(self.store.clone(), self.key(path))).recv();
        result.map_err(io::Error::other)?.map_err(|err| to_io_error(&err))
    }

    fn put(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        self.call(path, async move |store, key| store.put(&key, content.into()).await.map(drop))
    }

    /// Returns the entries of the directory `path` that begin with `start`. The size of a directory means nothing.
    fn list_entries(&self, path: &str, start: &str) -> io::Result<FileSizes> {
        let dir = format!("{}/", self.key(path));
        let mut entries = FileSizes::new();
        let mut seen_pages = BTreeSet::new();
        let mut page_token = None;
        loop {
            let prefix = format!("{dir}{start}");
            let options = PaginatedListOptions { page_token, ..PaginatedListOptions::default() };
            let page =
                self.call(path, async move |store, _| store.list_paginated(Some(&prefix), options).await)?;
            let keys: Vec<_> = page.result.objects.iter().map(|object| object.location.as_ref()).collect();

            // A partial list could hide a manifest, whose data would then be deleted.
            let page_id = match keys.first() {
                Some(key) => Some((*key).to_owned()),
                None => page.page_token.clone(),
            };
            if !seen_pages.insert(page_id) {
                return Err(io::Error::other("the server repeats a page of the list"));
            }

            for (key, object) in keys.iter().zip(&page.result.objects) {
                if let Some(name) = key.strip_prefix(&dir).and_then(|rest| rest.split('/').next()) {
                    entries.insert(name.to_owned(), Some(object.size));
                }
            }
            page_token = page.page_token;
            if page_token.is_none() {
                return Ok(entries);
            }
        }
    }
}

impl BackupStorage for S3Storage {
    fn display_path(&self, path: &str) -> String {
        format!("{}/{path}", self.url)
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        Ok(self.list_entries(path, "")?.into_keys().collect())
    }

    fn list_sizes(&self, path: &str) -> io::Result<FileSizes> {
        self.list_entries(path, "")
    }

    /// An id starts with its year. Without that prefix, the list would include every file of every snapshot.
    fn list_backups(&self, path: &str) -> io::Result<Vec<String>> {
        Ok(self.list_entries(path, "2")?.into_keys().collect())
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        let storage = self.clone();
        let path = path.to_owned();
        let mut size = u64::MAX;
        let fetch = move |offset: u64| {
            // A range that starts at the end is an error.
            if offset >= size {
                return Ok(Vec::new());
            }

            let options =
                GetOptions { range: Some((offset..offset + RANGE_BYTES).into()), ..GetOptions::default() };
            let bytes;
            (size, bytes) = storage.call(&path, async move |store, key| {
                let response = store.get_opts(&key, options).await?;
                Ok((response.meta.size, response.bytes().await?))
            })?;
            Ok(bytes.into())
        };

        Ok(Box::new(RangeReader::open(RANGE_BYTES, fetch)?))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        self.call(path, async |store, key| store.delete(&key).await)
    }

    fn remove_empty_dir(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
}

impl WritableBackupStorage for S3Storage {
    fn create(&self, path: &str) -> io::Result<Box<dyn Write + Send>> {
        let storage = self.clone();
        let path = path.to_owned();
        Ok(Box::new(ObjectWriter {
            storage,
            path,
            buffer: Vec::new(),
            upload: None,
            sent_part: None,
            parts: 0,
        }))
    }

    fn info(&self, path: &str) -> io::Result<StoredFileInfo> {
        let object = self.call(path, async |store, key| store.head(&key).await)?;
        Ok(StoredFileInfo { bytes: object.size, modified: object.last_modified.into() })
    }

    fn create_marker(&self, path: &str, content: &[u8]) -> io::Result<()> {
        match self.info(path) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(err) if err.kind() == io::ErrorKind::NotFound => self.put(path, content.to_vec()),
            Err(err) => Err(err),
        }
    }

    fn rewrite_marker(&self, path: &str, content: &[u8]) -> io::Result<()> {
        self.info(path)?;
        self.put(path, content.to_vec())
    }

    /// A cleanup removes the marker before it lists the manifests. So either it sees this manifest, or the check after
    /// the write sees that the marker is gone.
    fn commit(&self, marker: &str, manifest: &str, content: &[u8]) -> io::Result<()> {
        self.put(manifest, content.to_vec())?;
        self.info(marker).map(drop).inspect_err(|err| {
            if err.kind() == io::ErrorKind::NotFound {
                let _ = self.remove_file(manifest);
            }
        })
    }
}

/// Writes a small object with one request, and a larger one in parts. One part is sent while the next is filled.
struct ObjectWriter {
    storage: S3Storage,
    path: String,
    buffer: Vec<u8>,
    upload: Option<Box<dyn MultipartUpload>>,
    sent_part: Option<Receiver<object_store::Result<()>>>,
    parts: usize,
}

impl ObjectWriter {
    fn part_bytes(&self) -> usize {
        MIN_PART_BYTES << (self.parts / PARTS_PER_SIZE)
    }

    fn wait_for_sent_part(&mut self) -> io::Result<()> {
        let Some(result) = self.sent_part.take() else { return Ok(()) };
        result.recv().map_err(io::Error::other)?.map_err(|err| to_io_error(&err))
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.wait_for_sent_part()?;
        let upload = match self.upload.take() {
            Some(upload) => upload,
            None => self.storage.call(&self.path, async |store, key| store.put_multipart(&key).await)?,
        };
        let part = self.upload.insert(upload).put_part(std::mem::take(&mut self.buffer).into());
        self.sent_part = Some(self.storage.start(part));
        self.parts += 1;
        self.buffer.reserve_exact(self.part_bytes());
        Ok(())
    }
}

impl Write for ObjectWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes() {
            self.send_part()?;
        }
        let length = bytes.len().min(self.part_bytes() - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.parts == 0 {
            return self.storage.put(&self.path, std::mem::take(&mut self.buffer));
        }
        self.send_part()?;
        self.wait_for_sent_part()?;
        let mut upload = self.upload.take().ok_or(io::ErrorKind::BrokenPipe)?;
        self.storage.call(&self.path, async move |_, _| upload.complete().await.map(drop))
    }
}

impl Drop for ObjectWriter {
    /// The parts of an upload are invisible, but the provider bills them.
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            let _ = self.storage.start(async move { upload.abort().await }).recv_timeout(ABORT_TIMEOUT);
        }
    }
}

/// Keeps the error code of the server's response. Its other fields can repeat the signed request.
fn to_io_error(err: &object_store::Error) -> io::Error {
    use object_store::Error;

    // `object_store` has the body of a response only as a part of its message.
    let text = err.to_string();
    let code =
        text.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
    let denied = |message: &str| io::Error::new(io::ErrorKind::PermissionDenied, message);
    match (code, err) {
        (Some("NoSuchBucket"), _) => io::Error::other("the bucket does not exist"),
        (Some("InvalidAccessKeyId"), _) => denied("the server does not know the access key"),
        (Some("SignatureDoesNotMatch"), _) => denied("the secret access key is wrong"),
        (Some("QuotaExceeded" | "XMinioStorageFull"), _) => io::ErrorKind::StorageFull.into(),
        (Some("AccessDenied"), _)
        | (None, Error::PermissionDenied { .. } | Error::Unauthenticated { .. }) => {
            denied("the server denies access")
        }
        (_, Error::NotFound { .. }) => io::ErrorKind::NotFound.into(),
        (Some(code), _) => io::Error::other(format!("the server responds with {code:.80}")),
        (None, _) => {
            let causes = std::iter::successors(Some(err as &dyn std::error::Error), |err| err.source());
            io::Error::other(format!("{:.300}", causes.last().map_or(text, ToString::to_string)))
        }
    }
}
