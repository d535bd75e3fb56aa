//! `morpheus operator`: manages the keys that may sign a forest's document.
//!
//! The document lists the operators, but a node trusts only the keys in its own agent.yaml. A change of keys therefore
//! signs the new list first, and then pins it on each node as root. Every subcommand is safe to run again.
//!
//! The subcommands establish the trust that a `Change` takes for granted, so they describe their plans themselves.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use forest_core::binary::Sha256;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::{DocumentRejection, ForestDocument, OperatorKey, OperatorPublicKey};
use schemars::JsonSchema;
use serde::Serialize;

use crate::commands::change::ChangeReport;
use crate::config::operator_key;
use crate::error::CliError;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::discovery::LocatedForest;
use crate::machines::dispatch::{self, CliCommandContext, ForestAccess, OpenedForest};
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::Task;
use crate::record::ForestRecord;
use crate::registry_client::RegistryClient;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus operator`.
#[derive(Debug, Args)]
pub struct OperatorArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: OperatorCommand,
    /// Show the plan, and change nothing
    #[arg(long, global = true)]
    pub dry_run: bool,
}

/// The subcommands of `morpheus operator`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus operator key
  morpheus operator list grove")]
pub enum OperatorCommand {
    /// Print this machine's public operator key, and create the key if there is none
    #[command(after_help = "Examples:\n  morpheus operator key")]
    Key,
    /// Create the signed document of a forest whose nodes are set up by hand
    ///
    /// The document has new passwords and a new CA. A node switches to them when it pins the key.
    #[command(after_help = "Examples:\n  morpheus operator init grove")]
    Init {
        /// Name of the forest
        forest: ForestId,
    },
    #[command(flatten)]
    Forest(ForestOperatorCommand),
}

/// The subcommands of `morpheus operator` for a forest that exists.
#[derive(Debug, Subcommand)]
pub enum ForestOperatorCommand {
    /// List the operator keys of a forest
    #[command(after_help = "Examples:\n  morpheus operator list grove")]
    List {
        /// Name of the forest
        forest: String,
    },
    /// Let another key sign, and pin it on every node
    #[command(
        after_help = "Examples:\n  morpheus operator add grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Add {
        /// Name of the forest
        forest: String,
        /// Public key, as `morpheus operator key` prints it on the other operator's machine
        key: OperatorPublicKey,
    },
    /// Remove a key from the forest and from every node
    #[command(
        after_help = "Examples:\n  morpheus operator remove grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Remove {
        /// Name of the forest
        forest: String,
        /// Public key to remove
        key: OperatorPublicKey,
    },
    /// Make this machine accept the document that another operator signed
    #[command(
        after_help = "Examples:\n  morpheus operator trust grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Trust {
        /// Name of the forest
        forest: String,
        /// Public key of that operator; get it from the operator, or from `forest-agent pin` on a node
        key: OperatorPublicKey,
    },
    /// Sign and publish the newest valid document again, and discard unsigned changes on the share
    #[command(after_help = "Examples:\n  morpheus operator sign grove")]
    Sign {
        /// Name of the forest
        forest: String,
    },
    /// Replace all operator keys with this machine's key, using root access to the nodes
    #[command(after_help = "Examples:\n  morpheus operator recover grove")]
    Recover {
        /// Name of the forest
        forest: String,
        /// Discard users, variables and most of the spec, and replace the passwords and the CA
        #[arg(long)]
        from_scratch: bool,
    },
}

/// This machine's operator key.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OperatorKeyOutput {
    /// The public key.
    key: String,
}

/// The operators of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OperatorListOutput {
    forest_id: String,
    /// The public keys that may sign the forest's document.
    keys: Vec<String>,
    /// Distinguishes the forest from any other of the same name.
    instance: String,
    /// The version of the signed document.
    counter: u64,
    /// The command that pins these keys, to run as root on each node that was set up by hand.
    pin_command: String,
}

/// Returns this machine's operator key, and tells the operator if it had to be created.
pub(super) async fn ensure_key(cx: &CliCommandContext<'_>) -> Result<OperatorKey, CliError> {
    let (key, created_in) = operator_key::load_or_create(cx.config_path, cx.env).await?;
    if let Some(path) = created_in {
        cx.ui.print_info(&format!("created an operator key in {}; keep a copy of this file", path.display()));
    }
    Ok(key)
}

pub(super) async fn run(
    args: &OperatorArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let dry_run = args.dry_run;
    match &args.command {
        OperatorCommand::Key if dry_run => {
            Err(CliError::usage("`operator key` changes no forest, so it has no --dry-run"))
        }
        OperatorCommand::Key => {
            let key = ensure_key(cx).await?.public_key().to_string();
            Ok(CliCommandResult::new(&OperatorKeyOutput { key: key.clone() }, key))
        }
        OperatorCommand::Init { forest } => init(forest, dry_run, cx).await,
        OperatorCommand::Forest(command) => {
            let invocation = &OperatorInvocation { command, dry_run };
            // Any node can write the forest record, so it counts only if no provider knows the forest.
            match dispatch::try_open_from_machines(command.forest(), cx).await? {
                Some(forest) => invocation.run(forest, cx).await,
                None => {
                    cx.with_forest(command.forest(), ForestAccess::Observe, |forest| {
                        invocation.run(forest, cx)
                    })
                    .await
                }
            }
        }
    }
}

async fn init(
    forest: &ForestId,
    dry_run: bool,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let registry_client = require_registry(cx)?;
    let registry = registry_client.read_or_empty()?;
    if dispatch::forest_members(&registry, forest).is_some() {
        let message =
            format!("morpheus planted {forest} and has signed it; see `morpheus operator list {forest}`");
        return Err(CliError::new(Reason::NameTaken, message));
    }
    let mut summary = PlanSummary::default();
    if registry_client.read_signed(forest).is_err() {
        summary.add(ChangeAction::Add, "the signed document", "with new passwords and a new CA");
    }
    let report = ChangeReport::propose(forest, summary, dry_run, cx.ui);
    if !report.is_approved() {
        return Ok(report.into_result());
    }
    ensure_key(cx).await?;
    registry_client.create_directories(&[])?;
    // Nodes on a share wait for the registry to exist.
    registry_client.update(|current| Ok((*current == Registry::empty()).then(|| current.clone())))?;
    let has_nodes = !registry.entries(forest).is_empty();
    let may_create = |rejection: &DocumentRejection| !has_nodes || *rejection == DocumentRejection::Missing;
    let document = registry_client.ensure_signed(forest, None, may_create)?;
    registry_client.remove_unsigned_changes(forest)?;
    Ok(report.with_output(list_operators(&document, true, cx)))
}

fn require_registry(cx: &CliCommandContext<'_>) -> Result<RegistryClient, CliError> {
    dispatch::open_configured_registry(cx)?.ok_or_else(|| {
        let message = "no registry is configured; run `morpheus init`, and set `registry` to the one that the nodes use";
        CliError::new(Reason::ConfigInvalid, message)
    })
}

impl ForestOperatorCommand {
    fn forest(&self) -> &str {
        match self {
            Self::List { forest }
            | Self::Add { forest, .. }
            | Self::Remove { forest, .. }
            | Self::Trust { forest, .. }
            | Self::Sign { forest }
            | Self::Recover { forest, .. } => forest,
        }
    }

    fn changes_keys(&self) -> bool {
        matches!(self, Self::Add { .. } | Self::Remove { .. } | Self::Recover { .. })
    }

    /// Returns the plan, given the newest `document` that this machine can verify.
    fn describe(
        &self,
        document: Option<&ForestDocument>,
        cx: &CliCommandContext<'_>,
    ) -> Result<PlanSummary, CliError> {
        let mut summary = PlanSummary::default();
        match self {
            Self::List { .. } => {}
            Self::Trust { key, .. } => summary.add(
                ChangeAction::Add,
                key.to_string(),
                "this machine accepts the document that it has signed",
            ),
            Self::Sign { .. } => summary.add(
                ChangeAction::Change,
                "the signed document",
                "it is signed again, and unsigned changes are discarded",
            ),
            Self::Add { key, .. } => {
                summary.add(ChangeAction::Add, key.to_string(), "it may sign, and every node pins it");
            }
            Self::Remove { forest, key } => {
                // The nodes would reject the document that removes its own signer.
                if operator_key::load(cx.config_path, cx.env)?.is_some_and(|own| own.public_key() == key) {
                    return Err(CliError::usage(format!(
                        "{key} is this machine's own key; run this command on the machine of another operator"
                    )));
                }
                // This is not an error, because an interrupted removal must still reach the nodes.
                if document.is_some_and(|document| !document.operators.contains(key)) {
                    summary.notes.push(format!(
                        "{key} was not listed as an operator of {forest}, so the list is unchanged"
                    ));
                }
                summary.add(ChangeAction::Remove, key.to_string(), "no node accepts its signature any more");
            }
            Self::Recover { from_scratch, .. } => {
                summary.add(
                    ChangeAction::Replace,
                    "operators",
                    "this machine's key will replace all operator keys",
                );
                summary.notes.extend(from_scratch.then(|| describe_recovery_from_scratch(document)));
            }
        }
        Ok(summary)
    }

    fn edit_keys(&self, document: &mut ForestDocument) {
        match self {
            Self::Add { key, .. } if !document.operators.contains(key) => {
                document.operators.push(key.clone());
            }
            Self::Remove { key, .. } => document.operators.retain(|operator| operator != key),
            _ => {}
        }
    }

    /// Does the part of the command that needs only the share, and returns the resulting document.
    async fn apply(
        &self,
        share: &RegistryClient,
        record: &ForestRecord,
        cx: &CliCommandContext<'_>,
    ) -> Result<ForestDocument, CliError> {
        let forest = &record.id;
        let document = match self {
            Self::List { .. } => return share.read_signed(forest),
            Self::Trust { key, .. } => return share.trust_signed(forest, key),
            Self::Sign { .. } => share.sign_again(forest)?,
            Self::Add { .. } | Self::Remove { .. } => share.update_signed(forest, |document| {
                self.edit_keys(document);
                Ok(())
            })?,
            Self::Recover { from_scratch, .. } => {
                ensure_key(cx).await?;
                share.take_over_signed(forest, *from_scratch)?;
                share.update_signed(forest, |document| {
                    // The members were lost with the previous document.
                    if document.membership.is_none() && record.provider_kind().is_some() {
                        record.write_identity(document);
                        record.write_members(document);
                    }
                    Ok(())
                })?
            }
        };
        match share.remove_unsigned_changes(forest) {
            Err(err) if !self.changes_keys() => Err(err),
            // Any node can write the cluster record, so it must not keep new keys from being pinned.
            _ => Ok(document),
        }
    }
}

/// One run of a subcommand for a forest that exists.
struct OperatorInvocation<'a> {
    command: &'a ForestOperatorCommand,
    dry_run: bool,
}

impl OperatorInvocation<'_> {
    /// Has the plan confirmed. A response to a stolen key then takes the lock, which the thief may hold.
    async fn propose(
        &self,
        share: &RegistryClient,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<ChangeReport, CliError> {
        let summary = self.command.describe(share.read_signed(forest).ok().as_ref(), cx)?;
        let report = ChangeReport::propose(forest, summary, self.dry_run, cx.ui);
        if report.is_approved() && cx.lock.is_for_emergency() {
            cx.take_over_lock(share, forest).await;
        }
        Ok(report)
    }

    async fn run_without_nodes(
        &self,
        share: &RegistryClient,
        record: &ForestRecord,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        if let ForestOperatorCommand::List { .. } = self.command {
            return Ok(list_operators(&share.read_signed(&record.id)?, false, cx));
        }
        let report = self.propose(share, &record.id, cx).await?;
        if !report.is_approved() {
            return Ok(report.into_result());
        }
        let document = self.command.apply(share, record, cx).await?;
        Ok(report.with_output(list_operators(&document, self.command.changes_keys(), cx)))
    }

    async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        use ForestOperatorCommand::{List, Recover, Sign, Trust};

        let OpenedForest { provider, registry, record } = &opened;
        let command = self.command;
        let id = &record.id;
        let share = provider.registry_client();
        if provider.kind().is_none() || matches!(command, List { .. } | Trust { .. }) {
            return self.run_without_nodes(share, record, cx).await;
        }
        // The registry can add nodes, but it cannot hide any.
        let recorded = dispatch::forest_members(registry, id).unwrap_or_default();
        let nodes: BTreeSet<&NodeId> = record.members.iter().chain(&recorded).collect();
        if nodes.is_empty() {
            let message =
                format!("found no nodes of forest {id}; check `morpheus status {id}`; nothing was changed");
            return Err(CliError::new(Reason::AgentUnreachable, message));
        }
        let all_nodes = ForestRecord { members: nodes.iter().copied().cloned().collect(), ..record.clone() };
        let forest = LocatedForest::locate(provider, registry, all_nodes).await;
        // The SSH inventory is lost with the document, which must not prevent its replacement.
        if !matches!(command, Recover { from_scratch: true, .. }) || share.read_signed(id).is_ok() {
            forest.nodes.hosts.as_ref().map_err(Clone::clone)?;
        }
        match command {
            Recover { from_scratch: true, .. } => {}
            Recover { .. } => forest.check_document_for_recovery(&nodes).await?,
            _ if self.dry_run => _ = forest.read_newest_document().await?,
            _ => forest.refresh_signed_document().await?,
        }
        let report = self.propose(share, id, cx).await?;
        if !report.is_approved() {
            return Ok(report.into_result());
        }
        let result = match command {
            Sign { .. } => forest.wait_until_accepted(&command.apply(share, record, cx).await?).await,
            // A recovery has no record, because no other device could verify it.
            Recover { .. } => {
                forest.pin_operators(&command.apply(share, record, cx).await?, &mut cx.ui.progress()).await
            }
            _ => {
                let mut executor =
                    Executor::new(cx, forest, share.read_signed(id)?, ExecutionOptions::default());
                executor.begin_urgent_task(&Task::PinOperators, &report.plan, |document| {
                    command.edit_keys(document);
                })?;
                let result = executor.forest.pin_operators(&executor.document, &mut cx.ui.progress()).await;
                executor.end_urgent_task(result)
            }
        };
        let has_other_nodes = registry.entries(id).iter().any(|entry| !record.is_signed_member(&entry.id));
        let needs_pinning = command.changes_keys() && (has_other_nodes || result.is_err());
        Ok(report
            .with_output(list_operators(&share.read_signed(id)?, needs_pinning, cx).with_error(result.err())))
    }
}

/// Returns the note for `recover --from-scratch`: what it discards of `document`, and what it signs again
/// although the thief of a key may have changed it.
fn describe_recovery_from_scratch(document: Option<&ForestDocument>) -> String {
    let Some(document) = document else {
        return "no document can be verified, so the spec, users, variables, credentials and any store key will be \
                discarded"
            .to_owned();
    };
    let mut text =
        "the users, variables and credentials will be discarded, and so will `clients`, `monitoring_from`, \
                    `backup` and `server` in the spec, except for the store key"
            .to_owned();
    let mut kept = dispatch::describe_signed_machines(document);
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

/// Returns the command with which an operator pins the keys of `document` on a node by hand.
fn pin_command(document: &ForestDocument) -> String {
    let keys: Vec<_> = document.operators.iter().map(|key| format!("--key={key}")).collect();
    format!(
        "forest-agent pin {} --instance={} --min-counter={}",
        keys.join(" "),
        document.instance,
        document.counter
    )
}

/// Lists the operators of `document`. `needs_pinning` says whether the operator must pin them on some nodes.
fn list_operators(
    document: &ForestDocument,
    needs_pinning: bool,

    cx: &CliCommandContext<'_>,
) -> CliCommandResult {
    let output = OperatorListOutput {
        forest_id: document.forest.to_string(),
        keys: document.pins().to_section().keys,
        instance: document.instance.clone(),
        counter: document.counter,
        pin_command: pin_command(document),
    };
    // The keys of a local forest can be listed without a valid configuration.
    let own_key =
        operator_key::load(cx.config_path, cx.env).ok().flatten().map(|key| key.public_key().to_string());
    let mark = |key: &String| if own_key.as_ref() == Some(key) { " (this machine)" } else { "" };
    let mut text: String = output.keys.iter().flat_map(|key| ["operator: ", key, mark(key), "\n"]).collect();
    text.push_str(&format!("instance: {}\nversion:  {}", output.instance, output.counter));
    if needs_pinning {
        text.push_str(&format!(
            "\nnext:     run as root on each node that morpheus did not update: {}",
            output.pin_command
        ));
    }
    CliCommandResult::new(&output, text)
}
