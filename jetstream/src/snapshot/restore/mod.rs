//! Restores the streams of a backup into a forest, one after the other.
//!
//! ```text
//!  plan ─► read each snapshot that replaces a stream ─► for each stream, origins first:
//!            delete what it replaces ─► restore it without subjects ─► confirm every replica ─► add its subjects
//! ```
//!
//! A stream that fails is deleted, and the finished ones stay. Running the same restore again resumes it.

pub(super) mod adjustments;
mod confirm;
pub(super) mod marker;
pub(super) mod plan;
mod replicate;
pub(super) mod send;
mod sourcing_consumers;
mod space;
pub(crate) mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_core::fault::Fault;
use forest_core::nats_monitor::Varz;
use forest_core::reason::Reason;
use forest_core::streams::restore::{RestorePlan, RestoreReport, StreamRestoreAction};
use forest_core::streams::{InventoryCompleteness, NODE_TAG_PREFIX, format_count};
use forest_core::version::NatsVersion;
use forest_core::wait::Poller;
use futures::future::join_all;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};
use crate::client::NatsClient;
use crate::observer::ClusterObserver;
use crate::quirks::restarts_sourcing_after_restore;
use crate::source_position::SourcePinOutcome;
pub use adjustments::{RestoreAdjustment, RestoreTarget, SourceProgress, StreamRestorePlan, plan_restores};
use marker::{RESTORED_FROM_KEY, is_being_restored};
use plan::{RestoreDestination, StreamRestoreStep, plan_backup_restore};
use stream::{REQUEST_RETRY_TIMEOUT, StreamRestorer, delete_stream, read_existing_config};

/// Maximum wait for the sources of a restored stream to connect to their origins.
const SOURCE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A planned restore.
#[derive(Debug)]
pub struct PreparedRestore {
    nats: NatsClient,
    observer: Arc<dyn ClusterObserver>,
    plan: RestorePlan,
    /// The step for each stream of `plan`.
    steps: Vec<StreamRestoreStep>,
    overwrite: bool,
}

/// Plans the restore of `records` into the accounts that `nats` reaches. `varz` describes the server to which that is connected.
///
/// It changes nothing. Existing streams block the plan unless
/// `overwrite` is set. With `is_resumed`, streams that were already restored from these snapshots are kept regardless.
///
/// # Errors
/// Fails with `agent_unreachable` if `observer` fails, and with `restore_refused` if the forest cannot list its
/// streams.
pub async fn prepare_restore(
    nats: NatsClient,
    observer: Arc<dyn ClusterObserver>,
    varz: Varz,
    records: &[StreamBackupRecord],
    overwrite: bool,
    is_resumed: bool,
) -> Result<PreparedRestore, Fault> {
    let refusal =
        |cause: String| Fault::new(Reason::RestoreRefused, format!("failed to plan the restore: {cause}"));
    let mut names = nats.stream_names().await.map_err(|err| refusal(err.to_string()))?;
    names.retain(|name| records.iter().any(|record| record.name == *name));
    let configs = join_all(names.iter().map(|name| read_existing_config(&nats, name))).await;
    let existing: BTreeMap<_, _> =
        names.into_iter().zip(configs).filter_map(|(name, config)| Some((name, config?))).collect();
    let inventory = observer.inventory().await;
    let inventory = inventory.map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()))?;
    if inventory.completeness == InventoryCompleteness::Unknown
        || inventory.unread_nodes.iter().any(|node| node.may_be_running)
    {
        return Err(refusal(inventory.describe_gaps().unwrap_or_default()));
    }
    let server = nats.client().server_info();
    let version = server.version.parse::<NatsVersion>();
    let version =
        version.map_err(|_| refusal(format!("the server has the unknown version {}", server.version)))?;
    let target = RestoreTarget {
        cluster_name: server.cluster.unwrap_or_default(),
        node_names: inventory.stores.iter().map(|store| store.node_id.clone()).collect(),
        restarts_sourcing: restarts_sourcing_after_restore(version),
        max_payload_bytes: server.max_payload as u64,
        common_tags: varz.tags.into_iter().filter(|tag| !tag.starts_with(NODE_TAG_PREFIX)).collect(),
    };
    let limits = varz.jetstream.limits;
    let destination = RestoreDestination {
        target,
        version,
        limits,
        accounts: nats.accounts().map(str::to_owned).collect(),
        inventory: Arc::unwrap_or_clone(inventory),
        existing,
        is_resumed,
        now: Timestamp::now(),
    };
    let (plan, steps) = plan_backup_restore(records, &destination, overwrite);
    Ok(PreparedRestore { nats, observer, plan, steps, overwrite })
}

impl PreparedRestore {
    /// Returns the changes that [`Self::run`] makes, and the reasons against them.
    pub fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// Carries out the plan. It succeeds only when every replica of every stream holds the data. It can be resumed
    /// until [`finish_restore`] is called.
    ///
    /// # Errors
    /// Fails with `restore_refused` if the plan has blockers, with `interrupted` after `cancel`, with the fault of
    /// `source` if a snapshot cannot be read, and otherwise with `restore_failed`.
    pub async fn run(
        &self,

        source: &dyn SnapshotSource,
        progress: ProgressCallback<'_>,
        cancel: &CancellationToken,
    ) -> Result<RestoreReport, Fault> {
        if !self.plan.blockers.is_empty() {
            return Err(Fault::new(Reason::RestoreRefused, self.plan.blockers.join("; ")));
        }
        let failure = |name: &str, err: SnapshotError| {
            err.to_fault(Reason::RestoreFailed, &format!("failed to restore stream {name}"))
        };
        for (planned, step) in self.plan.streams.iter().zip(&self.steps) {
            if planned.action == StreamRestoreAction::Replace {
                let stored = StreamBackupRecord { format: step.stored_format, ..step.restored.clone() };
                let result =
                    cancel.run_until_cancelled(send::check_readable(source, &stored, progress)).await;
                result.unwrap_or(Err(SnapshotError::Cancelled)).map_err(|err| failure(&planned.name, err))?;
            }
        }
        let restorer =
            StreamRestorer { nats: &self.nats, observer: Some(&self.observer), source, progress, cancel };
        let mut streams = self.plan.streams.clone();
        let mut deleted: Vec<&str> = Vec::new();
        for (stream, step) in streams.iter_mut().zip(&self.steps) {
            if stream.action == StreamRestoreAction::Keep {
                continue;
            }
            if cancel.is_cancelled() {
                return Err(failure(&stream.name, SnapshotError::Cancelled));
            }
            self.delete_replaced_streams(step).await.map_err(|err| failure(&stream.name, err))?;
            deleted.extend(step.delete_first.iter().map(String::as_str));
            let restored = restorer.restore(step).await.map_err(|err| {
                let mut fault = failure(&stream.name, err);
                if !deleted.is_empty() {
                    fault
                        .message
                        .push_str(&format!("; deleted and not restored yet: {}", deleted.join(", ")));
                }
                fault
            })?;
            deleted.retain(|name| *name != stream.name);
            if restored.messages < stream.messages {
                let dropped = format_count(stream.messages - restored.messages, "message");
                stream
                    .warnings
                    .push(format!("the server dropped {dropped} as overwritten, consumed or expired"));
            }
            if self.pin_source_positions(&step.restored).await {
                let change = "its sources now start at the time of its last message, so that a new leader does not copy them again";
                stream.config_changes.push(change.to_owned());
            }
            stream.messages = restored.messages;
            stream.bytes = restored.bytes;
        }
        Ok(RestoreReport { streams })
    }

    /// The followers of a stream that was restored empty do not know the time of its last message, from which a leader
    /// resumes a source that has no start sequence. Returns whether that time was added to the configuration.
    async fn pin_source_positions(&self, restored: &StreamBackupRecord) -> bool {
        let config = &restored.config;
        let relies_on_time =
            restored.sources.keys().all(|index| config.sources[*index].opt_start_seq.is_none());
        if restored.sources.is_empty()
            || !relies_on_time
            || restored.contents.messages > 0
            || config.num_replicas < 2
        {
            return false;
        }
        let poller = Poller::new(SOURCE_CONNECT_TIMEOUT, POLL_INTERVAL);
        loop {
            match self.nats.pin_source_positions(&restored.name).await {
                Ok(SourcePinOutcome::Pinned) => return true,
                Ok(SourcePinOutcome::SourcesBehind) | Err(_) if poller.pause().await => {}
                _ => return false,
            }
        }
    }

    async fn delete_replaced_streams(&self, step: &StreamRestoreStep) -> Result<(), SnapshotError> {
        for name in &step.delete_first {
            // Another restore may have finished the stream since this one was planned.
            if !self.overwrite
                && read_existing_config(&self.nats, name)
                    .await
                    .is_some_and(|config| !is_being_restored(&config))
            {
                return Err(SnapshotError::Mismatch(format!(
                    "stream {name} has been created in the meantime"
                )));
            }
            delete_stream(&self.nats, name).await?;
        }
        Ok(())
    }
}

/// Removes the marks by which a resumed restore recognizes the streams in `report`, and adds a warning for each failure.
/// With its mark, the server would refuse an application that creates the stream at every start, because the
/// configuration differs.
pub async fn finish_restore(nats: &NatsClient, report: &mut RestoreReport) {
    for stream in &mut report.streams {
        let unmark =
            || nats.update_stream(&stream.name, |config| config.metadata.set(RESTORED_FROM_KEY, None));
        if let Err(err) = Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(unmark).await {
            stream.warnings.push(format!("failed to remove its metadata key {RESTORED_FROM_KEY}: {err}"));
        }
    }
}
