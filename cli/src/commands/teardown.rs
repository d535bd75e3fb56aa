//! `morpheus teardown`: destroys a forest and removes it from the registry.

use clap::Args;
use forest_basics::id::ForestId;
use forest_core::registry::Registry;
use forest_core::spec::MachineProviderKind;

use crate::clients::keyring::ClientCredentialStore;
use crate::commands::change::ChangeReport;
use crate::error::CliError;
use crate::execute::ExecutionResults;
use crate::execute::teardown::teardown;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult};
use crate::machines::{MachineTeardownOptions, Provider};
use crate::observe::node_result::NodeResultStatus;
use crate::plan::client_addresses::has_published_addresses;
use crate::plan::client_effects::ClientEffects;
use crate::plan::members;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::record::ForestRecord;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;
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

        let summary = self.describe(provider, &record, &nodes);
        let mut report = ChangeReport::propose(id, summary, self.dry_run, cx.ui);
        if !report.is_approved() {
            return Ok(report.into_result());
        }

        if self.force {
            cx.take_over_lock(provider.registry_client(), id).await;
        }

        // This needs the signed document, which the teardown deletes.
        let kept = KeptForRestore::prepare(provider, &record, cx);

        let mut results = ExecutionResults::default();
        let mut progress = cx.ui.progress();
        let result = self.destroy(provider, &record, &kept, &mut results, &mut progress, cx).await;

        report.cost = provider.services.cost().await;
        report.add_results(results);
        match result {
            Ok(()) => report.add_line(format!("{id} has been torn down")),
            Err(error) => report.fail(error),
        }
        kept.describe(id, &mut report);
        Ok(report.into_result())
    }

    /// Returns the effects on servers, data and clients, for the operator to confirm.
    fn describe(
        &self,
        provider: &Provider,
        record: &ForestRecord,
        nodes: &NodeDiscoveryResult,
    ) -> PlanSummary {
        let id = &record.id;
        let keeps_data = provider.kind() == Some(MachineProviderKind::Ssh) && !self.data;
        let fate = if keeps_data { "stays on the machines" } else { "will be permanently deleted" };
        let has_servers = provider.kind() == Some(MachineProviderKind::Hetzner);
        let subject = if has_servers { "the servers and data" } else { "the data" };
        let mut summary = PlanSummary::default();
        summary.add(
            ChangeAction::Remove,
            id.as_str(),
            format!("{subject} of {} {fate}", format_node_list(&record.members)),
        );

        let document = provider.registry_client().own_copies.read_sealed_copy(id);
        if document.as_ref().is_some_and(|document| document.content().spec.hetzner.load_balancer) {
            summary.add(ChangeAction::Remove, "load balancer", "its addresses are lost");
        }
        if document.is_some_and(|document| has_published_addresses(document.content())) {
            summary.clients =
                Some(ClientEffects::of_removal(&record.members, |node| nodes.client_addresses(node)));
        }
        summary
    }

    /// Destroys the machines, and then deletes what the share and this machine have of the forest, except for what is `kept`.
    async fn destroy(
        &self,
        provider: &Provider,
        record: &ForestRecord,
        kept: &KeptForRestore,
        results: &mut ExecutionResults,
        progress: &mut ProgressReporter,
        cx: &CliCommandContext<'_>,
    ) -> Result<(), CliError> {
        let id = &record.id;
        let command = self.resume_command(id);
        progress.set_resume_hint(InterruptedCommandHint {
            notice: format!("the remaining nodes of forest {id} keep running"),
            resume_command: command.clone(),
            undo_command: None,
        });

        let machines = provider.machines(&record.id)?;
        let options = MachineTeardownOptions { delete_data: self.data, force: self.force };
        let destroy_all = async |registry: &Registry| {
            // A built-in share disappears with its host, and the lock with it.
            if provider.registry_client().storage.is_built_in() {
                cx.lock.release();
            }
            results.add_outcomes(
                machines.destroy_all(registry, record, options, progress).await?,
                NodeResultStatus::Removed,
            )
        };
        let delete_files = |registry: &Registry, files: &[String]| {
            machines.delete_unused_artifacts(registry, files);
        };

        if let Err(error) = teardown(provider.registry_client(), record, destroy_all, delete_files).await {
            // Only the provider may advise abandoning a machine. One that refuses the login is still running.
            return Err(error.or_next(format!("run `{command}` again")));
        }

        // If the command were killed from here on, a rerun would find no forest and leave the lock file.
        cx.lock.release();
        provider.clean_up_after_teardown(record, &kept.binaries).await?;
        if !kept.has_user_keys
            && let Ok(keyring) = ClientCredentialStore::for_forest(id, cx.env)
        {
            keyring.delete_all()?;
        }
        Ok(())
    }

    /// Returns the command that finishes this teardown after an interruption.
    fn resume_command(&self, id: &ForestId) -> String {
        let mut command = format!("morpheus teardown {id}");
        if self.data {
            command.push_str(" --data");
        }
        if self.force {
            command.push_str(" --force");
        }
        command
    }
}

/// The backups, binaries and keys that outlive a forest, so that it can be recreated from a backup.
struct KeptForRestore {
    /// The location of its backups on the share, if there are any.
    backups: Option<String>,
    /// The URL of the bucket for its backups.
    bucket: Option<String>,
    /// The binaries that stay in this machine's cache.
    binaries: Vec<String>,
    /// Whether private keys of its users stay on this machine.
    has_user_keys: bool,
}

impl KeptForRestore {
    /// Decides what stays, and copies those binaries to this machine's cache.
    fn prepare(provider: &Provider, record: &ForestRecord, cx: &CliCommandContext<'_>) -> Self {
        let id = &record.id;
        let backups = provider.registry_client().storage.backups(id);
        let ids = backups.ids();
        let has_backups = ids.as_ref().is_ok_and(|ids| !ids.is_empty());
        // The bucket is not asked, because a teardown must not wait for it.
        let document = provider.registry_client().documents().read_signed(id).ok();
        let bucket = document.and_then(|document| document.spec.backup?.to);

        // Without a home directory, this machine has no client keys.
        let keyring = ClientCredentialStore::for_forest(id, cx.env).ok();
        // A restore brings the users back, but no backup holds their private keys. The backups may be in any directory.
        let has_user_keys = keyring.is_some_and(|keyring| !keyring.users().is_empty());

        // The backups of a remote forest may be in any directory, and its binaries may be nowhere else.
        // Backups that cannot be listed may need them too.
        let may_be_recreated = has_backups || ids.is_err() || bucket.is_some() || !provider.is_local();
        let binaries = if may_be_recreated { provider.cache_nimsforest(record) } else { Vec::new() };

        let backups = if has_backups { Some(backups.display_path("")) } else { None };
        Self { backups, bucket, binaries, has_user_keys }
    }

    fn describe(&self, id: &ForestId, report: &mut ChangeReport) {
        if let Some(path) = &self.backups {
            report.add_line(format!("its backups stay in {path}; see `morpheus backup list {id}`"));
        }
        if let Some(url) = &self.bucket {
            report.add_line(format!(
                "its bucket is unchanged; pass the spec file to `backup list`, or set the bucket's AWS_* variables and \
                 run `morpheus backup list {id} --from {url}`"
            ));
        }
        if !self.binaries.is_empty() {
            report.add_line("its binaries stay in this machine's cache, because no backup holds NimsForest");
        }
        if self.has_user_keys {
            report.add_line("its users' keys stay on this machine, because a restored forest accepts them");
        }
    }
}
