//! Recreates a lost forest from the signed document in its backup.
//!
//! The node that took the backup could have stored any document, so an operator's signature is required too. The new
//! forest gets the spec, the users' public keys, and the secrets and files that the operator supplied. It gets neither
//! the members' keys nor the CA, because the lost machines may be in other hands.

use std::path::PathBuf;

use clap::Args;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::signed_document::{DocumentRejection, ForestDocument};
use forest_core::spec::MachineProviderKind;

use crate::args::{EngineEnvAndFileArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::binaries::cache::ArtifactCache;
use crate::commands::backup::restore::{RestoreBackupArgs, RestoreOperation};
use crate::commands::change::{Change, ChangeSource, NewForestInputs};
use crate::commands::plant::load_config;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::dispatch::{self, CliCommandContext};
use crate::observe::backup::OpenedBackup;
use crate::record::deployment::{self, SignedBinaries};
use crate::ui::CliCommandResult;

/// The options of `morpheus backup restore` that apply only if the forest must be recreated.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options for recreating a lost forest")]
pub struct RecreateForestArgs {
    /// The binaries, and machines instead of those in the spec
    #[command(flatten)]
    pub binaries: NodeBinaryAndMachineArgs,
    /// Give NimsForest this file as with `plant`, instead of the files in the backup; repeatable
    #[arg(long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Plant a local NimsForest although it accepts NATS clients from the whole network without a password
    #[arg(long)]
    pub accept_exposure: bool,
    /// How long to wait until the nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// Plants the forest and runs `restore` in one plan, if the backup is the forest's own and the forest does not exist or
/// was left unfinished. Returns `None` otherwise.
pub(super) async fn recreate_if_lost(
    restore: &RestoreOperation<'_>,
    cx: &CliCommandContext<'_>,
) -> Result<Option<CliCommandResult>, CliError> {
    let RestoreOperation { args, backup } = restore;
    // Under another name, a missing forest is more likely a typing error than a request for new machines.
    if *backup.repository.forest() != args.forest
        || dispatch::find_forest(&args.forest, cx)?
            .is_some_and(|forest| forest.status.as_deref() != Some("provisioning"))
    {
        return Ok(None);
    }
    let document = read_unsealed_document(backup)?;
    let Some(kind) = document.spec.provider else {
        return Err(dispatch::unmanaged_forest_error(&args.forest));
    };
    let provider = &dispatch::open_provider(kind, load_config(cx)?.engine, cx)?;
    let RestoreBackupArgs { forest, recreate, dry_run, .. } = args;
    let mut spec = document.spec.clone();
    // The backup may be older than the removal of an operator.
    spec.operators.clear();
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
    let options =
        ExecutionOptions { binaries, timeout: recreate.timeout, ..ExecutionOptions::with_dry_run(*dry_run) };
    let inputs = NewForestInputs {
        launch_options: EngineEnvAndFileArgs {
            files: recreate.files.clone(),
            ..EngineEnvAndFileArgs::default()
        },
        accept_exposure: recreate.accept_exposure,
        lost: Some(&document),
    };
    let mut change = Change::open_or_create(provider, forest, cx, options).await?;
    // The machines follow from the backup, so the operator must confirm them.
    change.source = ChangeSource::File { prune: true };
    if spec.engine.kind == Some(EngineKind::Nimsforest) && change.executor.is_new {
        find_nimsforest(&mut change, &document)?;
    }
    change.plant(spec, &inputs).await?;
    change.target.summary.notes.extend(recreation_notes(&document));
    restore.run_with(change).await.map(Some)
}

/// Selects this machine's copies of the binaries that the `lost` forest ran, unless the command line names an engine.
///
/// # Errors
/// Fails with `binary_missing` if nothing supplies NimsForest, which cannot be downloaded as nats-server can.
fn find_nimsforest(change: &mut Change<'_>, lost: &ForestDocument) -> Result<(), CliError> {
    let cx = change.executor.cx;
    let named = &mut change.executor.options.binaries;
    if named.named_engine().is_some() {
        return Ok(());
    }
    if let Some(signed) = deployment::section::<SignedBinaries>(lost)? {
        let cache = ArtifactCache::of(&change.executor.forest.record, cx.env)?;
        named.forest_binary = cache.copies_of_all_forests(&signed.engine).next();
        if named.forest_binary.is_some() && named.standby_binary.is_none() {
            named.standby_binary =
                signed.witness.and_then(|server| cache.copies_of_all_forests(&server).next());
        }
    }
    if named.forest_binary.is_some() || load_config(cx)?.engine.kind == Some(EngineKind::Nimsforest) {
        return Ok(());
    }
    let message = format!(
        "forest {} ran NimsForest, whose binary is neither in the backup nor cached on this machine; nothing was changed; \
         add --forest-binary FILE",
        lost.forest
    );
    Err(CliError::new(Reason::BinaryMissing, message))
}

fn read_unsealed_document(backup: &OpenedBackup) -> Result<ForestDocument, CliError> {
    let summary = &backup.manifest.backup;
    let sealed = backup.repository.read_document(&backup.manifest, &backup.trust)?.map_err(|rejection| {
        let advice = match rejection {
            DocumentRejection::UnknownSigner(_) => {
                "if you know from another source that this key was an operator's, pass it with --signer"
            }
            _ => "the backup may be forged, so use another one",
        };
        let message =
            format!("cannot trust the spec in backup {}, because {rejection}; {advice}", summary.id);
        CliError::new(Reason::BackupUntrusted, message)
    })?;
    backup.unseal(sealed)
}

fn recreation_notes(document: &ForestDocument) -> Vec<String> {
    let ForestDocument { forest, counter, .. } = document;
    let mut notes = vec![format!(
        "forest {forest} does not exist, and will be recreated from version {counter} of its spec"
    )];
    if !document.spec.users().is_empty() {
        notes.push(
            "the users above keep their keys and passwords, so check that none of them is one that you have revoked"
                .to_owned(),
        );
        notes.push("the forest gets a new CA, which you must give to external clients".to_owned());
    }
    if document.spec.declared_streams().next().is_some() {
        notes.push(
            "a declared stream that the backup lacks is created by the next `morpheus apply`".to_owned(),
        );
    }
    if document.operators.len() > 1 {
        notes.push(
            "you become the only operator; add the others with `morpheus operator add FOREST KEY`".to_owned(),
        );
    }
    notes
}
