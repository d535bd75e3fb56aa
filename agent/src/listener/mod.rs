//! Accepts the connections of the agent's public ports: the health port and those of applications. It limits their
//! number and times out idle ones, so that no traffic can exhaust the memory or descriptors that the agent needs.

mod accept;
mod conn_limit;
mod http;
pub mod member_tls;
mod relay;
mod timeout;
mod tls;

pub use accept::{AcceptedConnection, ConnectionTasks, bind, listen, next_client};
pub use conn_limit::{ConnActivity, ConnLimits, DESIRED_DESCRIPTOR_LIMIT, EvictionCounts, descriptor_limit};
pub use http::serve_connection;
pub use relay::{RelayTimeouts, relay};
pub use timeout::ConnTimeouts;
pub use tls::TlsAcceptorCache;
