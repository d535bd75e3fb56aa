//! A thin client for the parts of the Hetzner Cloud API that morpheus uses.
//!
//! - [`credentials`] validates the token and the endpoints.
//! - [`types`] has the request and response types, and [`endpoints`] has the requests.
//! - [`storage`] and [`subaccounts`] cover Storage Boxes, which a different host serves.
//! - `transport` adds the token, the limits, rate limiting and all retries to each request.
//! - [`error`] maps failures to reason codes.
//!
//! Unknown values and missing fields in a response are tolerated. A request that may have taken effect is retried only
//! if the API would reject a duplicate by its name. The token never appears in an error or in `Debug` output.

pub mod actions;
pub mod credentials;
pub mod dns;
pub mod endpoints;
pub mod error;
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
