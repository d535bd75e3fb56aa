//! A WebDAV client, through which a laptop or a phone reaches the directory that the nodes mount.
//!
//! - [`WebDavBackend`] is a storage for [`forest_shared_file`], which has the whole update algorithm. [`backend`]
//!   describes how file system operations are emulated over HTTP. Its calls block.
//! - [`HttpTransport`] carries the backend's requests, and [`WebDavClient`] is its real implementation.
//! - [`WebDavArtifactStore`] uploads large files. Its calls are asynchronous.
//! - [`WebDavRegistryUrl`] splits a URL into a directory and a file name.
//! - [`propfind`] parses listings, [`status`] status codes, and `etag` ETags. All are pure.
//!
//! This crate must not know what the files contain: it has no nodes, forests or backups. It reads no configuration, and
//! only its advice, such as [`next_step`], names the keys from which the caller took the URL and the login.
//!
//! Credentials are sent only to the configured host because redirects are never followed. They never appear in a URL,
//! an error or a log, and the password never appears in `Debug` output. Every request has a timeout.

pub mod backend;
mod blocking;
pub mod dirs;
mod etag;
pub mod http;
pub mod location;
pub mod propfind;
pub mod status;
pub mod upload;

pub use backend::{ServerConformance, WebDavBackend};
pub use http::{
    HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavClient, WebDavCredentials,
    WebDavSetupError,
};
pub use location::WebDavRegistryUrl;
pub use upload::WebDavArtifactStore;

/// Returns what the operator can do about `error`, if a WebDAV request has caused it.
pub fn next_step<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a str> {
    if let Some(response) = error.downcast_ref::<status::WebDavStatusError>() {
        return response.next_step();
    }
    if let Some(failure) = error.downcast_ref::<HttpTransportError>() {
        return failure.next_step();
    }
    next_step(error.source()?)
}
