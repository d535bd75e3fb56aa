//! The losses that the operator knows about.
//!
//! Each kind of loss has a counter. A node compares it with the value that it remembers, so an acknowledgement depends on
//! no clock, and also reaches a node that was down when it was given.

use jiff::Timestamp;

use super::ForestDocument;

/// A kind of loss that the operator can acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcknowledgedLoss {
    /// Streams have lost their newest messages.
    Messages,
    /// A change has damaged replicas, so that a node has failed its gate.
    Replicas,
    /// The last good backup is gone.
    Backup,
}

impl AcknowledgedLoss {
    fn key(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Replicas => "replicas",
            Self::Backup => "backup",
        }
    }
}

impl ForestDocument {
    /// Returns a number that grows whenever the operator acknowledges `loss`. It is 0 before the first time.
    #[must_use]
    pub fn acknowledgement(&self, loss: AcknowledgedLoss) -> u64 {
        self.acknowledged.get(loss.key()).copied().unwrap_or_default()
    }

    /// Records a new acknowledgement of `loss`.
    pub fn acknowledge(&mut self, loss: AcknowledgedLoss, now: Timestamp) {
        // Starting from the time keeps the counter growing even if a recovery has replaced the document.
        let counter = self.acknowledgement(loss).saturating_add(1).max(now.as_second().unsigned_abs());
        self.acknowledged.insert(loss.key().to_owned(), counter);
    }
}
