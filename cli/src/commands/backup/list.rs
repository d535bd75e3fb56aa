//! `morpheus backup list`. It verifies the manifests, but decrypts nothing and needs no node.

use std::collections::BTreeMap;

use clap::Args;
use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_basics::time::format_duration;
use forest_core::backup::{BackupAuthor, BackupOutline, BackupSummary};
use forest_core::backup_location::BackupId;
use forest_core::streams::format_name_list;
use jiff::Timestamp;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::context::CliCommandContext;
use crate::machines::listing::{FoundForests, list_forests};
use crate::observe::backup::instances::InstancePeriods;
use crate::observe::backup::location::BackupLocation;
use crate::observe::backup::{
    BackupForestArg, BackupSignerArg, describe_missing_streams, load_trust, operator_identity,
};
use crate::sanitize;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Arguments of `morpheus backup list`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup list grove
  morpheus backup list grove --from ./backups")]
pub struct ListBackupsArgs {
    /// Name or spec file of the forest, which need not exist any more; optional if `MORPHEUS_FOREST` is set
    pub forest: BackupForestArg,
    /// List the backups in this directory, at this s3:// URL, or on the `share` (default: in backup.to, or else on the share)
    #[arg(long, value_name = "PLACE")]
    pub from: Option<String>,
    /// Another operator to trust
    #[command(flatten)]
    pub signer: BackupSignerArg,
}

/// The backups of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupListOutput<'a> {
    forest_id: &'a ForestId,
    /// The path or URL of the directory with the backups.
    path: String,
    /// The backups, newest first.
    backups: Vec<BackupSummary>,
    /// The backups by nodes that were revoked. Using one requires `--accept-revoked`.
    revoked: Vec<BackupSummary>,
    unreadable: Vec<UnreadableBackup>,
    /// The paths or URLs of the files that a backup needs and that no longer exist, by the id of each such backup.
    missing_files: BTreeMap<String, Vec<String>>,
}

/// A backup whose manifest cannot be read or verified.
#[derive(Debug, Serialize, JsonSchema)]
struct UnreadableBackup {
    id: BackupId,
    /// An explanation for people, which may change in any release.
    problem: String,
}

impl UnreadableBackup {
    fn new(id: &BackupId, cause: &Fault) -> Self {
        Self { id: id.clone(), problem: sanitize::line(&cause.message) }
    }
}

pub(super) fn run(args: &ListBackupsArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let BackupLocation { repository, bucket, .. } =
        BackupLocation::resolve_own(&args.forest, args.from.as_deref(), cx)?;
    let mut trust = load_trust(&repository, &args.forest, cx)?;

    // A directory that cannot be listed is reported below, with the backups that need it.
    let file_checks = Mutex::new((repository.list_all_data().unwrap_or_default(), BTreeMap::new()));
    let catalog = repository.read_catalog(&mut trust, args.signer.key.as_ref(), &|manifest| {
        let (listings, results) = &mut *file_checks.lock();
        results.insert(manifest.backup.id.clone(), repository.missing_files(manifest, listings));
    });
    let catalog = catalog.map_err(|fault| args.forest.explain_denial(fault, bucket.as_ref(), cx))?;
    let (_, mut file_checks) = file_checks.into_inner();

    if trust.operators.is_empty() && catalog.backups.is_empty() && !catalog.rejected.is_empty() {
        // Without any key to trust, every backup would look forged.
        operator_identity(cx)?;
    }

    // Retention may have deleted a backup since the listing.
    let remaining = repository.ids()?;
    let mut revoked = Vec::new();
    let mut backups = Vec::new();
    let mut unreadable = Vec::new();
    let mut missing_files = BTreeMap::new();
    for BackupOutline { summary, author, .. } in &catalog.backups {
        let Some(missing) = file_checks.remove(&summary.id) else { continue };
        match missing {
            Ok(_) if *author == BackupAuthor::Revoked => revoked.push(summary.clone()),
            Ok(missing) if missing.is_empty() => backups.push(summary.clone()),
            _ if !remaining.contains(&summary.id) => {}
            Ok(missing) => {
                missing_files.insert(summary.id.to_string(), missing);
                backups.push(summary.clone());
            }
            Err(err) => unreadable.push(UnreadableBackup::new(&summary.id, &err)),
        }
    }
    for backup in &catalog.rejected {
        if remaining.contains(&backup.id) {
            unreadable.push(UnreadableBackup::new(&backup.id, &backup.cause));
        }
    }

    if backups.is_empty()
        && revoked.is_empty()
        && unreadable.is_empty()
        && args.from.is_none()
        && bucket.is_none()
    {
        require_known_forest(&args.forest.id, cx)?;
    }

    let path = repository.display_path("");
    let mut lines = Text::from(format!("{} in {path}", pluralize(backups.len(), "backup")));
    if !backups.is_empty() {
        lines.push(render_backups(&backups, &missing_files));
    }

    if let Some(newest) = backups.iter().find(|backup| !backup.filtered) {
        lines.extend(describe_missing_streams(&catalog, &newest.id).into_iter().map(Text::warning));
    }

    let overlapping = InstancePeriods::new(&catalog, &trust).overlapping();
    if !overlapping.is_empty() {
        lines.push(Text::warning(format!(
            "the instances {} are different forests of this name, which have run at the same time",
            sanitize::line(&format_name_list(&overlapping))
        )));
        if let Some(own) = trust.current_instance() {
            lines.push(Text::note(format!("this machine manages instance {own}")));
        }
    }
    if let Some((id, paths)) = missing_files.last_key_value() {
        lines.push(Text::warning(format!(
            "backup {id} lacks {}, starting with {}; check that nothing else deletes files there, such as a \
             bucket's age rule. The next backup copies the missing messages again",
            pluralize(paths.len(), "file"),
            paths[0]
        )));
    }
    lines.extend(revoked.iter().map(|BackupSummary { id, node_id, .. }| {
        Text::warning(format!("backup {id} is by the revoked node {node_id}, and requires --accept-revoked"))
    }));
    lines.extend(unreadable.iter().map(|backup| Text::warning(&backup.problem)));

    Ok(CliCommandResult::new(
        &BackupListOutput { forest_id: &args.forest.id, path, backups, revoked, unreadable, missing_files },
        lines,
    ))
}

/// Fails if the registries can be read and do not have `forest`. Without backups either, the name is probably mistyped.
fn require_known_forest(forest: &ForestId, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let Ok(FoundForests { forests, registry_error: None }) = list_forests(cx) else { return Ok(()) };
    let known: Vec<String> = forests.into_iter().map(|forest| forest.forest_id).collect();
    if known.iter().any(|name| name == forest.as_str()) {
        return Ok(());
    }
    let error = CliError::not_found(Reason::ForestUnknown, forest.as_str(), &known);
    let message = format!("{}; the share has no backups under that name either", error.message);
    let next = "for a bucket, pass the spec file in place of the name, or its URL with --from";
    Err(CliError::new(error.reason, message).with_next(next))
}

/// Renders the table, which names each backup's instance if there are several.
fn render_backups(backups: &[BackupSummary], missing_files: &BTreeMap<String, Vec<String>>) -> Table {
    let has_several_instances = backups.iter().any(|backup| backup.instance != backups[0].instance);
    let mut header = vec!["id", "age", "kind", "streams", "messages", "size", "new", "contents"];
    if has_several_instances {
        header.insert(1, "instance");
    }

    let rows = backups.iter().map(|backup| {
        let mut row = table_row(backup, missing_files.contains_key(&backup.id.to_string()));
        if has_several_instances {
            row.insert(1, sanitize::line(&backup.instance));
        }
        row
    });
    Table::new(&header, rows).with_optional(&["new", "messages", "size", "streams", "kind"])
}

fn table_row(backup: &BackupSummary, lacks_files: bool) -> Vec<String> {
    let age = Timestamp::now().duration_since(backup.started_at).as_secs();
    let omitted: Vec<_> =
        backup.failed.iter().chain(&backup.skipped).map(|stream| stream.name.as_str()).collect();
    let scope = backup.scope();
    vec![
        backup.id.to_string(),
        format_duration(age.try_into().unwrap_or_default()),
        backup.kind().to_owned(),
        backup.streams.to_string(),
        backup.messages.to_string(),
        format_bytes(backup.stored_bytes),
        format_bytes(backup.new_bytes),
        if lacks_files {
            "incomplete: files are missing".to_owned()
        } else if omitted.is_empty() {
            scope.to_owned()
        } else {
            format!("{scope} except {}", format_name_list(&omitted))
        },
    ]
}
