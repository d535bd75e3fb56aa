//! Restores the streams of a backup into a forest. Small streams are restored in batches, and large ones singly.
//!
//! ```text
//!  plan ─► read all snapshots if one replaces a stream ─► for each batch, origins first:
//!            delete what it replaces ─► restore it without subjects ─► confirm every replica ─► add its subjects
//! ```
//!
//! A stream that fails is deleted, because the server keeps a part of it as if that were all
//! (`findings/nats-server-keeps-half-a-restored-stream.sh`). The finished ones stay, and the same restore resumes after them.

mod account_limits;
mod adjustments;
mod confirm;
mod displaced;
pub(super) mod plan;
mod proposals;
mod replicate;
pub(super) mod send;
mod sourcing_consumers;
mod space;
pub(crate) mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_basics::wait::Poller;
use forest_core::nats::account::account_of;
use forest_core::nats::monitor::Varz;
use forest_core::nats::quirks::restarts_sourcing_after_restore;
use forest_core::rpc::PlanRestore;
use forest_core::streams::restore::{PlannedStreamRestore, RestorePlan, RestoreReport, StreamRestoreAction};
use forest_core::streams::{InventoryCompleteness, StreamContents, format_count, format_name_list};
use futures::{StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};
use crate::client::NatsClient;
use crate::observer::{ClusterObserver, wait_for_outage};
pub use crate::snapshot::record::SourceProgress;
use adjustments::RestoreTarget;
use plan::{RestoreDestination, StreamRestoreStep, plan_backup_restore};
use stream::{
    MAX_CONCURRENT_STREAMS, REQUEST_RETRY_TIMEOUT, StreamRestorer, read_existing_config, read_restored,
};

use crate::snapshot::restore_marker::{RESTORED_FROM_KEY, is_being_restored};
use crate::source_position::SourcePinOutcome;

/// Maximum wait for the sources of a restored stream to connect to their origins.
const SOURCE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of streams in a batch. They are all unavailable until the last of them has been confirmed.
const MAX_BATCH_STREAMS: usize = 250;
/// Maximum total size of a batch of several streams, which bounds the memory for their snapshots.
const MAX_BATCH_BYTES: u64 = 12 << 20;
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
    /// The nodes that were already down when the restore was planned.
    down_nodes: Vec<String>,
    /// The time from which the replaced streams can be deleted, because another restore may have just ended.
    deletable_at: Instant,
}

/// Plans the restore of `records` into the accounts that `nats` reaches. `varz` describes the server to which that is connected.
///
/// It changes nothing. `request` says whether existing streams are replaced, kept or block the plan.
///
/// # Errors
/// Fails with `restore_refused` if `observer` fails, or if the forest cannot list its streams.
pub async fn prepare_restore(
    nats: NatsClient,
    observer: Arc<dyn ClusterObserver>,
    varz: Varz,
    records: &[StreamBackupRecord],
    request: &PlanRestore,
) -> Result<PreparedRestore, Fault> {
    let overwrite = request.overwrite;
    let refusal =
        |cause: String| Fault::new(Reason::RestoreRefused, format!("failed to plan the restore: {cause}"));

    let mut names = nats.stream_names().await.map_err(|err| refusal(err.to_string()))?;
    names.retain(|name| records.iter().any(|record| record.name == *name));
    let reads = futures::stream::iter(&names).map(|name| read_existing_config(&nats, name));
    let configs: Vec<_> = reads.buffered(MAX_CONCURRENT_STREAMS).collect().await;
    let existing: BTreeMap<_, _> =
        names.into_iter().zip(configs).filter_map(|(name, config)| Some((name, config?))).collect();

    let inventory = observer.inventory().await.map_err(|err| refusal(err.to_string()))?;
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
        server_tags: inventory.stores.iter().map(|store| store.tags.clone()).collect(),
        restarts_sourcing: restarts_sourcing_after_restore(version),
        max_payload_bytes: server.max_payload as u64,
    };

    let limits = varz.jetstream.limits;
    let mut accounts = BTreeMap::new();
    for account in
        nats.accounts().filter(|account| records.iter().any(|record| account_of(&record.name) == *account))
    {
        let read = async {
            nats.in_account(account).await?.jetstream_request("INFO", &serde_json::Value::Null).await
        };
        let mut info = read.await.map_err(|err| refusal(err.to_string()))?;
        let limits = serde_json::from_value(info["limits"].take()).map_err(|err| refusal(err.to_string()))?;
        accounts.insert(account.to_owned(), limits);
    }

    let down_nodes = inventory.unread_nodes.iter().map(|node| node.node_id.clone()).collect();
    let destination = RestoreDestination {
        target,
        version,
        limits,
        accounts,
        inventory: Arc::unwrap_or_clone(inventory),
        existing,
        is_resumed: request.resume,
        now: Timestamp::now(),
    };

    let (mut plan, steps) = plan_backup_restore(records, &destination, overwrite);
    if plan.blockers.is_empty() {
        displaced::add_counts(&mut plan, &nats, records, &destination.inventory).await;
    }

    let RestoreDestination { inventory, existing, now, .. } = &destination;
    let deleted = steps.iter().flat_map(|step| &step.delete_first);
    let delays =
        deleted.map(|name| proposals::remaining_period(inventory.stream(name), existing.get(name), *now));
    let deletable_at = Instant::now() + delays.max().unwrap_or_default();
    Ok(PreparedRestore { nats, observer, plan, steps, overwrite, down_nodes, deletable_at })
}

impl PreparedRestore {
    /// Returns the changes that [`Self::run`] makes, and the reasons against them.
    pub fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// Returns the names of the live streams that the plan deletes.
    pub fn replaced_streams(&self) -> Vec<String> {
        let replaced =
            self.plan.streams.iter().filter(|stream| stream.action == StreamRestoreAction::Replace);
        replaced.map(|stream| stream.name.clone()).collect()
    }

    /// Checks that the plan has no blockers, and reads all snapshots to their ends if one replaces a stream. It changes
    /// nothing.
    ///
    /// # Errors
    /// Fails with `restore_refused`, or with the fault of `source`.
    pub async fn check(
        &self,
        source: &dyn SnapshotSource,
        progress: ProgressCallback<'_>,
    ) -> Result<(), Fault> {
        self.require_no_blockers()?;

        // A wait after the safety backup would leave more messages out of that.
        sleep_until(self.deletable_at).await;

        if self.replaced_streams().is_empty() {
            return Ok(());
        }

        // The damaged snapshot of a new stream would fail its whole batch, after the others have been deleted.
        for batch in self.batches(source) {
            source.prefetch(&batch.iter().map(|step| step.restored.name.as_str()).collect::<Vec<_>>());
            for step in batch {
                let stored = StreamBackupRecord { format: step.stored_format, ..step.restored.clone() };
                send::check_readable(source, &stored, progress)
                    .await
                    .map_err(|err| failure(&stored.name, &err))?;
            }
        }
        Ok(())
    }

    fn require_no_blockers(&self) -> Result<(), Fault> {
        match self.plan.blockers.is_empty() {
            true => Ok(()),
            false => Err(Fault::new(Reason::RestoreRefused, self.plan.blockers.join("; "))),
        }
    }

    /// Splits the steps that change a stream into batches. No stream is in the batch of one of its origins.
    fn batches(&self, source: &dyn SnapshotSource) -> Vec<Vec<&StreamRestoreStep>> {
        let mut batches: Vec<Vec<&StreamRestoreStep>> = Vec::new();
        let mut batch_bytes = 0;
        for (_, step) in self
            .plan
            .streams
            .iter()
            .zip(&self.steps)
            .filter(|(stream, _)| stream.action != StreamRestoreAction::Keep)
        {
            let record = &step.restored;
            let bytes = record.contents.bytes.max(source.prefetch_bytes(&record.name));
            batch_bytes = bytes.saturating_add(batch_bytes);
            let fits = |batch: &&mut Vec<&StreamRestoreStep>| {
                batch.len() < MAX_BATCH_STREAMS
                    && batch_bytes <= MAX_BATCH_BYTES
                    && !record
                        .local_origins()
                        .any(|origin| batch.iter().any(|other| other.restored.name == origin))
            };
            if let Some(batch) = batches.last_mut().filter(fits) {
                batch.push(step);
            } else {
                batches.push(vec![step]);
                batch_bytes = bytes;
            }
        }
        batches
    }

    /// Carries out the plan, which must have passed [`Self::check`] if it replaces a stream. It succeeds only when every
    /// replica of every stream holds the data. It can be resumed until [`finish_restore`] is called.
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
        self.require_no_blockers()?;

        let cancel = &cancel.child_token();
        let restorer =
            StreamRestorer { nats: &self.nats, observer: Some(&self.observer), source, progress, cancel };

        let mut restored = BTreeMap::new();
        let mut deleted = Vec::new();
        for batch in self.batches(source) {
            let work = self.restore_batch(&restorer, &batch, &mut deleted, &mut restored);
            let result = self.cancel_on_outage(Box::pin(work), cancel).await;
            deleted.retain(|name| !restored.contains_key(name));
            if let Err(mut fault) = result {
                if !deleted.is_empty() {
                    fault.message +=
                        &format!("; deleted and not restored yet: {}", format_name_list(&deleted));
                }
                return Err(fault);
            }
        }
        self.cancel_on_outage(Box::pin(self.read_back(&mut restored)), cancel).await?;

        let mut streams = self.plan.streams.clone();
        for stream in &mut streams {
            let Some(RestoredStream { contents, has_pinned_sources }) = restored.remove(&stream.name) else {
                continue;
            };
            if contents.messages < stream.messages {
                let dropped = format_count(stream.messages - contents.messages, "message");
                stream
                    .warnings
                    .push(format!("the server dropped {dropped} as overwritten, consumed or expired"));
            }
            if has_pinned_sources {
                let change = "its sources now start at the time of its last message, so that a new leader does not copy them again";
                stream.config_changes.push(change.to_owned());
            }
            stream.messages = contents.messages;
            stream.bytes = contents.bytes;
        }

        Ok(RestoreReport { streams, safety_backup: None })
    }

    /// Checks that every stream of the plan still responds, and updates the contents of the `restored` ones.
    async fn read_back(&self, restored: &mut BTreeMap<String, RestoredStream>) -> Result<(), Fault> {
        let reads = futures::stream::iter(&self.plan.streams).map(async |stream| {
            let name = &stream.name;
            let loaded = restored.get(name).map(|stream| stream.contents).unwrap_or_default();
            read_restored(&self.nats, name, loaded).await.map_err(|err| failure(name, &err))
        });
        let readings: Vec<_> = reads.buffered(MAX_CONCURRENT_STREAMS).try_collect().await?;
        for (planned, contents) in self.plan.streams.iter().zip(readings) {
            if let Some(stream) = restored.get_mut(&planned.name) {
                stream.contents = contents;
            }
        }
        Ok(())
    }

    /// Adds the nodes that have gone silent to `fault`. A frozen server makes requests fail before it counts as down.
    async fn name_silent_nodes(&self, mut fault: Fault) -> Fault {
        let Ok(inventory) = self.observer.inventory().await else { return fault };
        for node in inventory.unread_nodes.iter().filter(|node| !self.down_nodes.contains(&node.node_id)) {
            fault.message =
                format!("{} stopped responding during the restore; {}", node.node_id, fault.message);
        }
        fault
    }

    /// Runs `work`, and cancels it if a node goes down. The meta leader keeps placing replicas on that node for minutes,
    /// so further attempts would fail too.
    async fn cancel_on_outage(
        &self,
        mut work: impl Future<Output = Result<(), Fault>> + Unpin,
        cancel: &CancellationToken,
    ) -> Result<(), Fault> {
        let outage = tokio::select! {
            result = &mut work => return match result {
                Err(fault) if fault.reason == Reason::RestoreFailed => Err(self.name_silent_nodes(fault).await),
                result => result,
            },
            outage = wait_for_outage(&*self.observer, &self.down_nodes, self.steps.len()) => outage,
        };
        cancel.cancel();
        // The cancelled work still deletes its unfinished streams.
        _ = work.await;
        Err(Fault::new(Reason::RestoreFailed, format!("{outage} during the restore")))
    }

    /// Adds each stream to `deleted` and to `restored` as that happens, and returns the first failure.
    async fn restore_batch(
        &self,
        restorer: &StreamRestorer<'_>,
        batch: &[&StreamRestoreStep],
        deleted: &mut Vec<String>,
        restored: &mut BTreeMap<String, RestoredStream>,
    ) -> Result<(), Fault> {
        let mut outcome = Ok(());
        let deletions = futures::stream::iter(batch.iter().flat_map(|step| &step.delete_first))
            .map(async |name| (name, self.delete_replaced_stream(name, restorer.cancel).await));
        for (name, result) in deletions.buffered(MAX_CONCURRENT_STREAMS).collect::<Vec<_>>().await {
            match result {
                Ok(()) => deleted.push(name.clone()),
                Err(err) => outcome = outcome.and(Err(failure(name, &err))),
            }
        }
        outcome.clone()?;

        for (step, result) in batch.iter().zip(restorer.restore(batch).await) {
            let record = &step.restored;
            match result {
                Ok(contents) => {
                    let has_pinned_sources = self.pin_source_positions(record).await;
                    restored.insert(record.name.clone(), RestoredStream { contents, has_pinned_sources });
                }
                Err(err) => outcome = outcome.and(Err(failure(&record.name, &err))),
            }
        }
        outcome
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

    async fn delete_replaced_stream(
        &self,
        name: &str,
        cancel: &CancellationToken,
    ) -> Result<(), SnapshotError> {
        if cancel.is_cancelled() {
            return Err(SnapshotError::Cancelled);
        }
        // Another restore may have finished the stream since this one was planned.
        if !self.overwrite
            && read_existing_config(&self.nats, name).await.is_some_and(|config| !is_being_restored(&config))
        {
            return Err(SnapshotError::Mismatch("it has been created in the meantime".to_owned()));
        }
        Ok(self.nats.delete_stream(name).await?)
    }
}

/// The result for a stream that has been restored.
struct RestoredStream {
    contents: StreamContents,
    has_pinned_sources: bool,
}

fn failure(stream: &str, err: &SnapshotError) -> Fault {
    err.to_fault(Reason::RestoreFailed, &format!("failed to restore stream {stream}"))
}

/// Removes the marks by which a resumed restore recognizes the streams in `report`, and adds a warning for each failure.
/// With its mark, the server would refuse an application that creates the stream at every start, because the
/// configuration differs.
pub async fn finish_restore(nats: &NatsClient, report: &mut RestoreReport) {
    let finish = async |stream: &mut PlannedStreamRestore| {
        let unmark =
            || nats.update_stream(&stream.name, |config| config.metadata.set(RESTORED_FROM_KEY, None));
        if let Err(err) = Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(unmark).await {
            stream.warnings.push(format!("failed to remove its metadata key {RESTORED_FROM_KEY}: {err}"));
        }
    };
    futures::stream::iter(&mut report.streams).for_each_concurrent(MAX_CONCURRENT_STREAMS, finish).await;
}
