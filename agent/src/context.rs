//! The common inputs of the daemon's tasks: the settings, the node's current state, the placement planner, and a connection
//! to its server.

use std::sync::Arc;
use std::time::Duration;

use forest_core::signed_document::AcknowledgedLoss;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use tokio::sync::watch;

use crate::config::AgentSettings;
use crate::node::{NodeStatus, ObservedNodeState, SystemAccountEndpoint};
use crate::placement::planner::PlacementPlanner;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A read-only view of this node. It is cheap to clone, and follows what the reconciler publishes.
#[derive(Debug, Clone)]
pub struct NodeContext {
    pub settings: Arc<AgentSettings>,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub status_updates: watch::Receiver<Arc<NodeStatus>>,
    pub placement: PlacementPlanner,
}

impl NodeContext {
    /// Connects to the local server with a client that reaches every account.
    pub async fn connect(&self) -> NatsResult<NatsClient> {
        // NimsForest listens on a random port.
        let address = self
            .status_updates
            .borrow()
            .proxy_target
            .map_or(self.settings.listen.client, |target| target.address);
        Ok(self.with_accounts(NatsClient::connect(address, CONNECT_TIMEOUT).await?))
    }

    /// Gives `nats` the agent's logins to the forest's accounts.
    pub fn with_accounts(&self, nats: NatsClient) -> NatsClient {
        nats.with_accounts(self.observed.borrow().share.trusted.as_ref().map(|read| read.account_logins()))
    }

    /// Connects to the system account. Returns `None` if no local server has a user in it.
    pub async fn connect_system(&self) -> NatsResult<Option<NatsClient>> {
        let endpoint = self.observed.borrow().cluster_member().system_account_endpoint(&self.settings);
        let Some(SystemAccountEndpoint { address, key, .. }) = endpoint else { return Ok(None) };
        NatsClient::connect_as(address, Some(&key), CONNECT_TIMEOUT).await.map(Some)
    }

    /// Returns the counter of the operator's last acknowledgement of `loss`.
    pub fn acknowledgement(&self, loss: AcknowledgedLoss) -> u64 {
        self.observed.borrow().share.acknowledgement(loss)
    }
}
