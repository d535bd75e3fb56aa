//! `morpheus teardown`: destroys a forest and removes it from the registry.

use clap::Args;
use forest_core::registry::Registry;
use forest_core::spec::MachineProviderKind;

use crate::clients::keyring::ClientCredentialStore;
use crate::commands::change::ChangeReport;
use crate::execute::ExecutionResults;
use crate::execute::teardown::teardown;
use crate::machines::MachineTeardownOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::observe::node_result::NodeResultStatus;
use crate::plan::client_addresses::has_published_addresses;
use crate::plan::client_effects::ClientEffects;
use crate::plan::members;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::{CommandResult, format_node_list};

/// Arguments of `morpheus teardown`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus teardown grove
  morpheus teardown grove --data --yes")]
pub struct TeardownArgs {
    /// Name of the forest
    pub forest: String,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// For SSH forests: also delete the nodes' data, which otherwise stays on the machines
    #[arg(long)]
    pub data: bool,
    /// Override the operation lock, and skip unreachable machines of an SSH forest
    #[arg(long)]
    pub force: bool,
}

impl TeardownArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, registry, record } = &opened;
        let LocatedForest { record, nodes, .. } =
            LocatedForest::locate(provider, registry, record.clone().with_tombstoned_members()).await;
        let id = &record.id;
        members::require_unprotected(&nodes.protected, |_| true)?;

        let keeps_data = provider.kind() == Some(MachineProviderKind::Ssh) && !self.data;
        let fate = if keeps_data { "stays on the machines" } else { "will be permanently deleted" };
        let mut summary = PlanSummary::default();
        summary.add(
            ChangeAction::Remove,
            id.as_str(),
            format!("the data of {} {fate}", format_node_list(&record.members)),
        );
        let document = provider.registry_client().read_sealed_copy(id);
        if document.is_some_and(|document| has_published_addresses(document.content())) {
            summary.clients =
                Some(ClientEffects::of_removal(&record.members, |node| nodes.client_addresses(node)));
        }

        let mut report = ChangeReport::propose(id, summary, self.dry_run, cx.ui);
        if !report.is_approved() {
            return Ok(report.into_result());
        }

        if self.force {
            cx.take_over_lock(provider.registry_client(), id).await;
        }

        let backups = provider.registry_client().backups(id);
        let has_backups = backups.ids().is_ok_and(|ids| !ids.is_empty());
        // The bucket is not asked, because a teardown must not wait for it.
        let bucket =
            provider.registry_client().read_signed(id).ok().and_then(|document| document.spec.backup?.to);

        // Without a home directory, this machine has no client keys.
        let keyring = ClientCredentialStore::for_forest(id, cx.env).ok();
        // A restore brings the users back, but no backup holds their private keys. With a built-in share, the
        // backups may be in any directory.
        let keeps_user_keys = (has_backups || bucket.is_some() || provider.registry_client().is_built_in())
            && keyring.as_ref().is_some_and(|keyring| !keyring.users().is_empty());
        let delete_client_keys = || match &keyring {
            Some(keyring) if !keeps_user_keys => keyring.delete_all(),
            _ => Ok(()),
        };

        // The backups of a remote forest may be in any directory too, and a binary is no secret.
        let may_be_recreated = has_backups || bucket.is_some() || !provider.is_local();
        let kept_binaries = if may_be_recreated { provider.cache_nimsforest(&record) } else { Vec::new() };

        let options = MachineTeardownOptions { delete_data: self.data, force: self.force };
        let mut results = ExecutionResults::default();
        let mut progress = cx.ui.progress();
        let mut command = format!("morpheus teardown {id}");
        if self.data {
            command.push_str(" --data");
        }
        if self.force {
            command.push_str(" --force");
        }
        progress.set_resume_hint(InterruptedCommandHint {
            notice: format!("the remaining nodes of forest {id} keep running"),
            resume_command: command.clone(),
            undo_command: None,
        });

        let destroy_all = async |registry: &Registry| {
            // A built-in share disappears with its host, and the lock with it.
            if provider.registry_client().is_built_in() {
                cx.lock.release();
            }
            results.add_outcomes(
                provider.machines.destroy_all(registry, &record, options, &mut progress).await?,
                NodeResultStatus::Removed,
            )
        };
        let delete_files = |registry: &Registry, files: &[String]| {
            provider.machines.delete_unused_artifacts(registry, files);
        };

        let result = match teardown(provider.registry_client(), &record, destroy_all, delete_files).await {
            Ok(()) => {
                // If the command were killed from here on, a rerun would find no forest and leave the lock file.
                cx.lock.release();
                provider
                    .clean_up_after_teardown(&record, &kept_binaries)
                    .await
                    .and_then(|()| delete_client_keys())
            }
            // Only the provider may advise abandoning a machine. One that refuses the login is still running.
            Err(error) => Err(error.or_next(format!("run `{command}` again"))),
        };

        report.cost = provider.machines.cost().await;
        report.add_results(results);
        match result {
            Ok(()) => report.add_line(&format!("{id} has been torn down")),
            Err(error) => report.fail(error),
        }

        if has_backups {
            report.add_line(&format!(
                "its backups stay in {}; see `morpheus backup list {id}`",
                backups.display_path("")
            ));
        }
        if let Some(url) = bucket {
            report.add_line(&format!(
                "its bucket is unchanged; pass the spec file to `backup list`, or set the bucket's AWS_* variables and \
                 run `morpheus backup list {id} --from {url}`"
            ));
        }
        if !kept_binaries.is_empty() {
            report.add_line("its binaries stay in this machine's cache, because no backup holds NimsForest");
        }
        if keeps_user_keys {
            report.add_line("its users' keys stay on this machine, because a restored forest accepts them");
        }
        Ok(report.into_result())
    }
}
