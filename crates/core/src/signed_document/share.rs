//! The location of a forest's built-in share, and the two documents that move it.
//!
//! ```text
//!   generation 1 on A ──propose──► generation 2, no share ──a majority has stored it: confirm──► generation 2 on B
//! ```
//!
//! Both are committed like any other document. Of two proposals that follow the same document, at most one therefore gets
//! a majority, and its confirmation supersedes any uncommitted document that the former host still holds.

use std::net::IpAddr;

use forest_basics::id::NodeId;
use forest_shared_file::RegistryBackendErrorKind;
use forest_shared_file::remote::ShareFailure;
use serde::{Deserialize, Serialize};

use super::ForestDocument;

/// The member that keeps the share's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareLocation {
    /// The number of this location. Each generation has a directory of its own.
    pub generation: u64,
    /// The member, or `None` while no node is installed. The directory is then on the operator's machine.
    pub host: Option<NodeId>,
    /// The addresses of the host, the most likely first, for a node that has never read the registry.
    pub addresses: Vec<IpAddr>,
    /// Whether the move to this location has yet to be confirmed. No share is in use until then.
    pub is_proposed: bool,
}

impl ForestDocument {
    /// Returns the generation of the built-in share, or 0 if the share is external.
    #[must_use]
    pub fn share_generation(&self) -> u64 {
        self.share.as_ref().map_or(0, |share| share.generation)
    }

    /// Returns whether this document proposes a move of the built-in share.
    #[must_use]
    pub fn proposes_share_move(&self) -> bool {
        self.share.as_ref().is_some_and(|share| share.is_proposed)
    }

    /// Returns the member that may serve the built-in share.
    ///
    /// # Errors
    /// Says why none may.
    pub fn share_host(&self) -> Result<&NodeId, ShareFailure> {
        let share =
            self.share.as_ref().ok_or_else(|| ShareFailure::no_host("the forest has an external share"))?;
        let host = share.host.as_ref().ok_or_else(|| ShareFailure::no_host("no node keeps the share yet"))?;
        if share.is_proposed {
            let message = format!("the move of the share to {host} has not been confirmed");
            return Err(ShareFailure::new(RegistryBackendErrorKind::Moving, message));
        }
        if self.key_of(host).is_none() {
            return Err(ShareFailure::no_host(format!("{host} keeps the share, and is no longer a member")));
        }
        Ok(host)
    }
}
