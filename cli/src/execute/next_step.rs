//! Chooses the one next step of an operation that has failed and is left unfinished.

use forest_basics::reason::Reason;

use crate::error::{CliError, NextStep};

/// The failures whose own advice says how the operation continues. A resumed restore, for example, would meet the same
/// damaged file again.
const SELF_CONTAINED: &[Reason] = &[
    Reason::BackupCorrupt,
    Reason::Busy,
    Reason::ChangeUncommitted,
    Reason::DnsRecords,
    Reason::DocumentForked,
    Reason::MemoryStateNotMoved,
    Reason::NoAgent,
    Reason::NotAdmitted,
    Reason::ShareHostUnreachable,
    Reason::ShareMoving,
    Reason::StoreMissing,
];

/// Returns `error` with a next step that leads to the end of its operation. `resume` says how to continue that.
///
/// Specific advice stays as it is, because its author knows the cause. The exceptions are ssh and, if the operation
/// `starts_nodes`, the provider: they know how to remove an obstacle, but not which operation has met it.
pub(super) fn with_resume(error: CliError, resume: &str, starts_nodes: bool) -> CliError {
    let is_about_machine = starts_nodes || error.reason == Reason::SshFailed;

    let next = match &error.next {
        None => NextStep::General(resume.to_owned()),
        Some(_) if SELF_CONTAINED.contains(&error.reason) => return error,
        Some(NextStep::General(step)) => {
            let first = step_before_resume(error.reason).unwrap_or(step);
            NextStep::General(format!("{first}; then {resume}"))
        }
        Some(NextStep::Specific(first)) if is_about_machine => {
            NextStep::Specific(format!("{first}; then {resume}"))
        }
        Some(NextStep::Specific(_)) => return error,
    };
    CliError { next: Some(next), ..error }
}

/// Returns what must precede the resume, if the usual remedy for `reason` would advise repeating the command instead.
fn step_before_resume(reason: Reason) -> Option<&'static str> {
    let step = match reason {
        Reason::AgentUnreachable => "run `morpheus doctor FOREST`",
        Reason::HetznerFault | Reason::HetznerRateLimit => "wait a few minutes",
        Reason::HetznerLocked => "wait for that action to finish",
        Reason::HetznerProtected => "disable the protection in the Hetzner console",
        Reason::HetznerSlow | Reason::StorageboxLocked => "check the Hetzner console",
        Reason::HetznerUnreachable => "check this machine's network",
        Reason::ReplicasBehind => "check the replicas with `morpheus stream list FOREST`",
        Reason::RestoreFailed | Reason::RestoreRefused => "fix the reported problem",
        Reason::SshFailed => "make sure that this machine can reach the node",
        Reason::UploadFailed => "check the share's free space and permissions and this machine's network",
        _ => return None,
    };
    Some(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_is_advised_unless_the_cause_has_its_own_way_to_continue() {
        let error = |reason| CliError::new(reason, "it failed");

        for (error, starts_nodes, expected) in [
            (error(Reason::NotHealthy), false, "resume"),
            (error(Reason::NotHealthy).or_next("read the log"), false, "read the log; then resume"),
            (error(Reason::HetznerLimit).with_next("raise the limit"), true, "raise the limit; then resume"),
            (error(Reason::SshFailed).with_next("load the key"), false, "load the key; then resume"),
            (
                CliError::with_remedy(Reason::RestoreFailed, "it failed"),
                false,
                "fix the reported problem; then resume",
            ),
            (error(Reason::BackupDenied).with_next("apply again"), false, "apply again"),
            (error(Reason::ShareMoving).or_next("finish the move"), false, "finish the move"),
        ] {
            let advised = with_resume(error, "resume", starts_nodes);

            assert_eq!(advised.next_step(), Some(expected));
            assert_eq!(advised.message, "it failed");
        }
    }
}
