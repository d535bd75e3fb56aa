//! A thin client for the parts of the Hetzner Cloud API that morpheus uses.
//!
//! - [`access`] resolves the token and the endpoints.
//! - [`wire`] has the request and response types, and [`calls`] has the requests.
//! - [`storage`] and [`subaccounts`] cover Storage Boxes, which a different host serves.
//! - `transport` adds the token, the limits, rate limiting and all retries to each request.
//! - [`error`] maps failures to reason codes and remedies.
//!
//! Unknown values and missing fields in a response are tolerated. A request that may have taken effect is retried only
//! if the API would reject a duplicate by its name. The token never appears in an error or in `Debug` output.

pub mod access;
pub mod actions;
mod budget;
pub mod calls;
pub mod error;
pub mod storage;
pub mod subaccounts;
mod transport;
pub mod wire;

pub use access::ApiCredentials;
pub use calls::HetznerClient;
pub use error::{ApiError, ApiErrorCode};
pub use transport::ApiTiming;
