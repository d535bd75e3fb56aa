//! Backs up the streams that have only one replica between the scheduled backups, because one lost disk would lose them.
//!
//! The connected node with the lowest name watches the streams. Its child process decides from the manifests whether a backup
//! is due, so another node can take over at any time.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::output::NodeBackupOutput;
use forest_core::streams::{NIMSFOREST_STREAMS, single_copy_streams};
use tokio::time::Instant;

use super::backup::BackupJob;
use super::{ScheduledJob as _, Scheduler};

/// Interval at which the streams are checked. It limits the delay of a stream's first backup.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Interval at which the manifests are read while no further stream needs a backup.
const RENEWAL_INTERVAL: Duration = Duration::from_mins(4);

impl Scheduler {
    /// Runs until the agent stops.
    pub(super) async fn protect_single_copies(&self) {
        let poller = Poller::without_timeout(CHECK_INTERVAL);
        let mut known = Vec::new();
        let mut tried_at = Instant::now();
        let mut last_failure = None;
        while self.stop.run_until_cancelled(poller.pause()).await == Some(true) {
            let streams = self.stop.run_until_cancelled(self.find_single_copies()).await.unwrap_or_default();
            let has_new_stream = streams.iter().any(|stream| !known.contains(stream));
            if streams.is_empty() || !has_new_stream && tried_at.elapsed() < RENEWAL_INTERVAL {
                continue;
            }

            tried_at = Instant::now();
            let failure = self.back_up(&streams).await;
            if let Some(reason) = failure.as_ref().filter(|_| failure != last_failure) {
                self.record_event(format!("a backup of the streams with one replica failed with {reason}"));
            }
            last_failure = failure;
            known = streams;
        }
    }

    /// Returns the streams to protect, or none if that is not this node's job now.
    async fn find_single_copies(&self) -> Vec<String> {
        let has_schedule = BackupJob::schedule(&self.observed.borrow()).is_some();
        let document =
            self.observed.borrow().share.trusted.as_ref().map(|trusted| Arc::clone(&trusted.document));
        let Some(document) = document.filter(|_| has_schedule && self.rank() == Some(0)) else {
            return Vec::new();
        };

        let inventory = self.streams.gather().await;
        let mut streams = single_copy_streams(&inventory, &document.content().spec);
        // These can only be restored together.
        streams.retain(|stream| !NIMSFOREST_STREAMS.contains(&stream.as_str()));
        streams
    }

    /// Takes a backup of `streams` if one is due. Returns the reason code of a failure.
    async fn back_up(&self, streams: &[String]) -> Option<String> {
        let flags: Vec<_> = streams.iter().map(|stream| format!("--stream={stream}")).collect();
        let mut arguments = vec!["backup", "create"];
        arguments.extend(flags.iter().map(String::as_str));

        let output = match self.run_child::<NodeBackupOutput>(&arguments, self.stop.cancelled()).await {
            Ok(output) => output?,
            Err(err) => {
                tracing::warn!(%err, "the backup process failed");
                return Some(Reason::BackupInterrupted.to_string());
            }
        };
        if let Some(backup) = output.backup {
            tracing::info!(id = %backup.id, streams = backup.streams, "backed up the streams with one replica");
        }

        let error = output.error.filter(|error| error.reason.known() != Some(Reason::BackupRunning))?;
        tracing::warn!(reason = error.reason.as_str(), err = %error, "failed to back up the streams with one replica");
        Some(error.reason.as_str().to_owned())
    }
}
