//! Keeps the machine of a revoked node out of its forest. Its thief can uninstall the agent, and a spec that still lists the
//! machine would then give it a new key and the current secrets.
//!
//! A revocation is never forgotten, even if the operator accepts the machine again, because the thief still has its host key.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineSpec;

use super::SshProvider;
use super::inventory::{SshMachine, SshMachineInventory};
use super::settings::without_user;
use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::record::former_machines::{FormerMachine, FormerMachines};
use crate::record::{ForestRecord, deployment};

fn former_machine(node: &NodeId, machine: SshMachine) -> FormerMachine {
    let SshMachine { destination, mut host_keys, .. } = machine;
    // An entry with a marker, such as that of a certificate authority, applies to other machines too.
    host_keys.retain(|entry| !entry.starts_with('@'));
    FormerMachine { node: node.clone(), destination, host_keys, is_revoked: false, replaced_by: None }
}

/// Moves the machine of `node` from the inventory to the former machines.
pub(super) fn retire_machine(document: &mut ForestDocument, node: &NodeId) -> Result<(), CliError> {
    let mut inventory: SshMachineInventory = deployment::section(document)?;
    let Some(retired) = inventory.machines.remove(node) else { return Ok(()) };
    let successor = document.membership.successor_of(node).and_then(|new| inventory.machines.get(new));
    let replaced_by = successor.map(|machine| machine.destination.clone());

    let mut former = FormerMachines::new();
    for mut machine in deployment::section::<FormerMachines>(document)? {
        // A spec file may have missed several replacements in a row.
        if machine.replaced_by.as_ref() == Some(&retired.destination) {
            machine.replaced_by.clone_from(&replaced_by);
        }
        former.insert(machine);
    }
    former.insert(FormerMachine { replaced_by, ..former_machine(node, retired) });

    deployment::set(document, &inventory);
    deployment::set(document, &former);
    Ok(())
}

/// Records the present or former machine of `node` as revoked. It does nothing in the forest of another provider.
pub(crate) fn revoke_machine(document: &mut ForestDocument, node: &NodeId) -> Result<(), CliError> {
    let present = deployment::section::<SshMachineInventory>(document)?.machines.remove(node);
    let former = deployment::section::<FormerMachines>(document)?.into_iter();
    let marked: FormerMachines = former
        .chain(present.map(|machine| former_machine(node, machine)))
        .map(|machine| FormerMachine { is_revoked: machine.is_revoked || machine.node == *node, ..machine })
        .collect();
    deployment::set(document, &marked);
    Ok(())
}

/// Gives the `new` forest the revoked machines of the `lost` one that it recreates. `revoked_keys` are the identity keys
/// that this machine knows to be revoked, which may have happened after the backup.
pub(crate) fn inherit_revoked_machines(
    new: &mut ForestDocument,
    lost: &ForestDocument,
    revoked_keys: &[String],
) -> Result<(), CliError> {
    let mut updated = lost.clone();
    let former_members = lost.former_members().iter().map(|former| (&former.id, &former.key));
    for (node, key) in lost.admitted().chain(former_members) {
        if revoked_keys.iter().any(|revoked| revoked == key.identity()) {
            revoke_machine(&mut updated, node)?;
        }
    }
    let mut machines: FormerMachines = deployment::section(&updated)?;
    machines.retain(|machine| machine.is_revoked);
    machines.extend(deployment::section::<FormerMachines>(new)?);
    deployment::set(new, &machines);
    Ok(())
}

impl SshProvider {
    /// Checks the machines that `args` name, without logging in. A member keeps its machine.
    ///
    /// # Errors
    /// Fails with `machine_revoked` for the destination or a host key of a revoked node, unless `args` accept that.
    pub(super) async fn require_no_revoked_machine(
        &self,
        record: &ForestRecord,
        args: &NodeBinaryAndMachineArgs,
    ) -> Result<(), CliError> {
        let revoked = Vec::from_iter(record.former_machines.iter().filter(|machine| machine.is_revoked));
        if revoked.is_empty() || args.accept_revoked_machine {
            return Ok(());
        }

        // A forest that is being recreated has no share yet.
        let mut members = self.load_inventory(record).unwrap_or_default().machines;
        members.retain(|node, _| record.is_signed_member(node.as_str()));

        for item in &args.machines {
            let destination = item.parse::<MachineSpec>()?.destination;
            if members.values().any(|machine| machine.destination == destination) {
                continue;
            }

            let host_keys = self.ssh.settings(&destination).await.host_keys().await;
            for machine in &revoked {
                let evidence =
                    if without_user(&machine.destination).eq_ignore_ascii_case(without_user(&destination)) {
                        "was the machine"
                    } else if machine.host_keys.is_disjoint(&host_keys) {
                        continue;
                    } else {
                        "has the host key"
                    };

                let message = format!(
                    "{destination} {evidence} of the revoked node {}, and would get the forest's secrets; \
                     nothing was changed",
                    machine.node
                );
                let next = "name another machine under `machines` or with --machine; if you control this \
                            one again and have reinstalled it, add --accept-revoked-machine";
                return Err(CliError::new(Reason::MachineRevoked, message).with_next(next));
            }
        }
        Ok(())
    }
}
