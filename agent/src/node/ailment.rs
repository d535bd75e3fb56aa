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
    /// Returns the fault to report. `limit` is the time for which a server may be unresponsive.
    pub fn fault(&self, limit: Duration) -> Fault {
        let message = match self.illness {
            Illness::Silent => format!(
                "its process lives, and neither its monitoring nor its client port says anything, for more than {} s",
                limit.as_secs()
            ),
            Illness::JetStreamGone => {
                "its process lives and JetStream is gone, though there is room on its disk".to_owned()
            }
            Illness::StoreFailed => {
                "writes to its store failed, and streams stay dead of it, though there is room again"
                    .to_owned()
            }
            Illness::Deaf => {
                "it follows a leader, and whatever its clients ask of JetStream is answered by nobody, also after it was reloaded"
                    .to_owned()
            }
        };
        Fault::new(Reason::EngineHung, message).open()
    }
}
