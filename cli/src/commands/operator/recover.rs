//! `morpheus auth operator recover`: builds a new instance of the document from what root can learn on the nodes.

use std::collections::BTreeMap;

use forest_basics::binary::Sha256;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::{NodePublicKey, OperatorKey};
use forest_core::rpc::{ExportSecrets, ShowKey};
use forest_core::signed_document::{ForestDocument, TrustedDocument};
use forest_core::spec::AuthorizedKey;
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::ssh;
use crate::plan::defaults::ForestDefaults;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::record::{ForestRecord, deployment};
use crate::share::registry_client::takeover::{fresh_instance, recovered_instance};

/// The inputs of a recovery. They are gathered before the confirmation, so that exactly what was shown is signed.
pub(super) struct Recovery {
    /// The newest verified document. Only a recovery from scratch accepts a sealed one, or none.
    previous: Option<ForestDocument>,
    /// The members' keys, if the recovery is from scratch. The machines report them.
    machine_keys: Option<BTreeMap<NodeId, NodePublicKey>>,
    first_instance: Option<String>,
    /// Whether a document that could not be verified requires the tunnel. Keeping that can only protect the routes.
    requires_tunnel: bool,
    /// This machine's ssh key, which is the only one that a cloud forest lists after a recovery from scratch.
    ssh_key: Option<AuthorizedKey>,
}

impl Recovery {
    /// Asks the machines of `forest`.
    ///
    /// # Errors
    /// Unless the recovery is `from_scratch`, fails if the nodes do not confirm the document or give up its secrets.
    pub(super) async fn gather(forest: &LocatedForest<'_>, from_scratch: bool) -> Result<Self, CliError> {
        let id = &forest.record.id;
        let members = &forest.record.members;
        if !from_scratch {
            forest.check_document_for_recovery().await?;
            let previous = read_through_nodes(forest).await?;
            if previous.is_sealed() {
                let message = format!(
                    "the secrets of {id} are sealed to other keys, and morpheus could get them from no node; nothing \
                     was changed"
                );
                let next = format!(
                    "restore a node, or discard them with `morpheus auth operator recover {id} --from-scratch`"
                );
                return Err(CliError::new(Reason::OperatorKey, message).with_next(next));
            }
            return Ok(Self {
                previous: Some(previous),
                machine_keys: None,
                first_instance: None,
                requires_tunnel: false,
                ssh_key: None,
            });
        }

        let show_key = async |node: &NodeId| Some((node.clone(), forest.query(node, ShowKey).await.ok()?));
        let keys: BTreeMap<_, _> =
            join_all(members.iter().map(show_key)).await.into_iter().flatten().collect();

        let previous = read_through_nodes(forest).await.ok();
        let mut first_instance = previous.as_ref().map(|previous| previous.first_instance.clone());
        let mut requires_tunnel = false;
        if first_instance.is_none() {
            let files = join_all(keys.keys().map(|node| forest.export_document(node))).await;
            let of_node = files.into_iter().find_map(|file| TrustedDocument::from_own_copy(file?).ok());
            requires_tunnel = of_node.as_ref().is_some_and(|document| document.content().requires_tunnel);
            first_instance = of_node
                .map(|document| document.content().first_instance.clone())
                .or_else(|| forest.provider.registry_client().documents().claimed_first_instance(id));
        }

        let ssh_key = match forest.provider.services.ssh_keys.as_deref() {
            Some(store) => store.own_key()?,
            None => None,
        };
        Ok(Self { previous, machine_keys: Some(keys), first_instance, requires_tunnel, ssh_key })
    }

    /// Returns the plan. One from scratch shows all that is signed again although a thief may have changed it.
    pub(super) fn describe(&self, record: &ForestRecord) -> PlanSummary {
        let mut summary = PlanSummary::default();
        summary.add(ChangeAction::Replace, "operators", "this machine's key will replace all operator keys");
        let Some(keys) = &self.machine_keys else {
            summary.add(ChangeAction::Add, "a new root CA", "it is only added to the clients' bundle");
            return summary;
        };
        summary.add(ChangeAction::Replace, "the root CA", "at once");

        let former = self.previous.iter().flat_map(ForestDocument::former_members);
        for (node, key) in keys {
            let was_revoked = former.clone().any(|former| former.is_revoked && former.id == *node);
            let warning = if was_revoked {
                "; it was revoked, so power it off first unless the thief did that"
            } else {
                ""
            };
            summary.add(
                ChangeAction::Add,
                node.as_str(),
                format!("its key has the fingerprint {}{warning}", key.fingerprint()),
            );
        }

        let listed = self.previous.iter().flat_map(ForestDocument::admitted_nodes);
        let known = listed.filter(|node| !record.members.contains(node)).chain(&record.members);
        for node in known.filter(|node| !keys.contains_key(*node)) {
            let forest = &record.id;
            let detail = if record.is_signed_member(node.as_str()) {
                format!(
                    "its machine has reported no key; unless it was stolen, run the pin command there once it is back, and then `morpheus node repair {forest}`"
                )
            } else {
                format!(
                    "it has no machine; if it has had a vote, run `morpheus auth revoke {forest} {node}` afterwards"
                )
            };
            summary.add(ChangeAction::Remove, node.as_str(), detail);
        }

        for key in self.previous.iter().flat_map(|previous| &previous.spec.hetzner.ssh_keys) {
            if !key.is_in(self.ssh_key.as_slice()) {
                summary.warnings.push(format!(
                    "the spec loses the ssh key {}, but the servers keep it; list it again, or delete it from their authorized_keys",
                    key.fingerprint()
                ));
            }
        }

        summary.notes.push(describe_discarded(self.previous.as_ref()));
        summary
    }

    /// Returns the new instance, whose only operator is `key`.
    pub(super) fn into_document(
        self,
        record: &ForestRecord,
        key: &OperatorKey,
    ) -> Result<ForestDocument, CliError> {
        if let (Some(previous), None) = (&self.previous, &self.machine_keys) {
            return recovered_instance(previous, key);
        }

        let mut previous = self.previous;
        if let Some(previous) = &mut previous {
            // A thief may have invented the members that have no machine.
            for node in
                previous.membership.ids().iter().filter(|node| !record.is_signed_member(node.as_str()))
            {
                previous.revoke(node);
            }
        }

        let keys = self.machine_keys.iter().flatten();
        let mut next = fresh_instance(&record.id, self.first_instance, previous.as_ref(), keys, key)?;
        next.requires_tunnel |= self.requires_tunnel;
        next.spec.hetzner.ssh_keys.extend(self.ssh_key);
        deployment::section::<ForestDefaults>(&next)?.fill(&mut next.spec);
        // The list of machines was lost with the previous document.
        if !deployment::is_planted(&next) {
            record.write_identity(&mut next);
            record.write_members(&mut next);
        }
        Ok(next)
    }
}

/// Returns the newest verified document, unsealed by this machine's key or else by the first node that can.
async fn read_through_nodes(forest: &LocatedForest<'_>) -> Result<ForestDocument, CliError> {
    let mut document = forest.provider.registry_client().documents().read_trusted(&forest.record.id)?;
    for node in &forest.record.members {
        if !document.content().is_sealed() {
            break;
        }
        match forest.query(node, ExportSecrets(document.file().clone())).await {
            Ok(secrets) => document = document.with_exported_secrets(&secrets.0),
            Err(error) => tracing::info!(%node, %error, "failed to get the secrets from the node"),
        }
    }
    Ok(document.content().clone())
}

/// Returns the note on what a recovery from scratch discards of `document`, and what it keeps.
fn describe_discarded(document: Option<&ForestDocument>) -> String {
    let Some(document) = document else {
        return "no document can be verified, so the spec, users, variables and any store key will be discarded; \
                to keep more, run `morpheus auth operator trust FOREST KEY` with the lost key first".to_owned();
    };

    let mut text = format!(
        "the users and variables will be discarded, and so will `clients`, `monitoring_from`, `ports`, `backup`, `notify` and `server` in the spec{}",
        if document.is_sealed() {
            "; no node has supplied the secrets, so any store key and NimsForest's files are discarded too"
        } else {
            ", except for the store key"
        }
    );

    let mut kept = ssh::describe_signed_machines(document);
    for (path, contents) in document.engine_files.iter() {
        kept.push(format!("engine file {path} with SHA-256 {}", Sha256::digest(contents)));
    }
    if !kept.is_empty() {
        text.push_str("\nthe following will be signed again, so check that all of it is yours:");
    }
    for line in kept {
        text.push_str(&format!("\n  {}", line.escape_debug()));
    }
    text
}
