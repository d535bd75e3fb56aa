//! The WireGuard tunnel for NimsForest's routes, whose server takes no TLS.
//!
//! The device has no address, and each peer's endpoint is also its allowed address. Routing rules steer only the route and
//! monitoring ports into it, so no server needs another address or a restart, and open connections move with them.
//!
//! ```text
//! TCP from or to a route port ────────────┐                  ┌─► default dev forest0
//!                                         ├──► own table ────┤
//! a monitoring port, with a peer ─────────┘                  └─► unreachable, if the device is gone
//! ```
//!
//! Port 8223 stays outside. It has its own TLS, and carries the built-in share and the diagnosis while the tunnel is down.
//! No server starts before the rules exist, and the firewall drops routes outside the tunnel in case they are deleted.
//!
//! All of it is in the kernel, so it needs no running agent. A host without a member's key gets no reply from a route port,
//! whatever the firewall says. [`plan`] and [`observed`] are pure, and only [`system`] runs `ip` and `wg`.

pub mod observed;
pub mod plan;
mod system;
#[cfg(test)]
mod tests;

pub use system::{TunnelSystem, unavailable};

/// The number of the tunnel's routing table.
const TABLE: &str = "6222";
