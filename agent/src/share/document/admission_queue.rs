//! Group commit for the document of an open forest. A new node that waits for the lease queues its key, and the holder
//! admits all such nodes with one signature. This grants nothing, because every client of the share can sign that
//! document. The module does no I/O.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_core::keys::NodePublicKey;
use forest_core::signed_document::SignedForestDocument;
use forest_shared_file::{CorruptFileError, SharedFile};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Age at which a request may be the leftover of a dead process. A node that is still waiting then admits itself.
const REQUEST_TTL: Duration = Duration::from_secs(10);

/// The intent of a node that wants to become a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct AdmissionRequest {
    pub(super) node: NodeId,
    pub(super) key: NodePublicKey,
    pub(super) requested_at: Timestamp,
}

impl AdmissionRequest {
    /// Returns whether the request is recent, and no other in `queue` claims its node id for another key.
    pub(super) fn is_undisputed(&self, queue: &[Self], now: Timestamp) -> bool {
        now.duration_since(self.requested_at).unsigned_abs() < REQUEST_TTL
            && queue.iter().all(|other| other.node != self.node || other.key == self.key)
    }
}

/// The share's file, with the requests that the lease holder has collected. Only the file is written.
#[derive(Debug, Clone)]
pub(super) struct DocumentWithRequests {
    pub(super) file: SignedForestDocument,
    pub(super) requests: Vec<AdmissionRequest>,
}

impl From<SignedForestDocument> for DocumentWithRequests {
    fn from(file: SignedForestDocument) -> Self {
        Self { file, requests: Vec::new() }
    }
}

impl SharedFile for DocumentWithRequests {
    /// A trial would seal and sign a document, which is the work that the queue saves.
    const TRIES_CHANGE_BEFORE_INTENT: bool = false;

    fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError> {
        SignedForestDocument::parse(bytes).map(Self::from)
    }

    fn render(&self) -> String {
        self.file.render()
    }

    fn empty() -> Self {
        SignedForestDocument::empty().into()
    }

    fn with_next_revision(self, _: &Self) -> Self {
        self
    }

    fn repaired_from(&self, _: &Self) -> Option<Self> {
        None
    }

    fn with_intent(&self, intent: &[u8]) -> Result<Option<Self>, CorruptFileError> {
        let request = serde_json::from_slice(intent)
            .map_err(|_| CorruptFileError("invalid queued admission".to_owned()))?;
        let mut next = self.clone();
        next.requests.push(request);
        Ok(Some(next))
    }
}
