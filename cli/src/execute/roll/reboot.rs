//! Reboots one machine, and waits until its agent reports another boot.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::rpc;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::plan::RollingChange;
use crate::ui::progress::ProgressReporter;

/// Default wait for a machine to come back. A physical server can spend minutes in its firmware.
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);

/// Ends the boot with the ID `boot` on `node`, unless an interrupted command has already done so.
pub(super) async fn reboot(
    executor: &Executor<'_>,
    node: &NodeId,
    boot: &str,
    roll: &RollingChange,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let id = &forest.record.id;
    let require_new_boot = async |node: &NodeId| {
        let has_rebooted = forest.member_health(node).await?.boot.is_some_and(|current| current.id != boot);
        if has_rebooted { Ok(()) } else { Err(MemberGap::pending("it has not shut down yet")) }
    };
    if require_new_boot(node).await.is_ok() {
        return Ok(());
    }

    forest.call(node, rpc::PrepareReboot(executor.restart_options(roll)), progress).await?;
    // The lock cannot be renewed while its share is down. No other command can sign anything on it then either.
    if executor.document.share_host().is_ok_and(|host| host == node) {
        executor.cx.lock.release();
    }

    progress.set_status(node.as_str(), "rebooting");
    // Any other error may only mean that the shutdown has ended the connection.
    let request = forest.query_machine(node, rpc::Reboot).await;
    if let Err(error) = &request
        && error.reason == Reason::RebootFailed
    {
        return Err(error.clone());
    }

    let timeout = executor.options.timeout.unwrap_or(BOOT_TIMEOUT);
    let check = async |node: &NodeId| {
        require_new_boot(node).await?;
        // The agent may start before sshd does.
        forest.query_machine(node, rpc::ShowKey).await?;
        Ok(())
    };
    let wait = MemberWait { members: std::slice::from_ref(node), timeout };
    if let Some(gap) = wait.until_each(Absence::Expected, "rebooting", progress, check).await.get(node) {
        let problem = match (gap.is_pending(), request) {
            (false, _) => "has not come back".to_owned(),
            (true, Ok(())) => "has not rebooted".to_owned(),
            (true, Err(error)) => format!("has not rebooted ({})", error.message),
        };
        let message = format!("{node} {problem} after {} s", timeout.as_secs());
        return Err(CliError::new(Reason::RebootFailed, message).or_next("check the machine's console"));
    }

    // A read replaces a session with the share that the reboot has ended, whereas a write is not repeated.
    executor.share().read(id)?;
    executor.cx.lock.acquire(executor.share(), id).await
}
