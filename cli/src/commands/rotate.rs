//! `morpheus auth rotate`: rotates a forest's root CA, or the share accounts of its nodes.
//!
//! A client rejects a certificate from a CA that it does not know. If there are external clients, `--ca` therefore only
//! publishes a bundle with both CAs, and `--switch-ca` changes the servers' certificates once the clients have it.

use clap::{ArgGroup, Args};

use crate::args::TimeoutArg;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::execute::rotation::write_ca_bundle;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::summary::ChangeAction;
use crate::plan::task::Task;
use crate::plan::{Operation, Target, journal};
use crate::share::registry_client::takeover::prepare_next_root;
use crate::ui::{CommandResult, Text};

/// Arguments of `morpheus auth rotate`.
#[derive(Debug, Default, Args)]
#[command(group = ArgGroup::new("secret").required(true).args(["ca", "switch_ca", "share"]))]
#[command(after_help = "Examples:
  morpheus auth rotate grove --ca
  morpheus auth rotate grove --switch-ca")]
pub struct RotateSecretsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Replace the root certificate authority (CA); if external clients use it, only publish a bundle with both CAs
    #[arg(long)]
    pub ca: bool,
    /// With --ca: do not reuse a CA that an earlier run has published, because its key may have leaked
    #[arg(long, conflicts_with_all = ["switch_ca", "share"])]
    pub discard_prepared: bool,
    /// Switch to the CA that --ca has published, once every external client has the bundle
    #[arg(long)]
    pub switch_ca: bool,
    /// Give each node a new Storage Box account and revoke its old one
    #[arg(long, conflicts_with = "limit")]
    pub share: bool,
    /// How long to wait until the nodes have switched to the new CA
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl RotateSecretsArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let id = &opened.record.id;
        let options =
            ExecutionOptions { timeout: self.timeout, ..ExecutionOptions::with_dry_run(self.dry_run) };
        let mut change = Change::open(&opened.provider, id, cx, options).await?;

        let Target { document, summary, tasks, .. } = &mut change.target;
        if self.discard_prepared && document.next_root.take().is_some() {
            summary.add(ChangeAction::Change, "the prepared CA", "it is discarded");
        }
        if self.ca && document.is_ca_used_by_clients() {
            return prepare_ca(change).await;
        }
        if self.ca && document.next_root.is_none() {
            prepare_next_root(document)?;
        }

        let is_resumed =
            journal::resumable(document).any(|operation| operation == Operation::Task(Task::SwitchRoot));
        if self.share {
            tasks.push(Task::RotateShareAccounts);
        } else if document.next_root.is_some() || is_resumed {
            document.switch_root();
            tasks.push(Task::SwitchRoot);
        } else {
            let message = format!("forest {id} has no prepared CA to switch to");
            let next = format!("run `morpheus auth rotate {id} --ca` first");
            return Err(CliError::usage(message).with_next(next));
        }

        Ok(change.run().await?.with_details(&change.executor.results.tasks.ca_bundle))
    }
}

/// Prepares a new CA, and writes the bundle for the clients.
async fn prepare_ca(mut change: Change<'_>) -> CommandResult {
    let Target { document, summary, .. } = &mut change.target;
    let forest = document.forest.clone();
    // Some clients may already have the bundle from an earlier run.
    let outcome = if document.next_root.is_some() {
        format!("kept the CA that was prepared for forest {forest} earlier (--discard-prepared replaces it)")
    } else {
        prepare_next_root(document)?;
        summary.add(ChangeAction::Add, "a new CA", "it is only added to the clients' bundle");
        format!("prepared a new CA for forest {forest}")
    };

    let mut report = change.run().await?;
    if !report.has_succeeded() {
        return Ok(report.into_result());
    }

    let bundle = write_ca_bundle(&change.executor)?;
    let contents = format!("both CAs; other operators get it with `morpheus user show {forest} USER`");
    let next = format!(
        "give the bundle to every external client and restart the client, then run \
         `morpheus auth rotate {forest} --switch-ca`"
    );
    report.text = format!("{outcome}; the servers still use the current CA").into();
    report.add_line(Text::field("bundle", format!("{} ({contents})", bundle.ca_file)));
    report.add_line(Text::field("next", next));
    Ok(report.with_details(&bundle))
}
