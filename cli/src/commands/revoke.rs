//! `morpheus revoke`: locks a compromised node out of its forest.
//!
//! It runs in two parts, and each opens the provider again, because the operator may change the share's password in
//! config.yaml between them.

use std::collections::BTreeMap;

use clap::Args;
use forest_core::id::{ForestId, NodeId};
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, SharedDocument as _};
use forest_core::signed_document::ForestDocument;
use forest_core::streams::{ServerOperation, format_name_list};
use schemars::JsonSchema;
use serde::Serialize;

use super::rotate::ca;
use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::converge::StepContext;
use crate::error::CliError;
use crate::forest::data_guard::node_names;
use crate::forest::deployment;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::provider::{ForestAccess, NodeAccess, NodeRevocation, ProviderExtras};
use crate::forest::record::{ForestRegistryRecord, removed_nodes};
use crate::forest::revoke::{MemberSurvey, NodeLockout, is_voter_of};
use crate::provider::{CliCommandContext, ExistingForestCommand, run_on_provider_machines};
use crate::sanitize;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::{CliCommandResult, Ui, format_node_list};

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
    /// The command's error, or `null` if the node is locked out.
    error: Option<ReportedError>,
}

pub(super) async fn run(
    args: &RevokeNodeArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let plan = run_on_provider_machines(&args.forest, &EndShareAccessCommand(args), cx).await?;
    if args.safety.dry_run {
        return Ok(plan);
    }
    run_on_provider_machines(&args.forest, &TakeOverLockCommand, cx).await?;
    run_on_provider_machines(&args.forest, &LockOutCommand(args), cx).await
}

/// The first part of `morpheus revoke`. It works even if the share does not, and has a result only in a dry run.
struct EndShareAccessCommand<'a>(&'a RevokeNodeArgs);

impl ExistingForestCommand for EndShareAccessCommand<'_> {
    async fn run<P: NodeAccess + NodeRevocation>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let RevokeNodeArgs { node, safety, .. } = self.0;
        let id = &record.id;
        let others = locate_others(provider, &registry, &record, node).await;
        if !record.members.contains(node) {
            require_former_member(&others, &registry, node).await?;
        }
        if others.record.members.is_empty() {
            let message = format!(
                "forest {id} has no other node; run `morpheus teardown {id} --force`, and plant a new forest"
            );
            return Err(CliError::new(Reason::LeaveLastNode, message));
        }
        if safety.dry_run {
            let forest = ForestWithNodeAddresses::locate(provider, &registry, others.record).await;
            let removal = ServerOperation::Remove { nodes: node_names([node]) };
            let plan = forest.guard_data(removal, *safety, cx.ui).await.approve(cx.ui)?;
            return Ok(plan.unwrap_or_else(CliCommandResult::streamed));
        }
        let prompt = format!(
            "{node} will be permanently removed from forest {id}, the forest gets a new CA, and the servers restart on {}\n\
             the CA changes at once, because {node} knows its key: external clients that use it are locked out until they \
             get the new ca.pem",
            format_node_list(&others.record.members)
        );
        cx.ui.confirm(&prompt, id.as_str())?;
        match provider.end_share_access(&record, node).await? {
            None => {
                cx.ui
                    .print_info(&format!("{node} has been stopped, and has no access to the share any more"));
            }
            Some(instructions) if !self.0.share_access_ended => {
                wait_for_operator(node, &instructions, cx.ui)?;
            }
            Some(_) => {}
        }
        // The node may have replayed an earlier SSH inventory, and the second part takes the members from it.
        others.import_signed_documents().await?;
        Ok(CliCommandResult::streamed())
    }
}

/// Locates the machines other than `node`. The registry has no say in which they are.
async fn locate_others<'a, P: ForestAccess>(
    provider: &'a P,
    registry: &Registry,
    record: &ForestRegistryRecord<P::Binaries>,
    node: &NodeId,
) -> ForestWithNodeAddresses<'a, P> {
    let mut record = record.with_settings_from(registry);
    record.members.retain(|member| member != node);
    ForestWithNodeAddresses::locate(provider, &Registry::empty(), record).await
}

/// Checks that `node`, which has no machine, is known to the forest. Its machine may have been deleted already.
async fn require_former_member<P: NodeAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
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

/// Stops any other command on the forest. The second part lists the machines afterwards, and so includes those that the
/// other command has created.
struct TakeOverLockCommand;

impl ExistingForestCommand for TakeOverLockCommand {
    async fn run<P: ForestAccess>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        cx.take_over_lock(provider.registry_client(), &record.id).await;
        Ok(CliCommandResult::streamed())
    }
}

/// The second part of `morpheus revoke`, which runs when the node can no longer read or write the share.
struct LockOutCommand<'a>(&'a RevokeNodeArgs);

impl ExistingForestCommand for LockOutCommand<'_> {
    async fn run<P: NodeAccess + NodeRevocation + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let RevokeNodeArgs { node, keep, safety, timeout, .. } = self.0;
        let id = &record.id;
        let registry_client = provider.registry_client();
        let registry = registry_client.make_usable(id)?;
        let exposed_forests = registry_client.other_forests(&registry, id)?;
        let mut forest = locate_others(provider, &registry, &record, node).await;
        let survey = forest.survey_members().await;
        let unknown_nodes =
            confirm_unknown_nodes(survey.unknown_nodes(&registry.entries(id), node), keep, id, cx.ui)?;
        let document = forest.newest_document(&survey).await?;
        let lost_version_step = confirm_lost_version(&survey, &document, cx.ui)?;
        if deployment::provisioning_id(&document).is_some() {
            forest.record.launch_options = deployment::section(&document)?;
        }

        let progress = cx.ui.progress();
        let resume_command = progress.resume_command(&[]);
        let mut progress = progress.with_resume_hint(InterruptedCommandHint {
            notice: format!("{node} may still have access to the forest"),
            resume_command: resume_command.clone(),
            undo_command: None,
        });
        let timeout = timeout.unwrap_or(P::RESTART_TIMEOUT);
        let lockout = NodeLockout { node, survey: &survey, kept: keep, timeout, safety: *safety };
        let problem = lockout.run(&forest, &mut progress).await.err().map(|error| {
            let message = format!(
                "{}\n{node} is not locked out yet; to continue, run `{resume_command}`",
                error.message
            );
            CliError::new(error.reason, message)
        });
        progress.clear();
        if problem.is_none() {
            StepContext::new(provider, id, cx).record_nodes();
        }
        refresh_client_contexts(provider, id, cx.env, cx.ui).await;

        let document = registry_client.read_signed(id)?;
        let mut output = RevokeOutput {
            forest_id: id.clone(),
            node_id: node.clone(),
            members: survey.responding().cloned().collect(),
            unknown_nodes,
            exposed_variables: document.variables().into_keys().map(str::to_owned).collect(),
            exposed_forests,
            next_steps: Vec::new(),
            error: problem.as_ref().map(CliError::to_reported),
        };
        // A node that a forged tombstone had stopped could not describe its routes in the first survey.
        output.next_steps = output.remaining_work(&forest.survey_members().await, keep);
        output.next_steps.extend(lost_version_step);
        if document.supplied_certificate.is_some() {
            let step = "The node had the key of clients.certificate. Apply a certificate with a new key, and have \
                        your CA revoke the old one.";
            output.next_steps.push(step.to_owned());
        }
        if ca::is_used_by_clients(&document) {
            let ca = ca::write_bundle(&document, cx)?.ca_file;
            output
                .next_steps
                .push(format!("Give the external clients the new CA certificate {ca}. They are locked out until then, because \
                 a revocation has no period in which both CAs are valid."));
        }
        Ok(CliCommandResult::new(&output, output.render()).with_error(problem))
    }
}

/// Asks whether to go on if a member knows of a newer version than `document`, and returns what the operator must then
/// restore.
fn confirm_lost_version(
    survey: &MemberSurvey,
    document: &ForestDocument,
    ui: &Ui,
) -> Result<Option<String>, CliError> {
    let Some(lost) = survey.version_ahead_of(&document.version()) else { return Ok(None) };
    let forest = &document.forest;
    let prompt = format!(
        "the nodes have followed version {} of the signed document, but this machine can only get an earlier one, which \
         may be a replay\nall users will be removed; to keep them, run the command on the machine that signed last",
        lost.counter
    );
    ui.confirm(&prompt, forest.as_str())?;
    let users: Vec<_> = document.spec.users.keys().map(ToString::to_string).collect();
    Ok(Some(format!(
        "Add the users that should have access again. All were removed, because the newest signed document was lost (an \
         earlier one had: {}). Also check the variables, the clients' networks and `morpheus operator list {forest}`.",
        if users.is_empty() { "none".to_owned() } else { users.join(", ") }
    )))
}

/// Lists the `unknown` nodes, by name and address, and asks whether to remove those that are not in `keep`. Returns
/// their names.
fn confirm_unknown_nodes(
    mut unknown: BTreeMap<String, String>,
    keep: &[NodeId],
    forest: &ForestId,
    ui: &Ui,
) -> Result<Vec<String>, CliError> {
    if let Some(node) = keep.iter().find(|node| !unknown.contains_key(node.as_str())) {
        let message = format!(
            "cannot keep {node}: --keep is only for registered nodes that morpheus did not create; if a forged \
             removal has stopped it, first run `sudo forest-agent rejoin --keep-store` on it"
        );
        return Err(CliError::usage(message));
    }
    unknown.retain(|name, _| keep.iter().all(|node| !is_voter_of(name, node)));
    if !unknown.is_empty() {
        let describe = |(name, ip): (&String, &String)| {
            let address = if ip.is_empty() { "an unknown address" } else { ip };
            format!("\n  {}", sanitize::line(&format!("{name:.80} at {address:.45}")))
        };
        let list: String = unknown.iter().map(describe).collect();
        let prompt = format!(
            "morpheus did not create these nodes:{list}\nthey will be removed too; to keep one that is yours, run the \
             command again with --keep NODE"
        );
        ui.confirm(&prompt, forest.as_str())?;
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
        steps.push(format!(
            "Replace {node}: check the registry settings that `morpheus grow {forest} --nodes 1 --dry-run` shows, because \
             the node could change them, and then run that command without --dry-run."
        ));
        steps
    }

    fn render(&self) -> String {
        let mut lines = Vec::new();
        if self.error.is_none() {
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
