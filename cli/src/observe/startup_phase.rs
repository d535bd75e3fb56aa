//! Reduces the many states of a starting node to a few phases, and distinguishes normal waits from faults. This module
//! does no I/O.

use forest_core::diagnosis::describe_fault;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};

use crate::transport::probe::{NodeProbeAddress, NodeProbeError};
use crate::ui::progress::WaitKind;

/// The phases of a node's start, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeStartupPhase {
    AwaitingAgent,
    Starting,
    Joining,
    AwaitingNimsforest,
    Ready,
}

impl NodeStartupPhase {
    /// Returns the phase of a node that does not meet the readiness criteria.
    pub(super) fn of_unready_node(
        target: &NodeProbeAddress,
        response: &Result<HealthReport, NodeProbeError>,
    ) -> Self {
        match response {
            Ok(report) if report.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail => {
                Self::Joining
            }
            Err(error) if !error.is_unauthenticated_response() && !target.ip.is_loopback() => {
                Self::AwaitingAgent
            }
            _ => Self::Starting,
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::AwaitingAgent => "waiting for the agent",
            Self::Starting => "starting",
            Self::Joining => "joining the cluster",
            Self::AwaitingNimsforest => "waiting for NimsForest",
            Self::Ready => "ready",
        }
    }
}

/// Returns the kind and the cause of the wait for a node. The cause is `description` unless the node reports a fault.
pub(crate) fn classify_wait(
    response: Result<&HealthReport, &NodeProbeError>,
    description: &str,
) -> (WaitKind, String) {
    let fault = match response {
        Ok(report) => describe_fault(report),
        Err(NodeProbeError::NoCertificate { is_fault: false, .. }) => None,
        Err(error) => error.is_unauthenticated_response().then(|| error.to_string()),
    };
    fault.map_or_else(|| (WaitKind::Normal, description.to_owned()), |fault| (WaitKind::Fault, fault))
}
