//! The registry's WebDAV backend, through which the CLI accesses the directory that the nodes mount.
//!
//! [`WebDav`] and the file system backend share one update algorithm (`forest_core::registry`), and none of it is
//! implemented here. [`door`] describes how file system operations are emulated over HTTP.
//!
//! - [`Place`] splits the URL into a directory and a file name.
//! - [`propfind`] parses listings, [`answer`] status codes, and `etag` ETags. All are pure.
//! - `conformance` checks before the first update that the server provides mutual exclusion.
//! - [`Http`] is the transport trait, and [`Client`] is its real implementation.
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

pub use door::WebDav;
pub use http::{Answer, Client, Http, HttpError, Login, Request};
pub use place::Place;
pub use shelf::Shelf;
