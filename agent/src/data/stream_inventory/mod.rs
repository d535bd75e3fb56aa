//! Gathers the forest's stream inventory ([`forest_core::streams`]) and monitors it for problems. It changes only
//! the leaders that may lack messages or have stopped reading their origins, and every request has a timeout.

mod backlogs;
mod backup_search;
mod gather;
mod history;
mod ingress;
mod listing;
mod monitor;
mod observer;
mod reports;
mod selections;
mod sequence_comparison;
mod server_reader;
pub(crate) mod stalled_origins;
mod suspect_leaders;
mod timeouts;

pub use gather::{LocalServerConnections, StreamInventoryGatherer};
pub use monitor::{StreamHealthReceiver, run_stream_monitor};
