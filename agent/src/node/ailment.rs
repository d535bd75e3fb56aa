//! Describes a child process that is still running but hung.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use crate::fault::Fault;

/// The kind of hang. Each kind lasts until the process is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Illness {
    /// Neither the monitoring port nor the client port responds.
    Silent,
    /// JetStream is no longer available.
    JetStreamGone,
    /// Writes failed, and the affected streams remain unusable.
    StoreFailed,
    /// The server follows a meta leader, but its clients' JetStream API requests get no response.
    Deaf,
}

/// A hung process that must be restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ailment {
    pub pid: u32,
    pub illness: Illness,
    /// Time at which the hang was detected.
    pub since: Instant,
}

impl Ailment {
    /// Returns the fault to report. `timeout` is the time for which a server may be unresponsive.
    pub fn fault(&self, limit: Duration) -> Fault {
        let message = match self.illness {
            Illness::Silent => format!(
                "the server is hung: its monitoring and client ports have not responded for over {} s",
                limit.as_secs()
            ),
            Illness::JetStreamGone => {
                "the server is running but JetStream is unavailable, although the disk has free space".to_owned()
            }
            Illness::StoreFailed => {
                "streams are still unusable after failed store writes, although the disk has free space"
                    .to_owned()
            }
            Illness::Deaf => {
                "the server has a meta leader, but JetStream API requests get no response even after a reload"
                    .to_owned()
            }
        };
        Fault::new(Reason::EngineHung, message).open()
    }
}
