//! `forest-agent register`: writes this node's entry to the registry once, or previews it with `--dry-run`.

use std::process::ExitCode;
use std::sync::Arc;

use forest_core::reason::Reason;
use forest_core::registry::{Change, Document, ReadError, Registry, diff};
use serde_json::{Value, json};

use super::output::{print, print_json};
use super::{CommandResult, EXIT_CONFIG, Environment, Failure, block_on};
use crate::cli::Common;
use crate::fault::{Fault, SUDO};
use crate::files::own_dir;
use crate::node::Fact;
use crate::settings::Settings;
use crate::share::ShareDir;
use crate::share::lane::Lane;
use crate::steps::{self, AddressStep, DirStep, Kept, Look, Registrar, SecretsKeeper, Step};

pub(super) fn run(
    settings: &Arc<Settings>,
    common: &Common,
    environment: &Environment,
    dry_run: bool,
) -> CommandResult {
    let lane = Arc::new(Lane::new("registry-read"));
    let registrar = Registrar::new(Arc::clone(settings), environment.limits.clone(), Arc::clone(&lane));
    let shown = block_on(async {
        let dir = open(settings, lane, dry_run).await?;
        if dry_run {
            preview(settings, &registrar, dir.as_deref()).await
        } else {
            register(settings, &registrar, dir).await
        }
    })??;
    if common.json {
        print_json(&shown.json(settings));
    } else {
        print(&shown.text(settings));
    }
    Ok(ExitCode::SUCCESS)
}

/// The change that was made, or that a dry run would make.
struct Shown {
    action: &'static str,
    entry: Value,
    diff: String,
    /// Explanation of how the entry's address was chosen.
    why: String,
    note: Option<String>,
    dry_run: bool,
}

impl Shown {
    fn json(&self, settings: &Settings) -> Value {
        json!({
            "registry": settings.registry,
            "forest_id": settings.forest.as_str(),
            "node_id": settings.node.as_str(),
            "action": self.action,
            "entry": self.entry,
            "diff": self.diff,
        })
    }

    fn text(&self, settings: &Settings) -> String {
        let (node, path) = (&settings.node, settings.registry.display());
        let headline = match (self.action, self.dry_run) {
            ("none", _) => format!("{path}: the entry of {node} is up to date; nothing to do"),
            (action, true) => {
                format!("{path}: would {action} the entry of {node} (dry run, nothing was changed)")
            }
            (action, false) => format!("{path}: {} {node}", done(action)),
        };
        let note = self.note.as_ref().map(|note| format!("\n{note}")).unwrap_or_default();
        let diff = if self.diff.is_empty() { String::new() } else { format!("\n{}", self.diff.trim_end()) };
        format!("{headline}{note}\naddress {}\n{:#}{diff}", self.why, self.entry)
    }
}

fn done(action: &str) -> &'static str {
    match action {
        "add" => "added the entry of",
        "update" => "updated the entry of",
        _ => "replaced a stale entry with the entry of",
    }
}

/// Opens the registry's directory. If no share is configured, a missing directory is created, except that a dry run
/// returns `None` instead.
pub(super) async fn open(
    settings: &Settings,
    lane: Arc<Lane>,
    dry_run: bool,
) -> Result<Option<Arc<ShareDir>>, Failure> {
    let step = DirStep::new(settings, lane);
    for attempt in 0..2 {
        let looked = step.look(crate::node::Seen::default()).await;
        let dir = looked.facts.into_iter().find_map(|fact| match fact {
            Fact::Dir(dir, _) => Some(dir),
            _ => None,
        });
        match looked.result {
            Ok(Look::Stands(_)) => return Ok(dir),
            Ok(Look::Differs(_)) if dry_run && settings.share.is_none() => return Ok(None),
            Ok(Look::Differs(_)) if attempt == 0 && settings.share.is_none() => {
                step.act(crate::node::Seen::default()).await?;
            }
            Ok(Look::Differs(fault)) | Err(fault) => return Err(refused(fault)),
        }
    }
    Ok(None)
}

async fn register(
    settings: &Arc<Settings>,
    registrar: &Registrar,
    dir: Option<Arc<ShareDir>>,
) -> Result<Shown, Failure> {
    let dir = dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))?;
    // This directory holds the lock that queues this host's registry writers.
    own_dir(&settings.runtime_dir)?;
    let known = registrar.read(&dir).await?.0.ok().map(|snapshot| snapshot.doc);
    let (place, why) = AddressStep::seen_once(settings, known.as_ref()).find(known.as_ref())?;
    // Bootstrap the cluster record before the first entry is written, because any node that sees an entry relies on
    // that record.
    own_dir(&settings.state_dir)?;
    let keeper = SecretsKeeper::new(registrar.clone());
    if !keeper.is_founded(&dir).await {
        keeper.ensure(&dir).await?;
    }
    let claimed = registrar.register(&dir, &place, Kept::new(settings).known()).await?;
    Ok(Shown {
        action: claimed.action.as_str(),
        entry: claimed.entry,
        diff: String::new(),
        why,
        note: claimed.restored,
        dry_run: false,
    })
}

async fn preview(
    settings: &Arc<Settings>,
    registrar: &Registrar,
    dir: Option<&ShareDir>,
) -> Result<Shown, Failure> {
    let (before, bytes) = match dir {
        Some(dir) => current(settings, registrar.read(dir).await?.0)?,
        None => (<Registry as Document>::empty(), Vec::new()),
    };
    let (place, why) = AddressStep::seen_once(settings, Some(&before)).find(Some(&before))?;
    let (change, _) = registrar.plan(&before, &place).await?;
    Ok(shown(settings, &bytes, change, why))
}

fn shown(settings: &Settings, bytes: &[u8], change: Change, why: String) -> Shown {
    let after = change.registry.as_ref().map(Document::render);
    let diff = after.map(|after| {
        let path = settings.registry.display().to_string();
        diff::unified(&path, &String::from_utf8_lossy(bytes), &after)
    });
    let note = bytes.is_empty().then(|| "the registry does not exist yet and would be created".to_owned());
    Shown {
        action: change.action.as_str(),
        entry: change.entry,
        diff: diff.unwrap_or_default(),
        why,
        note,
        dry_run: true,
    }
}

fn current(
    settings: &Settings,
    read: Result<forest_core::registry::Snapshot<Registry>, ReadError>,
) -> Result<(Registry, Vec<u8>), Failure> {
    match read {
        Ok(snapshot) => Ok((snapshot.doc, snapshot.bytes)),
        Err(ReadError::Missing(_)) if settings.share.is_none() => {
            Ok((<Registry as Document>::empty(), Vec::new()))
        }
        Err(err) => Err(refused(steps::read_fault(settings, &err))),
    }
}

/// Converts a fault to a failure. A permission error gets the configuration exit code, which signals that a retry will
/// not help.
fn refused(fault: Fault) -> Failure {
    let denied = fault.advice.as_deref() == Some(SUDO);
    let failure = Failure::from(fault);
    if denied { failure.exiting(EXIT_CONFIG) } else { failure }
}
