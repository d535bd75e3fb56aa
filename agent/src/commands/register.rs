//! `forest-agent register`: writes this node's entry to the registry once, or previews it with `--dry-run`.

use std::process::ExitCode;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_core::output::RegisterOutput;
use forest_core::registry::{Registry, RegistryEntryAction, diff};
use forest_host::atomic_file::create_trusted_dir;
use forest_shared_file::{FileReadError, SharedFile};
use jiff::Timestamp;
use serde_json::Value;

use super::output::print_output;
use super::{AgentCliCommandError, CommandResult, EXIT_CONFIG, ProcessEnv, try_block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::reconciler::steps::{AddressChoice, NodeAddressSelectionStep};
use crate::share::{self, ClusterRecordStore, RegistryCache, ShareClient, SignedDocumentStore};

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
    dry_run: bool,
) -> CommandResult {
    let share_client = ShareClient::new(Arc::clone(settings), environment.registry_timeouts.clone());
    let change = if dry_run {
        try_block_on(preview(settings, &share_client))?
    } else {
        try_block_on(register(settings, &share_client))?
    };
    let text = change.to_text(settings, dry_run);
    let output = RegisterOutput {
        registry: settings.registry.display().to_string(),
        forest_id: settings.forest.clone(),
        node_id: settings.node.clone(),
        action: change.action,
        entry: change.entry,
        diff: change.diff,
    };
    print_output(common, &output, || text);
    Ok(ExitCode::SUCCESS)
}

/// The change that `register` made to this node's registry entry, or that a dry run would make.
struct RegisterNodeOutput {
    action: RegistryEntryAction,
    entry: Value,
    diff: String,
    /// Explanation of how the address in the node's registry entry was chosen.
    address_explanation: String,
    note: Option<String>,
}

impl RegisterNodeOutput {
    fn to_text(&self, settings: &AgentSettings, dry_run: bool) -> String {
        let node = &settings.node;
        let path = settings.registry.display();
        let headline = match &self.action {
            RegistryEntryAction::None => format!("the entry of {node} is up to date; nothing to do"),
            action if dry_run => {
                format!("would {} the entry of {node} (dry run, nothing was changed)", action.as_str())
            }
            RegistryEntryAction::Add => format!("added the entry of {node}"),
            RegistryEntryAction::Update => format!("updated the entry of {node}"),
            RegistryEntryAction::Replace => format!("replaced a stale entry with the entry of {node}"),
        };
        let note = self.note.as_ref().map(|note| format!("\n{note}")).unwrap_or_default();
        let diff = if self.diff.is_empty() { String::new() } else { format!("\n{}", self.diff.trim_end()) };
        format!("{path}: {headline}{note}\naddress {}\n{:#}{diff}", self.address_explanation, self.entry)
    }
}

async fn register(
    settings: &Arc<AgentSettings>,
    share_client: &ShareClient,
) -> CommandResult<RegisterNodeOutput> {
    let dir = share_client.directory().open().await.map_err(to_command_error)?;
    // This directory holds the lock that queues this host's registry writers.
    create_trusted_dir(&settings.runtime_dir)?;

    let registry = share_client.read_verified(&dir).await.ok();
    let AddressChoice { addresses, explanation: address_explanation } =
        NodeAddressSelectionStep::one_shot(settings, registry.as_ref()).resolve(registry.as_ref())?;

    create_trusted_dir(&settings.state_dir)?;
    share_client.follow(
        &SignedDocumentStore::new(share_client.clone())
            .ensure_admitted(&dir)
            .await
            .map_err(to_command_error)?,
    );

    // Bootstrap the cluster record before the first entry is written, because any node that sees an entry relies on
    // that record.
    let cluster_records = ClusterRecordStore::new(share_client.clone());
    if !cluster_records.read_current(&dir).await.is_ok_and(|current| current.record().is_some()) {
        cluster_records.ensure_bootstrapped(&dir).await?;
    }

    let registration = share_client
        .register(&dir, &addresses, RegistryCache::new(settings).registry_with_own_entry())
        .await?;
    Ok(RegisterNodeOutput {
        action: registration.action,
        entry: registration.entry,
        diff: String::new(),
        address_explanation,
        note: registration.repair,
    })
}

async fn preview(
    settings: &Arc<AgentSettings>,
    share_client: &ShareClient,
) -> CommandResult<RegisterNodeOutput> {
    let dir = share_client.directory().find().await.map_err(to_command_error)?;
    let empty = || (<Registry as SharedFile>::empty(), Vec::new());
    let (file, bytes) = match &dir {
        None => empty(),
        Some(dir) => match share_client.read(dir).await?.file {
            Ok(parsed) => (parsed.value, parsed.bytes),
            Err(FileReadError::Missing(_)) if settings.share.is_none() => empty(),
            Err(err) => return Err(to_command_error(share::read_fault(settings, &err))),
        },
    };

    let accepted = SignedDocumentStore::new(share_client.clone())
        .preview(dir.as_deref())
        .await
        .map_err(to_command_error)?;
    let view = file.verified(accepted.content(), None);
    let before = &view.registry;
    let AddressChoice { addresses, explanation: address_explanation } =
        NodeAddressSelectionStep::one_shot(settings, Some(before)).resolve(Some(before))?;
    let mut change = share_client.plan(before, &addresses).await?;

    let mut diff = String::new();
    if let Some(changed) = change.registry {
        let signed = changed.with_signed_entry(
            before,
            accepted.content(),
            &settings.node,
            &accepted.key,
            Timestamp::now(),
        );
        let after = view.to_file(signed);
        change.entry = after.entry_json(&settings.forest, &settings.node).cloned().unwrap_or_default();
        let path = settings.registry.display().to_string();
        diff = diff::unified(&path, &String::from_utf8_lossy(&bytes), &after.render());
    }

    let note = if bytes.is_empty() {
        Some("the registry does not exist yet and would be created".to_owned())
    } else {
        None
    };
    Ok(RegisterNodeOutput { action: change.action, entry: change.entry, diff, address_explanation, note })
}

/// Converts a fault to a command error. A permission error gets the configuration exit code, which signals that a retry
/// will not help.
pub(super) fn to_command_error(fault: Fault) -> AgentCliCommandError {
    let is_denied = fault.needs_root;
    let error = AgentCliCommandError::from(fault);
    if is_denied { error.with_exit_code(EXIT_CONFIG) } else { error }
}
