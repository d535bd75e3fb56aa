//! The server processes of a node, and their configuration.
//!
//! Every node runs the [`engine`]. It may also run the [`witness`], which only votes, and the [`ingress`] server, which
//! accepts external clients. [`forest_host::supervisor`] keeps them running, and [`reload`] makes them load a new
//! configuration. The reconciler's steps decide when each of them runs.

pub mod denied_inbox;
pub mod engine;
pub mod ingress;
pub mod log_filter;
pub mod log_line;
pub mod reload;
pub mod witness;
