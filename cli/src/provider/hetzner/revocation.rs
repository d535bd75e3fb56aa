//! Cuts a compromised cloud server off. Everything here comes from the Hetzner API or from this CLI host, and nothing
//! from the share.

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use serde_json::json;

use super::accounts::ACCOUNT_LABEL;
use super::api::types::{CloudServer, CloudServerStatus, HetznerAction};
use super::context::HetznerProvider;
use super::labels::ForestCloudLabels;
use super::provider::SERVER_DELETE_TIMEOUT;
use super::record::{HetznerForestRecord, PROVIDER_NAME};
use crate::error::CliError;
use crate::forest::launch_options::StoredEngineLaunchOptions;
use crate::forest::provider::NodeRevocation;
use crate::provider::remote::instance::select_instance;

/// What the operator must do about a node that has no server in the forest.
const NO_SERVER_INSTRUCTIONS: &str = "It is not one of the forest's cloud servers. Power its machine off or disconnect it. \
    Unless morpheus created a subaccount for it, change the password of the account with which it mounted the share, set \
    it with `morpheus config set registry.password` if this machine uses the account, and run `forest-agent remount` on \
    the other nodes that use it.";

impl HetznerProvider {
    /// Returns the record that the labels of the forest's servers imply, or `None` if it has no servers.
    pub(crate) async fn record_from_servers(
        &self,
        registry: &Registry,
        forest: &ForestId,
    ) -> Result<Option<HetznerForestRecord>, CliError> {
        let any_instance = ForestCloudLabels { forest: forest.clone(), instance_id: String::new() };
        let servers = self.api()?.servers(&any_instance.forest_selector()).await?;
        let instances = servers.iter().filter_map(|server| server.labels.get("instance").cloned()).collect();
        let Some(instance_id) = select_instance(instances, registry, forest, "the Hetzner project")? else {
            return Ok(None);
        };
        let identity = json!({"provider": PROVIDER_NAME, "provisioning": instance_id});
        let labels = ForestCloudLabels { instance_id, ..any_instance };
        let owned = servers.iter().filter(|server| labels.matches(&server.labels));
        let machines = owned.filter_map(|server| server.name.parse().ok()).collect();
        Ok(HetznerForestRecord::from_machines(forest, identity, machines))
    }

    async fn power_off(&self, server: &CloudServer) -> Result<(), CliError> {
        let api = self.api()?;
        let action = api.power_off(server.id).await?;
        let finished = api.wait_for_actions(vec![action], SERVER_DELETE_TIMEOUT).await?;
        finished.values().find_map(HetznerAction::failure).map_or(Ok(()), |err| Err(err.into()))
    }
}

impl NodeRevocation for HetznerProvider {
    /// Deletes the node's subaccount, and powers its server off, which also ends its open sessions and routes.
    async fn end_share_access(
        &self,
        record: &HetznerForestRecord,
        node: &NodeId,
    ) -> Result<Option<String>, CliError> {
        let labels = record.forest_labels();
        let mut servers = self.api()?.servers(&labels.forest_selector()).await?;
        servers.retain(|server| labels.matches(&server.labels));
        let server = servers.iter().find(|server| server.name == node.as_str());
        let account_result =
            self.delete_node_accounts(&labels, &servers, |other| other == node.as_str()).await;
        if let Some(server) = server.filter(|server| server.status != CloudServerStatus::Off) {
            self.power_off(server).await?;
        }
        account_result?;
        let Some(server) = server else {
            // Neither the node's name nor a tombstone proves that an earlier run deleted its server.
            let is_revoked = self.deployment_records.is_revoked(&labels, node);
            return Ok((!is_revoked).then(|| NO_SERVER_INSTRUCTIONS.to_owned()));
        };
        if server.labels.contains_key(ACCOUNT_LABEL) && self.accounts().await?.is_some() {
            self.deployment_records.record_revoked(&labels, node)?;
            return Ok(None);
        }
        Ok(Some(format!(
            "Its server is off, but it knew the password of a Storage Box account that morpheus does not manage, \
             probably {}. Change that password, set it with `morpheus config set registry.password` if this machine \
             uses the account, and run `forest-agent remount` on the other nodes that use it.",
            self.share.username
        )))
    }

    fn deployed_launch_options(&self, record: &HetznerForestRecord) -> Option<StoredEngineLaunchOptions> {
        self.deployment_records.launch_options(&record.forest_labels())
    }
}
