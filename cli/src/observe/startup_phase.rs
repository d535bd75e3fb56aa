//! Reduces the many states of a starting node to a few phases, and distinguishes normal waits from faults. This module
//! does no I/O.

use forest_basics::reason::HealthStatus;
use forest_core::diagnosis::describe_fault;
use forest_core::health::{HealthCheckName, HealthReport};

use crate::transport::probe::{NodeProbeAddress, NodeProbeError};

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

/// Describes the fault of a starting node, or returns `None` if the wait for it is normal.
pub(super) fn find_fault(response: &Result<HealthReport, NodeProbeError>) -> Option<String> {
    match response {
        Ok(report) => describe_fault(report),
        Err(NodeProbeError::NoCertificate { is_fault: false, .. }) => None,
        Err(error) if error.is_unauthenticated_response() => Some(error.to_string()),
        Err(_) => None,
    }
}
