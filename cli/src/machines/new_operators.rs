//! Updates a machine that has missed the addition of an operator, by the rule of [`new_signer`].
//!
//! This happens when a forest is opened, because the new operator may have changed its members or moved its share. No node
//! is asked unless the share or a member has offered a document of an unknown signer.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use forest_basics::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use forest_core::signed_document::{ForestDocument, SignedForestDocument, TrustedDocument};
use forest_core::spec::MachineProviderKind;
use forest_shared_file::SharedFile as _;
use futures::FutureExt as _;
use futures::future::join_all;

use super::Provider;
use super::context::CliCommandContext;
use super::discovery::LocatedForest;
use super::hetzner::context::HetznerProvider;
use super::ssh::SshProvider;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::share::new_signer;
use crate::share::registry_client::RegistryClient;
use crate::share::voters::Voters;
use crate::transport::probe::reports;
use crate::ui::warnings;

/// Accepts the document of a new operator whom most known members of the remote forest `id` endorse. Returns whether this
/// machine's copy has changed.
///
/// # Errors
/// Fails if the copy cannot be written. Any other problem is left to the command, which may not need the nodes.
pub(crate) async fn follow_new_operators(
    share: &RegistryClient,
    id: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<bool, CliError> {
    if share.own_copies.read_sealed_copy(id).is_none() {
        return Ok(false);
    }
    let offered = share.documents().offered_by_unknown_signer(id);
    let has_member_offered = cx.ssh.found_unknown_signer.swap(false, Ordering::Relaxed);
    if offered.is_none() && !has_member_offered {
        return Ok(false);
    }

    // The registry's copy of the record must not decide which machines are asked.
    let Ok(Some(record)) = ForestRecord::read_signed(share, id) else { return Ok(false) };
    let Some(provider) = open_provider(&record, share, cx) else { return Ok(false) };
    let registry = share.read(id).unwrap_or_else(|_| Registry::empty());
    let known = share.documents().read_last_verified(id)?;
    let forest = LocatedForest::locate(&provider, &registry, record).await;
    for document in ask_members(forest, known.content(), offered, cx.ssh.avoided.get()).boxed_local().await {
        share.own_copies.save_successor(&document)?;
    }

    let current = share.documents().read_last_verified(id)?;
    report_new_operators(known.content(), current.content());
    Ok(current.file() != known.file())
}

/// Names the operators that the `endorsed` document adds to the `known` one. The warning is printed in every output mode,
/// because it would be the only sign of an attacker who controls most of the members.
pub(crate) fn report_new_operators(known: &ForestDocument, endorsed: &ForestDocument) {
    for key in &endorsed.operators {
        if !known.operators.contains(key) {
            warnings::print(&format!(
                "trusting the new operator {key}, whom most members of {} confirm; if no operator has added that key, \
                 see docs/guides/runbook.md",
                known.forest
            ));
        }
    }
}

fn open_provider(
    record: &ForestRecord,
    share: &RegistryClient,
    cx: &CliCommandContext<'_>,
) -> Option<Provider> {
    match record.provider_kind()? {
        MachineProviderKind::Ssh => Some(SshProvider::open(share.clone(), cx).ok()?.into()),
        MachineProviderKind::Hetzner => Some(HetznerProvider::open(cx.config_path, cx.env).ok()?.into()),
        MachineProviderKind::Local => None,
    }
}

/// Returns the documents that the members of `known` endorse. The `compromised` one is not contacted, and endorses none.
async fn ask_members(
    mut forest: LocatedForest<'_>,
    known: &ForestDocument,
    offered: Option<SignedForestDocument>,
    compromised: Option<&NodeId>,
) -> Vec<TrustedDocument> {
    forest.nodes.targets.retain(|target| Some(&target.node) != compromised);
    let probes = forest.provider.http().probe_agents(&forest.nodes.targets).await;
    let mut stored: BTreeMap<_, _> = reports(&probes)
        .filter_map(|report| Some((report.node_id.clone(), report.stored_document.clone()?)))
        .collect();

    // No login is needed if most members have the share's file, or if most of them have nothing new.
    let voters = Voters::of(known);
    let mut files = Vec::from_iter(offered);
    let endorsed = new_signer::endorsed_by_members(known, &voters, &stored, &files);
    let has_nothing_new = |node: &NodeId| stored.get(node).is_some_and(|held| held.counter <= known.counter);
    if !endorsed.is_empty() || voters.most(has_nothing_new) {
        return endorsed;
    }

    let nodes: Vec<&NodeId> =
        probes.iter().filter(|probe| !probe.is_silent()).map(|probe| &probe.target.node).collect();
    let exported = join_all(nodes.iter().map(|node| forest.export_document(node))).await;
    for (node, file) in nodes.into_iter().zip(exported) {
        let Some(Ok(claimed)) = file.map(TrustedDocument::from_own_copy) else { continue };
        stored.insert(node.clone(), claimed.summary());
        files.push(claimed.file().clone());
    }
    new_signer::endorsed_by_members(known, &voters, &stored, &files)
}
