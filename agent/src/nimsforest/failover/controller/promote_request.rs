//! Follows the operator's requests to move NimsForest to another node.

use std::time::Duration;

use forest_shared_file::{Clock, SystemClock};

use crate::nimsforest::failover::lease::stream::{LeaderLeaseStreamClient, StoredPromoteRequest};

/// Age at which an operator's request to move NimsForest to another node expires. A waiting command repeats its
/// request, so an older one was left by a killed command.
const PROMOTE_REQUEST_TTL: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct PromoteRequests {
    /// Sequence number of the last request to move NimsForest to another node, and the time at which it was first seen.
    last: Option<(u64, Duration)>,
}

impl PromoteRequests {
    /// Returns the node named in an unexpired request to move NimsForest to another node. The lease holder withdraws an
    /// expired request.
    pub(super) async fn active_target(
        &mut self,
        lease_stream: &LeaderLeaseStreamClient,
        holds_lease: bool,
    ) -> Option<String> {
        let StoredPromoteRequest { node, sequence } =
            lease_stream.read_promote_request().await.ok().flatten()?;
        let now = SystemClock.boottime();
        self.last.take_if(|(known_sequence, _)| *known_sequence != sequence);
        let (_, since) = *self.last.get_or_insert((sequence, now));
        if now.saturating_sub(since) < PROMOTE_REQUEST_TTL {
            return Some(node);
        }
        if holds_lease {
            tracing::info!(node, "withdrawing an expired request to move NimsForest");
            // A failed request is retried in the next iteration.
            let _ = lease_stream.publish_promote_request("").await;
        }
        None
    }
}
