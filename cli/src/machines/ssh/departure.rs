//! Recognizes a machine that has left the forest. A spec file still names it if another operator has replaced it.

use forest_basics::reason::Reason;

use super::settings::without_user;
use crate::error::CliError;
use crate::record::former_machines::FormerMachine;
use crate::record::{ForestRecord, node_number};

/// Returns the last departure of the machine `destination` from the forest.
fn find<'a>(record: &'a ForestRecord, destination: &str) -> Option<&'a FormerMachine> {
    let host = without_user(destination);
    let departures = record
        .former_machines
        .iter()
        .filter(|former| without_user(&former.destination).eq_ignore_ascii_case(host));
    departures.max_by_key(|former| node_number(former.node.as_str()))
}

fn describe(FormerMachine { node, destination, replaced_by, .. }: &FormerMachine) -> String {
    match replaced_by {
        Some(new) => format!("{destination} was the machine of {node}, and has been replaced by {new}"),
        None => format!("{destination} was the machine of {node}, and has been removed from the forest"),
    }
}

/// Returns the note for a plan that installs a new node on `destination`, if that machine has left the forest.
pub(super) fn note(record: &ForestRecord, destination: &str) -> Option<String> {
    find(record, destination).map(describe)
}

/// Explains the `error` of a login to `destination` for a new node, if that machine has left the forest.
pub(super) fn explain_failed_login(
    record: Option<&ForestRecord>,
    destination: &str,
    error: CliError,
) -> CliError {
    let Some(former) = record.and_then(|record| find(record, destination)) else { return error };
    if error.reason != Reason::SshFailed {
        return error;
    }

    let edit = match &former.replaced_by {
        Some(new) => format!("replace {destination} with {new} under `machines` in the spec"),
        None => format!("remove {destination} from `machines` in the spec"),
    };
    let reuse = error.next_step().unwrap_or("make it reachable");
    CliError::new(error.reason, describe(former))
        .with_note(&error.message)
        .with_next(format!("{edit}; only if you mean to use that machine again, {reuse}"))
}
