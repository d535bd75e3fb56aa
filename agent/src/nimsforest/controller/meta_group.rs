//! Reads the meta group when the observed one may be too old for a decision, and moves its leader.

use std::sync::Arc;

use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::system::{self, MetaGroup};

use super::CONNECT_TIMEOUT;
use crate::config::AgentSettings;
use crate::node::ObservedNodeState;

pub(super) struct MetaGroupClient {
    settings: Arc<AgentSettings>,
    system_client: CachedNatsClient,
    monitor: Option<MonitoringClient>,
}

impl MetaGroupClient {
    pub(super) fn new(settings: Arc<AgentSettings>) -> Self {
        let monitor = MonitoringClient::new(CONNECT_TIMEOUT).ok();
        Self { settings, system_client: CachedNatsClient::default(), monitor }
    }

    /// Fetches the meta group from its leader, through the standby server.
    pub(super) async fn fetch_group(&mut self, observed: &ObservedNodeState) -> Option<MetaGroup> {
        let user = observed.share.node_key()?;
        let address = self.settings.listen.client;
        let sys = self.system_client.get_or_connect(address, Some(user), CONNECT_TIMEOUT).await.ok()?;
        let group = system::fetch_meta_group(&sys, CONNECT_TIMEOUT).await.ok()??;
        Some(group.resolve_names(&observed.share.known_server_names()))
    }

    /// Returns `group` with the leader that the local server reports now.
    pub(super) async fn fetch_leader(&self, group: &MetaGroup) -> Option<MetaGroup> {
        let meta = self.monitor.as_ref()?.jsz(self.settings.listen.monitor).await.ok()?.meta_cluster?;
        if meta.leader.is_empty() {
            return None;
        }
        Some(MetaGroup { leader: meta.leader, ..group.clone() })
    }

    pub(super) async fn transfer_leader(
        &mut self,
        observed: &ObservedNodeState,
        target: &str,
    ) -> NatsResult<()> {
        let Some(key) = observed.share.node_key() else { return Ok(()) };
        let address = self.settings.listen.client;
        let sys = self.system_client.get_or_connect(address, Some(key), CONNECT_TIMEOUT).await?;
        sys.transfer_meta_leadership(target).await
    }
}
