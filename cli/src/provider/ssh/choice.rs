//! Selects the machines for new nodes from the command line, or else from the configuration. Machines that are already
//! nodes are excluded.

use forest_core::reason::Reason;
use futures::future::{join_all, try_join_all};

use super::known::Machine;
use super::{Machines, Plan};
use crate::args;
use crate::elf::Architecture;
use crate::failure::Failure;
use crate::forest::record::Pending;
use crate::plain;
use crate::ui::counted;

impl Machines {
    /// Selects machines for `new_nodes` new nodes, or for the pending nodes without a machine if there are more of
    /// those. Also returns their common architecture.
    pub(super) async fn choose(
        &self,
        plan: Option<&Plan>,
        more: usize,
        named: &args::Programs,
    ) -> Result<(Vec<Machine>, Architecture), Failure> {
        let known = plan.map(|plan| self.known.of(plan).machines).unwrap_or_default();
        let is_bare = |node: &&Pending| !known.contains_key(node.id().as_str());
        let bare = plan.map_or(0, |plan| plan.pending.iter().filter(is_bare).count());
        let free = self.free(more.max(bare), named).await?;
        let (free, mut kinds): (Vec<Machine>, Vec<String>) = free.into_iter().unzip();
        if let Some(machine) = known.values().next().filter(|_| kinds.is_empty()) {
            kinds.push(self.look(&machine.to).await?.architecture);
        }
        if let Some((machine, other)) = free.iter().zip(&kinds).find(|(_, other)| **other != kinds[0]) {
            let message =
                format!("{} is {other} but {} is {}; all nodes of a forest must have the same architecture", machine.to, free[0].to, kinds[0]);
            return Err(Failure::new(Reason::ProgramArchitecture, message));
        }
        let kind = kinds.first().map_or("", String::as_str);
        let architecture = Architecture::of_name(kind).ok_or_else(|| {
            let message =
                format!("forest-agent does not support the architecture {:?}", plain::line(kind));
            Failure::new(Reason::ProgramArchitecture, message)
        })?;
        Ok((free, architecture))
    }

    /// Returns `count` machines that can become nodes, each with its architecture.
    async fn free(&self, count: usize, named: &args::Programs) -> Result<Vec<(Machine, String)>, Failure> {
        let all = if named.machines.is_empty() { &self.configured } else { &named.machines };
        let (taken, mut free): (Vec<&String>, Vec<&String>) =
            all.iter().partition(|to| self.known.is_taken(to));
        if free.len() < count {
            let taken: String = taken.into_iter().map(|to| format!("; {to} is already a node")).collect();
            let message = format!(
                "{} needed but only {} available; list machines as root@host on the command line or under \
                 `machines` in the configuration{taken}",
                counted(count, "machine"),
                free.len()
            );
            return Err(Failure::new(Reason::Usage, message));
        }
        free.truncate(count);
        let free = try_join_all(free.into_iter().map(|to| self.bare(to))).await?;
        for (at, (machine, _)) in free.iter().enumerate() {
            if let Some((same, _)) = free[..at].iter().find(|(other, _)| other.ip == machine.ip) {
                let message = format!("{} and {} are the same machine, which can host only one node", same.to, machine.to);
                return Err(Failure::new(Reason::Usage, message));
            }
        }
        Ok(free)
    }

    /// Checks that a machine is not a node yet, and returns it with its architecture.
    async fn bare(&self, to: &str) -> Result<(Machine, String), Failure> {
        let (facts, ip) = (self.look(to).await?, self.login.address(to).await?);
        let Some(node) = facts.node else {
            return Ok((Machine { to: to.to_owned(), ip }, facts.architecture));
        };
        let message = format!(
            "{to} already has forest-agent installed for {}; if that node is no longer needed, run on that \
             machine: forest-agent uninstall && rm /etc/morpheus/agent.yaml",
            plain::line(&node)
        );
        Err(Failure::new(Reason::NotSupported, message))
    }

    /// Probes every configured machine and reports whether it is a node or can become one.
    pub(crate) async fn look_at_all(&self) -> Vec<Result<String, Failure>> {
        let look = async |to: &String| {
            let facts = self.look(to).await?;
            let node = facts.node.map_or_else(|| "no node installed".to_owned(), |node| plain::line(&node));
            Ok(format!("{to}: {}, {node}", plain::line(&facts.architecture)))
        };
        join_all(self.configured.iter().map(look)).await
    }
}
