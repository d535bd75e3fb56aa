//! The error type of steps and health checks: a stable reason code and a message.

use std::io;

pub use forest_basics::error::format_chain;
pub use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

/// Returns the fault for one of the agent's own files. It suggests sudo if `cause` is a denied access.
pub(crate) fn state_dir_fault(message: String, cause: &io::Error) -> Fault {
    let fault = Fault::new(Reason::StateDir, message);
    if cause.kind() == io::ErrorKind::PermissionDenied { fault.mark_needs_root() } else { fault }
}
