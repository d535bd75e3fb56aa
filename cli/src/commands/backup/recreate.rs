//! Recreates a lost forest from the signed document in its backup.
//!
//! Anyone who can write to the share can encrypt a document to the operators, so only its signature counts. The new forest
//! gets the spec, the users' public keys and the secrets that the operator supplied. Its passwords and its CA are new,
//! because the lost machines may be in other hands.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};

use clap::Args;
use forest_core::backup::SnapshotFileKind;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::signed_document::{DocumentRejection, ForestDocument, OperatorPins, OperatorPublicKey};
use forest_core::spec::MachineProviderKind;

use super::restore::RestoreBackupArgs;
use super::select::OpenedBackup;
use crate::args::{DataSafetyArgs, EngineEnvAndFileArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::commands::operator::ensure_key;
use crate::commands::plant::load_config;
use crate::config::operator_key;
use crate::converge::StepContext;
use crate::converge::plant::PlantStep;
use crate::converge::report::PlanSummary;
use crate::error::CliError;
use crate::forest::provider::{PreflightResult as _, Provider};
use crate::forest::upgrade_check::node_server_version;
use crate::provider::{self, CliCommandContext, PlantForestCommand};
use crate::shell_quote::quote;
use crate::ui::{CliCommandResult, pluralize, print_stderr};

/// The options of `morpheus backup restore` that apply only if the forest must be recreated.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options for recreating a lost forest")]
pub struct RecreateForestArgs {
    /// Trust the backup's spec if this public operator key has signed it (default: only your own key)
    #[arg(long, value_name = "KEY")]
    pub signer: Option<OperatorPublicKey>,
    /// The binaries, and machines instead of those in the spec
    #[command(flatten)]
    pub binaries: NodeBinaryAndMachineArgs,
    /// Copy this file to the nodes for NimsForest, as with `plant`; repeatable
    #[arg(long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Plant a local NimsForest although it accepts NATS clients from the whole network without a password
    #[arg(long)]
    pub accept_exposure: bool,
    /// How long to wait until the nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// Plants the forest if the backup is its own and it does not exist, or was left unfinished. Returns the plan in that
/// case, which is all that a dry run makes.
pub(super) async fn recreate_if_lost(
    args: &RestoreBackupArgs,
    backup: &OpenedBackup,
    cx: &CliCommandContext<'_>,
) -> Result<Option<PlanSummary>, CliError> {
    // Under another name, a missing forest is more likely a typing error than a request for new machines.
    if *backup.repository.forest() != args.forest
        || provider::find_forest(&args.forest, cx)?
            .is_some_and(|forest| forest.status.as_deref() != Some("provisioning"))
    {
        return Ok(None);
    }
    let document = read_verified_document(args, backup, cx)?;
    let Some(kind) = document.spec.provider else {
        return Err(provider::unmanaged_forest_error(&args.forest));
    };
    let operation = RecreateOperation { args, backup, document, plan: OnceCell::new() };
    let output = provider::run_with_provider(kind, load_config(cx)?.engine, &operation, cx).await?;
    if !output.text.is_empty() {
        cx.ui.print_info(&output.text);
    }
    output.error.map_or_else(|| Ok(operation.plan.into_inner()), Err)
}

fn read_verified_document(
    args: &RestoreBackupArgs,
    backup: &OpenedBackup,
    cx: &CliCommandContext<'_>,
) -> Result<ForestDocument, CliError> {
    let summary = &backup.manifest.backup;
    let own_key = operator_key::load(cx.config_path, cx.env)?.map(|key| key.public_key().clone());
    let keys = own_key.into_iter().chain(args.recreate.signer.clone()).collect();
    let pins = OperatorPins { keys, instance: Some(summary.instance.clone()), min_counter: 0 };
    let file = backup.repository.read_document(&summary.id, &backup.identities)?;
    let document = file.verify(&args.forest, &pins, None).map_err(|rejection| {
        let advice = match rejection {
            DocumentRejection::UnknownSigner(_) => {
                "if you know from another source that this key was an operator's, pass it with --signer"
            }
            _ => "the backup may be forged, so use another one",
        };
        let message =
            format!("cannot trust the spec in backup {}, because {rejection}; {advice}", summary.id);
        CliError::new(Reason::UnsignedChange, message)
    })?;
    Ok(document.content().clone())
}

struct RecreateOperation<'a> {
    args: &'a RestoreBackupArgs,
    backup: &'a OpenedBackup,
    document: ForestDocument,
    /// The plan, once the provider has made it.
    plan: OnceCell<PlanSummary>,
}

impl PlantForestCommand for RecreateOperation<'_> {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: &[String],
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let RestoreBackupArgs { forest, recreate, dry_run, .. } = self.args;
        let mut document = self.document.clone();
        let spec = &mut document.spec;
        let mut binaries = recreate.binaries.clone();
        if binaries.machines.is_empty() {
            binaries.machines.clone_from(&spec.machines);
        } else if spec.provider == Some(MachineProviderKind::Ssh) {
            spec.machines.clone_from(&binaries.machines);
            spec.nodes = None;
        }
        spec.engine.version = spec.engine.version.filter(|_| binaries.named_engine().is_none());
        binaries.engine_version = spec.engine.version;
        binaries.hetzner = spec.hetzner.clone();
        // By the time of a second attempt, `latest` may be a scheduled backup of the new forest.
        let from_option = |value: &str| format!("--from {}", quote(value));
        let command_line = cx.ui.progress().resume_command(&[]);
        let context = StepContext {
            binaries,
            timeout: recreate.timeout,
            safety: DataSafetyArgs { dry_run: *dry_run, accept_data_loss: false },
            resume_command: command_line
                .replace(&from_option(&self.args.from), &from_option(&self.backup.reference)),
            lost_document: Some(&document),
            ..StepContext::new(provider, forest, cx)
        };
        let files = EngineEnvAndFileArgs { files: recreate.files.clone(), ..EngineEnvAndFileArgs::default() };
        let registry = cx.read_for_plant(provider.registry_client(), forest).await?;
        let step =
            PlantStep::plan(&context, &registry, document.spec.clone(), &files, recreate.accept_exposure)
                .await?;
        let server = step.founders.prepared.local_engine_path();
        self.check_snapshots(server.filter(|_| document.spec.engine.kind == Some(EngineKind::NatsServer)))
            .await?;
        let mut plan = step.summary(provider)?;
        plan.notes.extend(self.notes());
        let text = self.plan.get_or_init(|| plan).render(forest.as_str());
        if *dry_run {
            return Ok(CliCommandResult::streamed());
        }
        // The operator must see what they confirm, even with --quiet.
        match cx.ui.can_prompt() {
            true => print_stderr(&text, "\n"),
            false => cx.ui.print_info(&text),
        }
        cx.ui.confirm(
            &format!("forest {forest} does not exist, and will be recreated from its backup"),
            forest.as_str(),
        )?;
        ensure_key(cx).await?;
        step.run(&context).await
    }
}

impl RecreateOperation<'_> {
    /// Makes the checks that need no forest, before any machine is created. `server` is the new nodes' nats-server, whose
    /// version may be unknown.
    async fn check_snapshots(&self, server: Option<&Path>) -> Result<(), CliError> {
        for snapshot in &self.backup.snapshots {
            for kind in [SnapshotFileKind::Record, SnapshotFileKind::Archive] {
                drop(self.backup.repository.open(&snapshot.stream.path(kind))?);
            }
        }
        let needed = self.backup.server_version();
        if let Some(server) = server
            && let Some(found) = node_server_version(server).await
            && found < needed
            && !found.has_same_minor(needed)
        {
            let message = format!(
                "nats-server {found} cannot restore a backup of {needed}; nothing was changed; pass a newer one with \
                 --engine-binary"
            );
            return Err(CliError::new(Reason::RestoreRefused, message));
        }
        Ok(())
    }

    fn notes(&self) -> Vec<String> {
        let streams = pluralize(self.backup.snapshots.len(), "stream");
        let version = self.document.counter;
        let mut notes = vec![format!(
            "version {version} of the spec and {streams} come from backup {}",
            self.backup.reference
        )];
        if !self.document.spec.users.is_empty() {
            notes.push(
                "the users above keep their keys, so check that none of them is one that you have revoked"
                    .to_owned(),
            );
            notes.push("the forest gets a new CA, which you must give to external clients".to_owned());
        }
        if self.document.operators.len() > 1 {
            notes.push(
                "you become the only operator; add the others with `morpheus operator add FOREST KEY`"
                    .to_owned(),
            );
        }
        notes
    }
}
