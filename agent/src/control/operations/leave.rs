//! `Leave`: persists the request that this node leave its forest, and follows the `leave` step, which carries it out.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::NodeLeaveStage;
use forest_core::health::{HealthCheckName, ReconcileStepName};

use super::{ControlOperation, STATUS_REMEDY};
use crate::config::AgentSettings;
use crate::control::protocol::ControlRequest;
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::membership::removal_marker::RemovalMarker;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};

/// Time that the leave may take before its notes say what it is waiting for.
const STAGE_DETAIL_DELAY: Duration = Duration::from_secs(30);
/// Time for which the `leave` step may only wait or fail. An evacuation completes an apply about every 20 seconds.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(180);

impl ControlOperation {
    pub(super) async fn leave(&mut self, force: bool) -> Result<NodeLeaveRequest, Fault> {
        if let Some(result) = self.run_blocking(|settings| Ok(already_left(settings))).await? {
            return Ok(result);
        }
        let request_id =
            self.run_blocking(move |settings| LeaveRequestFile::new(settings).submit(force)).await?;
        self.wake_reconciler();
        self.acknowledge(ControlRequest::AwaitLeave { request_id: request_id.clone() });
        self.wait_for_leave(&request_id).await
    }

    /// Waits until the node has left or the request `request_id` has been refused. Moving data may take any time,
    /// but the wait fails with `leaving` if another node or the share blocks the leave, which stays requested.
    pub(super) async fn wait_for_leave(&mut self, request_id: &str) -> Result<NodeLeaveRequest, Fault> {
        let file = LeaveRequestFile::new(&self.daemon.settings);
        let mut stage = None;
        let started_at = Instant::now();
        let mut advanced_at = started_at;
        let mut seen_applies = 0;

        loop {
            let request = self.run_blocking(|settings| LeaveRequestFile::new(settings).try_read()).await?;
            let request = request.filter(|request| request.request == request_id).ok_or_else(|| {
                let message = format!("the leave request in {} was replaced or lost", file.path().display());
                Fault::new(Reason::Busy, message).with_remedy("run the command again")
            })?;
            if request.state != NodeLeaveStatus::Requested {
                return self.run_blocking(|settings| Ok(confirm_evacuation(settings, request))).await;
            }

            stage = stage.max(self.recorded_leave_stage());
            let description = self.describe_leave_stage(stage, started_at.elapsed());
            let applies =
                self.daemon.status_updates.borrow().step_stats.succeeded(ReconcileStepName::Leave.as_str());
            if applies != seen_applies {
                seen_applies = applies;
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() >= BLOCKED_TIMEOUT {
                let message = format!("the leave is blocked ({description}), and continues when it can");
                return Err(Fault::new(Reason::Leaving, message).with_remedy(STATUS_REMEDY));
            }

            self.note(description);
            self.next_status().await;
        }
    }

    fn recorded_leave_stage(&self) -> Option<NodeLeaveStage> {
        let observed = self.daemon.observed.borrow();
        let leaving = observed.share.departure_of(self.daemon.settings.node.as_str())?;
        Some(leaving.stage)
    }

    fn describe_leave_stage(&self, stage: Option<NodeLeaveStage>, elapsed: Duration) -> String {
        let phase = match stage {
            None => "preparing to leave",
            Some(NodeLeaveStage::Moving) => "evacuating streams",
            Some(NodeLeaveStage::Stopping) => "draining clients",
            Some(NodeLeaveStage::Stopped) => "leaving the cluster",
        };
        let report = self.report();
        let check = &report.checks[HealthCheckName::NatsJetstream];
        if elapsed < STAGE_DETAIL_DELAY || !check.has_reason(Reason::Leaving) {
            return phase.to_owned();
        }
        // The remedy tells the operator to wait, which this command is already doing.
        format!("{phase}: {}", check.cause())
    }
}

/// Returns the result of a request to leave if the node has already left its forest. It only reads files, so a command
/// can call it without a daemon.
pub fn already_left(settings: &AgentSettings) -> Option<NodeLeaveRequest> {
    RemovalMarker::new(settings).read()?;
    let file = LeaveRequestFile::new(settings);
    let request = match file.read() {
        Some(request) if request.state == NodeLeaveStatus::Requested => return None,
        request => request.unwrap_or_else(|| file.new_request(false)),
    };
    let mut message = format!("{} has already left forest {}", settings.node, settings.forest);
    if !is_store_empty(settings) {
        let dir = settings.engine.data_dir.display();
        message.push_str(&format!(
            "; the node was removed by other nodes, so the data in {dir} was not evacuated"
        ));
    }
    Some(confirm_evacuation(settings, NodeLeaveRequest { message, state: NodeLeaveStatus::Left, ..request }))
}

/// Keeps `evacuated` set only if the node has left and its store is still empty. Deleting the machine then loses no
/// data.
fn confirm_evacuation(settings: &AgentSettings, request: NodeLeaveRequest) -> NodeLeaveRequest {
    let evacuated = request.evacuated && request.state == NodeLeaveStatus::Left && is_store_empty(settings);
    NodeLeaveRequest { evacuated, ..request }
}

pub(super) fn is_store_empty(settings: &AgentSettings) -> bool {
    store::classify(&settings.engine.data_dir) == Ok(JetStreamStoreContentKind::Empty)
}
