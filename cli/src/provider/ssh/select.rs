//! Selects the machines for new nodes from the command line, or else from the configuration. Machines that are already
//! nodes are excluded.

use forest_core::reason::Reason;
use futures::future::{join_all, try_join_all};

use super::inventory::SshMachine;
use super::{SshForestRecord, SshProvider};
use crate::args;
use crate::elf::CpuArchitecture;
use crate::error::CliError;
use crate::forest::record::NodeBeingCreated;
use crate::sanitize;
use crate::ui::pluralize;

impl SshProvider {
    /// Selects SSH machines for `new_nodes` new nodes, or for the pending nodes without a machine if there are more of
    /// those. Also returns their common architecture.
    pub(super) async fn select_machines(
        &self,
        record: Option<&SshForestRecord>,
        new_nodes: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
    ) -> Result<(Vec<SshMachine>, CpuArchitecture), CliError> {
        let inventory = record.map(|record| self.inventories.load(record)).transpose()?;
        let assigned = inventory.unwrap_or_default().machines;
        let is_unassigned = |node: &&NodeBeingCreated| !assigned.contains_key(node.id().as_str());
        let unassigned = record.map_or(0, |record| record.pending.iter().filter(is_unassigned).count());
        let available = self.find_available_machines(new_nodes.max(unassigned), binary_args).await?;
        let (available, mut architectures): (Vec<SshMachine>, Vec<String>) = available.into_iter().unzip();
        if let Some(machine) = assigned.values().next().filter(|_| architectures.is_empty()) {
            architectures.push(self.gather_facts(&machine.destination).await?.architecture);
        }
        if let Some((machine, other)) =
            available.iter().zip(&architectures).find(|(_, other)| **other != architectures[0])
        {
            let message = format!(
                "{} is {other} but {} is {}; all nodes of a forest must have the same architecture",
                machine.destination, available[0].destination, architectures[0]
            );
            return Err(CliError::new(Reason::BinaryArchitecture, message));
        }
        let architecture_name = architectures.first().map_or("", String::as_str);
        let architecture = CpuArchitecture::from_target_name(architecture_name).ok_or_else(|| {
            let message = format!(
                "forest-agent does not support the architecture {:?}",
                sanitize::line(architecture_name)
            );
            CliError::new(Reason::BinaryArchitecture, message)
        })?;
        Ok((available, architecture))
    }

    /// Returns `count` machines that can become nodes, each with its architecture.
    async fn find_available_machines(
        &self,
        count: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
    ) -> Result<Vec<(SshMachine, String)>, CliError> {
        let candidates =
            if binary_args.machines.is_empty() { &self.configured_machines } else { &binary_args.machines };
        let (in_use, mut available): (Vec<&String>, Vec<&String>) =
            candidates.iter().partition(|destination| self.inventories.is_in_use(destination));
        if available.len() < count {
            let in_use: String =
                in_use.into_iter().map(|destination| format!("; {destination} is already a node")).collect();
            let message = format!(
                "{} needed but only {} available; list machines as root@host on the command line or under \
                 `machines` in the configuration{in_use}",
                pluralize(count, "machine"),
                available.len()
            );
            return Err(CliError::usage(message));
        }
        available.truncate(count);
        let available =
            try_join_all(available.into_iter().map(|destination| self.require_unused_machine(destination)))
                .await?;
        for (index, (machine, _)) in available.iter().enumerate() {
            if let Some((duplicate, _)) = available[..index].iter().find(|(other, _)| other.ip == machine.ip)
            {
                let message = format!(
                    "{} and {} are the same machine, which can host only one node",
                    duplicate.destination, machine.destination
                );
                return Err(CliError::usage(message));
            }
        }
        Ok(available)
    }

    /// Checks that a machine is not a node yet, and returns it with its architecture.
    async fn require_unused_machine(&self, destination: &str) -> Result<(SshMachine, String), CliError> {
        let facts = self.gather_facts(destination).await?;
        let ip = self.ssh.resolve_address(destination).await?;
        let Some(node) = facts.installed_node else {
            return Ok((SshMachine { destination: destination.to_owned(), ip }, facts.architecture));
        };
        let message = format!(
            "{destination} already has forest-agent installed for {}; if that node is no longer needed, run on that \
             machine: forest-agent uninstall && rm /etc/morpheus/agent.yaml",
            sanitize::line(&node)
        );
        Err(CliError::new(Reason::NotSupported, message))
    }

    /// Probes every configured machine and reports whether it is a node or can become one.
    pub(crate) async fn probe_configured_machines(&self) -> Vec<Result<String, CliError>> {
        let probe = async |destination: &String| {
            let facts = self.gather_facts(destination).await?;
            let node = facts
                .installed_node
                .map_or_else(|| "no node installed".to_owned(), |node| sanitize::line(&node));
            Ok(format!("{destination}: {}, {node}", sanitize::line(&facts.architecture)))
        };
        join_all(self.configured_machines.iter().map(probe)).await
    }
}
