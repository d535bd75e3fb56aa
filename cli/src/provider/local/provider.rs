//! The `Provider` implementation for local forests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{InstanceLock, Registry};
use forest_core::secret::Secret;
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::Value;
use tokio::process::Command;

use super::programs::{self, ONE_NIMSFOREST, Programs};
use super::{Local, Plan, copies, lock, process, target};
use crate::args::{self, Monitoring};
use crate::config::EngineKind;
use crate::failure::Failure;
use crate::files;
use crate::forest::gifts::{Brought, Gifts};
use crate::forest::hosts::Host;
use crate::forest::logs::{Line, newest};
use crate::forest::probe::Http;
use crate::forest::provider::{Edit, Files, Forest, Ledger, Located, Provider, Restart, Span, Taking};
use crate::forest::ready::Awaited;
use crate::forest::record::{self, Request};
use crate::forest::report::Orphan;
use crate::forest::server_download::ServerDownloader;
use crate::forest::shelf::Shelved;
use crate::forest::teardown::{Fate, traces};
use crate::forest::{agent, engines};
use crate::store::Store;
use crate::ui::Ui;
use crate::ui::progress::Progress;

/// Number of past lines shown when following logs, as in `journalctl`.
const TAIL: usize = 10;

impl Ledger for Local {
    fn read(&self) -> Result<Registry, Failure> {
        self.store.read()
    }

    fn update(&self, change: Edit<'_>) -> Result<(), Failure> {
        self.store.update(change)
    }

    fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure> {
        self.store.forget_secrets(forest)
    }

    fn sweep(&self, registry: &Registry, forest: &ForestId, _: &[Shelved]) {
        if let Some(plan) = Plan::find(registry, forest) {
            copies::sweep(&self.layout, forest, &plan.programs);
        }
    }
}

impl Provider for Local {
    type Programs = Programs;
    type Prepared = Programs;
    type Newer = Programs;

    const PLANTING: Duration = Duration::from_secs(60);
    const RESTART: Duration = Duration::from_secs(60);

    fn http(&self) -> &Http {
        &self.http
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn hint(_: IpAddr) -> String {
        String::new()
    }

    fn rest(forest: &ForestId) -> String {
        format!("the nodes already started for forest {forest} keep running")
    }

    /// Returns the command as typed, because it may specify binaries by path.
    fn resume(typed: String, _: &str) -> String {
        typed
    }

    fn hold(&self, forest: &ForestId, is_new: bool) -> Result<Option<InstanceLock>, Failure> {
        let lock = lock::acquire(&self.layout, forest)?;
        if is_new && self.store.read()?.forest(forest).is_none() {
            // Delete secrets left by a previous forest of this name, because its bootstrap cannot be resumed.
            self.store.forget_secrets(forest)?;
        }
        Ok(Some(lock))
    }

    async fn locate(&self, registry: &Registry, plan: &Plan) -> Located {
        let entries: Vec<String> = registry.entries(&plan.id).into_iter().map(|entry| entry.id).collect();
        let directories = self.directories(&plan.id);
        let is_stray = |id: &str| plan.members.iter().all(|member| member.as_str() != id);
        let strays = entries.iter().map(|id| Orphan { kind: "entry", id: id.clone() });
        let strays =
            strays.chain(directories.iter().map(|id| Orphan { kind: "directory", id: id.to_string() }));
        // A node that has left counts as gone even if its agent is still running.
        let has_left = |node: &NodeId| {
            registry.tombstone(&plan.id, node).is_some() && entries.iter().all(|id| id != node.as_str())
        };
        let nodes: BTreeSet<&NodeId> = plan.members.iter().chain(&directories).collect();
        let living = nodes.into_iter().filter(|node| !has_left(node) && self.runs(&plan.id, node));
        Located {
            targets: plan.members.iter().filter_map(|node| target(plan, node).ok()).collect(),
            absent: Vec::new(),
            orphans: strays.filter(|orphan| is_stray(&orphan.id)).collect(),
            hosts: Ok(living
                .filter_map(|node| Some((node.clone(), Host::told(plan.address(node)?.into()))))
                .collect()),
        }
    }

    fn agent(&self, plan: &Plan, node: &NodeId, _: Host, words: &[&str]) -> Result<Command, Failure> {
        Ok(self.command(plan, node, words))
    }

    fn tunnel(&self, _: &Plan, _: Host, _: &str) -> Result<Option<Command>, Failure> {
        Ok(None)
    }

    async fn logs(
        &self,
        forest: &Forest<'_, Self>,
        nodes: Vec<NodeId>,
        span: Span,
        tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let mut logs = self.read_logs(&forest.plan.id, nodes);
        let mut is_first = true;
        loop {
            let mut lines = logs.read();
            lines.retain(|line| span.from.is_none() || line.time >= span.from);
            if std::mem::take(&mut is_first) {
                // When following, show only a few past lines as context.
                let usual = (span.follow && span.from.is_none()).then_some(TAIL);
                lines = newest(lines, span.tail.or(usual));
            }
            for line in lines {
                if !tell(line)? {
                    return Ok(());
                }
            }
            if !span.follow {
                return Ok(());
            }
            logs.pause().await;
        }
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        plan: Option<&Plan>,
        more: usize,
        named: &args::Programs,
        downloader: ServerDownloader<'_>,
    ) -> Result<Programs, Failure> {
        let Some(plan) = plan else {
            self.nobody_lives(registry, forest)?;
            let programs = programs::find(named, &self.engine, more, &self.env, downloader).await?;
            copies::are_themselves(&programs).await?;
            if !downloader.dry_run {
                copies::check_download(&programs, &mut downloader.ui.progress()).await?;
            }
            return Ok(programs);
        };
        let mended = copies::mended(forest, &plan.programs, named).await?;
        if let Some(next) = &mended {
            // The replacement becomes the agent of the existing members too.
            self.check_state(plan, next).await?;
        }
        let programs = mended.as_ref().unwrap_or(&plan.programs);
        if more > 0 && programs.engine == EngineKind::Nimsforest {
            return Err(Failure::new(Reason::NotSupported, ONE_NIMSFOREST));
        }
        if let Some(server) = programs.binary.as_ref().filter(|_| more > 0) {
            engines::may_join(registry, forest, server).await?;
        }
        Ok(programs.clone())
    }

    fn notes<'a>(&self, _: &'a Programs) -> &'a [String] {
        &[]
    }

    fn request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        prepared: &Programs,
    ) -> Result<Request<Programs>, Failure> {
        Ok(Request {
            provider: "local",
            location: "localhost".to_owned(),
            count: 1,
            planting: String::new(),
            network: Some(self.network(registry, forest)?),
            programs: copies::planned(&self.layout, forest, prepared)?,
            monitoring: Monitoring::Open,
            gifts: Gifts::default(),
        })
    }

    async fn is_free(&self, plan: &Plan, nodes: &[NodeId]) -> Result<(), Failure> {
        self.check_ports(plan, nodes).await
    }

    fn preview(&self, _: &Plan, _: &Programs) -> Result<Option<(Value, String)>, Failure> {
        Ok(None)
    }

    async fn provision(
        &self,
        plan: &mut Plan,
        nodes: &[NodeId],
        prepared: &Programs,
        brought: &Brought,
        _: &mut Progress,
    ) -> Result<Vec<Awaited>, Failure> {
        // Store the launch options before any engine starts and needs them.
        self.keep_gifts(&plan.id, brought)?;
        self.adopt(plan, prepared)?;
        nodes.iter().map(|node| self.start(plan, node)).collect()
    }

    /// Replaces missing binaries and returns the members whose agent is not running. Running members keep their current
    /// server process, and report it if that differs from the new binary.
    async fn repair(
        &self,
        forest: &ForestId,
        named: &args::Programs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, Failure> {
        let mut plan = Plan::live(&self.store.read()?, forest)?;
        let (living, dead): (Vec<NodeId>, Vec<NodeId>) =
            plan.members.iter().cloned().partition(|node| self.runs(forest, node));
        self.check_ports(&plan, &dead).await?;
        let mended = copies::mended(forest, &plan.programs, named).await?;
        if let Some(next) = &mended {
            self.check_state(&plan, next).await?;
            self.adopt(&mut plan, next)?;
        }
        let mut progress = ui.progress();
        let lacks = |node: &&NodeId| mended.is_some() || !self.layout.node(forest, node).agent().exists();
        for node in living.iter().filter(lacks) {
            progress.at(node.as_str(), "restoring binaries");
            self.equip(&plan, node).await?;
            progress.end(node.as_str(), "binaries restored");
        }
        Ok(dead)
    }

    async fn destroy(&self, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
        self.end(&plan.id, node).await
    }

    async fn fell(
        &self,
        registry: &Registry,
        plan: &Plan,
        _: Taking,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure> {
        let (forest, mut nodes) = (&plan.id, traces(registry, plan));
        let strays = self.directories(forest).into_iter().map(|node| (node, String::new()));
        let strays: Vec<_> =
            strays.filter(|(node, _)| nodes.iter().all(|(known, _)| known != node)).collect();
        nodes.extend(strays);
        for (node, _) in &nodes {
            progress.at(node.as_str(), "stopping");
        }
        let ends = join_all(nodes.iter().map(|(node, _)| self.end(forest, node))).await;
        let fates: Vec<Fate> = nodes.into_iter().zip(ends).map(|((node, ip), end)| (node, ip, end)).collect();
        for (node, _, end) in &fates {
            progress.end(node.as_str(), if end.is_ok() { "removed" } else { "not removed" });
        }
        if fates.iter().all(|(_, _, end)| end.is_ok()) {
            files::remove_dir(&self.layout.forest(forest))?;
        }
        Ok(fates)
    }

    async fn forget(&self, plan: &Plan) -> Result<(), Failure> {
        // This removes the directory only if it is empty.
        let _ = std::fs::remove_dir(self.layout.forests());
        lock::remove(&self.layout, &plan.id)
    }

    async fn endow(
        &self,
        plan: &Plan,
        values: &[(String, Secret)],
        progress: &mut Progress,
    ) -> Result<String, Failure> {
        let (forest, known) = (&plan.id, &plan.gifts.secrets);
        let given = values.iter().map(|(name, _)| name);
        let names: BTreeSet<String> = known.iter().chain(given).cloned().collect();
        let is_known = names.len() == known.len();
        if !is_known {
            let gifts = Gifts { secrets: names.into_iter().collect(), ..plan.gifts.clone() };
            let plan = Plan { gifts, ..plan.clone() };
            self.store.update(|registry| {
                Ok(record::endow::<Programs>(registry, forest, &plan.gifts, Timestamp::now()))
            })?;
            for node in plan.members.iter().filter(|node| self.runs(forest, node)) {
                progress.at(node.as_str(), "adding environment variables");
                self.equip(&plan, node).await?;
                progress.end(node.as_str(), "environment variables added");
            }
        }
        let taken = if is_known { "the changed values" } else { "the new variables" };
        let first = plan.members.first().map(|node| self.layout.node(forest, node));
        let way = first.map_or_else(String::new, |node| {
            format!(": {} restart --config {}", node.agent().display(), node.config().display())
        });
        Ok(format!("restart each engine to apply {taken}{way}"))
    }

    async fn newer(&self, plan: &Plan, files: Files<'_>) -> Result<Programs, Failure> {
        let agent = files.agent.map(|path| programs::given(path, "--agent-binary")).transpose()?;
        let engine = files.engine.map(|path| programs::given(path, "--engine-binary")).transpose()?;
        let before = plan.programs.clone();
        let next = Programs {
            agent: agent.unwrap_or(before.agent),
            download: before.download.filter(|_| engine.is_none()),
            binary: engine.or(before.binary),
            engine: before.engine,
        };
        copies::are_themselves(&next).await?;
        self.check_state(plan, &next).await?;
        Ok(next)
    }

    async fn supply(
        &self,
        forest: &Forest<'_, Self>,
        _: &[&NodeId],
        newer: &Programs,
        _: Restart,
        _: &mut Progress,
    ) -> Result<Programs, Failure> {
        copies::make(&self.layout, &forest.plan.id, newer)
    }

    /// Upgrades a node. The agent executes its new binary without affecting its servers, and the engine drains its
    /// clients before it restarts. The executables of the running processes show whether the engine needs a restart.
    async fn go_over(
        &self,
        forest: &Forest<'_, Self>,
        node: &NodeId,
        _: &Programs,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let plan = &forest.plan;
        progress.at(node.as_str(), "switching to the new binaries");
        self.equip(plan, node).await?;
        let servers = process::children(&self.layout.node(&plan.id, node));
        if let Some(binary) = &plan.programs.binary
            && servers.iter().any(|server| !server.executes(binary))
        {
            let seconds = format!("{}s", restart.limit.as_secs());
            let mut words = vec!["restart", "--wait", &seconds];
            words.extend(restart.downgrade.then_some("--downgrade"));
            agent::run(self.command(plan, node, &words), &words, None, node.as_str(), progress).await?;
        }
        Ok(())
    }
}

impl Local {
    /// Checks that the agent in `new_binaries` can read the state of every member, before any node is changed.
    async fn check_state(&self, plan: &Plan, next: &Programs) -> Result<(), Failure> {
        for node in &plan.members {
            agent::check_state(&next.agent, node.as_str(), &self.layout.node(&plan.id, node).state()).await?;
        }
        Ok(())
    }

    /// Copies these binaries into the forest's directory and records the copies as its binaries.
    fn adopt(&self, plan: &mut Plan, next: &Programs) -> Result<(), Failure> {
        let made = copies::make(&self.layout, &plan.id, next)?;
        if made != plan.programs {
            plan.programs = made;
            self.store.update(|registry| {
                let upgrading = plan.upgrading.as_ref();
                Ok(record::equip(registry, &plan.id, &plan.programs, upgrading, Timestamp::now()))
            })?;
        }
        Ok(())
    }

    /// Builds an agent command for a node.
    fn command(&self, plan: &Plan, node: &NodeId, words: &[&str]) -> Command {
        let mut command = Command::new(&plan.programs.agent);
        command.args(words).arg("--json").arg("--config").arg(self.layout.node(&plan.id, node).config());
        command
    }
}
