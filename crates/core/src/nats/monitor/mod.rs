//! The responses in which nats-server describes itself, its streams and its consumers.
//!
//! The monitoring port (8222), the system account and the JetStream API use the same shapes, and fields have the
//! server's names. Parsing is tolerant: a key that a server version lacks gets its default value, and unknown keys are
//! ignored. Only configurations keep them, so that an update changes nothing else.
//!
//! See <https://docs.nats.io/running-a-nats-service/nats_admin/monitoring> and
//! <https://docs.nats.io/reference/reference-protocols/nats_api_reference>.

mod consumer;
mod jsz;
mod metadata;
mod packing;
mod paging;
mod policies;
mod server;
mod stream;
#[cfg(test)]
mod tests;

pub use consumer::*;
pub use jsz::*;
pub use metadata::JetStreamMetadata;
pub use paging::JetStreamListPage;
pub use policies::{DiscardPolicy, RetentionPolicy, StorageType};
pub use server::*;
pub use stream::*;
