//! Detects and repairs drift between a forest's member list and its servers. They can
//! diverge after an interrupted command or a manual change in the Hetzner console.

use forest_basics::id::NodeId;
use forest_hetzner::types::CloudServer;
use futures::future::join_all;

use super::context::HetznerProvider;
use super::destroy::{SERVER_DELETE_TIMEOUT, delete_servers};
use super::hosts::probe_target;
use super::rebuild::ServerCondition;
use crate::error::CliError;
use crate::machines::discovery::{LocatedForest, OrphanedResource};
use crate::machines::{MachineDrift, silent_machine_advice};
use crate::record::ForestRecord;
use crate::transport::probe::NodeProbeAddress;

impl HetznerProvider {
    /// Compares the servers and registry entries of a located forest with its members, and remembers the result.
    pub(super) async fn find_drift(&self, forest: &LocatedForest<'_>) -> Result<MachineDrift, CliError> {
        forest.nodes.require_hosts()?;

        let record = &forest.record;
        let registry = self.registry_client.read(&record.id)?;
        let examine = async |node: &NodeId| match self.located_server(record, node) {
            Some(server) => self.examine_server(&registry, record, &server).await,
            None => ServerCondition::WithoutStore,
        };
        let conditions = join_all(record.present_members().map(examine)).await;

        let mut drift = self.find_leftovers(forest).await;
        for (node, condition) in record.present_members().zip(conditions) {
            match condition {
                ServerCondition::Working => {}
                ServerCondition::WithoutStore => drift.without_store.push(node.clone()),
                ServerCondition::AgentStopped => drift.stopped.push(node.clone()),
                ServerCondition::PoweredOff => {
                    drift.powered_off.push(node.clone());
                    drift.stopped.push(node.clone());
                    drift.notes.push(format!(
                        "the server of {node} is off; if it does not come back when it is powered on, \
                         `morpheus doctor {}` shows how to go on without it",
                        record.id
                    ));
                }
                ServerCondition::Silent(error) => drift.notes.push(format!(
                    "{node} is not rebuilt, because it may hold a store: {error}; check it in the Hetzner Cloud Console, \
                     and {}",
                    silent_machine_advice(&record.id, node)
                )),
            }
        }

        self.drift.replace(drift.clone());
        Ok(drift)
    }

    /// Returns the servers of nodes that are not signed members. A node whose agent responds keeps its server,
    /// because the share may have replayed a document from before it was added.
    async fn find_leftovers(&self, forest: &LocatedForest<'_>) -> MachineDrift {
        let record = &forest.record;
        let mut leftovers = forest.nodes.orphans.clone();
        let nodes = forest.nodes.orphans.iter().filter_map(OrphanedResource::node);
        let mut responding: Vec<NodeProbeAddress> =
            nodes.filter_map(|node| probe_target(&self.located_server(record, &node)?)).collect();
        let unreachable = self.http.filter_unreachable(responding.clone()).await;
        responding.retain(|target| !unreachable.contains(target));
        leftovers.retain(|orphan| responding.iter().all(|target| target.node.as_str() != orphan.id));
        leftovers.retain(|orphan| !record.is_signed_member(&orphan.id));
        let note = |NodeProbeAddress { node, .. }: &NodeProbeAddress| {
            format!(
                "{node} responds but is not a member of {0}, so its server is kept; to delete it, run `morpheus shrink \
                 {0} {node}`",
                record.id
            )
        };
        MachineDrift { leftovers, notes: responding.iter().map(note).collect(), ..MachineDrift::default() }
    }

    /// Deletes `leftovers` and the share accounts of nodes that are gone, and updates the firewall.
    pub(super) async fn repair_resources(
        &self,
        record: &ForestRecord,
        leftovers: &[OrphanedResource],
    ) -> Result<(), CliError> {
        let servers = self.list_servers(record).await?;
        let is_leftover = |server: &&CloudServer| leftovers.iter().any(|leftover| leftover.id == server.name);
        let (unwanted, kept): (Vec<_>, Vec<_>) = servers.iter().partition(is_leftover);
        let unwanted: Vec<u64> = unwanted.iter().map(|server| server.id).collect();
        delete_servers(self.api()?, &unwanted, SERVER_DELETE_TIMEOUT).await?;
        self.update_firewall(record).await.map_err(|err| {
            err.context("the Hetzner firewall was not updated").or_next("run the command again")
        })?;
        let is_gone =
            |node: &str| !record.is_signed_member(node) && kept.iter().all(|server| server.name != node);
        self.delete_node_accounts(&record.forest_labels(), &servers, is_gone).await
    }
}
