//! `morpheus auth operator`: manages the keys that may sign a forest's document.
//!
//! The document lists the operators, but a node trusts only the keys in its own agent.yaml. A change of keys therefore
//! signs the new list first, and then pins it on each node as root. Every subcommand is safe to run again.
//!
//! The subcommands establish the trust that a `Change` takes for granted, so they describe their plans themselves.

mod recover;

use clap::{Args, Subcommand};
use forest_basics::reason::Reason;
use forest_core::keys::OperatorPublicKey;
use forest_core::keys::ca::CaExposure;
use forest_core::signed_document::ForestDocument;
use schemars::JsonSchema;
use serde::Serialize;

use self::recover::Recovery;
use super::backup::create_command;
use super::change::{ensure_key, move_unavailable_share, spec_file_advice};
use crate::clients::ingress::refresh_client_contexts;
use crate::commands::change::ChangeReport;
use crate::commands::revoke::exposure::{self, ExposedSecret, FormerInsider};
use crate::config::{load_spec, operator_key};
use crate::error::CliError;
use crate::execute::logins::{require_all_logins, require_logins};
use crate::execute::signing::DocumentDestination;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::machines::ssh::pool::SshConnections;
use crate::machines::ssh::share::discover;
use crate::machines::{dispatch, spec_file};
use crate::observe::signed_document::SilentAgents;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::Task;
use crate::share::registry_client::takeover::mark_roots_exposed;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// Arguments of `morpheus auth operator`.
#[derive(Debug, Args)]
pub struct OperatorArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: OperatorCommand,
    /// Show the plan, and change nothing
    #[arg(long, global = true)]
    pub dry_run: bool,
}

/// The subcommands of `morpheus auth operator`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus auth operator key
  morpheus auth operator list grove")]
pub enum OperatorCommand {
    /// Print this machine's public operator key, and create the key if there is none
    #[command(after_help = "Examples:\n  morpheus auth operator key")]
    Key,
    #[command(flatten)]
    Forest(ForestOperatorCommand),
}

/// The subcommands of `morpheus auth operator` for a forest that exists.
#[derive(Debug, Subcommand)]
pub enum ForestOperatorCommand {
    /// List the operator keys of a forest
    #[command(after_help = "Examples:\n  morpheus auth operator list grove")]
    List {
        /// Name of the forest
        forest: String,
    },
    /// Let another key sign and read the secrets, and make every node trust it
    #[command(
        after_help = "Examples:\n  morpheus auth operator add grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Add {
        /// Name of the forest
        forest: String,
        /// Public key, as `morpheus auth operator key` prints it on the other operator's machine
        key: OperatorPublicKey,
    },
    /// Remove a key from the forest and from every node
    #[command(
        after_help = "Examples:\n  morpheus auth operator remove grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Remove {
        /// Name of the forest
        forest: String,
        /// Public key to remove
        key: OperatorPublicKey,
    },
    /// Make this machine accept the document that another operator signed
    #[command(
        after_help = "Examples:\n  morpheus auth operator trust grove.yaml ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Trust {
        /// Spec file of the forest, or its name if this machine can already read its share
        forest: String,
        /// Public key of that operator; get it from the operator, or from `forest-agent pin` on a node
        key: OperatorPublicKey,
    },
    /// Sign and publish the newest valid document again
    #[command(after_help = "Examples:\n  morpheus auth operator sign grove")]
    Sign {
        /// Name of the forest
        forest: String,
    },
    /// Replace all operator keys with this machine's key, using root access to the nodes
    #[command(after_help = "Examples:\n  morpheus auth operator recover grove")]
    Recover {
        /// Name of the forest
        forest: String,
        /// Discard users, variables and most of the spec, replace the root CA, and ask the machines for their keys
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
    /// The command that pins these keys, to run as root on each node that morpheus could not reach.
    pin_command: String,
    /// After `auth operator remove`, the secrets that the former operator could read.
    exposed: Vec<ExposedSecret>,
}

pub(super) async fn run(args: &OperatorArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let dry_run = args.dry_run;
    match &args.command {
        OperatorCommand::Key if dry_run => {
            Err(CliError::usage("`auth operator key` changes no forest, so it has no --dry-run"))
        }
        OperatorCommand::Key => {
            let key = ensure_key(cx).await?.public_key().to_string();
            Ok(CliCommandResult::new(&OperatorKeyOutput { key: key.clone() }, key))
        }
        OperatorCommand::Forest(command) => {
            let run = |forest| command.run(forest, dry_run, cx);
            // Until this machine trusts the document, a forged registry can make a planted forest look hand-made.
            let is_trust = matches!(command, ForestOperatorCommand::Trust { .. });
            let access = if is_trust { ForestAccess::Observe } else { ForestAccess::Manage };
            // Any node can write the forest record, so it counts only if no provider knows the forest.
            match command.try_open(cx).await? {
                Some(forest) => run(forest).await,
                None => cx.with_forest(command.forest(), access, run).await,
            }
        }
    }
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

    /// Opens the forest as its provider knows it, if one does.
    async fn try_open(&self, cx: &CliCommandContext<'_>) -> Result<Option<OpenedForest>, CliError> {
        match (self, dispatch::try_open_from_machines(self.forest(), cx).await) {
            // The known forest is opened instead, because it must not be replaced while its nodes still confirm it.
            (Self::Trust { forest, .. }, Err(error))
                if error.reason == Reason::DocumentForeign && spec_file::is_spec_file(forest) =>
            {
                dispatch::try_open_from_machines(load_spec(forest.as_ref())?.0.name.as_str(), cx).await
            }
            (_, result) => result,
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
            Self::List { .. } | Self::Recover { .. } => {}
            Self::Trust { key, .. } => summary.add(
                ChangeAction::Add,
                key.to_string(),
                "this machine accepts the document that it has signed",
            ),
            Self::Sign { .. } => summary.add(
                ChangeAction::Change,
                "the signed document",
                "it is signed again, and replaces the share's copy",
            ),
            Self::Add { key, .. } => {
                summary.add(
                    ChangeAction::Add,
                    key.to_string(),
                    "it may sign and read all secrets, and every node trusts it",
                );
            }
            Self::Remove { forest, key } => {
                // The nodes would reject the document that removes its own signer.
                if operator_key::load(cx.config_path, cx.env)?.is_some_and(|own| own.public_key() == key) {
                    let message = format!("{key} is this machine's own key");
                    let next = "run this command on the machine of another operator";
                    return Err(CliError::usage(message).with_next(next));
                }

                // This is not an error, because an interrupted removal must still reach the nodes.
                if document.is_some_and(|document| !document.operators.contains(key)) {
                    summary.notes.push(format!(
                        "{key} was not listed as an operator of {forest}, so the list is unchanged"
                    ));
                }
                summary.add(
                    ChangeAction::Remove,
                    key.to_string(),
                    "it can read no new secret, and the nodes stop trusting it",
                );
            }
        }
        Ok(summary)
    }

    fn edit_keys(&self, document: &mut ForestDocument) -> Result<(), CliError> {
        match self {
            Self::Add { key, .. } if !document.operators.contains(key) => {
                document.set_operators(document.operators.iter().chain([key]).cloned().collect());
            }
            Self::Remove { key, .. } if document.operators.contains(key) => {
                document.set_operators(
                    document.operators.iter().filter(|operator| *operator != key).cloned().collect(),
                );
                mark_roots_exposed(document, CaExposure::RemovedOperator { key: key.to_string() })?;
            }
            _ => {}
        }
        Ok(())
    }

    async fn run(&self, opened: OpenedForest, dry_run: bool, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, record, .. } = &opened;
        let id = &record.id;
        let share = provider.registry_client();
        if !dry_run && matches!(self, Self::Add { .. } | Self::Remove { .. } | Self::Sign { .. }) {
            Box::pin(move_unavailable_share(&opened, cx)).await?;
        }

        let forest = opened.locate().await;
        if let Self::List { .. } = self {
            return Ok(OperatorListOutput::new(&forest.read_document_for_display(cx.ui).await?)
                .into_result(Text::default(), cx));
        }

        let mut recovery = None;
        match self {
            Self::Recover { from_scratch, .. } => {
                // The SSH inventory is lost with the document, which must not prevent its replacement.
                if share.documents().read_signed(id).is_ok() {
                    forest.nodes.require_hosts()?;
                }
                recovery = Some(Recovery::gather(&forest, *from_scratch).await?);
            }
            Self::Trust { .. } => {}
            _ if dry_run => _ = forest.read_document_for_display(cx.ui).await?,
            _ => {
                forest.nodes.require_hosts()?;
                forest.read_document(SilentAgents::AskMachines).await?.require_majority(&[])?;
            }
        }

        let mut summary = match &recovery {
            Some(recovery) => recovery.describe(record),
            None => self.describe(share.documents().read_signed(id).ok().as_ref(), cx)?,
        };
        Box::pin(self.check_logins(&forest, &mut summary)).await?;
        let report = ChangeReport::propose(id, summary, dry_run, cx.ui);
        if !report.is_approved() {
            return Ok(report.into_result());
        }

        // The thief of a key may hold the lock.
        if cx.lock.is_for_emergency() {
            cx.take_over_lock(share, id).await;
        }

        let mut result = Ok(());
        match (self, recovery) {
            // A recovery has no record, because no other device could verify it.
            (_, Some(recovery)) => {
                let document = share
                    .documents()
                    .publish_new_instance(&recovery.into_document(record, &ensure_key(cx).await?)?)?;
                result = forest.pin_operators(&document, &mut cx.ui.progress()).await;
            }
            (Self::Trust { forest: name, key }, _) => Box::pin(trust(&forest, name, key, cx)).await?,
            _ => {
                let previous = share.documents().read_signed(id)?;
                let mut executor = Executor::new(cx, forest, previous.clone(), ExecutionOptions::default());
                self.sign(&mut executor, &report.plan).await?;
                if let Some(advice) = spec_file_advice(&previous, &executor.document) {
                    cx.ui.print_info(Text::note(advice));
                }

                let progress = &mut cx.ui.progress();
                result = if let Self::Sign { .. } = self {
                    executor.forest.wait_until_accepted(&executor.document, progress).await
                } else {
                    let pinned = executor.forest.pin_operators(&executor.document, progress).await;
                    executor.end_urgent_task(pinned).await
                };
            }
        }

        let document = share.documents().read_signed(id)?;
        if self.changes_keys() {
            refresh_client_contexts(provider, id, cx.env, cx.ui).await;
        }
        Ok(report.with_output(self.summarize(&document, result.is_ok(), cx).with_error(result.err())))
    }

    /// Checks the logins that pinning the keys needs, because that cannot be cancelled.
    async fn check_logins(
        &self,
        forest: &LocatedForest<'_>,
        summary: &mut PlanSummary,
    ) -> Result<(), CliError> {
        match self {
            // Unlike the removal of a key, this can wait until every node is back.
            Self::Add { .. } => require_all_logins(forest).await,
            Self::Remove { .. } | Self::Recover { .. } => {
                require_logins(forest, &Task::PinOperators.needed_logins(&forest.record.members), summary)
                    .await
            }
            Self::List { .. } | Self::Trust { .. } | Self::Sign { .. } => Ok(()),
        }
    }

    /// Signs and commits the document of `add`, `remove` or `sign`.
    async fn sign(&self, executor: &mut Executor<'_>, summary: &PlanSummary) -> Result<(), CliError> {
        let current = executor.publish_current_document().await?;
        // The members refuse the document of an operator whose key they do not pin, and these commands are the remedy.
        if let Err(failure) = executor.commit(current).await
            && !failure.is_refused
        {
            return Err(failure.before_signing());
        }
        if let Self::Sign { .. } = self {
            let share = executor.forest.provider.registry_client();
            executor.document = share.documents().sign_again(&executor.document.forest)?;
        } else {
            let edit = |document: &mut ForestDocument| self.edit_keys(document);
            executor.begin_urgent_task(&Task::PinOperators, summary, DocumentDestination::Share, edit)?;
        }
        executor.commit_own_copy().await
    }

    /// Returns the operators of the resulting `document`, with what is left to do.
    fn summarize(
        &self,
        document: &ForestDocument,
        has_pinned_all: bool,
        cx: &CliCommandContext<'_>,
    ) -> CliCommandResult {
        let mut output = OperatorListOutput::new(document);
        let mut steps = Vec::new();
        if self.changes_keys() && !has_pinned_all {
            steps.push(format!(
                "run as root on each node that morpheus did not update: {}",
                output.pin_command
            ));
        }

        match self {
            Self::Add { .. } => steps.extend([
                "the new operator runs `morpheus auth operator trust FILE KEY` with the spec file and this machine's key"
                    .to_owned(),
                format!("run `{}`, because they cannot read earlier backups", create_command(document)),
            ]),
            Self::Recover { forest, from_scratch: false, .. } => steps.push(format!(
                "a new root CA is prepared; continue its rotation with `morpheus auth rotate {forest} --ca`"
            )),
            _ => {}
        }

        let mut lines: Text = steps.iter().map(|step| Text::field("next", step)).collect();
        if let Self::Remove { .. } = self {
            output.exposed = exposure::list(document, FormerInsider::Operator);
            lines.push(exposure::render("the former operator", &output.exposed));
        }

        output.into_result(lines, cx)
    }
}

/// Accepts the document that `key` has signed. If the share of the `known` forest is unavailable and `name` is a spec
/// file, the document comes from a majority of that file's machines.
async fn trust(
    known: &LocatedForest<'_>,
    name: &str,
    key: &OperatorPublicKey,
    cx: &CliCommandContext<'_>,
) -> Result<(), CliError> {
    let share = known.provider.registry_client();
    let reading = known.read_document(SilentAgents::AskMachines).await.ok();
    let mut discovered = None;
    if spec_file::is_spec_file(name) && share.storage.outage().is_some() {
        let found = discover(&load_spec(name.as_ref())?.0, cx).await?;
        discovered = found.filter(|found| found.has_majority).map(|found| found.document.file().clone());
    }
    let confirmed_instance = reading.and_then(|reading| reading.confirmed_instance());
    share.documents().trust_signed(&known.record.id, key, confirmed_instance, discovered)?;
    // The connections and failures so far may belong to the machines of an earlier forest.
    let cx = &CliCommandContext { ssh: SshConnections::default(), ..*cx };
    if let Some(trusted) = dispatch::try_open_from_machines(name, cx).await? {
        refresh_client_contexts(&trusted.provider, &trusted.record.id, cx.env, cx.ui).await;
    }
    Ok(())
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

impl OperatorListOutput {
    fn new(document: &ForestDocument) -> Self {
        Self {
            forest_id: document.forest.to_string(),
            keys: document.pins().to_section().keys,
            instance: document.instance.clone(),
            counter: document.counter,
            pin_command: pin_command(document),
            exposed: Vec::new(),
        }
    }

    /// Returns the result, whose text ends with `lines`.
    fn into_result(self, lines: Text, cx: &CliCommandContext<'_>) -> CliCommandResult {
        // The keys of a local forest can be listed without a valid configuration.
        let own_key =
            operator_key::load(cx.config_path, cx.env).ok().flatten().map(|key| key.public_key().to_string());
        let mark = |key: &String| if own_key.as_ref() == Some(key) { " (this machine)" } else { "" };
        let mut text: Text =
            self.keys.iter().map(|key| Text::field("operator", format!("{key}{}", mark(key)))).collect();
        text.push(Text::field("version", self.counter));
        text.push(lines);
        CliCommandResult::new(&self, text)
    }
}
