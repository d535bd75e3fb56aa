//! `morpheus revoke`: locks a compromised node out of its forest.
//!
//! It runs in two parts, and each opens the provider again, because the operator may change the share's password in
//! config.yaml between them.

use std::collections::BTreeMap;

use clap::Args;
use forest_core::data_guard::DataGuard;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::{ServerOperation, format_name_list};
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::clients::ingress::refresh_client_contexts;
use crate::commands::change::ChangeReport;
use crate::error::CliError;
use crate::execute::revoke::{MemberSurvey, is_voter_of};
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::Provider;
use crate::machines::discovery::LocatedForest;
use crate::machines::dispatch::{CliCommandContext, OpenedForest, open_from_machines};
use crate::observe::state::node_names;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::{NodeLockout, is_ca_used_by_clients};
use crate::record::{ForestRecord, removed_nodes};
use crate::sanitize;
use crate::ui::{CliCommandResult, Ui};

/// Arguments of `morpheus revoke`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus revoke grove grove-node-2
  morpheus revoke grove grove-node-2 --share-access-ended --keep grove-edge-1 --yes")]
pub struct RevokeNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// The compromised node
    pub node: NodeId,
    /// State that you have ended the node's access to the share, where morpheus cannot; --yes does not imply this
    #[arg(long)]
    pub share_access_ended: bool,
    /// Keep this node, which you set up yourself; can be repeated
    #[arg(long, value_name = "NODE")]
    pub keep: Vec<NodeId>,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait for each node to load the new credentials, to restart and to catch up
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// The result of `morpheus revoke`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct RevokeOutput {
    forest_id: ForestId,
    /// The compromised node.
    node_id: NodeId,
    /// The remaining nodes that morpheus manages and could reach.
    members: Vec<NodeId>,
    /// The other nodes that were in the registry or in the meta group, and that the command removes.
    unknown_nodes: Vec<String>,
    /// The names of the engine variables whose values the node could read.
    exposed_variables: Vec<String>,
    /// The other forests on the share, whose secrets the node could read.
    exposed_forests: Vec<ForestId>,
    /// The remaining tasks for the operator, as sentences.
    next_steps: Vec<String>,
}

pub(super) async fn run(
    args: &RevokeNodeArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let report = end_share_access(args, cx).await?;
    if !report.is_approved() {
        return Ok(report.into_result());
    }
    // This stops any other command on the forest. The second part lists the machines afterwards, and so includes those
    // that the other command has created.
    let forest = open_from_machines(&args.forest, cx).await?;
    cx.take_over_lock(forest.provider.registry_client(), &forest.record.id).await;
    lock_out(args, &report, cx).await
}

impl RevokeNodeArgs {
    fn lockout(&self) -> NodeLockout {
        NodeLockout { node: self.node.clone(), kept: self.keep.clone() }
    }
}

/// The first part of `morpheus revoke`. It works even if the share does not.
async fn end_share_access(
    args: &RevokeNodeArgs,
    cx: &CliCommandContext<'_>,
) -> Result<ChangeReport, CliError> {
    let OpenedForest { provider, registry, record } = &open_from_machines(&args.forest, cx).await?;
    let RevokeNodeArgs { node, safety, .. } = args;
    let id = &record.id;
    let others = locate_others(provider, record, node).await;
    if !record.members.contains(node) {
        require_former_member(&others, registry, node).await?;
    }
    if others.record.members.is_empty() {
        let message = format!(
            "forest {id} has no other node; run `morpheus teardown {id} --force`, and plant a new forest"
        );
        return Err(CliError::new(Reason::LeaveLastNode, message));
    }
    let mut summary =
        PlanSummary { changes: args.lockout().describe(&others.record.members), ..PlanSummary::default() };
    // The node can slow down the reading of the streams, so a real run leaves that check to the agents.
    if safety.dry_run {
        let forest = LocatedForest::locate(provider, registry, others.record.clone()).await;
        let probes = provider.http().probe_all(&forest.nodes.targets).await;
        let removal = ServerOperation::Remove { nodes: node_names([node]) };
        let guard =
            DataGuard::check(&removal, async || forest.stream_inventory_from_node(&probes, cx.ui).await)
                .await;
        summary.add_stream_effects(guard.plan());
    }
    let report = ChangeReport::propose(id, summary, safety.dry_run, cx.ui);
    if !report.is_approved() {
        return Ok(report);
    }
    match provider.machines.end_share_access(record, node).await? {
        None => {
            cx.ui.print_info(&format!("{node} has been stopped, and has no access to the share any more"));
        }
        Some(instructions) if !args.share_access_ended => {
            wait_for_operator(node, &instructions, cx.ui)?;
        }
        Some(_) => {}
    }
    // The node may have replayed an earlier SSH inventory, and the second part takes the members from it.
    others.import_signed_documents().await?;
    Ok(report)
}

/// Locates the machines other than `node`. The registry has no say in which they are.
async fn locate_others<'a>(
    provider: &'a Provider,
    record: &ForestRecord,
    node: &NodeId,
) -> LocatedForest<'a> {
    let mut record = record.clone();
    record.members.retain(|member| member != node);
    LocatedForest::locate(provider, &Registry::empty(), record).await
}

/// Checks that `node`, which has no machine, is known to the forest. Its machine may have been deleted already.
async fn require_former_member(
    forest: &LocatedForest<'_>,
    registry: &Registry,
    node: &NodeId,
) -> Result<(), CliError> {
    let id = &forest.record.id;
    let is_known = removed_nodes(registry, id).contains(node)
        || registry.entries(id).iter().any(|entry| entry.id == node.as_str())
        || forest.survey_members().await.voters().any(|name| name == node.as_str());
    if is_known {
        return Ok(());
    }
    Err(CliError::not_found(Reason::NodeUnknown, node.as_str(), &node_names(&forest.record.members)))
}

/// Asks the operator to end the node's access to the share. A node that can still read the share would get the new
/// credentials, so `--yes` is no answer.
fn wait_for_operator(node: &NodeId, instructions: &str, ui: &Ui) -> Result<(), CliError> {
    let request = format!("morpheus cannot end the access of {node} to the share. {instructions}");
    if ui.ask_yes_no(&format!("{request}\nHave you done this?")) {
        return Ok(());
    }
    let message = format!("{request}\nnext: run this command again with --share-access-ended");
    Err(CliError::new(Reason::ConfirmationNeeded, message))
}

/// The second part of `morpheus revoke`, which runs when the node can no longer read or write the share.
async fn lock_out(
    args: &RevokeNodeArgs,
    approved: &ChangeReport,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let OpenedForest { provider, record, .. } = &open_from_machines(&args.forest, cx).await?;
    let RevokeNodeArgs { node, keep, safety, timeout, .. } = args;
    let id = &record.id;
    let registry_client = provider.registry_client();
    let registry = registry_client.make_usable(id)?;
    let exposed_forests = registry_client.other_forests(&registry, id)?;
    let forest = locate_others(provider, record, node).await;
    let survey = forest.survey_members().await;
    // Until now, the node could change what these findings rest on, so they need a second confirmation.
    let mut findings = PlanSummary::default();
    let unknown_nodes =
        describe_unknown_nodes(survey.unknown_nodes(&registry.entries(id), node), keep, &mut findings)?;
    let document = forest.newest_document(&survey).await?;
    let lost_version_step = describe_lost_version(&survey, &document, &mut findings);
    let addition = ChangeReport::propose(id, findings, false, cx.ui);
    if !addition.is_approved() {
        return Ok(addition.into_result());
    }
    let mut report = approved.clone();
    report.plan.changes.extend(addition.plan.changes);

    let options = ExecutionOptions { safety: *safety, timeout: *timeout, ..ExecutionOptions::default() };
    let mut executor = Executor::new(cx, forest, document, options);
    // The record gets the first plan only, so that no name that the attacker has chosen is signed.
    if let Err(error) = executor.lock_out(&args.lockout(), &survey, &approved.plan).await {
        let command = cx.ui.progress().resume_command(&[]);
        let message = format!("{error}\n{node} is not locked out yet; to continue, run `{command}`");
        report.fail(CliError::new(error.reason, message));
    }
    refresh_client_contexts(provider, id, cx.env, cx.ui).await;

    let Executor { forest, document, results, .. } = &executor;
    report.results = results.clone();
    let mut output = RevokeOutput {
        forest_id: id.clone(),
        node_id: node.clone(),
        members: survey.responding().cloned().collect(),
        unknown_nodes,
        exposed_variables: document.variables().into_keys().map(str::to_owned).collect(),
        exposed_forests,
        next_steps: Vec::new(),
    };
    // A node that a forged tombstone had stopped could not describe its routes in the first survey.
    output.next_steps = output.remaining_work(&forest.survey_members().await, keep);
    output.next_steps.extend(lost_version_step);
    if document.supplied_certificate.is_some() {
        let step = "The node had the key of clients.certificate. Apply a certificate with a new key, and have \
                        your CA revoke the old one.";
        output.next_steps.push(step.to_owned());
    }
    if is_ca_used_by_clients(document) {
        let ca = executor.write_ca_bundle()?.ca_file;
        output.next_steps.push(format!(
            "Give the external clients the new CA certificate {ca}. They are locked out until then, because \
                 a revocation has no period in which both CAs are valid."
        ));
    }
    report.text = output.render(report.has_succeeded());
    Ok(report.with_details(&output))
}

/// Adds the removal of all users to `summary` if a member knows of a newer version than `document`, and returns what the
/// operator must then restore.
fn describe_lost_version(
    survey: &MemberSurvey,
    document: &ForestDocument,
    summary: &mut PlanSummary,
) -> Option<String> {
    let lost = survey.version_ahead_of(&document.version())?;
    let forest = &document.forest;
    summary.add(
        ChangeAction::Remove,
        "users",
        "to keep them, run the command on the machine that signed last",
    );
    summary.notes.push(format!(
        "the nodes have followed version {} of the signed document, but this machine can only get an earlier one, which \
         may be a replay", lost.counter));
    let users: Vec<_> = document.spec.users.keys().map(ToString::to_string).collect();
    Some(format!(
        "Add the users that should have access again. All were removed, because the newest signed document was lost (an \
         earlier one had: {}). Also check the variables, the clients' networks and `morpheus operator list {forest}`.",
        if users.is_empty() { "none".to_owned() } else { users.join(", ") }
    ))
}

/// Adds the removal of the `unknown` nodes, given by name and address, to `summary`, unless they are in `keep`. Returns
/// their names.
fn describe_unknown_nodes(
    mut unknown: BTreeMap<String, String>,
    keep: &[NodeId],
    summary: &mut PlanSummary,
) -> Result<Vec<String>, CliError> {
    if let Some(node) = keep.iter().find(|node| !unknown.contains_key(node.as_str())) {
        let message = format!(
            "cannot keep {node}: --keep is only for registered nodes that morpheus did not create; if a forged \
             removal has stopped it, first run `sudo forest-agent rejoin --keep-store` on it"
        );
        return Err(CliError::usage(message));
    }
    unknown.retain(|name, _| keep.iter().all(|node| !is_voter_of(name, node)));
    for (name, ip) in &unknown {
        let address = if ip.is_empty() { "an unknown address" } else { ip };
        let detail =
            format!("morpheus did not create this node at {address:.45}; if it is yours, pass --keep NODE");
        summary.add(ChangeAction::Remove, sanitize::line(&format!("{name:.80}")), sanitize::line(&detail));
    }
    Ok(unknown.into_keys().collect())
}

impl RevokeOutput {
    /// Returns what the operator must do about the secrets that the node could read, and about the nodes on which
    /// morpheus could not lock it out.
    fn remaining_work(&self, survey: &MemberSurvey, kept: &[NodeId]) -> Vec<String> {
        let Self { forest_id: forest, node_id: node, .. } = self;
        let mut steps = Vec::new();
        if !self.exposed_variables.is_empty() {
            let names = self.exposed_variables.join(", ");
            steps.push(format!("Change these secrets where they were issued, and set them with `morpheus env {forest} NAME`: {names}."));
        }
        steps.push(format!("Change any secret that was in a message, or in a file on {node}."));
        steps.extend(self.exposed_forests.iter().map(|other| {
            format!(
                "{node} could read the secrets of forest {other}, and write its registry entries. Compare those with your \
                 machines, and run `morpheus revoke {other} NODE` for any that you do not know. Change its variables. If \
                 it runs nats-server, run `morpheus rotate-secrets {other} --ca --discard-prepared`, and \
                 `--switch-ca` if it says so. If it runs NimsForest, replace its CA \
                 with `morpheus operator recover {other} --from-scratch`, which discards its users, variables and other \
                 operators. Then run `morpheus restart {other}`."
            )
        }));
        steps
            .extend(kept.iter().map(|kept| {
                format!("On {kept}, which morpheus does not manage, run `sudo forest-agent rejoin --keep-store` in case a forged \
                 removal has stopped it, and then `sudo forest-agent restart`.")
            }));
        steps.extend(survey.unprotected().map(|member| {
            format!("Block {node} on the route ports of {member}, where neither certificates nor the agent's firewall do.")
        }));
        steps.push(format!("Replace {node}: run `morpheus grow {forest} --nodes 1`."));
        steps
    }

    fn render(&self, is_locked_out: bool) -> String {
        let mut lines = Vec::new();
        if is_locked_out {
            lines.push(format!(
                "{} is locked out of forest {}; every route leads to a member",
                self.node_id, self.forest_id
            ));
            if !self.unknown_nodes.is_empty() {
                lines.push(format!(
                    "also removed: {}",
                    sanitize::line(&format_name_list(&self.unknown_nodes))
                ));
            }
        }
        lines.push("still to do:".to_owned());
        lines.extend(self.next_steps.iter().map(|step| format!("  - {step}")));
        lines.join("\n")
    }
}
