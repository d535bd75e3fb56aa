//! Waits until the replicas on some nodes have caught up with their leaders. A healthy node can still be far behind.

use std::cell::RefCell;
use std::ops::ControlFlow::Break;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::rpc::ListStreams;
use forest_core::streams::{CatchUpScope, CopyProgress, ReplicaCatchUpTracker, format_name_list};

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::observe::members::{MemberResponses, MemberWait};
use crate::ui::progress::{ProgressReporter, WaitKind};

/// An agent gathers a new inventory at most once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl LocatedForest<'_> {
    /// Waits until every replica that is assigned to `nodes` is running and has caught up. Replicas on other nodes, and
    /// those that cannot have a quorum, are ignored. The `timeout` starts again whenever a replica gets more of its
    /// messages, or fewer replicas are behind.
    ///
    /// # Errors
    /// Fails with `replicas_behind`, naming the streams and consumers or a node that has died, or with the reason why
    /// they cannot be read.
    pub(crate) async fn wait_for_replicas(
        &self,
        nodes: &[NodeId],
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let Some(reporter) = nodes.first() else { return Ok(()) };
        let scope = CatchUpScope::OnNodes(nodes.iter().map(ToString::to_string).collect());
        let tracker = RefCell::new(ReplicaCatchUpTracker::new(scope));
        let copies = RefCell::new(CopyProgress::default());
        let poller = RefCell::new(Poller::new(timeout, POLL_INTERVAL));
        let id = self.record.id.as_str();

        // One node lists the replicas of all. The others only have to stay alive.
        let ask = async |node: &NodeId| {
            self.member_health(node).await.map_err(|cause| {
                let message = format!("{node} stopped responding before it had caught up: {}", cause.message);
                let next = format!("run `morpheus doctor {id}`");
                CliError::new(Reason::ReplicasBehind, message).or_next(next)
            })?;
            if node != reporter {
                return Ok(None);
            }

            let inventory = self.query(node, ListStreams).await;
            let is_awaited = |name: &str| nodes.iter().any(|node| node.as_str() == name);
            if let Ok(inventory) = &inventory
                && copies.borrow_mut().observe_nodes(&inventory.streams, is_awaited)
            {
                poller.borrow_mut().record_progress();
            }

            let lagging = inventory.map(|inventory| tracker.borrow_mut().observe(&inventory));
            if !lagging.as_ref().is_ok_and(Vec::is_empty) {
                Poller::without_timeout(POLL_INTERVAL).pause().await;
            }
            lagging.map(Some)
        };

        let behind =
            |message: String, next: String| Err(CliError::new(Reason::ReplicasBehind, message).or_next(next));
        let judge = |responses: &MemberResponses<Option<Vec<String>>, CliError>| {
            let mut result = behind(
                format!("{reporter} did not list the replicas"),
                format!("run `morpheus doctor {id}`"),
            );
            for (node, response) in &responses.latest {
                match &response.result {
                    Ok(Some(lagging)) if lagging.is_empty() => return Break(Ok(())),
                    Ok(Some(lagging)) => {
                        poller.borrow_mut().record_remaining(lagging.len());
                        let names = format_name_list(lagging);
                        let phase = "waiting for replicas to catch up";
                        progress.set_status(id, phase);
                        let copies = copies.borrow();
                        let kind = if copies.percent_done().is_some() {
                            WaitKind::Progress
                        } else {
                            WaitKind::Normal
                        };
                        progress.set_wait(id, kind, &format!("{phase}: {}", copies.describe(&names)));

                        let message = format!(
                            "these replicas are behind, and have made no progress for {} s: {names}",
                            timeout.as_secs()
                        );
                        result = behind(message, format!("run `morpheus stream list {id}`"));
                    }
                    // A busy agent can answer its health checks long before it lists the streams in time.
                    Err(error) if error.reason == Reason::AgentUnreachable => result = Err(error.clone()),
                    Err(error) if response.is_silent() => return Break(Err(error.clone())),
                    Err(error) if node == reporter => result = Err(error.clone()),
                    Ok(None) | Err(_) => {}
                }
            }
            responses.end_if(poller.borrow().has_timed_out(), result)
        };

        MemberWait { members: nodes, timeout: Duration::MAX }.until(ask, judge).await
    }
}
