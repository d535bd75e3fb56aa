//! The forest's load balancer in the signed document. The nodes have no access to the provider's API.

use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::NodeId;
use serde::{Deserialize, Serialize};

use super::{ForestDocument, MemberState};

/// The key of [`SignedLoadBalancer`] in [`ForestDocument::deployment`].
pub const LOAD_BALANCER_SECTION: &str = "load_balancer";

/// The load balancer that morpheus has put into service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedLoadBalancer {
    /// The public addresses. There are none without a load balancer.
    pub addresses: Vec<IpAddr>,
    /// The nodes whose removal has begun. They fail the health check for as long as they are leaving.
    pub drained: Vec<NodeId>,
}

/// The health check that morpheus orders, and that the agents answer on their health port.
pub struct BalancerCheck;

impl BalancerCheck {
    /// The path of the check, which the forwarded port follows.
    pub const PATH_PREFIX: &str = "/readyz/";
    /// The time between two checks. Hetzner allows no less.
    pub const INTERVAL: Duration = Duration::from_secs(3);
    /// The time after which a check has failed.
    pub const TIMEOUT: Duration = Duration::from_secs(1);
    /// The number of equal results in a row that change a node's state. One lost packet must not.
    pub const RETRIES: u32 = 2;
    /// The longest time for which a node that fails the check still gets connections.
    pub const DETECTION_TIME: Duration =
        Self::INTERVAL.saturating_add(Self::TIMEOUT).saturating_mul(Self::RETRIES);

    /// Returns the path at which a node says whether it serves `port`.
    #[must_use]
    pub fn path(port: u16) -> String {
        format!("{}{port}", Self::PATH_PREFIX)
    }
}

impl ForestDocument {
    /// Returns the load balancer that is in service. It stays so for a while after the spec has dropped it.
    #[must_use]
    pub fn load_balancer(&self) -> SignedLoadBalancer {
        let stored = self.deployment.get(LOAD_BALANCER_SECTION);
        stored.and_then(|stored| SignedLoadBalancer::deserialize(stored).ok()).unwrap_or_default()
    }

    /// Returns the addresses to which the host names must lead instead of the nodes, if there are any.
    #[must_use]
    pub fn balanced_addresses(&self) -> Vec<IpAddr> {
        if self.spec.hetzner.load_balancer { self.load_balancer().addresses } else { Vec::new() }
    }

    /// Returns whether the load balancer must send no further connections to `node`.
    #[must_use]
    pub fn is_drained(&self, node: &NodeId) -> bool {
        self.membership.state_of(node) == Some(MemberState::Leaving)
            && self.load_balancer().drained.contains(node)
    }
}
