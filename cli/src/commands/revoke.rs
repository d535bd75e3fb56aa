//! `morpheus auth revoke`: locks a compromised node out of its forest, and lists what the node could have seen.

pub(super) mod exposure;

use std::collections::BTreeSet;

use clap::Args;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::ServerOperation;
use forest_core::streams::data_guard::DataGuard;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use self::exposure::{ExposedSecret, FormerInsider};
use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::clients::ingress::refresh_client_contexts;
use crate::commands::change::{ChangeReport, spec_file_advice};
use crate::commands::grow::advise_growth;
use crate::commands::rotate::RotateSecretsArgs;
use crate::error::CliError;
use crate::execute::logins::require_logins;
use crate::execute::revoke::lock_out;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::machines::dispatch::open_from_machines;
use crate::machines::spec_file::read_own_copy;
use crate::observe::lost_streams::LostStreamBackups;
use crate::observe::majority::DocumentReading;
use crate::observe::signed_document::SilentAgents;
use crate::observe::state::node_names;
use crate::plan::client_addresses::has_published_addresses;
use crate::plan::client_effects::ClientEffects;
use crate::plan::summary::PlanSummary;
use crate::plan::task::{Task, describe_lockout};
use crate::record::node_lookup::node_name_in;
use crate::ui::{CommandResult, Text};

/// Arguments of `morpheus auth revoke`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus auth revoke grove grove-node-2
  morpheus auth revoke grove grove-node-2 --dry-run")]
pub struct RevokeNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// The compromised node or host, which may have left the forest already
    pub node: String,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait until the other nodes confirm the lockout
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// The result of `morpheus auth revoke`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct RevokeOutput {
    forest_id: ForestId,
    /// The compromised node.
    node_id: NodeId,
    /// The secrets that the node could read.
    exposed: Vec<ExposedSecret>,
    /// The other tasks that remain for the operator, as sentences.
    next_steps: Vec<String>,
}

pub(super) async fn run(args: &RevokeNodeArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let RevokeNodeArgs { safety, timeout, .. } = args;
    let node = &identify_offline(args, cx)?;
    cx.ssh.avoid(node);
    let (opened, reading) = open_without_node(&args.forest, node, cx).await?;

    let OpenedForest { provider, record, .. } = &opened;
    let id = &record.id;
    let document = provider.registry_client().documents().read_unsealed(id)?;
    require_same_node(&document, &args.node, node)?;
    require_revocable(&document, &record.members, node)?;

    let options = ExecutionOptions { safety: *safety, timeout: *timeout, ..ExecutionOptions::default() };
    let previous_document = document.clone();
    let mut executor = Executor::new(cx, locate_others(&opened, node).await, document, options);

    let summary = plan_lockout(&executor, &record.members, node, *safety).await?;
    let mut report = ChangeReport::propose(id, summary, safety.dry_run, cx.ui);
    let began_at = Timestamp::now();
    if report.is_approved() {
        match lock_out(&mut executor, node, &reading, &report.plan).await {
            Ok(()) => report
                .add_line(format!("{node} is revoked, and every member of forest {id} has confirmed it")),
            Err(error) => report.fail(unfinished_error(error, node, cx)),
        }
        refresh_client_contexts(provider, id, cx.env, cx.ui).await;
    } else if !safety.dry_run {
        return Ok(report.into_result());
    }

    let exposed = exposure::list(&executor.document, FormerInsider::Node(node));
    report.add_line(exposure::render(node.as_str(), &exposed));

    let mut next_steps = executor.results.tasks.lines.to_strings();
    if report.has_succeeded() && safety.accept_data_loss {
        next_steps.extend(advise_on_losses(&executor, began_at).await);
    }
    next_steps.extend(advise_on_recovery(
        &executor,
        node,
        report.has_succeeded() && record.members.contains(node),
    ));
    next_steps.extend(spec_file_advice(&previous_document, &executor.document));
    for step in &next_steps {
        report.add_line(Text::field("next", step));
    }

    if report.has_succeeded() && cx.ui.can_prompt() {
        offer_root_rotation(args, &mut report, cx).await;
    }
    Ok(report.with_details(&RevokeOutput {
        forest_id: id.clone(),
        node_id: node.clone(),
        exposed,
        next_steps,
    }))
}

/// Opens `forest` with the signed document that the other nodes follow, and returns their reading too.
async fn open_without_node(
    forest: &str,
    node: &NodeId,
    cx: &CliCommandContext<'_>,
) -> Result<(OpenedForest, DocumentReading), CliError> {
    let mut opened = open_from_machines(forest, cx).await?;
    let cached_document = opened.provider.registry_client().own_copies.read_sealed_copy(&opened.record.id);
    let reading =
        locate_others(&opened, node).await.read_document(SilentAgents::AskMachinesExcept(node)).await?;

    // The node may have replayed an earlier document, which may also list other machines.
    if cached_document.is_none_or(|copy| copy.file() != reading.current.file()) {
        opened = open_from_machines(forest, cx).await?;
    }
    Ok((opened, reading))
}

/// Returns the plan of the lockout, after checking the logins that it needs. The `members` include `node` unless it
/// has left, whereas the executor's forest never does.
async fn plan_lockout(
    executor: &Executor<'_>,
    members: &[NodeId],
    node: &NodeId,
    safety: DataSafetyArgs,
) -> Result<PlanSummary, CliError> {
    let mut summary = PlanSummary { changes: vec![describe_lockout(node)], ..PlanSummary::default() };
    let logins = Task::LockOut(node.clone()).needed_logins(members);
    require_logins(&executor.forest, &logins, &mut summary).await?;

    if has_published_addresses(&executor.document) && members.contains(node) {
        summary.clients =
            Some(ClientEffects::of_removal([node], |node| executor.forest.nodes.client_addresses(node)));
    }

    // The node can slow down the reading of the streams, so a real run leaves that check to the agents.
    if safety.dry_run {
        let removal = ServerOperation::Remove { nodes: node_names([node]) };
        summary.add_stream_effects(
            DataGuard::check(&removal, async || executor.read_streams().await).await.plan(),
        );
    }
    Ok(summary)
}

fn unfinished_error(error: CliError, node: &NodeId, cx: &CliCommandContext<'_>) -> CliError {
    let command = cx.ui.command_with(&[]);
    let next = match error.next_step() {
        Some(first) => format!("{first}; then, to continue, run `{command}`"),
        None => format!("to continue, run `{command}`"),
    };
    error.with_note(format!("the revocation of {node} is unfinished")).with_next(next)
}

/// Returns the steps that give the forest a trusted backup again, and a successor for `node`.
fn advise_on_recovery(executor: &Executor<'_>, node: &NodeId, has_lost_member: bool) -> Vec<String> {
    let backup = super::backup::create_command(&executor.document);
    let mut steps =
        vec![format!("Restoring a backup that {node} has made needs --accept-revoked, so run `{backup}`.")];

    if has_lost_member {
        let grow = advise_growth(executor.forest.provider, &executor.forest.record.id, 1);
        steps.push(format!("Replace {node} before you restart anything: {grow}."));
    }
    steps
}

/// Returns the node that `args` name. No machine is asked, because the compromised one must be avoided from the start.
fn identify_offline(args: &RevokeNodeArgs, cx: &CliCommandContext<'_>) -> Result<NodeId, CliError> {
    let name = match read_own_copy(&args.forest, cx)? {
        Some(copy) => node_name_in(copy.content(), &args.node)?,
        None => args.node.clone(),
    };

    name.parse().map_err(|_| {
        let message = format!("this machine knows no node or host named {}", name.escape_default());
        CliError::new(Reason::NodeUnknown, message)
            .with_next(format!("look up the node's name with `morpheus status {}`", args.forest))
    })
}

/// Checks that `name` stands for `node` in the current `document` too. A host may have been given to another node since
/// this machine stored its copy.
fn require_same_node(document: &ForestDocument, name: &str, node: &NodeId) -> Result<(), CliError> {
    let current = node_name_in(document, name)?;
    if current == node.as_str() {
        return Ok(());
    }

    let message = format!("this machine's record of the host {name} was outdated, so nothing was changed");
    Err(CliError::usage(message)
        .with_next(format!("run `morpheus auth revoke {} {current}`", document.forest)))
}

/// Says how to restore the streams that only the revoked node had. The plan has not listed them, so all are checked.
async fn advise_on_losses(executor: &Executor<'_>, began_at: Timestamp) -> Vec<String> {
    let forest = &executor.document.forest;
    let Ok(inventory) = executor.read_streams().await else {
        return vec![format!(
            "look for lost streams with `morpheus stream list {forest}`, because they could not be read"
        )];
    };
    let streams = inventory.streams.iter().map(|stream| stream.name.clone()).collect();
    let share = executor.forest.provider.registry_client();

    let mut backups = LostStreamBackups::find(share, &executor.document, streams, began_at);
    backups.retain_emptied(&inventory);
    backups.advise(forest.as_str())
}

async fn locate_others<'a>(opened: &'a OpenedForest, node: &NodeId) -> LocatedForest<'a> {
    let mut record = opened.record.clone();
    record.members.retain(|member| member != node);
    LocatedForest::locate(&opened.provider, &opened.registry, record).await
}

/// Checks that `node` has had a key or has one of the `machines`, and that a forest remains without it.
fn require_revocable(document: &ForestDocument, machines: &[NodeId], node: &NodeId) -> Result<(), CliError> {
    let id = &document.forest;
    let known: BTreeSet<&NodeId> = document.admitted_nodes().chain(machines).collect();
    if !known.contains(node) && document.former_members().iter().all(|former| former.id != *node) {
        return Err(CliError::not_found(Reason::NodeUnknown, node.as_str(), &node_names(known)));
    }
    if document.admitted_nodes().all(|member| member == node) {
        let message = format!("forest {id} has no other node");
        let next = format!("run `morpheus teardown {id} --force`, and plant a new forest");
        return Err(CliError::new(Reason::LeaveLastNode, message).with_next(next));
    }
    Ok(())
}

/// Runs `auth rotate --ca` if the operator agrees. The revocation has succeeded whatever comes of that.
async fn offer_root_rotation(args: &RevokeNodeArgs, report: &mut ChangeReport, cx: &CliCommandContext<'_>) {
    let question = format!(
        "{} can pose as the forest to clients until the root CA is rotated. Start that now?",
        args.node
    );
    if !cx.ui.ask_yes_no(&question) {
        return;
    }
    let rotate = RotateSecretsArgs { ca: true, ..RotateSecretsArgs::default() };
    let result = cx.with_forest(&args.forest, ForestAccess::Manage, |forest| rotate.run(forest, cx)).await;
    let outcome = result.and_then(|result| result.error.map_or(Ok(result.text), Err));
    report.add_line(match outcome {
        Ok(text) => {
            Text::from_iter([format!("ran `morpheus auth rotate {} --ca`:", args.forest).into(), text])
        }
        Err(error) => Text::warning(format!("the root CA was not rotated: {error}")),
    });
}
