//! Recreates a lost forest from the signed document in its backup.
//!
//! The node that took the backup could have stored any document, so an operator's signature is required too. The new
//! forest gets the identity that clients know: the root CA, the spec, the users' credentials, and the secrets and files that
//! the operator supplied. Its nodes get new keys, because the lost machines may be in other hands.

use std::path::PathBuf;

use clap::Args;
use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::backup::BackedUpDocument;
use forest_core::keys::ca::CaExposure;
use forest_core::signed_document::{DocumentRejection, ForestDocument};
use forest_core::spec::{EngineSpec, ForestSpec, MachineProviderKind};
use forest_core::streams::format_name_list;

use super::users::select_users;
use super::{RestoreBackupArgs, RestoreOperation, access};
use crate::args::{EngineEnvAndFileArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::binaries::cache::ArtifactCache;
use crate::commands::change::{Change, ChangeSource, NewForestInputs};
use crate::commands::plant::load_config;
use crate::config::operator_key;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::CliCommandContext;
use crate::machines::{dispatch, listing};
use crate::observe::backup::OpenedBackup;
use crate::observe::root_ca::rotation_note;
use crate::record::ForestLifecycleStatus;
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
    /// Generate a new root CA, which every external client then needs, instead of keeping the one in the backup
    #[arg(long)]
    pub new_ca: bool,
    /// Generate new keys for the users whose keys morpheus has generated, instead of accepting their old ones
    #[arg(long)]
    pub new_user_keys: bool,
    /// Leave out the users that the backup has and the spec file lacks
    #[arg(long)]
    pub prune: bool,
    /// Bring those users back, except for any that this computer has seen removed
    #[arg(long, conflicts_with = "prune")]
    pub keep_undeclared: bool,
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
    if *backup.repository.forest() != args.forest.id
        || listing::find_forest(&args.forest.id, cx)?
            .is_some_and(|forest| forest.lifecycle_status() != Some(ForestLifecycleStatus::Provisioning))
    {
        return Ok(None);
    }

    let mut document = read_unsealed_document(backup, cx)?;
    let Some(kind) = document.spec.provider else {
        let message =
            format!("cannot recreate {}, because the spec in its backup names no provider", args.forest.id);
        let next = "create the forest with `morpheus apply -f FILE`, and run this command again";
        return Err(CliError::new(Reason::NotSupported, message).with_next(next));
    };
    args.recreate.binaries.require_machines_apply(Some(kind))?;
    restore.require_same_provider(kind)?;
    if args.recreate.prune && args.forest.spec.is_none() {
        let message = "--prune needs a spec file with the users to keep; nothing was changed";
        return Err(CliError::usage(message).with_next("pass the file in place of the forest's name"));
    }
    let provider = &dispatch::open_provider(kind, &args.forest.id, load_config(cx)?.engine, cx)?;

    let RestoreBackupArgs { forest, recreate, dry_run, .. } = args;
    let access_note = forest.spec.as_ref().and_then(|file| follow_access_of(file, &mut document));
    let mut spec = document.spec.clone();
    // The backup may be older than the removal of an operator.
    spec.operators.clear();

    let mut binaries = recreate.binaries.clone();
    if binaries.machines.is_empty()
        && kind == MachineProviderKind::Ssh
        && let Some(file) = &forest.spec
    {
        binaries.machines.clone_from(&file.machines);
    }
    if binaries.machines.is_empty() {
        binaries.machines.clone_from(&spec.machines);
    } else {
        spec.machines.clone_from(&binaries.machines);
        spec.nodes = None;
    }

    if let Some(file) = &forest.spec {
        let is_confirmed = cx.ui.assumes_yes() && !dry_run;
        use_engine_of_file(&file.engine, &mut spec.engine, &mut binaries, is_confirmed);
    }
    if binaries.named_engine().is_some() {
        spec.engine.version = None;
    }
    binaries.engine_version = spec.engine.version;
    binaries.has_existing_data = true;

    let options =
        ExecutionOptions { binaries, timeout: recreate.timeout, ..ExecutionOptions::with_dry_run(*dry_run) };
    let mut change = Change::open_or_create(provider, &forest.id, cx, options).await?;
    // The machines follow from the backup, so the operator must confirm them.
    change.source = ChangeSource::File { prune: true };

    // Opening an interrupted recreation has shown this machine which logins that one has left out.
    select_users(&mut document, args, &mut change)?;
    spec.default_account.clone_from(&document.spec.default_account);
    spec.accounts.clone_from(&document.spec.accounts);
    spec.hetzner.ssh_keys.clone_from(&document.spec.hetzner.ssh_keys);

    if spec.engine.kind == Some(EngineKind::Nimsforest) && change.executor.is_new {
        find_nimsforest(&mut change, &document)?;
    }
    // An interrupted recreation has already signed its root.
    if change.executor.is_new && !recreate.new_ca {
        keep_roots(&mut change.target.document, &document, backup)?;
    }
    // An interrupted recreation has already added its machine's ssh key.
    for key in &change.observed.document.spec.hetzner.ssh_keys {
        key.add_to(&mut spec.hetzner.ssh_keys);
    }

    let inputs = NewForestInputs {
        launch_options: EngineEnvAndFileArgs {
            files: recreate.files.clone(),
            nims: document.engine_files.nims(),
            ..EngineEnvAndFileArgs::default()
        },
        accept_exposure: recreate.accept_exposure,
        lost: Some(&document),
    };
    change.plant(spec, &inputs).await?;
    if recreate.new_user_keys {
        change.target.document.user_credentials.retain(|_, credentials| credentials.generated_key.is_none());
    }
    if !change.executor.is_new {
        restore.require_same_choices(&change, &document)?;
    }

    let notes = recreation_notes(&document, &change.target.document, backup);
    change.target.summary.notes.extend(notes);
    change.target.summary.notes.extend(access_note);
    if forest.spec.is_none() {
        change.target.summary.warnings.extend(access::describe_returning(&change.target.document.spec));
    } else {
        let note = "settings such as `backup` and `notify` come from the backup; to take them from your file, run \
                    `morpheus apply -f FILE` afterwards";
        change.target.summary.notes.push(note.to_owned());
    }
    let precondition = format!(
        "the original {} must be gone, and its machines must not return, because both forests would write to the same \
         backups and send the same heartbeat; to rehearse a recovery, restore into a forest with another name",
        forest.id
    );
    change.target.summary.warnings.push(precondition.clone());
    change.target.summary.precondition = Some(precondition);

    restore.run_with(change).await.map(Some)
}

/// Gives the `lost` forest the access of a spec `file`, and returns a note if that changes anything.
fn follow_access_of(file: &ForestSpec, lost: &mut ForestDocument) -> Option<String> {
    let mut followed = lost.spec.clone();
    access::follow_file(&mut followed, file);
    let note = access::describe_changes(&lost.spec, &followed);
    lost.set_spec(followed);
    note
}

/// Selects the servers that a spec `file` names in place of those of the `lost` forest, unless the command line names them.
///
/// The file is not signed, so this machine runs none of its binaries unless the plan `is_confirmed` in advance. The nodes
/// check them in any case.
fn use_engine_of_file(
    file: &EngineSpec,
    lost: &mut EngineSpec,
    binaries: &mut NodeBinaryAndMachineArgs,
    is_confirmed: bool,
) {
    if binaries.named_engine().is_none() {
        lost.version = file.version.or(lost.version);
        if let Some(location) = &file.binary {
            binaries.set_engine(lost.kind, location.clone());
            binaries.has_unconfirmed_servers = !is_confirmed;
        }
    }
    if binaries.standby_binary.is_none() && file.standby_binary.is_some() {
        binaries.standby_binary.clone_from(&file.standby_binary);
        binaries.has_unconfirmed_servers = !is_confirmed;
    }
}

/// Selects the binaries that the `lost` forest ran, from this machine's copies or from their URL, unless the command line
/// names an engine.
///
/// # Errors
/// Fails with `binary_missing` if nothing supplies NimsForest.
fn find_nimsforest(change: &mut Change<'_>, lost: &ForestDocument) -> Result<(), CliError> {
    let cx = change.executor.cx;
    let named = &mut change.executor.options.binaries;
    if named.named_engine().is_some() {
        return Ok(());
    }

    if let Some(signed) = deployment::section::<SignedBinaries>(lost)? {
        let find_copy =
            || ArtifactCache::find_in_any_forest(&signed.engine, cx.env).map(BinaryLocation::File);
        named.forest_binary = signed.pinned_engine_url().or_else(find_copy);
        if named.forest_binary.is_some() && named.standby_binary.is_none() {
            named.standby_binary =
                signed.witness.and_then(|server| ArtifactCache::find_in_any_forest(&server, cx.env));
        }
    }
    if named.forest_binary.is_some() || load_config(cx)?.engine.kind == Some(EngineKind::Nimsforest) {
        return Ok(());
    }

    let message = format!(
        "forest {} ran NimsForest, whose binary is neither in the backup nor cached on this machine; nothing was \
         changed",
        lost.forest
    );
    Err(CliError::new(Reason::BinaryMissing, message).with_next("add --forest-binary FILE"))
}

/// Gives the `new` forest the root CA of the `lost` one.
///
/// # Errors
/// Fails with `backup_key` if clients depend on that root, and only a recovery key has unsealed the document.
fn keep_roots(
    new: &mut ForestDocument,
    lost: &ForestDocument,
    backup: &OpenedBackup,
) -> Result<(), CliError> {
    if new.adopt_roots_of(lost).is_err() && lost.is_ca_used_by_clients() {
        let message = format!(
            "the root CA in backup {} is sealed to the operators of that time, and this machine has none of their \
             keys; nothing was changed",
            backup.manifest.backup.id
        );
        let next = "use such a key, or add --new-ca and give the new ca.pem to every external client";
        return Err(CliError::new(Reason::BackupKey, message).with_next(next));
    }
    // A node may have been revoked after the backup.
    if new.root.certificate == lost.root.certificate {
        for (node, key) in lost.admitted() {
            if backup.trust.revoked_keys.contains(key.identity()) {
                new.root.expose(CaExposure::RevokedNode { node: node.clone() });
            }
        }
    }
    Ok(())
}

/// Returns the document in `backup`, if a trusted operator has signed it.
pub(super) fn read_unsealed_document(
    backup: &OpenedBackup,
    cx: &CliCommandContext<'_>,
) -> Result<ForestDocument, CliError> {
    let summary = &backup.manifest.backup;
    let sealed = match backup.repository.read_document(&backup.manifest, &backup.trust)? {
        BackedUpDocument::Trusted(sealed) => sealed,
        BackedUpDocument::Rejected(rejection) => {
            let advice = match rejection {
                DocumentRejection::UnknownSigner(_) => {
                    "if you know from another source that this key was an operator's, pass it with --signer, \
                     or list it under `operators` in a spec file that you pass as the forest"
                }
                _ => "the backup may be forged, so use another one",
            };
            let message = format!("cannot trust the spec in backup {}, because {rejection}", summary.id);
            return Err(CliError::new(Reason::BackupUntrusted, message).with_next(advice));
        }
    };

    // Beside a recovery key, the operator key may still unseal the root CA.
    let own_key = operator_key::load(cx.config_path, cx.env)?;
    backup.unseal(own_key.iter().fold(sealed, |document, key| document.unseal(key)))
}

/// Describes the identity that the `new` forest gets from the lost one's `document`.
fn recreation_notes(document: &ForestDocument, new: &ForestDocument, backup: &OpenedBackup) -> Vec<String> {
    let ForestDocument { forest, counter, .. } = document;
    let backed_up_at = rfc3339(backup.manifest.backup.started_at);
    // Only this date is signed by an operator, so it reveals an old document in a new backup.
    let changed_at = document.operations.iter().map(|record| record.updated_at).max();
    let changed_at =
        changed_at.map(|time| format!(", last changed at {}", rfc3339(time))).unwrap_or_default();
    let mut notes = vec![format!(
        "forest {forest} does not exist, and will be recreated with its identity of {backed_up_at} (version {counter}{changed_at})"
    )];

    let kept_users: Vec<_> = new.user_credentials.keys().map(ToString::to_string).collect();
    if !kept_users.is_empty() {
        notes.push(format!(
            "these users come back with their keys and passwords, so check that you have revoked none of them since: {}",
            kept_users.join(", ")
        ));
    }

    let renewed: Vec<_> = new
        .spec
        .users()
        .into_keys()
        .map(ToString::to_string)
        .filter(|name| !kept_users.contains(name))
        .collect();
    if !renewed.is_empty() {
        notes.push(format!("these users get new keys: {}", format_name_list(&renewed)));
    }

    if !new.spec.users().is_empty() {
        notes.push("the ports for external clients open when the streams have been restored".to_owned());
    }
    if new.spec.has_external_clients() && new.spec.provider == Some(MachineProviderKind::Hetzner) {
        notes.push("the nodes get new addresses, so update the clients' URLs or the DNS records of clients.hostnames".to_owned());
    }
    if document.clients().uses_forest_ca() && document.spec.has_external_clients() {
        notes.push(match new.root.certificate == document.root.certificate {
            true => format!(
                "the root CA {} is kept, so clients keep their ca.pem; if a lost machine may be in other hands, add --new-ca",
                new.root.fingerprint()
            ),
            false => "the forest gets a new root CA, which you must give to external clients".to_owned(),
        });
    }
    notes.extend(rotation_note(new));

    if new.spec.all_accounts().any(|(_, account)| account.without_quotas() != *account) {
        notes.push("the accounts' limits apply once the streams are restored, and an account above them takes no new data".to_owned());
    }
    let mut lacking: Vec<_> = document.spec.declared_streams().map(|stream| stream.stream_name()).collect();
    lacking.retain(|name| backup.manifest.streams.iter().all(|stream| stream.name != *name));
    if !lacking.is_empty() {
        let names = format_name_list(&lacking);
        notes.push(format!(
            "the backup lacks these declared streams, which the next `apply` creates empty: {names}"
        ));
    }

    if document.operators.len() > 1 {
        notes.push(
            "you become the only operator; add the others with `morpheus auth operator add FOREST KEY`"
                .to_owned(),
        );
    }
    if new.spec.provider == Some(MachineProviderKind::Hetzner) {
        let note = "once the forest has all its operators, run `morpheus apply -f FILE` to restore any missing ssh keys";
        notes.push(note.to_owned());
    }
    if new.spec.provider != Some(MachineProviderKind::Local) {
        let note = "finally, run `morpheus auth operator trust FILE KEY` with this machine's public key on every other \
                    computer that knew the forest, including your own";
        notes.push(note.to_owned());
    }
    notes
}
