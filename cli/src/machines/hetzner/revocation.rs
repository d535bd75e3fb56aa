//! Cuts a compromised cloud server off. The servers come from the Hetzner API. The registry, which nodes can write,
//! only helps to choose among forests of the same name.

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use forest_core::spec::MachineProviderKind;
use forest_hetzner::types::CloudServerStatus;

use super::accounts::ACCOUNT_LABEL;
use super::context::HetznerProvider;
use super::destroy::SERVER_DELETE_TIMEOUT;
use super::instance::select_instance;
use super::labels::ForestCloudLabels;
use crate::error::CliError;
use crate::machines::services::DnsRecords;
use crate::machines::{Machines as _, NodeRevocation};
use crate::record::ForestRecord;

/// What the operator must do about a node that has no server in the forest.
const NO_SERVER_INSTRUCTIONS: &str = "It has no cloud server in the forest. If it still has a machine, power that off. \
    Unless morpheus created a subaccount for it, change the password of the account with which it mounted the share, set \
    it with `morpheus config set registry.password` if this machine uses the account, and run `sudo forest-agent remount` on \
    the other nodes that use it.";

impl HetznerProvider {
    /// Returns the record that the labels of the forest's servers imply, or `None` if it has no servers.
    pub(crate) async fn record_from_servers(
        &self,
        registry: &Registry,
        forest: &ForestId,
    ) -> Result<Option<ForestRecord>, CliError> {
        let any_instance = ForestCloudLabels { forest: forest.clone(), instance_id: String::new() };
        let servers = self.api()?.servers(&any_instance.forest_selector()).await?;
        let instances = servers.iter().filter_map(|server| server.labels.get("instance").cloned()).collect();
        let Some(instance_id) = select_instance(instances, registry, forest)? else {
            return Ok(None);
        };
        let signed = ForestRecord::read_signed(&self.registry_client, forest).ok().flatten();
        let record =
            signed.filter(|signed| signed.provisioning_id == instance_id).unwrap_or_else(|| ForestRecord {
                provisioning_id: instance_id.clone(),
                ..ForestRecord::new(forest, Some(MachineProviderKind::Hetzner))
            });
        let labels = ForestCloudLabels { instance_id, ..any_instance };
        let owned = servers.iter().filter(|server| labels.matches(&server.labels));
        let machines = owned.filter_map(|server| server.name.parse().ok()).collect();
        Ok(Some(record.with_members(machines)))
    }
}

#[async_trait(?Send)]
impl NodeRevocation for HetznerProvider {
    /// Deletes the node's subaccount, and powers its server off, which also ends its open sessions and routes.
    async fn end_share_access(
        &self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Option<String>, CliError> {
        let labels = record.forest_labels();
        let servers = self.list_servers(record).await?;
        let server = servers.iter().find(|server| server.name == node.as_str());

        let account_result =
            self.delete_node_accounts(&labels, &servers, |other| other == node.as_str()).await;
        if let Some(server) = server.filter(|server| server.status != CloudServerStatus::Off) {
            let api = self.api()?;
            api.wait_for_success([api.power_off(server.id).await?], SERVER_DELETE_TIMEOUT).await?;
        }
        account_result?;

        let Some(server) = server else {
            return Ok(Some(NO_SERVER_INSTRUCTIONS.to_owned()));
        };
        if server.labels.contains_key(ACCOUNT_LABEL) && self.accounts().await?.is_some() {
            return Ok(None);
        }
        Ok(Some(format!(
            "Its server is off, but it knew the password of a Storage Box account that morpheus does not manage, \
             probably {}. Change that password, set it with `morpheus config set registry.password` if this machine \
             uses the account, and run `sudo forest-agent remount` on the other nodes that use it.",
            self.share.username
        )))
    }

    /// The records go first, because Hetzner gives the server's addresses to other customers.
    async fn discard_machine(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        let dns_result = DnsRecords::publish(self, record, std::slice::from_ref(node)).await;
        self.destroy(record, node).await.and(dns_result).map(drop)
    }
}
