//! The `Provider` implementation for existing machines reached over SSH.

use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::program::Download;
use forest_core::reason::Reason;
use forest_core::registry::{InstanceLock, Registry};
use forest_core::secret::Secret;
use futures::future::{join_all, try_join_all};
use serde_json::Value;
use tokio::process::Command;

use super::install::SHELF;
use super::known::Machine;
use super::{Machines, PROVIDER, Plan, find_plan};
use crate::args::{self, Monitoring};
use crate::elf::Architecture;
use crate::failure::Failure;
use crate::forest::engines;
use crate::forest::gifts::{Brought, Gifts, taken_over};
use crate::forest::hosts::Host;
use crate::forest::logs::Line;
use crate::forest::probe::{Http, Target};
use crate::forest::provider::{Edit, Files, Forest, Ledger, Located, Provider, Restart, Span, Taking};
use crate::forest::ready::Awaited;
use crate::forest::record::Request;
use crate::forest::report::{Absent, Orphan};
use crate::forest::server_download::ServerDownloader;
use crate::forest::shelf::{Programs, Shelved};
use crate::forest::teardown::Fate;
use crate::provider::hetzner::journal;
use crate::provider::hetzner::programs::{Supplies, Wanted};
use crate::provider::hetzner::ssh::AGENT;
use crate::store::Store;
use crate::ui::progress::Progress;
use crate::ui::{Ui, counted, note};

/// Results of the preflight checks.
pub(crate) struct Prepared {
    supplies: Supplies,
    /// Selected machines that host no node yet.
    free: Vec<Machine>,
}

/// The binaries of an upgrade: the complete set, and those that the operator specified.
pub(crate) struct Newer {
    supplies: Supplies,
    orders: Vec<(&'static str, Shelved)>,
}

impl Ledger for Machines {
    fn read(&self) -> Result<Registry, Failure> {
        self.registry()
    }

    fn update(&self, change: Edit<'_>) -> Result<(), Failure> {
        self.store.update(change)
    }

    fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure> {
        self.store.forget_secrets(forest)
    }

    /// Does nothing, because binaries are stored on the machines and not on the share.
    fn sweep(&self, _: &Registry, _: &ForestId, _: &[Shelved]) {}
}

impl Provider for Machines {
    type Programs = Option<Programs>;
    type Prepared = Prepared;
    type Newer = Newer;

    const PLANTING: Duration = Duration::from_secs(300);
    const RESTART: Duration = Duration::from_secs(300);
    const KEEPS_DATA: bool = true;

    fn http(&self) -> &Http {
        &self.http
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn hint(ip: IpAddr) -> String {
        format!("; to investigate, run: ssh root@{ip} systemctl status forest-agent")
    }

    fn rest(forest: &ForestId) -> String {
        format!("the nodes already installed for {forest} keep running")
    }

    /// Returns the command as typed, because it may specify the machines.
    fn resume(typed: String, _: &str) -> String {
        typed
    }

    /// Takes no lock. Any CLI host may work on the forest, and the registry record coordinates them.
    fn hold(&self, _: &ForestId, is_new: bool) -> Result<Option<InstanceLock>, Failure> {
        if is_new {
            self.make_directories()?;
        }
        Ok(None)
    }

    /// Locates nodes. The local inventory takes precedence over self-reported addresses, which are used only for health
    /// queries.
    async fn locate(&self, registry: &Registry, plan: &Plan) -> Located {
        let (kept, entries) = (self.known.of(plan).machines, registry.entries(&plan.id));
        let (mut targets, mut absent) = (Vec::new(), Vec::new());
        for node in &plan.members {
            let entry = entries.iter().find(|entry| entry.id == node.as_str()).and_then(Target::of);
            match (kept.get(node.as_str()), entry) {
                (Some(machine), Some(target)) => targets.push(Target { ip: machine.ip, ..target }),
                (Some(machine), None) => targets.push(Target::at(node.clone(), machine.ip)),
                (None, Some(target)) => targets.push(target),
                (None, None) => {
                    let error =
                        "the node is not in this machine's SSH inventory and has not registered itself".to_owned();
                    absent.push(Absent { node_id: node.to_string(), error });
                }
            }
        }
        let is_stray = |id: &String| plan.members.iter().all(|node| node.as_str() != id);
        let strays = entries.into_iter().map(|entry| entry.id).filter(is_stray);
        let hosts =
            kept.iter().filter_map(|(node, machine)| Some((node.parse().ok()?, Host::told(machine.ip))));
        let (orphans, hosts) = (strays.map(|id| Orphan { kind: "entry", id }).collect(), Ok(hosts.collect()));
        Located { targets, absent, orphans, hosts }
    }

    fn agent(&self, plan: &Plan, node: &NodeId, _: Host, words: &[&str]) -> Result<Command, Failure> {
        let machine = self.machine(plan, |(known, _)| known == node.as_str())?;
        Ok(self.login.command(
            &machine.to,
            &["-o", "ClearAllForwardings=yes"],
            &[&[AGENT], words, &["--json"]].concat(),
        ))
    }

    fn tunnel(&self, plan: &Plan, host: Host, forward: &str) -> Result<Option<Command>, Failure> {
        let machine = self.machine(plan, |(_, machine)| machine.ip == host.ip())?;
        let options = ["-o", "ExitOnForwardFailure=yes", "-N", "-L", forward];
        Ok(Some(self.login.command(&machine.to, &options, &[])))
    }

    async fn logs(
        &self,
        forest: &Forest<'_, Self>,
        nodes: Vec<NodeId>,
        span: Span,
        tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let command = |node: &NodeId, words: &[&str]| {
            let machine = self.machine(&forest.plan, |(known, _)| known == node.as_str())?;
            Ok((machine.ip, self.login.command(&machine.to, &[], words)))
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
        // An interrupted `plant` resumes with the machines that it already has.
        let begun = if plan.is_none() { find_plan(registry, forest) } else { None };
        let new = if begun.is_some() { 0 } else { more };
        let (free, architecture) = self.choose(plan.or(begun.as_ref()), new, named).await?;
        let wanted = Wanted { architecture, image: String::new() };
        let supplies = Supplies::find(named, &self.engine, wanted, &self.env, downloader).await?;
        let said = plan.and_then(|plan| plan.programs.as_ref());
        if said.is_some_and(|said| more > 0 && said.engine != supplies.record().engine) {
            let Some(server) = &named.engine_binary else {
                let message = format!(
                    "the nodes of {forest} run a different engine binary than the one found on this \
                     machine; choose the binary for new nodes with --engine-binary FILE"
                );
                return Err(Failure::new(Reason::ProgramMissing, message));
            };
            engines::may_join(registry, forest, server).await?;
        }
        Ok(Prepared { supplies, free })
    }

    fn notes<'a>(&self, _: &'a Prepared) -> &'a [String] {
        &[]
    }

    fn request(
        &self,
        _: &Registry,
        _: &ForestId,
        prepared: &Prepared,
    ) -> Result<Request<Option<Programs>>, Failure> {
        Ok(Request {
            provider: PROVIDER,
            location: "own".to_owned(),
            count: 1,
            planting: format!("{:016x}", rand::random::<u64>()),
            network: None,
            programs: Some(prepared.supplies.record()),
            monitoring: Monitoring::Open,
            gifts: Gifts::default(),
        })
    }

    async fn is_free(&self, _: &Plan, _: &[NodeId]) -> Result<(), Failure> {
        Ok(())
    }

    fn preview(&self, _: &Plan, _: &Prepared) -> Result<Option<(Value, String)>, Failure> {
        Ok(None)
    }

    async fn provision(
        &self,
        plan: &mut Plan,
        nodes: &[NodeId],
        prepared: &Prepared,
        brought: &Brought,
        progress: &mut Progress,
    ) -> Result<Vec<Awaited>, Failure> {
        let (mut kept, mut free) = (self.known.of(plan), prepared.free.iter());
        for node in nodes {
            if !kept.machines.contains_key(node.as_str()) {
                let machine = free.next().ok_or_else(|| unknown(node))?;
                kept.machines.insert(node.to_string(), machine.clone());
            }
        }
        if !brought.gifts.is_none() {
            kept.gifts = brought.gifts.clone();
        } else if !kept.gifts.files.is_empty() {
            let message = format!(
                "{} was planted with engine files (--file), and copying them to new nodes is not supported \
                 yet",
                plan.id
            );
            return Err(Failure::new(Reason::NotSupported, message));
        }
        // Save the inventory before changing any machine.
        self.known.keep(plan, &kept)?;
        if !brought.values.is_empty() {
            self.store.put_variables(&plan.id, &brought.values)?;
        }
        let programs = prepared.supplies.record();
        let mut files = brought.contents.clone();
        for program in programs.all() {
            files.push((program.clone(), prepared.supplies.bytes(program, progress).await?));
        }
        let install = async |node: &NodeId| {
            let (machine, settings) =
                (&kept.machines[node.as_str()], self.settings(plan, node, &programs, &kept.gifts)?);
            self.install(&machine.to, (&plan.planting, &settings), &programs.agent, &files).await?;
            Ok::<_, Failure>(Awaited { target: Target::at(node.clone(), machine.ip), agent: None })
        };
        let what = format!("installing on {}", counted(nodes.len(), "machine"));
        progress.at(&what, "copying binaries");
        let installed = try_join_all(nodes.iter().map(install)).await;
        progress.end(&what, if installed.is_ok() { "done" } else { "failed" });
        installed
    }

    /// Returns the unreachable nodes. They are then reinstalled, which starts them.
    async fn repair(&self, forest: &ForestId, _: &args::Programs, _: &Ui) -> Result<Vec<NodeId>, Failure> {
        let registry = self.registry()?;
        let plan = Plan::live(&registry, forest)?;
        let silent = self.http.silent(self.locate(&registry, &plan).await.targets).await;
        Ok(silent.into_iter().map(|target| target.node).collect())
    }

    /// Uninstalls a node. An unreachable machine is skipped, because the node's tombstone keeps it from starting an
    /// engine if it returns.
    async fn destroy(&self, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
        let mut kept = self.known.of(plan);
        let Some(machine) = kept.machines.remove(node.as_str()) else { return Ok(()) };
        match self.uninstall(&machine.to, node.as_str(), false).await {
            Err(failure) if failure.reason == Reason::SshFailed => left_alone(&machine, &failure),
            ended => ended?,
        }
        self.known.keep(plan, &kept)
    }

    /// Uninstalls all nodes. A node that is missing from the local inventory fails unless forced, because it would keep
    /// running untracked.
    async fn fell(
        &self,
        registry: &Registry,
        plan: &Plan,
        how: Taking,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure> {
        let machines = self.known.of(plan).machines;
        let entries = registry.entries(&plan.id);
        let strangers = entries.iter().filter(|entry| !how.force && !machines.contains_key(&entry.id));
        let strangers = strangers.filter_map(|entry| {
            let node: NodeId = entry.id.parse().ok()?;
            let Failure { reason, message, .. } = unknown(&node);
            let failure = Failure::new(reason, format!("{message}, or pass --force to abandon the node"));
            Some((node, entry.ip.clone(), Err(failure)))
        });
        let end = async |(node, machine): (&String, &Machine)| {
            let end = match self.uninstall(&machine.to, node, how.data).await {
                Err(failure) if failure.reason == Reason::SshFailed && how.force => {
                    left_alone(machine, &failure);
                    Ok(())
                }
                Err(failure) if failure.reason == Reason::SshFailed => {
                    let message =
                        format!("{}; if the machine is permanently down, pass --force to abandon it", failure.message);
                    Err(Failure::new(failure.reason, message))
                }
                ended => ended,
            };
            Some((node.parse().ok()?, machine.ip.to_string(), end))
        };
        progress.at(plan.id.as_str(), "uninstalling forest-agent from the machines");
        let ends = join_all(machines.iter().map(end)).await;
        let fates: Vec<Fate> = ends.into_iter().flatten().chain(strangers).collect();
        let is_done = fates.iter().all(|(_, _, end)| end.is_ok());
        progress.end(plan.id.as_str(), if is_done { "removed" } else { "not fully removed" });
        Ok(fates)
    }

    async fn forget(&self, plan: &Plan) -> Result<(), Failure> {
        self.known.forget(plan);
        Ok(())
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
        let before = plan.programs.as_ref().ok_or_else(|| {
            Failure::new(Reason::NotSupported, format!(
                "the registry does not record which binaries the nodes of {} run", plan.id))
        })?;
        let architecture = Architecture::of_name(&before.architecture).ok_or_else(|| {
            Failure::new(
                Reason::ProgramArchitecture,
                format!("forest {} has an unsupported architecture in its registry record", plan.id),
            )
        })?;
        let wanted = Wanted { architecture, image: String::new() };
        let supplies = Supplies::newer(before, files.agent, files.engine, wanted)?;
        let programs = supplies.record();
        let agent = files.agent.map(|_| ("agent", programs.agent));
        let orders = agent.into_iter().chain(files.engine.map(|_| ("engine", programs.engine))).collect();
        Ok(Newer { supplies, orders })
    }

    async fn supply(
        &self,
        forest: &Forest<'_, Self>,
        nodes: &[&NodeId],
        newer: &Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<Option<Programs>, Failure> {
        for node in nodes {
            let downloads = self.upload(&forest.plan, node, newer, progress).await?;
            forest.check_upgrade(node, &downloads, restart, progress).await?;
        }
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
        let programs = self.upload(&forest.plan, node, newer, progress).await?;
        forest.go_over(node, &programs, restart, progress).await
    }
}

impl Machines {
    /// Copies the ordered binaries to a node's machine unless it has them. Returns each as the name of its
    /// `forest-agent upgrade` option and its location on the machine.
    async fn upload(
        &self,
        plan: &Plan,
        node: &NodeId,
        newer: &Newer,
        progress: &mut Progress,
    ) -> Result<Vec<(&'static str, Download)>, Failure> {
        let to = self.machine(plan, |(known, _)| known == node.as_str())?.to;
        let mut programs = Vec::new();
        for (part, program) in &newer.orders {
            self.put(&to, &program.file, &newer.supplies.bytes(program, progress).await?).await?;
            programs.push((*part, program.lying_in(SHELF)?));
        }
        Ok(programs)
    }

    /// Looks up a node's machine in the local inventory.
    fn machine(&self, plan: &Plan, is_it: impl Fn(&(String, Machine)) -> bool) -> Result<Machine, Failure> {
        let found = self.known.of(plan).machines.into_iter().find(is_it);
        found.map(|(_, machine)| machine).ok_or_else(|| {
            let message = format!(
                "the node is not in this machine's SSH inventory for {}; run the command on the machine \
                 that planted the forest",
                plan.id
            );
            Failure::new(Reason::AgentUnreachable, message)
        })
    }
}

fn unknown(node: &NodeId) -> Failure {
    let message =
        format!("{node} is not in this machine's SSH inventory; run the command on the machine that planted \
                 the forest");
    Failure::new(Reason::AgentUnreachable, message)
}

fn left_alone(machine: &Machine, why: &Failure) {
    let to = &machine.to;
    note(&format!("note: {}; if {to} comes back, run on that machine: forest-agent uninstall", why.message), "\n");
}
