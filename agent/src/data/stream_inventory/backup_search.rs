//! Searches the backups for missing streams, without making the monitor wait for the share or the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_core::backup::BackupTrust;
use forest_core::backup_location::BackupId;
use tokio::task::{JoinHandle, spawn_blocking};

use super::StreamInventoryGatherer;
use crate::data::backup::open_target;

/// Time for which a result is reused. Retention may delete the backup, and an unreadable target may return.
const RESULT_TTL: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct BackupSearch {
    /// The start of the last search, and the streams that it was for.
    started: Option<(Instant, BTreeSet<String>)>,
    /// Only one search runs at a time, because the share may hang.
    running: Option<JoinHandle<Result<BTreeMap<String, BackupId>, Fault>>>,
    found: BTreeMap<String, BackupId>,
}

impl BackupSearch {
    /// Returns the newest known backup of each `missing` stream, and starts a search if that may be out of date.
    pub(super) async fn poll(
        &mut self,
        gatherer: &StreamInventoryGatherer,
        missing: BTreeSet<String>,
    ) -> BTreeMap<String, BackupId> {
        // A search that fails does not show that an earlier result is gone.
        if let Some(search) = self.running.take_if(|search| search.is_finished())
            && let Ok(Ok(found)) = search.await
        {
            self.found = found;
        }

        self.found.retain(|stream, _| missing.contains(stream));
        self.started.take_if(|(time, streams)| time.elapsed() >= RESULT_TTL || *streams != missing);

        if self.started.is_none()
            && self.running.is_none()
            && !missing.is_empty()
            && let Some(trusted) = &gatherer.context.observed.borrow().share.trusted
        {
            let document = Arc::clone(&trusted.document);
            let settings = Arc::clone(&gatherer.context.settings);
            self.started = Some((Instant::now(), missing.clone()));
            self.running = Some(spawn_blocking(move || {
                let trust = BackupTrust::of(document.content());
                open_target(&settings, document.content())
                    .and_then(|target| target.newest_holding(missing, &trust))
            }));
        }

        self.found.clone()
    }
}
