//! `morpheus rotate-secrets`: rotates a forest's internal passwords, its CA, or the share accounts of its nodes.

pub(super) mod ca;

use clap::Args;
use forest_core::id::ForestId;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::error::CliError;
use crate::forest::data_guard::regression_error;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, PerNodeCommandResult};
use crate::forest::rotation::SecretRotator;
use crate::provider::{CliCommandContext, ExistingForestCommand, unmanaged};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;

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

impl ExistingForestCommand for RotateSecretsArgs {
    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        unmanaged::run(self, registry, forest, cx).await
    }

    async fn run<P: NodeAccess + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        let forest = ForestWithNodeAddresses::locate_live(provider, id).await?;
        let rotation_targets = forest.all_targets()?;
        // The engines reload their credentials and keep running, so none restarts.
        let guard =
            forest.guard_data(ServerOperation::Restart { nodes: Vec::new() }, self.safety, cx.ui).await;
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        if self.share {
            return rotate_share_accounts(&forest, cx).await;
        }
        forest.refresh_signed_document().await?;
        let targets = || {
            let registry = provider.registry_client().read()?;
            // Reuse the addresses found at the start, but do not wait for a node that has left since.
            let is_member = |target: &NodeProbeAddress| registry.tombstone(id, &target.node).is_none();
            let known = rotation_targets.iter().filter(|target| is_member(target)).cloned().collect();
            Ok(add_self_registered_nodes(&registry, id, known))
        };
        let registry_client = provider.registry_client();
        let http = provider.http();
        if self.discard_prepared {
            ca::discard_prepared(registry_client, id)?;
        }
        let document = registry_client.read_signed(id)?;
        let credentials = &document.credentials;
        // A resumed rotation that includes a new CA still replaces the CA, whatever the flags.
        let is_switching = credentials.rotation.as_ref().is_some_and(|rotation| rotation.ca.is_some());
        // At its last stage, a rotation no longer records whether it has replaced the CA.
        let is_finishing =
            credentials.is_rotating && credentials.rotation.is_none() && credentials.prepared_ca.is_none();
        let starts_switch = self.switch_ca && !is_switching && !is_finishing;
        if self.ca && !is_switching && ca::is_used_by_clients(&document) {
            return ca::prepare(registry_client, id, cx);
        }
        if starts_switch {
            ca::confirm_switch(&document, cx.ui)?;
        }
        let rotate_ca = self.ca || starts_switch;
        let resume_flag = match (self.ca && !is_switching, self.switch_ca) {
            (true, _) => " --ca",
            (_, true) => " --switch-ca",
            _ => "",
        };
        let rotator = SecretRotator { forest: id, registry_client, http, targets: &targets, rotate_ca };
        let mut progress = cx.ui.progress().with_resume_hint(InterruptedCommandHint {
            notice: "the cluster keeps working, and its nodes accept both the old and the new passwords"
                .to_owned(),
            resume_command: format!("morpheus rotate-secrets {id}{resume_flag}"),
            undo_command: None,
        });
        let timeout = self.timeout.unwrap_or(P::PROVISION_TIMEOUT);
        let (rotation_targets, result) = rotator.run(timeout, &mut progress).await?;
        let document = registry_client.read_signed(id)?;
        let replaces_ca = self.switch_ca || is_switching;
        let mut ca_bundle = None;
        if result.is_ok() && ca::is_used_by_clients(&document) {
            // The file is always written, because this run may have finished a switch that another one began.
            ca_bundle = Some(ca::write_bundle(&document, cx)?).filter(|_| replaces_ca);
        }
        if let Some(bundle) = &ca_bundle {
            cx.ui.print_info(&format!(
                "{} now has only the new CA; give it to the external clients, so that they stop trusting the old one",
                bundle.ca_file
            ));
        }
        let nodes = rotation_targets.iter().map(|target| node_result(target, result.is_ok())).collect();
        let data_safety = match result {
            Ok(()) => guard.compare(&forest, cx.ui).await,
            Err(_) => guard.report_without_comparison(),
        };
        let problem = result.err().or_else(|| regression_error(&data_safety));
        let mut report = MultiNodeCommandReport::new(id, "rotate-secrets", nodes, problem.as_ref());
        let text = report.render_table() + &data_safety.render();
        report.ca_bundle = ca_bundle;
        report.data_safety = Some(data_safety);
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}

async fn rotate_share_accounts<P: ProviderExtras>(
    forest: &ForestWithNodeAddresses<'_, P>,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let id = &forest.record.id;
    let mut progress = cx.ui.progress().with_resume_hint(InterruptedCommandHint {
        notice: "every node can still mount the share, with either its old or its new account".to_owned(),
        resume_command: format!("morpheus rotate-secrets {id} --share"),
        undo_command: None,
    });
    let mut nodes = Vec::new();
    let mut problem = None;
    // An unreachable node must not block the others.
    for target in forest.all_targets()? {
        let result = forest.provider.rotate_share_account(forest, &target.node, &mut progress).await;
        nodes.push(node_result(target, result.is_ok()));
        problem = problem.or(result.err());
    }
    let report = MultiNodeCommandReport::new(id, "rotate-secrets", nodes, problem.as_ref());
    Ok(CliCommandResult::new(&report, report.render_table()).with_error(problem))
}

fn node_result(target: &NodeProbeAddress, succeeded: bool) -> PerNodeCommandResult {
    PerNodeCommandResult {
        node_id: target.node.to_string(),
        ip: target.ip.to_string(),
        status: if succeeded { "pass" } else { "failed" }.to_owned(),
    }
}

/// Adds the nodes that registered themselves to the nodes that morpheus planted, because a rotation affects the secrets
/// of both.
fn add_self_registered_nodes(
    registry: &Registry,
    forest: &ForestId,
    mut known: Vec<NodeProbeAddress>,
) -> Vec<NodeProbeAddress> {
    for target in registry.entries(forest).iter().filter_map(NodeProbeAddress::from_entry) {
        let is_known = known.iter().any(|other| other.node == target.node);
        if !is_known && registry.tombstone(forest, &target.node).is_none() {
            known.push(target);
        }
    }
    known
}
