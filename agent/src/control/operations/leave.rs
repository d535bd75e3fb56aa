//! `Leave`: persists the request that this node leave its forest, and follows the `leave` step, which carries it out.

use std::time::{Duration, Instant};

use forest_core::cluster_record::NodeLeaveStage;
use forest_core::health::HealthCheckName;
use forest_core::reason::Reason;

use super::ControlOperation;
use crate::config::AgentSettings;
use crate::control::protocol::ControlRequest;
use crate::fault::Fault;
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::membership::removal_marker::RemovalMarker;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};

/// Time that a stage of the leave may take before its note says what it is waiting for.
const STAGE_DETAIL_DELAY: Duration = Duration::from_secs(30);
/// Time without access to the share after which a command stops waiting. The leave itself stays requested.
const SHARE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(90);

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
    /// but an outage of the share ends the wait with `registry_unreadable`.
    pub(super) async fn wait_for_leave(&mut self, request_id: &str) -> Result<NodeLeaveRequest, Fault> {
        let file = LeaveRequestFile::new(&self.daemon.settings);
        let mut stage = None;
        let mut stage_began_at = Instant::now();
        let mut share_read_at = Instant::now();
        loop {
            let request = self.run_blocking(|settings| LeaveRequestFile::new(settings).try_read()).await?;
            let request = request.filter(|request| request.request == request_id).ok_or_else(|| {
                let message = format!("the leave request in {} was replaced or lost", file.path().display());
                Fault::new(Reason::Busy, message).with_remedy("run the command again")
            })?;
            if request.state != NodeLeaveStatus::Requested {
                return self.run_blocking(|settings| Ok(confirm_evacuation(settings, request))).await;
            }
            if self.daemon.observed.borrow().share.is_fresh(&self.daemon.settings) {
                share_read_at = Instant::now();
            } else if share_read_at.elapsed() >= SHARE_OUTAGE_TIMEOUT {
                let message = "the node cannot read the share, and continues to leave as soon as it can";
                let remedy = "run `forest-agent status` on the node to find the cause";
                return Err(Fault::new(Reason::RegistryUnreadable, message).with_remedy(remedy));
            }
            let recorded_stage = self.recorded_leave_stage();
            if recorded_stage > stage {
                stage = recorded_stage;
                stage_began_at = Instant::now();
            }
            self.note(self.describe_leave_stage(stage, stage_began_at.elapsed()));
            self.next_snapshot().await;
        }
    }

    fn recorded_leave_stage(&self) -> Option<NodeLeaveStage> {
        let observed = self.daemon.observed.borrow();
        let leaving = observed.share.cluster_record()?.leaving.as_ref()?;
        (leaving.node == self.daemon.settings.node.as_str()).then_some(leaving.stage)
    }

    fn describe_leave_stage(&self, stage: Option<NodeLeaveStage>, time_in_stage: Duration) -> String {
        let phase = match stage {
            None => "preparing to leave",
            Some(NodeLeaveStage::Moving) => "evacuating streams",
            Some(NodeLeaveStage::Stopping) => "draining clients",
            Some(NodeLeaveStage::Stopped) => "leaving the cluster",
        };
        let report = self.report();
        let check = &report.checks[HealthCheckName::NatsJetstream];
        if time_in_stage < STAGE_DETAIL_DELAY || !check.has_reason(Reason::Leaving) {
            return phase.to_owned();
        }
        // The remedy tells the operator to wait, which this command is already doing.
        let remedy = format!("; {}", Reason::Leaving.remedy());
        format!("{phase}: {}", check.output.replace(remedy.as_str(), ""))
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
