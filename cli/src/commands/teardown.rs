//! `morpheus teardown`: destroys a forest and removes it from the registry.

use clap::Args;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::error::CliError;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::provider::{ArtifactDelivery, MachineRemoval, MachineTeardownOptions, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::forest::teardown::{NodeOutcome, known_nodes, teardown};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::{CliCommandResult, format_node_list};

/// Arguments of `morpheus teardown`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus teardown grove
  morpheus teardown grove --data --yes")]
pub struct TeardownArgs {
    /// Name of the forest
    pub forest: String,
    /// For SSH forests: also delete the nodes' data
    #[arg(long)]
    pub data: bool,
    /// Override the operation lock, and skip unreachable machines of an SSH forest
    #[arg(long)]
    pub force: bool,
}

impl ExistingForestCommand for TeardownArgs {
    async fn run<P: MachineRemoval + ArtifactDelivery + ProviderExtras>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        let name = record.id.as_str();
        let nodes = format_node_list(&record.members);
        let prompt = match P::TEARDOWN_KEEPS_DATA && !self.data {
            true => {
                format!(
                    "forest {name} will be permanently removed; the data of {nodes} stays on the machines"
                )
            }
            false => format!("forest {name} and the data of {nodes} will be permanently deleted"),
        };
        cx.ui.confirm(&prompt, name)?;
        if self.force {
            cx.take_over_lock(provider.registry_client(), id).await;
        }
        let backups = provider.registry_client().backups(id);
        let has_backups = backups.ids().is_ok_and(|ids| !ids.is_empty());
        // Without a home directory, this machine has no client keys.
        let keyring = ClientCredentialStore::for_forest(id, cx.env).ok();
        // A restore brings the users back, but no backup holds their private keys.
        let keeps_user_keys =
            has_backups && keyring.as_ref().is_some_and(|keyring| !keyring.users().is_empty());
        let delete_client_keys = || match &keyring {
            Some(keyring) if !keeps_user_keys => keyring.delete_all(),
            _ => Ok(()),
        };
        let options = MachineTeardownOptions { delete_data: self.data, force: self.force };
        let mut progress = cx.ui.progress().with_resume_hint(InterruptedCommandHint {
            notice: format!("the remaining nodes of forest {name} keep running"),
            resume_command: format!("morpheus teardown {name}"),
            undo_command: None,
        });
        let destroy_all = async |registry: &Registry, record: &ForestRegistryRecord<_>| {
            provider.destroy_all(registry, record, options, &mut progress).await
        };
        let result = teardown(provider.registry_client(), id, destroy_all, |registry, files| {
            provider.delete_unused_artifacts(registry, id, files);
        });
        let (outcomes, problem) = match result.await {
            Ok(outcomes) => match combine_errors(name, &outcomes) {
                None => {
                    // If the command were killed from here on, a rerun would find no forest and leave the lock file.
                    cx.lock.release();
                    let cleanup = provider.clean_up_after_teardown(&record).await;
                    (outcomes, cleanup.and_then(|()| delete_client_keys()).err())
                }
                problem => (outcomes, problem),
            },
            Err(err) if err.reason == Reason::ForestUnknown => return Err(err),
            Err(err) => {
                let to_failed_outcome = |(node, ip)| (node, ip, Err(err.clone()));
                let outcomes = known_nodes(&registry, &record).into_iter().map(to_failed_outcome).collect();
                (outcomes, Some(error_with_retry_hint(name, err.reason, &err.message)))
            }
        };
        let report =
            MultiNodeCommandReport::new(id, "teardown", node_actions(&outcomes, "removed"), problem.as_ref());
        let mut text = match problem {
            None => format!("{name} has been torn down"),
            Some(_) => report.render_table(),
        };
        if has_backups {
            let path = backups.display_path("");
            text.push_str(&format!("\nits backups stay in {path}; see `morpheus backup list {name}`"));
        }
        if keeps_user_keys {
            text.push_str("\nits users' keys stay on this machine, because a restored forest accepts them");
        }
        let report = report.with_cost(provider.cost().await, &mut text);
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}

/// Combines the failures of all nodes into one error.
fn combine_errors(name: &str, outcomes: &[NodeOutcome]) -> Option<CliError> {
    let errors: Vec<&CliError> = outcomes.iter().filter_map(|(_, _, result)| result.as_ref().err()).collect();
    let messages: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
    Some(error_with_retry_hint(name, errors.first()?.reason, &messages.join("; ")))
}

fn error_with_retry_hint(name: &str, reason: Reason, message: &str) -> CliError {
    CliError::new(reason, format!("{message}\nnext: run `morpheus teardown {name}` again"))
}
