//! Detects and repairs drift between a forest's member list, its servers and its nodes' registry entries. They can
//! diverge after an interrupted command or a manual change in the Hetzner console.

use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;

use super::api::types::CloudServer;
use super::context::HetznerProvider;
use super::destroy::delete_servers;
use super::hosts::probe_target;
use super::labels::ForestCloudLabels;
use super::node_accounts::may_have_accounts;
use super::record::HetznerForestRecord;
use crate::error::CliError;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::record::tombstone_and_remove_entries;
use crate::ui::{Ui, pluralize};

/// Mismatches between a forest's member list, its Hetzner servers and its registry entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForestMembershipDrift {
    /// Forest members without a Hetzner server.
    pub missing_servers: Vec<NodeId>,
    /// (ID, name) pairs of Hetzner servers whose nodes are not members of the forest.
    pub orphan_servers: Vec<(u64, String)>,
    /// Nodes that have a registry entry but are not members of the forest.
    pub orphan_entries: Vec<NodeId>,
}

impl ForestMembershipDrift {
    /// Detects mismatches between a forest's members, Hetzner servers and registry entries. `before` and `after` are
    /// the servers listed before and after the registry was read. A node is always recorded before its server is
    /// created, so a server that another command is creating is not reported.
    pub fn detect(
        registry: &Registry,
        record: &HetznerForestRecord,
        before: &[CloudServer],
        after: &[CloudServer],
    ) -> Self {
        let forest_labels = record.forest_labels();
        let is_member = |name: &str| record.members.iter().any(|node| node.as_str() == name);
        let has_server =
            |node: &NodeId| owned_servers(after, &forest_labels).any(|server| server.name == node.as_str());
        let missing = record.members.iter().filter(|node| !has_server(node));
        let orphans = owned_servers(before, &forest_labels).filter(|server| {
            !is_member(&server.name)
                && owned_servers(after, &forest_labels).any(|other| other.id == server.id)
        });
        let entries = registry.entries(&record.id).into_iter().filter(|entry| !is_member(&entry.id));
        Self {
            missing_servers: missing.cloned().collect(),
            orphan_servers: orphans.map(|server| (server.id, server.name.clone())).collect(),
            orphan_entries: entries.filter_map(|entry| entry.id.parse().ok()).collect(),
        }
    }
}

impl HetznerProvider {
    /// Reconciles a forest's servers, accounts, firewall and registry entries with its member list. Returns the members
    /// that have no server, or whose server must be rebuilt.
    pub(super) async fn repair_drift(
        &self,
        forest: &ForestId,
        timeout: Duration,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        let api = self.api()?;
        let selector = HetznerForestRecord::require_live(&self.registry_client.read()?, forest)?
            .forest_labels()
            .forest_selector();
        let before = api.servers(&selector).await?;
        let registry = self.registry_client.read()?;
        let record = HetznerForestRecord::require_live(&registry, forest)?;
        let after = api.servers(&selector).await?;
        let mut drift = ForestMembershipDrift::detect(&registry, &record, &before, &after);
        let responding = self.responding_orphans(forest, &drift.orphan_servers, &after, ui).await;
        drift.orphan_servers.retain(|(_, name)| !responding.contains(name));
        // Keep the entries of responding nodes, because a node stops without its entry.
        drift.orphan_entries.retain(|node| !responding.iter().any(|name| name == node.as_str()));
        if !drift.orphan_servers.is_empty() {
            let names: Vec<&str> = drift.orphan_servers.iter().map(|(_, name)| name.as_str()).collect();
            let count = pluralize(names.len(), "server");
            let names = names.join(", ");
            let warning = format!(
                "{count} not belonging to any node of {forest} will be deleted, including all data: {names}"
            );
            ui.confirm(&warning, forest.as_str())?;
            let orphan_servers: Vec<u64> = drift.orphan_servers.iter().map(|(id, _)| *id).collect();
            delete_servers(api, &orphan_servers, timeout).await?;
        }
        self.delete_orphan_accounts(&record, &before, &responding).await?;
        if !drift.orphan_entries.is_empty() {
            self.registry_client.update(|registry| {
                Ok(tombstone_and_remove_entries(registry, forest, &drift.orphan_entries, Timestamp::now()))
            })?;
        }
        self.update_firewall(&record).await?;
        let failed_boots = self.find_failed_boots(&registry, &record, &after, ui).await;
        drift.missing_servers.extend(failed_boots.iter().flatten().cloned());
        let problems: Vec<String> =
            failed_boots.into_iter().filter_map(|result| Some(result.err()?.message)).collect();
        // A node that cannot be helped must not keep the others from being repaired.
        if drift.missing_servers.is_empty() && !problems.is_empty() {
            return Err(CliError::new(Reason::NotHealthy, problems.join("\n")));
        }
        for problem in problems {
            ui.print_info(&format!("note: {problem}"));
        }
        Ok(drift.missing_servers)
    }

    /// Deletes the Storage Box subaccounts of nodes that are not members. A node is always recorded before its account
    /// is created, so an account is orphaned if a registry read after the listing has no such member.
    async fn delete_orphan_accounts(
        &self,
        record: &HetznerForestRecord,
        servers: &[CloudServer],
        responding: &[String],
    ) -> Result<(), CliError> {
        let accounts = match self.accounts().await {
            Err(_) if !may_have_accounts(servers) => return Ok(()),
            accounts => accounts?,
        };
        let Some(accounts) = accounts else { return Ok(()) };
        let node_accounts = accounts.list_node_accounts(&record.forest_labels()).await?;
        let members = HetznerForestRecord::require_live(&self.registry_client.read()?, &record.id)?.members;
        let is_member = |node: &str| members.iter().any(|member| member.as_str() == node);
        let is_responding = |node: &str| responding.iter().any(|name| name == node);
        let orphans = node_accounts
            .iter()
            .filter(|account| !is_member(account.node()) && !is_responding(account.node()));
        Ok(accounts.delete_accounts(orphans.map(|account| account.id).collect()).await?)
    }

    /// Returns the names of the non-member servers whose agents respond, healthy or not. These servers are kept. Any
    /// node can forge the member list and tombstones, which makes the affected node stop, and deleting its server would
    /// destroy its data.
    async fn responding_orphans(
        &self,
        forest: &ForestId,
        orphan_servers: &[(u64, String)],
        servers: &[CloudServer],
        ui: &Ui,
    ) -> Vec<String> {
        let is_orphan = |server: &&CloudServer| orphan_servers.iter().any(|(id, _)| *id == server.id);
        let targets: Vec<NodeProbeAddress> =
            servers.iter().filter(is_orphan).filter_map(probe_target).collect();
        let unreachable = self.http.filter_unreachable(targets.clone()).await;
        let responding = targets.into_iter().filter(|target| !unreachable.contains(target));
        let names: Vec<String> = responding.map(|target| target.node.to_string()).collect();
        for name in &names {
            ui.print_info(&format!(
                "note: {name} responds but is not a member of {forest} in the registry, so its server is \
                 kept; to delete it, run `morpheus shrink {forest} {name}`"
            ));
        }
        names
    }
}

fn owned_servers<'a>(
    servers: &'a [CloudServer],
    forest_labels: &'a ForestCloudLabels,
) -> impl Iterator<Item = &'a CloudServer> {
    servers.iter().filter(|server| forest_labels.matches(&server.labels))
}

#[cfg(test)]
mod tests {
    use forest_core::registry::SharedDocument as _;
    use jiff::Timestamp;
    use serde_json::json;

    use crate::forest::artifacts::NodeBinariesOnShare;

    use super::*;
    use crate::forest::record::{NewForestSettings, mark_for_recreation, mark_ready, plant};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn grove() -> ForestId {
        "grove".parse().unwrap()
    }

    fn planted() -> (Registry, HetznerForestRecord) {
        let request = NewForestSettings {
            provider: "hetzner",
            count: 2,
            location: "fsn1".to_owned(),
            provisioning_id: "p1".to_owned(),
            network: None,
            binaries: None,
            launch_options: crate::forest::launch_options::StoredEngineLaunchOptions::default(),
        };
        let (registry, record, _) = plant(&Registry::empty(), &grove(), &request, NOW).unwrap();
        (registry.unwrap(), record)
    }

    fn server(id: u64, name: &str, instance_id: &str) -> CloudServer {
        let labels =
            json!({"managed-by": "morpheus", "forest": "grove", "instance": instance_id, "node": name});
        serde_json::from_value(json!({"id": id, "name": name, "status": "running", "labels": labels}))
            .unwrap()
    }

    fn detect_drift(
        registry: &Registry,
        before: &[CloudServer],
        after: &[CloudServer],
    ) -> ForestMembershipDrift {
        let record = HetznerForestRecord::find(registry, &grove()).unwrap();
        ForestMembershipDrift::detect(registry, &record, before, after)
    }

    fn nodes(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn repair_reports_a_node_without_a_hetzner_server_as_missing() {
        let one = [server(1, "grove-node-1", "p1")];
        let (registry, record) = planted();
        let ready =
            mark_ready::<Option<NodeBinariesOnShare>>(&registry, &grove(), &record.members, NOW).unwrap();
        assert_eq!(detect_drift(&ready, &one, &one).missing_servers, nodes(&["grove-node-2"]));
        let both = [one[0].clone(), server(2, "grove-node-2", "p1")];
        assert_eq!(
            detect_drift(&ready, &one, &both),
            ForestMembershipDrift::default(),
            "a server that appears in the second listing is not missing"
        );
        assert_eq!(detect_drift(&planted().0, &one, &one).missing_servers, nodes(&["grove-node-2"]));
        let (recreating, record, missing) = mark_for_recreation::<Option<NodeBinariesOnShare>>(
            &ready,
            &grove(),
            &nodes(&["grove-node-2", "x"]),
            NOW,
        )
        .unwrap();
        assert_eq!((missing, record.pending.len()), (nodes(&["grove-node-2"]), 1));
        assert_eq!(detect_drift(&recreating.unwrap(), &one, &one).missing_servers, nodes(&["grove-node-2"]));
    }

    #[test]
    fn repair_finds_orphaned_servers_and_registry_nodes_but_ignores_another_clusters_servers() {
        let (registry, _) = planted();
        let mut text: serde_json::Value = serde_json::from_str(&registry.render()).unwrap();
        text["nodes"]["grove"] =
            json!([{"id": "grove-node-9", "ip": "::9"}, {"id": "grove-node-1", "ip": "::1"}]);
        let registry = Registry::parse(text.to_string().as_bytes()).unwrap();
        let all = [
            server(1, "grove-node-1", "p1"),
            server(2, "grove-node-2", "p1"),
            server(9, "grove-node-9", "p1"),
            server(8, "grove-node-8", "p0"),
        ];
        let drift = detect_drift(&registry, &all, &all);
        assert_eq!(drift.orphan_servers, [(9, "grove-node-9".to_owned())]);
        assert_eq!((drift.orphan_entries.clone(), drift.missing_servers), (nodes(&["grove-node-9"]), vec![]));
        assert_eq!(
            detect_drift(&registry, &all[..2], &all).orphan_servers,
            [],
            "a server created after the registry was read is not an orphan"
        );
        let cleaned = tombstone_and_remove_entries(&registry, &grove(), &drift.orphan_entries, NOW).unwrap();
        assert_eq!(cleaned.entries(&grove()).len(), 1);
        assert!(
            cleaned.tombstone(&grove(), &drift.orphan_entries[0]).is_some(),
            "a tombstone must prevent the node from registering again"
        );
    }
}
