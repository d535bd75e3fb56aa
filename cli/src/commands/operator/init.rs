//! `morpheus auth operator init`: closes an open forest, or signs the first document of one that has no nodes yet.
//!
//! Every client of the share can sign an open forest's document. Nothing in it is therefore taken over, except for the
//! keys that the operator confirms.

use forest_core::health::AdmissionPolicy;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, edit_forest};
use forest_core::signed_document::ForestDocument;
use futures::future::join_all;

use super::{COMPARE_FINGERPRINTS, OperatorListOutput};
use crate::commands::change::{ChangeReport, ensure_key};
use crate::error::CliError;
use crate::machines::context::{CliCommandContext, open_configured_registry};
use crate::machines::dispatch;
use crate::observe::state::node_names;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::sanitize;
use crate::share::registry_client::takeover::fresh_instance;
use crate::share::registry_client::{RegistryClient, require_closed};
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::CliCommandResult;

pub(super) async fn run(
    forest: &ForestId,
    without: &[NodeId],
    dry_run: bool,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let share = &open_configured_registry(cx)?.ok_or_else(|| {
        let message = "no registry is configured; run `morpheus config init`, and set `registry` to the one that the nodes use";
        CliError::new(Reason::ConfigInvalid, message)
    })?;
    let registry = share.read_or_empty()?;
    if dispatch::forest_members(&registry, forest).is_some() {
        let message = format!(
            "morpheus planted {forest} and has signed it; see `morpheus auth operator list {forest}`"
        );
        return Err(CliError::new(Reason::NameTaken, message));
    }
    let current = match share.read_signed(forest) {
        // A document that cannot be verified may be that of another operator.
        Err(error) if error.reason != Reason::DocumentMissing && !registry.entries(forest).is_empty() => {
            return Err(error);
        }
        result => result.ok(),
    };
    let summary = describe(forest, current.as_ref(), without, &registry)?;
    let report = ChangeReport::propose(forest, summary, dry_run, cx.ui);
    if !report.is_approved() {
        return Ok(report.into_result());
    }
    let key = ensure_key(cx).await?;
    share.create_directories(&[])?;
    // Nodes on a share wait for the registry to exist, and `auth admit` must find a forest that has no nodes yet.
    share.update(|current| Ok(edit_forest(current, forest, jiff::Timestamp::now(), |_| ())))?;
    let document = match current {
        Some(open) if open.open_key.is_some() => {
            let mut closed =
                fresh_instance(forest, Some(open.first_instance.clone()), open.member_keys(), &key)?;
            without.iter().for_each(|node| closed.revoke(node));
            share.publish_new_instance(&closed)?
        }
        _ => share.ensure_signed(forest, None, |_| true)?,
    };
    // A node may have founded an open forest since the plan was shown.
    require_closed(&document)?;

    let mut output = OperatorListOutput::new(&document);
    output.unpinned = find_unpinned(share, &document, &share.read(forest)?).await?;
    let pin = &output.pin_command;
    let mut lines = vec![if document.member_keys().is_empty() {
        format!(
            "next:     admit each node with `morpheus auth admit {forest} NODE KEY`, and run as root on it: {pin}"
        )
    } else if output.unpinned.is_empty() {
        format!("forest {forest} is closed: every node pins an operator key")
    } else {
        format!(
            "forest {forest} is not closed until every node pins the key; run this command again to check\n\
             next:     run as root on {}: {pin}",
            node_names(&output.unpinned).join(", ")
        )
    }];
    lines.extend(without.iter().map(|node| {
        format!("next:     once the forest is closed, run `morpheus auth revoke {forest} {node}`")
    }));
    Ok(report.with_output(output.into_result(&lines, cx)))
}

/// Returns the plan, given the `current` document. Fails if a node in `without` cannot be left out.
fn describe(
    forest: &ForestId,
    current: Option<&ForestDocument>,
    without: &[NodeId],
    registry: &Registry,
) -> Result<PlanSummary, CliError> {
    let mut summary = PlanSummary::default();
    let members = current.map(|document| document.member_keys().clone()).unwrap_or_default();
    if current.is_some_and(|document| document.open_key.is_none()) {
        return without.iter().find(|node| members.contains_key(*node)).map_or(Ok(summary), |node| {
            Err(CliError::usage(format!(
                "an operator has admitted {node} already; run `morpheus auth revoke {forest} {node}`"
            )))
        });
    }
    if let Some(node) = without.iter().find(|node| !members.contains_key(*node)) {
        return Err(CliError::not_found(Reason::NodeUnknown, node.as_str(), &node_names(members.keys())));
    }
    let action = if current.is_some() { ChangeAction::Replace } else { ChangeAction::Add };
    summary.add(action, "the signed document", "with this machine's key and a new root CA");
    for (node, key) in &members {
        let action = if without.contains(node) { ChangeAction::Remove } else { ChangeAction::Add };
        summary.add(action, node.as_str(), format!("its key has the fingerprint {}", key.fingerprint()));
    }
    if !members.is_empty() {
        summary.notes.push(COMPARE_FINGERPRINTS.to_owned());
    }
    for entry in
        registry.entries(forest).iter().filter(|entry| members.keys().all(|node| node.as_str() != entry.id))
    {
        summary.notes.push(format!(
            "{:.80} has an entry but no key, so it is no member until you admit it",
            sanitize::line(&entry.id)
        ));
    }
    Ok(summary)
}

/// Returns the members that do not confirm that they pin a key and follow this instance of the document.
async fn find_unpinned(
    share: &RegistryClient,
    document: &ForestDocument,
    registry: &Registry,
) -> Result<Vec<NodeId>, CliError> {
    let http = NodeProbeHttpClient::new()?;
    http.trust_forest(share, &document.forest);
    let entries = registry.entries(&document.forest);
    let is_pinned = async |node: &NodeId| {
        let report = http.health(&NodeProbeAddress::from_entries(&entries, node)?).await.ok()?.report;
        let is_closed = report.admission == Some(AdmissionPolicy::Closed) && !report.ignores_spec;
        Some(is_closed && report.signed_document?.instance == document.instance)
    };
    let members = document.member_keys().keys();
    let answers = join_all(members.clone().map(is_pinned)).await;
    Ok(members
        .zip(answers)
        .filter(|(_, answer)| *answer != Some(true))
        .map(|(node, _)| node.clone())
        .collect())
}
