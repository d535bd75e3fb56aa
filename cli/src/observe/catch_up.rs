//! Waits until the replicas on some nodes have caught up with their leaders. A healthy node can still be far behind.

use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::rpc::ListStreams;
use forest_core::streams::{CatchUpScope, ReplicaCatchUpTracker, format_name_list};
use forest_core::wait::Poller;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// An agent gathers a new inventory at most once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive failures to read the inventory after which the wait ends.
const MAX_READ_FAILURES: u32 = 3;

impl LocatedForest<'_> {
    /// Waits until every replica that is assigned to `nodes` is running and has caught up. Replicas on other nodes, and
    /// those that cannot have a quorum, are ignored.
    ///
    /// # Errors
    /// Fails with `replicas_behind`, naming the streams and consumers, or with the reason why they cannot be read.
    pub(crate) async fn wait_for_replicas(
        &self,
        nodes: &[NodeId],
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let Some(reporter) = nodes.first() else { return Ok(()) };
        let scope = CatchUpScope::OnNodes(nodes.iter().map(ToString::to_string).collect());
        let mut tracker = ReplicaCatchUpTracker::new(scope);
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let mut failures = 0;
        loop {
            let error = match self.query(reporter, ListStreams, progress).await {
                Ok(inventory) => {
                    failures = 0;
                    let lagging = tracker.observe(&inventory);
                    if lagging.is_empty() {
                        return Ok(());
                    }
                    let names = format_name_list(&lagging);
                    let label = self.record.id.as_str();
                    let phase = "waiting for replicas to catch up";
                    progress.set_status(label, phase);
                    progress.set_wait(label, WaitKind::Normal, &format!("{phase}: {names}"));
                    let message = format!(
                        "these replicas did not catch up within {} s: {names}\nnext: morpheus stream list {}",
                        timeout.as_secs(),
                        self.record.id
                    );
                    CliError::new(Reason::ReplicasBehind, message)
                }
                Err(error) if failures + 1 == MAX_READ_FAILURES => return Err(error),
                Err(error) => {
                    failures += 1;
                    error
                }
            };
            poller.pause_or(error).await?;
        }
    }
}
