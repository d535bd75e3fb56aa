//! The error of taking, reading or restoring one snapshot.

use std::io;

use forest_core::reason::Reason;

use crate::fault::Fault;
use crate::health::client::AgentRequestError;
use crate::nats::error::NatsServerRequestError;

/// The reason why a snapshot could not be taken, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Request(#[from] NatsServerRequestError),
    #[error(transparent)]
    Inventory(#[from] AgentRequestError),
    /// The snapshot's file could not be read or written.
    #[error(transparent)]
    File(#[from] io::Error),
    #[error("the transfer broke off: {0}")]
    BrokenOff(String),
    #[error("the snapshot is damaged: {0}")]
    Malformed(&'static str),
    /// The stream or one of its consumers is not in the expected state.
    #[error("{0}")]
    Mismatch(String),
    #[error("the command was interrupted")]
    Cancelled,
}

impl SnapshotError {
    /// Converts the error to a fault whose message starts with `context`. A fault that the snapshot's reader or writer
    /// returned is passed on unchanged.
    pub fn to_fault(&self, reason: Reason, context: &str) -> Fault {
        if let Self::File(err) = self
            && let Some(fault) = err.get_ref().and_then(|source| source.downcast_ref::<Fault>())
        {
            return fault.clone();
        }
        let reason = if matches!(self, Self::Cancelled) { Reason::Interrupted } else { reason };
        Fault::new(reason, format!("{context}: {self}"))
    }
}
