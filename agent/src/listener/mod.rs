//! Accepts the connections of the agent's public ports: the health port and those of applications. It limits their
//! number and times out idle ones, so that no traffic can exhaust the memory or descriptors that the agent needs.

mod accept;
mod conn_limit;
pub mod member_tls;
mod timeout;
mod tls;

pub use accept::{
    AcceptedConnection, ConnectionTasks, HealthListenerLimits, accept, listen, serve_plain_connection,
};
pub use conn_limit::{ConnActivity, ConnLimits, DESIRED_DESCRIPTOR_LIMIT, EvictionCounts};
pub use timeout::ConnTimeouts;
pub use tls::TlsAcceptorCache;
