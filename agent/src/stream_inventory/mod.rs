//! Gathers the forest's stream inventory ([`forest_core::streams`]) and monitors it for problems. It only reads, and
//! every request has a timeout.

mod gather;
mod monitor;

pub use gather::StreamInventoryGatherer;
pub use monitor::{StreamHealthReceiver, run_stream_monitor};
