//! `morpheus rotate-secrets`: rotates a forest's internal passwords, its CA, or the share accounts of its nodes.
//!
//! A client rejects a certificate from a CA that it does not know. If there are external clients, `--ca` therefore only
//! publishes a bundle with both CAs, and `--switch-ca` changes the servers' certificates once the clients have it.

use clap::Args;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::execute::rotation::generate_ca;
use crate::machines::dispatch::{CliCommandContext, OpenedForest};
use crate::plan::Target;
use crate::plan::summary::ChangeAction;
use crate::plan::task::{SecretRotation, Task, is_ca_used_by_clients};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus rotate-secrets`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus rotate-secrets grove
  morpheus rotate-secrets grove --ca
  morpheus rotate-secrets grove --switch-ca")]
pub struct RotateSecretsArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Also replace the certificate authority (CA); if external clients use it, only publish a bundle with both CAs
    #[arg(long)]
    pub ca: bool,
    /// With --ca: do not reuse a CA that an earlier run has published, because its key may have leaked
    #[arg(long, requires = "ca")]
    pub discard_prepared: bool,
    /// Switch to the CA that --ca has published, once every external client has the bundle
    #[arg(long, conflicts_with_all = ["ca", "share"])]
    pub switch_ca: bool,
    /// Rotate the share credentials instead: give each node a new Storage Box account and revoke its old one
    #[arg(long, conflicts_with_all = ["ca", "limit"])]
    pub share: bool,
    /// How long to wait until every node has completed the credential rotation
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl RotateSecretsArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &opened.record.id;
        let options =
            ExecutionOptions { safety: self.safety, timeout: self.timeout, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, id, cx, options).await?;
        let Target { document, summary, tasks, .. } = &mut change.target;
        if self.discard_prepared && document.credentials.prepared_ca.take().is_some() {
            summary.add(ChangeAction::Change, "the prepared CA", "it is discarded");
        }
        let is_switching = SecretRotation::unfinished(document)
            .is_some_and(|rotation| rotation.replaces_ca && rotation.has_begun(&document.credentials));
        if self.ca && !is_switching && is_ca_used_by_clients(document) {
            return prepare_ca(change).await;
        }
        if self.switch_ca && !is_switching && document.credentials.prepared_ca.is_none() {
            return Err(CliError::usage(format!(
                "forest {id} has no prepared CA to switch to; run `morpheus rotate-secrets {id} --ca` first"
            )));
        }
        tasks.push(match self.share {
            true => Task::RotateShareAccounts,
            false => Task::RotateSecrets(SecretRotation::next(document, self.ca || self.switch_ca)),
        });
        Ok(change.run().await?.with_details(&change.executor.results.tasks.ca_bundle))
    }
}

/// Prepares a new CA, and writes the bundle for the clients.
async fn prepare_ca(mut change: Change<'_>) -> Result<CliCommandResult, CliError> {
    let Target { document, summary, .. } = &mut change.target;
    let forest = document.forest.clone();
    // Some clients may already have the bundle from an earlier run.
    let outcome = if document.credentials.prepared_ca.is_some() {
        format!("kept the CA that was prepared for forest {forest} earlier (--discard-prepared replaces it)")
    } else {
        document.credentials.prepared_ca = Some(generate_ca(&forest)?);
        summary.add(ChangeAction::Add, "a new CA", "it is only added to the clients' bundle");
        format!("prepared a new CA for forest {forest}")
    };
    let mut report = change.run().await?;
    if !report.has_succeeded() {
        return Ok(report.into_result());
    }
    let bundle = change.executor.write_ca_bundle()?;
    report.text = format!(
        "{outcome}; the servers still use the current CA and passwords\n\
         bundle:   {} (both CAs)\n\
         next:     give the bundle to every external client and restart the client, then run \
         `morpheus rotate-secrets {forest} --switch-ca`",
        bundle.ca_file
    );
    Ok(report.with_details(&bundle))
}
