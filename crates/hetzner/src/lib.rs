//! A thin client for the parts of Hetzner's Cloud and Storage Box APIs that morpheus uses.
//!
//! - [`credentials`] validates the token and the endpoint.
//! - [`types`] has the request and response types, and [`endpoints`], [`dns`] and [`load_balancers`] have the requests.
//! - [`storage`] and [`subaccounts`] cover Storage Boxes, which a different host serves.
//! - [`actions`] waits for the operations that a request has started.
//! - `transport` adds the token, the limits, rate limiting and all retries to each request.
//!
//! This crate must not know forests, nodes or what a label means, and does not decide which resources should exist. The
//! caller passes in the endpoint, the token and the [`timing`].
//!
//! # Errors
//!
//! Every request fails with a [`HetznerApiError`] if the API rejects it, does not respond, or sends an invalid response.
//! Unknown values and missing fields in a response are tolerated. A request that may have taken effect is retried only
//! if the API would reject a duplicate by its name. The token never appears in an error or in `Debug` output.
#![expect(clippy::missing_errors_doc, reason = "all requests fail in the ways that are described above")]

pub mod actions;
pub mod credentials;
pub mod dns;
pub mod endpoints;
pub mod error;
pub mod load_balancers;
mod rate_limit;
pub mod storage;
pub mod subaccounts;
pub mod timing;
mod transport;
pub mod types;

pub use credentials::HetznerApiCredentials;
pub use endpoints::HetznerClient;
pub use error::{HetznerApiError, HetznerErrorCode};
pub use timing::HetznerApiTiming;
