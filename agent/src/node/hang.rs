//! Describes a child process that is still running but hung.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

/// The way in which a server process is hung. Each kind lasts until the process is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsServerHangKind {
    /// Neither the monitoring port nor the client port responds.
    Unresponsive,
    /// The server is running, but its JetStream is no longer available.
    JetStreamUnavailable,
    /// Writes to the JetStream store failed, and the affected streams remain unusable.
    StoreFailed,
    /// The server follows a meta leader, but its clients' JetStream API requests get no response.
    ApiUnreachable,
}

/// A hung process that must be restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DetectedServerHang {
    pub pid: u32,
    pub kind: NatsServerHangKind,
    /// Time at which the hang was detected.
    pub since: Instant,
}

impl DetectedServerHang {
    /// Returns the fault to report for the hung server. `timeout` is the time for which a server may be unresponsive.
    pub fn fault(&self, timeout: Duration) -> Fault {
        let message = match self.kind {
            NatsServerHangKind::Unresponsive => format!(
                "the server is hung: its monitoring and client ports have not responded for over {} s",
                timeout.as_secs()
            ),
            NatsServerHangKind::JetStreamUnavailable => {
                "the server is running but JetStream is unavailable, although the disk has free space"
                    .to_owned()
            }
            NatsServerHangKind::StoreFailed => {
                "streams are still unusable after failed store writes, although the disk has free space"
                    .to_owned()
            }
            NatsServerHangKind::ApiUnreachable => {
                "the server has a meta leader, but JetStream API requests get no response even after a reload"
                    .to_owned()
            }
        };
        Fault::new(Reason::EngineHung, message).mark_public()
    }
}
