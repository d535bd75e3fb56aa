//! The registry's WebDAV backend, through which the CLI accesses the directory that the nodes mount.
//!
//! [`WebDavBackend`] and the file system backend share one update algorithm (`forest_core::registry`), and none of it is
//! implemented here. [`backend`] describes how file system operations are emulated over HTTP.
//!
//! - [`WebDavRegistryUrl`] splits the URL into a directory and a file name.
//! - [`propfind`] parses listings, [`status`] status codes, and `etag` ETags. All are pure.
//! - [`HttpTransport`] is the transport trait, and [`WebDavClient`] is its real implementation.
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

pub use backend::WebDavBackend;
pub use http::{
    HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavClient, WebDavCredentials,
    WebDavSetupError,
};
pub use location::WebDavRegistryUrl;
pub use upload::WebDavArtifactStore;

/// Returns what the operator can do about `error`, if a WebDAV request has caused it.
pub(crate) fn next_step<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a str> {
    if let Some(response) = error.downcast_ref::<status::WebDavStatusError>() {
        return response.next_step();
    }
    if let Some(failure) = error.downcast_ref::<HttpTransportError>() {
        return failure.next_step();
    }
    next_step(error.source()?)
}
