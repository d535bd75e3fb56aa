//! `IgnoreFullDisk`: starts an engine that is stopped for lack of disk space, so that its streams can be trimmed.
//!
//! Unlike a restart, it persists no request and waits for no quorum, because every disk of the forest may be full.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::diagnosis::describe_cause;
use forest_core::health::HealthReport;
use tokio::time::Instant;

use super::ControlOperation;

impl ControlOperation {
    /// Lets the engine run on a full disk, and waits until its server responds. A running engine is not restarted.
    pub(super) async fn start_on_full_disk(&mut self, timeout: Duration) -> Result<HealthReport, Fault> {
        let deadline = Instant::now() + timeout;
        self.daemon.full_disk_overrides.notify_one();
        self.note("the server may now fill its disk, which can lose messages; trim its streams at once");

        loop {
            let report = self.report();
            let responding_pid = self.daemon.observed.borrow().cluster.view.responding_pid;
            if responding_pid.is_some() && responding_pid == report.engine.pid {
                return Ok(report);
            }

            if !self.wait_for_next_status(deadline).await {
                let message = format!(
                    "the server did not start within {} s: {}",
                    timeout.as_secs(),
                    describe_cause(&report)
                );
                let remedy = "free a few megabytes outside the store, and then run `forest-agent status`";
                return Err(Fault::new(Reason::NotHealthy, message).with_remedy(remedy));
            }
        }
    }
}
