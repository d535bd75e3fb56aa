//! Copies streams and their consumers out of a forest and back. `docs/backup-consistency.md` states the guarantee.
//!
//! ```text
//!  capture:  consumer positions ─► the server's snapshot ─► keys that it missed ─► SnapshotSink
//!  restore:  plan ─► SnapshotSource ─► a stream that clients cannot publish to ─► count on each replica ─► open it
//! ```
//!
//! This module knows nothing about where snapshots are kept. It calls the blocking reader or writer of a snapshot
//! directly, so its futures belong on the main thread of a command, with a runtime worker for the NATS connection.

mod capture;
mod error;
pub mod format;
mod progress;
mod record;
pub mod restore;
pub mod sources;
mod subjects;
pub mod temp_server;
pub mod transfer;
mod verify;

use std::io::{self, Read, Write};
use std::time::Duration;

use forest_core::reason::Reason;

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
pub use capture::{CaptureOutcome, capture_stream, list_backup_candidates, stream_fingerprint};
pub use error::SnapshotError;
pub use progress::ProgressCallback;
pub use record::StreamBackupRecord;
pub use restore::prepare_restore;
pub use verify::verify_snapshots;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The destination of one stream's snapshot. An I/O error that wraps a [`Fault`] is reported as that fault.
pub trait SnapshotSink {
    type Writer: Write;

    /// Starts an empty snapshot. It is called again for each retry, after the previous writer has been dropped.
    fn create(&mut self) -> io::Result<Self::Writer>;
}

/// The snapshots of a backup. An I/O error that wraps a [`Fault`] is reported as that fault.
pub trait SnapshotSource {
    /// Opens the snapshot of `stream`. The reader may report damage as late as at the end of the file, because no
    /// restore is completed before that.
    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>>;
}

/// Connects to the node's own server.
///
/// # Errors
/// Fails with `snapshot_failed` if the server does not accept the connection.
pub async fn connect(settings: &AgentSettings) -> Result<NatsClient, Fault> {
    let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await;
    nats.map_err(|err| Fault::new(Reason::SnapshotFailed, err.to_string()))
}
