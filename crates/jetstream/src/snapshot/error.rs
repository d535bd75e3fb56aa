//! The error of taking, reading or restoring one snapshot.

use std::io;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::error::NatsServerRequestError;
use crate::mover::MoveError;

/// The reason why a snapshot could not be taken, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A request to a server failed.
    #[error(transparent)]
    Request(#[from] NatsServerRequestError),
    /// The restored stream did not get its replicas.
    #[error("failed to replicate {0}")]
    Replication(#[from] MoveError),
    /// The snapshot's file could not be read or written.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The server stopped sending or receiving the snapshot.
    #[error("the transfer broke off: {0}")]
    BrokenOff(String),
    /// The snapshot violates its format.
    #[error("the snapshot is damaged: {0}")]
    Malformed(&'static str),
    /// The stream or one of its consumers is not in the expected state.
    #[error("{0}")]
    Mismatch(String),
    /// The caller cancelled the operation.
    #[error("the command was interrupted")]
    Cancelled,
}

impl SnapshotError {
    /// Converts the error to a fault whose message starts with `context`. A fault that the snapshot's reader or writer
    /// returned is passed on unchanged.
    pub(crate) fn to_fault(&self, reason: Reason, context: &str) -> Fault {
        if let Self::File(err) = self
            && let Some(fault) = err.get_ref().and_then(|source| source.downcast_ref::<Fault>())
        {
            return fault.clone();
        }
        let reason = if matches!(self, Self::Cancelled) { Reason::Interrupted } else { reason };
        Fault::new(reason, format!("{context}: {self}"))
    }
}
