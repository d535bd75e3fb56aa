//! The fault that commands report when they cannot access the agent's own files.

use std::io;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

/// Returns the fault for one of the agent's own files. It suggests sudo if `cause` is a denied access.
pub(crate) fn state_dir_fault(message: String, cause: &io::Error) -> Fault {
    let fault = Fault::new(Reason::StateDir, message);
    if cause.kind() == io::ErrorKind::PermissionDenied { fault.mark_needs_root() } else { fault }
}
