//! The registry's WebDAV backend, through which the CLI accesses the directory that the nodes mount.
//!
//! [`WebDavBackend`] and the file system backend share one update algorithm (`forest_core::registry`), and none of it is
//! implemented here. [`door`] describes how file system operations are emulated over HTTP.
//!
//! - [`WebDavLocation`] splits the URL into a directory and a file name.
//! - [`propfind`] parses listings, [`answer`] status codes, and `etag` ETags. All are pure.
//! - `conformance` checks before the first update that the server provides mutual exclusion.
//! - [`HttpTransport`] is the transport trait, and [`WebDavClient`] is its real implementation.
//!
//! Credentials are sent only to the configured host because redirects are never followed. They never appear in a URL,
//! an error or a log, and the password never appears in `Debug` output. Every request has a timeout.

pub mod answer;
mod bridge;
pub mod dirs;
pub mod door;
pub mod http;
pub mod place;
mod proof;
pub mod propfind;
pub mod shelf;
mod state;

pub use door::WebDavBackend;
pub use http::{HttpResponse, WebDavClient, HttpTransport, HttpError, WebDavCredentials, HttpRequest};
pub use place::WebDavLocation;
pub use shelf::ArtifactStore;
