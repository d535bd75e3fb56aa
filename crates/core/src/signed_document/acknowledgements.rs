//! The losses that the operator knows about.
//!
//! Each kind of loss has a counter. A node compares it with the value that it remembers, so an acknowledgement depends on
//! no clock, and also reaches a node that was down when it was given.

use forest_basics::binary::Sha256;
use jiff::Timestamp;

use super::ForestDocument;

/// A kind of loss that the operator can acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "snake_case")]
pub enum AcknowledgedLoss {
    /// Streams have lost their newest messages.
    Messages,
    /// A change has damaged replicas, so that a node has failed its gate.
    Replicas,
    /// The last good backup is gone.
    Backup,
    /// A node has left behind a disk that was not wiped. Only morpheus reports this.
    UnwipedDisk,
    /// The operator has accepted a plan that lists streams as lost. See [`ForestDocument::accepted_loss_of`].
    Planned,
}

impl ForestDocument {
    /// Returns a number that grows whenever the operator acknowledges `loss`. It is 0 before the first time.
    #[must_use]
    pub fn acknowledgement(&self, loss: AcknowledgedLoss) -> u64 {
        self.acknowledged.get(loss.as_ref()).copied().unwrap_or_default()
    }

    /// Records a new acknowledgement of `loss`.
    pub fn acknowledge(&mut self, loss: AcknowledgedLoss, now: Timestamp) {
        // Starting from the time keeps the counter growing even if a recovery has replaced the document.
        let counter = self.acknowledgement(loss).saturating_add(1).max(now.as_second().unsigned_abs());
        self.acknowledged.insert(loss.as_ref().to_owned(), counter);
    }

    /// Records that the operator has accepted what `streams` have lost so far.
    pub fn accept_losses_of(&mut self, streams: &[String], now: Timestamp) {
        self.acknowledge(AcknowledgedLoss::Planned, now);
        let counter = self.acknowledgement(AcknowledgedLoss::Planned);
        self.acknowledged.extend(streams.iter().map(|stream| (stream_key(stream), counter)));
    }

    /// Returns the counter of the last [planned loss](AcknowledgedLoss::Planned) that named `stream`, or 0.
    #[must_use]
    pub fn accepted_loss_of(&self, stream: &str) -> u64 {
        self.acknowledged.get(&stream_key(stream)).copied().unwrap_or_default()
    }
}

/// A digest keeps the document small, and the names that clients have chosen off the share.
fn stream_key(stream: &str) -> String {
    Sha256::digest(stream).hex_prefix(16)
}
