//! Refuses the machines and binaries on a command line that its plan would ignore.
//!
//! They are compared with the planned forest, and not with the remaining work. The same command line therefore resumes an
//! interrupted command, however far that has come.

use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineSpec;

use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::engine_binary::require_forest_engine;
use crate::error::CliError;
use crate::machines::binary_selection::ignored_binary_error;
use crate::machines::ssh::signed_destinations;
use crate::record::deployment::{self, SignedBinaries};

/// Fails with `usage` unless the `planned` forest has every `named` machine.
pub(super) fn require_machines_used(
    named: &NodeBinaryAndMachineArgs,
    planned: &ForestDocument,
) -> Result<(), CliError> {
    for machine in &named.machines {
        let MachineSpec { destination, .. } = machine.parse::<MachineSpec>()?;
        let used = signed_destinations(planned)?;
        if !used.contains(&destination) {
            let message = format!(
                "the machine {destination} would be ignored, because every node of {} has one without it ({}); \
                 nothing was changed",
                planned.forest,
                used.join(", ")
            );
            let next = "name one machine for each new node, and the same ones to resume a command";
            return Err(CliError::usage(message).with_next(next));
        }
    }
    Ok(())
}

/// Fails with `usage` or `binary_kind` unless the `planned` forest runs every `named` binary.
pub(super) fn require_binaries_used(
    named: &NodeBinaryAndMachineArgs,
    planned: &ForestDocument,
) -> Result<(), CliError> {
    let Some(signed) = deployment::section::<SignedBinaries>(planned)? else { return Ok(()) };
    require_forest_engine(named, &planned.forest, signed.engine_kind)?;

    for (role, artifact) in signed.with_roles() {
        let Some(location) = role.named_in(named) else { continue };
        let is_signed = match location.as_path() {
            Some(path) => artifact.matches_file(path),
            None => signed.has_engine_from(&location),
        };
        if !is_signed {
            return Err(ignored_binary_error(&planned.forest, &location, artifact));
        }
    }
    Ok(())
}
