//! The control socket: the Unix socket through which commands ask the daemon to act.
//!
//! ```text
//!  command                                daemon
//!  client::send_request ── connect ─────► server: is the peer the daemon's owner or root?
//!                       ◄─ Hello ───────  the command checks that this is its node's daemon
//!                       ── request ─────► operations: persist the request and wake the reconciler
//!                       ◄─ Accepted ────  the request now survives a crash
//!                       ◄─ Note ────────  follow the node status
//!                       ◄─ Reply/Failed ─
//! ```
//!
//! A connection carries one request. Its operation is cancelled when the command disconnects or the daemon exits, but
//! the reconciler completes whatever has been persisted. A command that loses its connection reconnects, so it follows
//! its operation across a reload or a crash of the daemon.

mod client;
mod operations;
mod protocol;
mod server;
mod socket;

pub use client::send_request;
pub use operations::{DaemonHandles, already_left};
pub use protocol::{ControlRequest, EmptyStoreAccepted};
pub use server::serve;

#[cfg(test)]
mod tests;
