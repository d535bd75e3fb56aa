//! Limits the time for which a start or a stop of NimsForest waits for the cluster. This module does no I/O.

use std::time::Duration;

use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};
use forest_shared_file::{Clock, SystemClock};

use crate::nimsforest::failover::plan::{FailoverWaitReason, NimsforestFailoverAction};

/// Time for which a scale-up may delay a start. It continues while NimsForest runs.
const SCALE_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for meta leadership to move off a server that is about to stop.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the witness of a leaving node to be replaced, which normally takes three seconds.
const WITNESS_MOVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct LimitedWait {
    limit: Duration,
    since: Option<Duration>,
}

impl LimitedWait {
    fn new(limit: Duration) -> Self {
        Self { limit, since: None }
    }

    /// Starts the clock, unless it is running.
    pub(super) fn begin(&mut self) {
        self.since.get_or_insert(SystemClock.boottime());
    }

    pub(super) fn end(&mut self) {
        self.since = None;
    }

    pub(super) fn has_time(&self) -> bool {
        self.since.is_none_or(|since| SystemClock.boottime().saturating_sub(since) < self.limit)
    }
}

pub(super) struct Waits {
    /// The present start's wait for replicas to move.
    pub(super) scale_up: LimitedWait,
    /// Its wait for the witness of a leaving node.
    witness: LimitedWait,
    /// A planned stop's wait for meta leadership to move away.
    pub(super) leader_transfer: LimitedWait,
}

impl Waits {
    pub(super) fn new() -> Self {
        Self {
            scale_up: LimitedWait::new(SCALE_UP_TIMEOUT),
            witness: LimitedWait::new(WITNESS_MOVE_TIMEOUT),
            leader_transfer: LimitedWait::new(LEADER_TRANSFER_TIMEOUT),
        }
    }

    /// Starts or ends the waits for the next `action`, which is inconclusive unless the streams `were_read`.
    pub(super) fn record(&mut self, action: &NimsforestFailoverAction, were_read: bool) {
        match action {
            NimsforestFailoverAction::TransferMetaLeader(_) => self.leader_transfer.begin(),
            NimsforestFailoverAction::Stop(_) => {}
            _ if were_read => self.leader_transfer.end(),
            _ => {}
        }
    }

    /// Turns a start into a wait while a leaving node still hosts a witness. The start moves memory streams, which could
    /// put replicas on that witness, and its peer-remove would then delete consumers.
    pub(super) fn defer_start_for_witness(
        &mut self,
        action: NimsforestFailoverAction,
        record: Option<&SharedClusterRecord>,
    ) -> NimsforestFailoverAction {
        let witness = record.and_then(|record| record.witness.as_ref());
        let is_witness_leaving = record.and_then(|record| record.leaving.as_ref()).is_some_and(|leaving| {
            leaving.stage == NodeLeaveStage::Moving
                && (leaving.witness.is_some() || witness.is_some_and(|witness| witness.node == leaving.node))
        });
        if !is_witness_leaving {
            self.witness.end();
        } else if action == NimsforestFailoverAction::Start {
            self.witness.begin();
            if self.witness.has_time() {
                return NimsforestFailoverAction::Wait(FailoverWaitReason::WitnessRemoval);
            }
        }
        action
    }
}
