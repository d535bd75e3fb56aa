//! Detects and repairs drift between a forest's member list, its servers and its nodes' registry entries. They can
//! diverge after an interrupted command or a manual change in the Hetzner console.

use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use jiff::Timestamp;

use super::api::wire::Server;
use super::fell::discard;
use super::hosts::host;
use super::instruct::may_have_accounts;
use super::labels::Mark;
use super::record::Plan;
use super::site::Site;
use crate::failure::Failure;
use crate::forest::probe::{Target, has_ipv6};
use crate::forest::record::{Worker, drop_entries};
use crate::ui::{Ui, counted};

/// Drift between members, servers and registry entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Misfits {
    /// Members without a server.
    pub lost: Vec<NodeId>,
    /// (ID, name) pairs of servers whose nodes are not members.
    pub machines: Vec<(u64, String)>,
    /// Nodes that have a registry entry but are not members.
    pub entries: Vec<NodeId>,
}

impl Misfits {
    /// Detects drift. `before` and `after` are the servers listed before and after the registry was read. A node is
    /// always recorded before its server is created, so a server that another command is creating is not reported.
    pub fn find(
        registry: &Registry,
        plan: &Plan,
        before: &[Server],
        after: &[Server],
        worker: &Worker,
    ) -> Self {
        let mark = plan.mark();
        let is_member = |name: &str| plan.members.iter().any(|node| node.as_str() == name);
        let has_machine = |node: &NodeId| ours(after, &mark).any(|server| server.name == node.as_str());
        let lost = plan.members.iter().filter(|node| !has_machine(node) && !plan.in_work(node, worker));
        let strays = ours(before, &mark).filter(|server| {
            !is_member(&server.name) && ours(after, &mark).any(|other| other.id == server.id)
        });
        let entries = registry.entries(&plan.id).into_iter().filter(|entry| !is_member(&entry.id));
        Self {
            lost: lost.cloned().collect(),
            machines: strays.map(|server| (server.id, server.name.clone())).collect(),
            entries: entries.filter_map(|entry| entry.id.parse().ok()).collect(),
        }
    }
}

impl Site {
    /// Reconciles a forest's servers, accounts and registry entries with its member list. Returns the members that have
    /// no server.
    pub(super) async fn bring_together(
        &self,
        forest: &ForestId,
        limit: Duration,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, Failure> {
        let api = self.api()?;
        let selector = Plan::live(&self.registry()?, forest)?.mark().forest_selector();
        let before = api.servers(&selector).await?;
        let registry = self.registry()?;
        let plan = Plan::live(&registry, forest)?;
        let after = api.servers(&selector).await?;
        let mut misfits = Misfits::find(&registry, &plan, &before, &after, &Worker::current());
        let living = self.living(forest, &misfits.machines, &after, ui).await;
        misfits.machines.retain(|(_, name)| !living.contains(name));
        // Keep the entries of responding nodes, because a node stops without its entry.
        misfits.entries.retain(|node| !living.iter().any(|name| name == node.as_str()));
        if !misfits.machines.is_empty() {
            let names: Vec<&str> = misfits.machines.iter().map(|(_, name)| name.as_str()).collect();
            let (count, names) = (counted(names.len(), "server"), names.join(", "));
            let what = format!(
                "{count} not belonging to any node of {forest} will be deleted, including all data: {names}");
            ui.confirm(&what, forest.as_str())?;
            let machines: Vec<u64> = misfits.machines.iter().map(|(id, _)| *id).collect();
            discard(api, &machines, limit).await?;
        }
        self.end_strangers_accounts(&plan, &before, &living).await?;
        if !misfits.entries.is_empty() {
            self.store
                .update(|registry| Ok(drop_entries(registry, forest, &misfits.entries, Timestamp::now())))?;
        }
        Ok(misfits.lost)
    }

    /// Deletes the accounts of nodes that are not members. A node is always recorded before its account is created, so
    /// an account is orphaned if a registry read after the listing has no such member.
    async fn end_strangers_accounts(
        &self,
        plan: &Plan,
        servers: &[Server],
        living: &[String],
    ) -> Result<(), Failure> {
        let accounts = match self.accounts().await {
            Err(_) if !may_have_accounts(servers) => return Ok(()),
            accounts => accounts?,
        };
        let Some(accounts) = accounts else { return Ok(()) };
        let listed = accounts.of_nodes(&plan.mark()).await?;
        let members = Plan::live(&self.registry()?, &plan.id)?.members;
        let is_member = |node: &str| members.iter().any(|member| member.as_str() == node);
        let is_alive = |node: &str| living.iter().any(|name| name == node);
        let over = listed.iter().filter(|account| !is_member(account.node()) && !is_alive(account.node()));
        Ok(accounts.end(over.map(|account| account.id).collect()).await?)
    }

    /// Returns the names of the non-member servers whose agents respond, healthy or not. These servers are kept. Any
    /// node can forge the member list and tombstones, which makes the affected node stop, and deleting its server would
    /// destroy its data.
    async fn living(
        &self,
        forest: &ForestId,
        machines: &[(u64, String)],
        servers: &[Server],
        ui: &Ui,
    ) -> Vec<String> {
        let is_meant = |server: &&Server| machines.iter().any(|(id, _)| *id == server.id);
        let target =
            |server: &Server| Some(Target::at(server.name.parse().ok()?, host(server, has_ipv6())?.ip()));
        let targets: Vec<Target> = servers.iter().filter(is_meant).filter_map(target).collect();
        let silent = self.http.silent(targets.clone()).await;
        let living = targets.into_iter().filter(|target| !silent.contains(target));
        let names: Vec<String> = living.map(|target| target.node.to_string()).collect();
        for name in &names {
            ui.tell(&format!(
                "note: {name} responds but is not a member of {forest} in the registry, so its server is \
                 kept; to delete it, run: morpheus shrink {forest} {name}"
            ));
        }
        names
    }
}

fn ours<'a>(servers: &'a [Server], mark: &'a Mark) -> impl Iterator<Item = &'a Server> {
    servers.iter().filter(|server| mark.is_on(&server.labels))
}

#[cfg(test)]
mod tests {
    use forest_core::registry::{Document as _, Owner};
    use jiff::Timestamp;
    use serde_json::json;

    use crate::args::Monitoring;
    use crate::forest::shelf::Programs;

    use super::*;
    use crate::forest::record::{Request, plant, renew, settle};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn grove() -> ForestId {
        "grove".parse().unwrap()
    }

    /// Returns a worker whose process does not exist on this host.
    fn gone() -> Worker {
        Worker { owner: Owner { pid: 0x3fff_fff0, ..Owner::current("morpheus") }, now: NOW }
    }

    fn here() -> Worker {
        Worker { owner: Owner::current("morpheus"), now: NOW }
    }

    fn planted(worker: &Worker) -> (Registry, Plan) {
        let request = Request {
            provider: "hetzner",
            count: 2,
            location: "fsn1".to_owned(),
            planting: "p1".to_owned(),
            network: None,
            programs: None,
            monitoring: Monitoring::Open,
            gifts: crate::forest::gifts::Gifts::default(),
        };
        let (registry, plan, _) = plant(&Registry::empty(), &grove(), &request, worker).unwrap();
        (registry.unwrap(), plan)
    }

    fn server(id: u64, name: &str, planting: &str) -> Server {
        let labels = json!({"managed-by": "morpheus", "forest": "grove", "instance": planting, "node": name});
        serde_json::from_value(json!({"id": id, "name": name, "status": "running", "labels": labels}))
            .unwrap()
    }

    fn find(registry: &Registry, before: &[Server], after: &[Server]) -> Misfits {
        let plan = Plan::find(registry, &grove()).unwrap();
        Misfits::find(registry, &plan, before, after, &here())
    }

    fn nodes(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn member_without_a_server_is_lost_unless_it_is_being_created() {
        let one = [server(1, "grove-node-1", "p1")];
        let (registry, plan) = planted(&here());
        assert_eq!(find(&registry, &one, &one), Misfits::default(),
            "a server that is being created is not missing");
        let settled = settle::<Option<Programs>>(&registry, &grove(), &plan.members, NOW).unwrap();
        assert_eq!(find(&settled, &one, &one).lost, nodes(&["grove-node-2"]));
        let both = [one[0].clone(), server(2, "grove-node-2", "p1")];
        assert_eq!(find(&settled, &one, &both), Misfits::default(),
            "a server that appears in the second listing is not missing");
        assert_eq!(find(&planted(&gone()).0, &one, &one).lost, nodes(&["grove-node-2"]));
        let (renewed, plan, lost) =
            renew::<Option<Programs>>(&settled, &grove(), &nodes(&["grove-node-2", "x"]), &here()).unwrap();
        assert_eq!((lost, plan.pending.len()), (nodes(&["grove-node-2"]), 1));
        assert_eq!(find(&renewed.unwrap(), &one, &one), Misfits::default());
    }

    #[test]
    fn non_member_servers_and_entries_are_drift_but_other_instances_are_ignored() {
        let (registry, _) = planted(&here());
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
        let misfits = find(&registry, &all, &all);
        assert_eq!(misfits.machines, [(9, "grove-node-9".to_owned())]);
        assert_eq!((misfits.entries.clone(), misfits.lost), (nodes(&["grove-node-9"]), vec![]));
        assert_eq!(find(&registry, &all[..2], &all).machines, [],
            "a server created after the registry was read is not an orphan");
        let left = drop_entries(&registry, &grove(), &misfits.entries, NOW).unwrap();
        assert_eq!(left.entries(&grove()).len(), 1);
        assert!(left.tombstone(&grove(), &misfits.entries[0]).is_some(),
            "a tombstone must prevent the node from registering again");
    }
}
