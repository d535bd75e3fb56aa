//! Reboots one machine, and waits until its agent reports another boot.

use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::rpc;
use forest_core::wait::Poller;

use crate::error::CliError;
use crate::execute::Executor;
use crate::plan::RollingChange;
use crate::ui::progress::ProgressReporter;

/// Default wait for a machine to come back. A physical server can spend minutes in its firmware.
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Executor<'_> {
    /// Ends the boot with the ID `boot` on `node`, unless an interrupted command has already done so.
    pub(super) async fn reboot(
        &self,
        node: &NodeId,
        boot: &str,
        roll: &RollingChange,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let forest = &self.forest;
        let id = &forest.record.id;
        let current_boot = || async { Some(forest.member_health(node).await.ok()?.boot?.id) };
        let has_rebooted = || async { current_boot().await.is_some_and(|current| current != boot) };
        if has_rebooted().await {
            return Ok(());
        }
        forest.call(node, rpc::PrepareReboot(self.restart_options(roll)), progress).await?;
        // The lock cannot be renewed while its share is down. No other command can sign anything on it then either.
        if self.document.share_host().is_ok_and(|host| host == node) {
            self.cx.lock.release();
        }
        progress.set_status(node.as_str(), "rebooting");
        // Any other error may only mean that the shutdown has ended the connection.
        let request = forest.query_machine(node, rpc::Reboot).await;
        if let Err(error) = &request
            && error.reason == Reason::RebootFailed
        {
            return Err(error.clone());
        }
        let timeout = self.options.timeout.unwrap_or(BOOT_TIMEOUT);
        if !Poller::new(timeout, POLL_INTERVAL).until_true(has_rebooted).await {
            let problem = match (current_boot().await, request) {
                (None, _) => "has not come back".to_owned(),
                (Some(_), Ok(())) => "has not rebooted".to_owned(),
                (Some(_), Err(error)) => format!("has not rebooted ({error})"),
            };
            let message =
                format!("{node} {problem} after {} s; check the machine's console", timeout.as_secs());
            return Err(CliError::new(Reason::RebootFailed, message));
        }
        // The agent may start before sshd does.
        Poller::new(timeout, POLL_INTERVAL).until(|| forest.query_machine(node, rpc::ShowKey)).await?;
        // A read replaces a session with the share that the reboot has ended, whereas a write is not repeated.
        self.share().read(id)?;
        self.cx.lock.acquire(self.share(), id).await
    }
}
