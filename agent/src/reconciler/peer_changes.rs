//! Combines changes that other nodes cause into fewer reconcile passes.
//!
//! Each joining node writes to the share several times and changes the meta group. If every node answered each change
//! with a pass, and with a reload and a firewall update for each new peer, the work would grow with the square of the
//! node count. The minimum interval between such passes therefore grows with the forest. The first change after a quiet
//! period is handled at once.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between two passes, for each peer beyond the second.
const PASS_INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
const MAX_PASS_INTERVAL: Duration = Duration::from_millis(750);

/// The changes by other nodes that no reconcile pass has read yet.
#[derive(Debug, Default)]
pub(super) struct PendingPeerChanges {
    last_pass_at: Option<Instant>,
    pass_due_at: Option<Instant>,
}

impl PendingPeerChanges {
    /// Records a change on a node that has `peers` peers. Returns whether a pass should start now. Otherwise
    /// [`Self::wait_until_due`] returns when it should.
    pub(super) fn record_change(&mut self, peers: usize) -> bool {
        let interval = PASS_INTERVAL_PER_PEER * u32::try_from(peers.saturating_sub(2)).unwrap_or(u32::MAX);
        let due_at = self.last_pass_at.map(|last_pass_at| last_pass_at + interval.min(MAX_PASS_INTERVAL));
        self.pass_due_at = due_at.filter(|due_at| *due_at > Instant::now());
        self.pass_due_at.is_none()
    }

    /// Records the request of a full pass, which covers all changes so far.
    pub(super) fn record_pass(&mut self) {
        *self = Self { last_pass_at: Some(Instant::now()), pass_due_at: None };
    }

    /// Waits until a postponed pass is due, or forever if there is none. Cancel safe.
    pub(super) async fn wait_until_due(&self) {
        match self.pass_due_at {
            Some(due_at) => tokio::time::sleep_until(due_at).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_of_changes_in_a_large_forest_causes_one_immediate_and_one_postponed_pass() {
        let mut changes = PendingPeerChanges::default();
        assert!(changes.record_change(29));
        changes.record_pass();

        assert!((0..30).all(|_| !changes.record_change(29)));
        assert!(timeout(PASS_INTERVAL_PER_PEER, changes.wait_until_due()).await.is_err());
        assert!(timeout(MAX_PASS_INTERVAL, changes.wait_until_due()).await.is_ok());
        changes.record_pass();

        assert!(timeout(MAX_PASS_INTERVAL * 2, changes.wait_until_due()).await.is_err());
        assert!(changes.record_change(29), "the forest has been quiet");
    }

    #[tokio::test(start_paused = true)]
    async fn forest_of_three_nodes_postpones_no_pass() {
        let mut changes = PendingPeerChanges::default();
        changes.record_pass();
        assert!(changes.record_change(2));
    }
}
