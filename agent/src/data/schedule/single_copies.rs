//! Backs up the streams that have only one replica between the scheduled backups, because one lost disk would lose them.
//!
//! Only the nodes that monitor the streams know which those are. The child process decides from the manifests whether a
//! backup is due, so it does not matter that two nodes start one.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::output::NodeBackupOutput;

use super::backup::BackupJob;
use super::{ScheduledJob as _, Scheduler};

/// Interval at which the streams are checked. It limits the delay of a stream's first backup.
const CHECK_INTERVAL: Duration = Duration::from_mins(3);

impl Scheduler {
    /// Runs until the agent stops.
    pub(super) async fn protect_single_copies(&self) {
        let poller = Poller::without_timeout(CHECK_INTERVAL);
        let mut last_failure = None;
        while self.stop.run_until_cancelled(poller.pause()).await == Some(true) {
            let streams = self.stop.run_until_cancelled(self.find_single_copies()).await.unwrap_or_default();
            if streams.is_empty() {
                continue;
            }

            let failure = self.back_up(&streams).await.err();
            if let Some(reason) = failure.as_ref().filter(|_| failure != last_failure) {
                self.record_event(format!("a backup of the streams with one replica failed with {reason}"));
            }
            last_failure = failure;
        }
    }

    /// Returns the streams to protect, or none if this node cannot take a backup now.
    async fn find_single_copies(&self) -> Vec<String> {
        let has_schedule = BackupJob::schedule(&self.observed.borrow()).is_some();
        if !has_schedule || self.rank().is_none() {
            return Vec::new();
        }
        let problems = self.streams.current_health().await.map(|health| health.problems).unwrap_or_default();
        let problem =
            problems.into_iter().find(|problem| problem.reason.known() == Some(Reason::StreamSingleCopy));
        problem.map(|problem| problem.names).unwrap_or_default()
    }

    /// Takes a backup of `streams` if one is due. Fails with a reason code.
    async fn back_up(&self, streams: &[String]) -> Result<(), String> {
        let mut arguments = vec!["backup", "create"];
        for stream in streams {
            arguments.extend(["--stream", stream.as_str()]);
        }

        let output = match self.run_child::<NodeBackupOutput>(&arguments, self.stop.cancelled()).await {
            Ok(Some(output)) => output,
            Ok(None) => return Ok(()),
            Err(err) => {
                tracing::warn!(%err, "the backup process failed");
                return Err(Reason::BackupInterrupted.to_string());
            }
        };
        if let Some(backup) = output.backup {
            tracing::info!(id = %backup.id, streams = backup.streams, "backed up the streams with one replica");
        }

        let Some(error) = output.error.filter(|error| error.reason.known() != Some(Reason::BackupRunning))
        else {
            return Ok(());
        };
        tracing::warn!(reason = error.reason.as_str(), err = %error, "failed to back up the streams with one replica");
        Err(error.reason.as_str().to_owned())
    }
}
