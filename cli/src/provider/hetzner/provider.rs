//! The `Provider` implementation for Hetzner Cloud servers and their Storage Box share.

use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{InstanceLock, Registry};
use forest_core::secret::Secret;
use serde_json::Value;
use tokio::process::Command;

use super::api::wire::Server;
use super::fell::discard;
use super::forest::{Cloud, Kit};
use super::hosts::{host, hosts};
use super::instruct::Instructions;
use super::preflight::Prepared;
use super::record::{PROVIDER, Plan};
use super::repair::Misfits;
use super::seen::Seen;
use super::site::Site;
use super::ssh::{self, AGENT, Ssh};
use super::supply::Newer;
use super::told::Telling;
use super::{journal, preview};
use crate::args::{self, Monitoring};
use crate::failure::Failure;
use crate::forest::bill::Bill;
use crate::forest::engines;
use crate::forest::gifts::{Brought, Gifts, taken_over};
use crate::forest::hosts::Host;
use crate::forest::logs::Line;
use crate::forest::probe::{Http, Target, has_ipv6};
use crate::forest::provider::{Files, Forest, Ledger as _, Located, Provider, Restart, Span, Taking};
use crate::forest::ready::Awaited;
use crate::forest::record::{Request, Worker};
use crate::forest::report::{Absent, Orphan};
use crate::forest::server_download::ServerDownloader;
use crate::forest::shelf::Programs;
use crate::forest::teardown::Fate;
use crate::store::Store;
use crate::ui::Ui;
use crate::ui::progress::Progress;

/// Timeout for creating servers. `--timeout` applies only to the phases after that.
const MAKING: Duration = Duration::from_secs(900);
/// Timeout for the cost query.
const PATIENCE: Duration = Duration::from_secs(10);
/// Timeout for deleting servers.
pub(super) const DELETING: Duration = Duration::from_secs(600);

impl Provider for Site {
    type Programs = Option<Programs>;
    type Prepared = Prepared;
    type Newer = Newer;

    /// Allows time for new machines to boot, download their binaries and join one at a time.
    const PLANTING: Duration = Duration::from_secs(900);
    /// Allows time to download binaries, drain clients and restart a server.
    const RESTART: Duration = Duration::from_secs(300);

    fn http(&self) -> &Http {
        &self.http
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn hint(ip: IpAddr) -> String {
        format!(
            "; check the server's console in the Hetzner Cloud Console, or run: ssh root@{ip} cloud-init \
             status --long"
        )
    }

    fn rest(forest: &ForestId) -> String {
        format!("the servers already created for {forest} keep running and are billed")
    }

    /// Returns a resume command without the binary options, because the binaries are stored on the share.
    fn resume(_: String, words: &str) -> String {
        format!("morpheus plant cloud {words}")
    }

    /// Takes no lock. Any CLI host may work on the forest, and the registry record coordinates them.
    fn hold(&self, _: &ForestId, is_new: bool) -> Result<Option<InstanceLock>, Failure> {
        if is_new {
            self.make_directories()?;
        }
        Ok(None)
    }

    /// Locates nodes from the registry and, if it is available, the API's server list. Addresses from the API take
    /// precedence over those that nodes report.
    async fn locate(&self, registry: &Registry, plan: &Plan) -> Located {
        let (servers, mark) = (self.servers(plan).await, plan.mark());
        let hosts = servers.as_deref().map(|servers| hosts(servers, &mark, has_ipv6()));
        let (mut targets, mut absent) = (Vec::new(), Vec::new());
        let entries = registry.entries(&plan.id);
        for node in &plan.members {
            let entry = entries.iter().find(|entry| entry.id == node.as_str()).and_then(Target::of);
            match (entry, hosts.as_ref().map(|hosts| hosts.get(node))) {
                (Some(target), Ok(Some(host))) => targets.push(Target { ip: host.ip(), ..target }),
                // The self-reported address is used only for health queries.
                (Some(target), Err(_)) => targets.push(target),
                (_, host) => absent.push(missing(node, host.ok())),
            }
        }
        let listed = servers.as_deref().unwrap_or_default();
        let misfits = Misfits::find(registry, plan, listed, listed, &Worker::current());
        let machines = misfits.machines.into_iter().map(|(_, id)| Orphan { kind: "server", id });
        let strays = misfits.entries.into_iter().map(|node| Orphan { kind: "entry", id: node.to_string() });
        let orphans = machines.chain(strays).collect();
        Located { targets, absent, orphans, hosts: hosts.map_err(Clone::clone) }
    }

    fn agent(&self, plan: &Plan, _: &NodeId, host: Host, words: &[&str]) -> Result<Command, Failure> {
        Ok(self.ssh(plan)?.command(host, &[], &[&[AGENT], words, &["--json"]].concat()))
    }

    fn tunnel(&self, plan: &Plan, host: Host, forward: &str) -> Result<Option<Command>, Failure> {
        let options = ["-o", "ExitOnForwardFailure=yes", "-N", "-L", forward];
        Ok(Some(self.ssh(plan)?.command(host, &options, &[])))
    }

    async fn logs(
        &self,
        forest: &Forest<'_, Self>,
        nodes: Vec<NodeId>,
        span: Span,
        tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let ssh = self.ssh(&forest.plan)?;
        let command = |node: &NodeId, words: &[&str]| {
            let host = forest.host(node)?;
            Ok((host.ip(), ssh.command(host, &[], words)))
        };
        journal::read(command, nodes, span, tell).await
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        plan: Option<&Plan>,
        more: usize,
        named: &args::Programs,
        downloader: ServerDownloader<'_>,
    ) -> Result<Prepared, Failure> {
        // An interrupted `plant` resumes from its existing record.
        let begun = if plan.is_none() { Plan::find(registry, forest) } else { None };
        let more = if begun.is_some() { 0 } else { more };
        let prepared = self.look_ahead(registry, plan.or(begun.as_ref()), more, named, downloader).await?;
        let is_others = prepared.said.as_ref().is_some_and(|said| said.engine == prepared.programs.engine);
        if let Some(server) = named.engine_binary.as_ref().filter(|_| plan.is_some() && !is_others) {
            engines::may_join(registry, forest, server).await?;
        }
        Ok(prepared)
    }

    fn notes<'a>(&self, prepared: &'a Prepared) -> &'a [String] {
        &prepared.notes
    }

    fn request(
        &self,
        _: &Registry,
        _: &ForestId,
        prepared: &Prepared,
    ) -> Result<Request<Option<Programs>>, Failure> {
        Ok(Request {
            provider: PROVIDER,
            location: prepared.offers[0].location.clone(),
            count: 1,
            planting: format!("{:016x}", rand::random::<u64>()),
            network: None,
            programs: Some(prepared.programs.clone()),
            monitoring: Monitoring::Open,
            gifts: Gifts::default(),
        })
    }

    async fn is_free(&self, plan: &Plan, nodes: &[NodeId]) -> Result<(), Failure> {
        self.names_are_free(&plan.mark(), nodes).await
    }

    fn preview(&self, plan: &Plan, prepared: &Prepared) -> Result<Option<(Value, String)>, Failure> {
        preview::of(self, plan, prepared).map(Some)
    }

    async fn provision(
        &self,
        plan: &mut Plan,
        nodes: &[NodeId],
        prepared: &Prepared,
        brought: &Brought,
        progress: &mut Progress,
    ) -> Result<Vec<Awaited>, Failure> {
        self.hand_out(plan, prepared)?;
        let programs = &prepared.programs;
        self.upload(programs.all(), prepared.supplies.as_ref(), progress).await?;
        let gifts = self.give(plan, brought).await?;
        let telling = Telling { forest: &plan.id, programs, gifts: &gifts, monitoring: plan.monitoring };
        // Detect invalid user data before any server is created.
        for node in nodes {
            telling.user_data(node, &self.share, &self.place)?;
        }
        let accounts = prepared.accounts.as_ref();
        let before = match accounts {
            Some(accounts) => accounts.of_nodes(&plan.mark()).await?,
            None => Vec::new(),
        };
        let kit = Kit {
            offers: &prepared.offers,
            key: Some(prepared.key.clone()),
            instructions: &Instructions { site: self, telling, accounts, mark: plan.mark() },
            ipv4: self.machine.ipv4,
        };
        let cloud = Cloud { api: self.api()?, ledger: self };
        let made = cloud.raise(plan, nodes.to_vec(), &kit, MAKING, progress).await;
        if let Some(accounts) = accounts {
            self.tidy(accounts, &plan.mark(), &before).await;
        }
        let servers = made?;
        let awaited = |server: &Server| {
            let target = Target::at(server.name.parse().ok()?, host(server, has_ipv6())?.ip());
            Some(Awaited { target, agent: None })
        };
        Ok(servers.iter().filter_map(awaited).collect())
    }

    async fn repair(&self, forest: &ForestId, _: &args::Programs, ui: &Ui) -> Result<Vec<NodeId>, Failure> {
        self.bring_together(forest, DELETING, ui).await
    }

    async fn destroy(&self, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
        let (api, mark) = (self.api()?, plan.mark());
        let again = |err: Failure| {
            let next = format!(
                "{node} has left the forest, but its server was not deleted (rerun the command to retry)");
            Failure::new(err.reason, format!("{next}: {}", err.message))
        };
        let seen = Seen::look(api, &mark).await?.of(&mark);
        let servers = seen.servers.iter().filter(|server| server.name == node.as_str());
        // Delete the server even if deleting its account fails, because the server costs money.
        let ended = self.end_accounts(&mark, &seen.servers, |other| other == node.as_str()).await;
        let ids: Vec<u64> = servers.clone().map(|server| server.id).collect();
        discard(api, &ids, DELETING).await.map_err(|err| again(err.into()))?;
        let ssh = self.ssh(plan)?;
        servers.filter_map(|server| host(server, has_ipv6())).for_each(|host| ssh.forget(host.ip()));
        ended.map_err(|err| {
            let next = format!(
                "{node} was removed, but its Storage Box subaccount was not deleted (run `morpheus repair \
                 {}` to retry)",
                plan.id
            );
            Failure::new(err.reason, format!("{next}: {}", err.message))
        })
    }

    async fn fell(
        &self,
        registry: &Registry,
        plan: &Plan,
        _: Taking,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure> {
        let name = plan.id.as_str();
        progress.at(name, "deleting servers, firewall, registry entries and secrets");
        let fates = self.fell_whole(registry, plan).await;
        progress.end(name, if fates.is_ok() { "removed" } else { "not fully removed" });
        fates
    }

    async fn forget(&self, plan: &Plan) -> Result<(), Failure> {
        let mark = plan.mark();
        ssh::forget(&mark, &self.env);
        self.records.forget(&mark);
        // Resources that still have the forest's label belong to another instance. Report them and leave them to the
        // operator.
        let seen = Seen::look(self.api()?, &mark).await?;
        if seen.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{} was torn down, but the project still has resources of another forest with that name, which \
             is not in this registry: {}; if they are unused, delete them in the Hetzner Cloud Console",
            plan.id,
            seen.names().join(", ")
        );
        Err(Failure::new(Reason::HetznerNameTaken, message))
    }

    async fn endow(
        &self,
        plan: &Plan,
        values: &[(String, Secret)],
        _: &mut Progress,
    ) -> Result<String, Failure> {
        Ok(taken_over(&plan.gifts, values))
    }

    async fn newer(&self, plan: &Plan, files: Files<'_>) -> Result<Newer, Failure> {
        self.newer_programs(plan, files)
    }

    async fn supply(
        &self,
        forest: &Forest<'_, Self>,
        nodes: &[&NodeId],
        newer: &Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<Option<Programs>, Failure> {
        let ordered = newer.orders.iter().map(|(part, program)| (*part, program));
        let files: Vec<_> = ordered.clone().map(|(_, program)| program.clone()).collect();
        self.upload(&files, Some(&newer.supplies), progress).await?;
        let downloads = newer.downloads()?;
        for node in nodes {
            if let Err(refusal) = forest.check_upgrade(node, &downloads, restart, progress).await {
                let removed = self.update(&mut |registry| {
                    self.sweep(registry, &forest.plan.id, &files);
                    Ok(None)
                });
                if let Err(err) = removed {
                    tracing::warn!(%err, "failed to remove the refused binaries from the share");
                }
                return Err(refusal);
            }
        }
        self.records.note(&forest.plan.mark(), ordered)?;
        Ok(Some(newer.supplies.record()))
    }

    async fn go_over(
        &self,
        forest: &Forest<'_, Self>,
        node: &NodeId,
        newer: &Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        forest.go_over(node, &newer.downloads()?, restart, progress).await
    }

    async fn bill(&self) -> Option<Bill> {
        // The cost is optional, so do not wait long for an unresponsive API.
        let costs = tokio::time::timeout(PATIENCE, self.costs()).await.ok()?;
        costs.inspect_err(|err| tracing::info!(%err, "failed to fetch the project's cost")).ok()
    }

    async fn renew_account(
        &self,
        forest: &Forest<'_, Self>,
        node: &NodeId,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        self.new_account(forest, node, progress).await
    }
}

impl Site {
    fn ssh(&self, plan: &Plan) -> Result<Ssh, Failure> {
        Ssh::new(&self.machine, &plan.mark(), &self.env)
    }

    /// Lists the forest's servers. A failure is logged at info level, because it only makes a status report less
    /// detailed.
    async fn servers(&self, plan: &Plan) -> Result<Vec<Server>, Failure> {
        let listed = match self.api() {
            Ok(api) => api.servers(&plan.mark().forest_selector()).await.map_err(Failure::from),
            Err(err) => Err(err),
        };
        listed.inspect_err(|err| tracing::info!(%err,
            "failed to list the forest's servers from the Hetzner API"))
    }
}

/// Explains why a node cannot be queried. `host` is `None` if the API was unavailable, and `Some(None)` if the node has
/// no server.
fn missing(node: &NodeId, host: Option<Option<Host>>) -> Absent {
    let error = match host {
        Some(None) => "the node has no server; run `morpheus repair FOREST` to create one".to_owned(),
        Some(Some(host)) => format!("the node's server at {} has not registered itself yet", host.ip()),
        None => "the node has not registered itself yet".to_owned(),
    };
    Absent { node_id: node.to_string(), error }
}
