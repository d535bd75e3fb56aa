//! Gathers the forest's stream inventory ([`forest_core::streams`]) and monitors it for problems. The monitor
//! also watches for leaders that may lack messages or have stopped reading their origins. Every request has a timeout.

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
mod timeouts;

pub use gather::{LocalServerConnections, StreamInventoryGatherer};
pub use monitor::{StreamHealthReceiver, run_stream_monitor};
