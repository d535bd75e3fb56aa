//! Plans the restore of a backup into a forest, and finds every reason against it before anything is written. Pure.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::size::format_bytes;
use forest_basics::version::NatsVersion;
use forest_core::nats::account::{account_of, qualify_beside, unqualified};
use forest_core::nats::monitor::{JetStreamServerLimits, StorageType, StreamConfig};
use forest_core::nats::subjects::subjects_overlap;
use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::restore::{
    ConsumerRedelivery, PlannedStreamRestore, RestorePlan, StreamRestoreAction,
};
use forest_core::streams::{PERMANENT_MESSAGES_CURE, StreamInventory, StreamSettings, format_count};
use jiff::{SignedDuration, Timestamp};

use super::account_limits::AccountLimits;
use super::adjustments::{RestoreTarget, StreamRestorePlan, plan_restores};
use super::send::select_format;
use super::sourcing_consumers::acknowledge_sourced_messages;
use super::space::StoreSpaceLedger;
use crate::mover::find_obstacle_to_growth;
use crate::snapshot::StreamBackupRecord;
use crate::snapshot::record::{ConsumerBackupRecord, SnapshotFormat};
use crate::snapshot::restore_marker::{is_being_restored, mark_restored, restored_from};
use crate::stream_fields::describe_config_differences;

/// Maximum number of bytes by which a message is larger in a file than in memory.
const FILE_RECORD_EXTRA_BYTES: u64 = 18;

/// The forest into which a backup is restored.
#[derive(Debug, Clone)]
pub(crate) struct RestoreDestination {
    pub target: RestoreTarget,
    pub version: NatsVersion,
    pub limits: JetStreamServerLimits,
    /// The accounts of the backup that the forest has.
    pub accounts: BTreeMap<String, AccountLimits>,
    pub inventory: StreamInventory,
    /// The configuration of each stream that has the name of one in the backup. It is empty if the stream is unavailable.
    pub existing: BTreeMap<String, StreamConfig>,
    /// Whether an interrupted restore has already replaced some streams, which clients may have written to since.
    pub is_resumed: bool,
    pub now: Timestamp,
}

/// The instructions for restoring one stream.
#[derive(Debug, Clone)]
pub(crate) struct StreamRestoreStep {
    /// The format of the snapshot in the backup.
    pub stored_format: SnapshotFormat,
    /// The stream as it is to be restored, with the format in which it is sent.
    pub restored: StreamBackupRecord,
    /// The streams to delete first. Besides the stream itself, these are streams that are replaced later, but would
    /// read from this one or block its subjects until then.
    pub delete_first: Vec<String>,
}

impl StreamRestoreStep {
    /// Plans the restore of `record` with `config` onto `node_count` servers that have `max_payload_bytes`.
    pub(crate) fn new(
        record: &StreamBackupRecord,
        config: StreamConfig,
        node_count: usize,
        max_payload_bytes: u64,
    ) -> Self {
        let format = select_format(record, max_payload_bytes);
        // The snapshot may have been taken while a move had added replicas.
        let setting = config.replica_setting();
        let replicas = setting.count.min(setting.desired_for_stream()).min(node_count).max(1);
        let mut restored =
            with_replica_count(StreamBackupRecord { config, format, ..record.clone() }, replicas);

        let consumers = restored.consumers.iter_mut().map(|consumer| &mut consumer.config.metadata);
        for metadata in consumers.chain([&mut restored.config.metadata]) {
            // A server adds these to its responses to describe itself.
            metadata.set("_nats.ver", None);
            metadata.set("_nats.level", None);
        }

        if record.is_in_memory() && format != record.format {
            restored.config.storage = StorageType::File;
            restored.contents.bytes += record.contents.messages * FILE_RECORD_EXTRA_BYTES;
            if restored.config.max_bytes > 0 {
                let needed = i64::try_from(restored.contents.bytes).unwrap_or(i64::MAX);
                restored.config.max_bytes = restored.config.max_bytes.max(needed);
            }
        }

        // The storage cannot be changed back afterwards without losing the position at the next restart.
        if format == SnapshotFormat::StoreFiles {
            for consumer in &mut restored.consumers {
                consumer.config.mem_storage = false;
            }
        }

        mark_restored(&mut restored.config, &record.fingerprint);
        Self { stored_format: record.format, restored, delete_first: Vec::new() }
    }
}

/// Returns the plan for the operator, and a step for each of its streams.
pub(crate) fn plan_backup_restore(
    records: &[StreamBackupRecord],
    destination: &RestoreDestination,
    overwrite: bool,
) -> (RestorePlan, Vec<StreamRestoreStep>) {
    let records: BTreeMap<_, _> = records.iter().map(|record| (record.name.as_str(), record)).collect();
    let planner = BackupRestorePlanner { records, destination, overwrite };
    let facts = planner
        .records
        .values()
        .map(|record| (record.name.clone(), planner.with_origin_sequences(record)))
        .collect();

    let target = &destination.target;
    let mut space = StoreSpaceLedger::new(&destination.inventory);
    let mut deleted = BTreeSet::new();
    let mut plan = RestorePlan::default();
    let mut steps = Vec::new();
    for adjusted in plan_restores(&facts, target) {
        let record = planner.records[adjusted.name.as_str()];
        let config = adjusted.config.clone();
        let mut step =
            StreamRestoreStep::new(record, config, target.server_tags.len(), target.max_payload_bytes);
        for reader in planner.records.values() {
            acknowledge_sourced_messages(&mut step.restored, reader);
        }

        let planned = planner.describe(record, &step.restored, adjusted);
        if planned.action != StreamRestoreAction::Keep {
            step.delete_first = planner.streams_in_the_way(record);
            step.delete_first.retain(|name| deleted.insert(name.clone()));
            for stream in step.delete_first.iter().filter_map(|name| destination.inventory.stream(name)) {
                space.release(stream);
            }

            let mut blockers = planner.find_blockers(record);
            blockers.extend(space.claim(&step.restored));
            if planned.replicas > 1
                && let Some(cause) = find_obstacle_to_growth(&destination.inventory)
            {
                blockers.push(format!("cannot be replicated, because {cause}"));
            }
            for blocker in blockers {
                plan.blockers.push(format!("stream {} {blocker}", record.name));
            }
        }

        plan.streams.push(planned);
        steps.push(step);
    }

    plan.blockers.extend(planner.check_account_limits(&steps));
    (plan, steps)
}

struct BackupRestorePlanner<'a> {
    records: BTreeMap<&'a str, &'a StreamBackupRecord>,
    destination: &'a RestoreDestination,
    overwrite: bool,
}

impl BackupRestorePlanner<'_> {
    fn action(&self, record: &StreamBackupRecord) -> StreamRestoreAction {
        // A power cut can lose restored messages that the server had not synced.
        let live = self.destination.inventory.stream(&record.name).and_then(|stream| stream.contents);
        let is_truncated = live.is_some_and(|live| live.last_seq < record.contents.last_seq);
        match self.destination.existing.get(&record.name) {
            None => StreamRestoreAction::Create,
            Some(config) if is_being_restored(config) => StreamRestoreAction::Create,
            Some(config)
                if (!self.overwrite || self.destination.is_resumed)
                    && restored_from(config) == Some(&record.fingerprint)
                    && !is_truncated =>
            {
                StreamRestoreAction::Keep
            }
            Some(_) => StreamRestoreAction::Replace,
        }
    }

    /// Returns whether this restore writes the stream `name`.
    fn is_written(&self, name: &str) -> bool {
        self.records.get(name).is_some_and(|record| self.action(record) != StreamRestoreAction::Keep)
    }

    /// Returns the last sequence that the stream `name` has after the restore, or `None` if it does not exist then.
    fn last_seq_of(&self, name: &str) -> Option<u64> {
        let live = || self.destination.inventory.stream(name)?.contents;
        self.records.get(name).map(|record| record.contents).or_else(live).map(|contents| contents.last_seq)
    }

    fn with_origin_sequences(&self, record: &StreamBackupRecord) -> StreamBackupRecord {
        let mut sources = record.sources.clone();
        for (index, progress) in &mut sources {
            let source = &record.config.sources[*index];
            let last_seq = match source.local_name() {
                Some(origin) => self.last_seq_of(&qualify_beside(&record.name, origin)),
                // Only the imports know in which account an external origin is, so any restored namesake may be it.
                None => {
                    let namesakes = self
                        .records
                        .keys()
                        .filter(|name| **name != record.name && unqualified(name) == source.name);
                    namesakes.filter_map(|name| self.last_seq_of(name)).max()
                }
            };
            // An absent origin is expected to be restored later.
            progress.origin_last_seq = last_seq.unwrap_or(u64::MAX);
        }
        StreamBackupRecord { sources, ..record.clone() }
    }

    /// Returns the names of the other streams in the account of `record` whose settings meet `condition`.
    fn other_streams(
        &self,
        record: &StreamBackupRecord,
        condition: impl Fn(&StreamSettings) -> bool,
    ) -> Vec<&str> {
        let streams = self.destination.inventory.streams.iter();
        let matching = streams.filter(|stream| stream.settings.as_ref().is_some_and(&condition));
        matching
            .map(|stream| stream.name.as_str())
            .filter(|name| *name != record.name && account_of(name) == account_of(&record.name))
            .collect()
    }

    fn local_readers_of(&self, record: &StreamBackupRecord) -> Vec<&str> {
        self.other_streams(record, |other| {
            other.sources.iter().chain(&other.mirror).any(|origin| *origin == record.name)
        })
    }

    /// Returns the streams of all accounts that copy `record`. An external origin names no account, so any stream of
    /// that name may be it, except for one that is itself such a copy.
    fn readers_of(&self, record: &StreamBackupRecord) -> Vec<&str> {
        let name = unqualified(&record.name);
        let is_copy = record.config.origins().any(|origin| origin.name == name);
        let external = self.destination.inventory.streams.iter().filter(|other| {
            let mut origins = other.settings.iter().flat_map(|settings| &settings.external_origins);
            !is_copy
                && account_of(&other.name) != account_of(&record.name)
                && origins.any(|origin| origin == name)
        });
        self.local_readers_of(record).into_iter().chain(external.map(|other| other.name.as_str())).collect()
    }

    fn check_account_limits(&self, steps: &[StreamRestoreStep]) -> Vec<String> {
        let mut blockers = Vec::new();
        for (account, limits) in &self.destination.accounts {
            let mut restored: Vec<_> = steps.iter().map(|step| &step.restored).collect();
            restored.retain(|stream| account_of(&stream.name) == account && self.is_written(&stream.name));
            let mut kept: Vec<_> = self.destination.inventory.streams.iter().collect();
            kept.retain(|stream| account_of(&stream.name) == account && !self.is_written(&stream.name));
            for violation in limits.find_violations(&restored, &kept) {
                blockers
                    .push(format!("in the account {account}, {violation}; change its limits in the spec"));
            }
        }
        blockers
    }

    /// A cluster does not check this on a restore, and both streams would store and acknowledge the same messages.
    fn overlapping_with(&self, record: &StreamBackupRecord) -> Vec<&str> {
        self.other_streams(record, |other| {
            record
                .config
                .subjects
                .iter()
                .any(|subject| other.subjects.iter().any(|theirs| subjects_overlap(subject, theirs)))
        })
    }

    fn streams_in_the_way(&self, record: &StreamBackupRecord) -> Vec<String> {
        let names = self
            .local_readers_of(record)
            .into_iter()
            .chain(self.overlapping_with(record))
            .chain([record.name.as_str()]);
        names
            .filter(|name| self.is_written(name) && self.destination.existing.contains_key(*name))
            .map(str::to_owned)
            .collect()
    }

    /// Returns sentences without their subject, which is the stream.
    fn find_blockers(&self, record: &StreamBackupRecord) -> Vec<String> {
        let account = account_of(&record.name);
        if !self.destination.accounts.contains_key(account) {
            return vec![format!(
                "belongs to the account {account}, which the forest lacks; add it to the spec, or select other streams with --stream"
            )];
        }

        let mut blockers = Vec::new();
        let unrestored_readers =
            self.readers_of(record).into_iter().filter(|reader| !self.records.contains_key(reader));
        if self.action(record) == StreamRestoreAction::Replace {
            if !self.overwrite {
                blockers.push(
                    "already exists; replace it with --overwrite, or select other streams with --stream"
                        .to_owned(),
                );
            }
            for reader in unrestored_readers {
                blockers.push(format!(
                    "is an origin of {reader}, which would skip or repeat messages; restore {reader} too, or delete it"
                ));
            }
        } else if !self.overwrite {
            // The reader may hold the only copy of newer messages, so the operator can choose to keep it.
            for reader in unrestored_readers {
                blockers.push(format!(
                    "is an origin of {reader}, which may skip or repeat messages; restore {reader} too, or accept that \
                     with --overwrite"
                ));
            }
        }

        for other in self.overlapping_with(record).into_iter().filter(|other| !self.is_written(other)) {
            blockers
                .push(format!("has subjects that overlap with those of {other}; change or delete {other}"));
        }

        blockers.extend(check_server_version(record, self.destination.version));
        blockers.extend(check_server_limits(record, self.destination.limits));
        blockers.extend(check_max_payload(record, self.destination.target.max_payload_bytes));
        blockers
    }

    fn describe(
        &self,
        record: &StreamBackupRecord,
        restored: &StreamBackupRecord,
        adjusted: StreamRestorePlan,
    ) -> PlannedStreamRestore {
        let consumers = record.consumers.iter().map(|consumer| ConsumerRedelivery {
            name: consumer.name.clone(),
            unacknowledged: consumer.unacknowledged,
            acknowledged: consumer.repeated,
        });
        let mut planned = PlannedStreamRestore {
            name: record.name.clone(),
            action: self.action(record),
            messages: record.contents.messages,
            bytes: record.contents.bytes,
            replicas: restored.config.num_replicas,
            consumers: consumers.collect(),
            displaced: None,
            live_differences: self.compare_with_live_stream(record, restored),
            config_changes: adjusted.config_changes,
            warnings: adjusted.warnings,
        };

        let desired = record.config.num_replicas.min(record.config.replica_setting().desired_for_stream());
        if planned.replicas < desired {
            planned.config_changes.push(format!(
                "it has {} instead of {desired} until the forest has enough nodes",
                format_count(planned.replicas as u64, "replica")
            ));
        }
        if record.is_in_memory() && !restored.is_in_memory() {
            let change = "it gets file storage and a max_bytes that fits, because a restore into memory would drop \
                          messages whose Nats-TTL it does not honour";
            planned.config_changes.push(change.to_owned());
        }
        for (original, consumer) in record.consumers.iter().zip(&restored.consumers) {
            if original.config.mem_storage && !consumer.config.mem_storage {
                planned
                    .config_changes
                    .push(format!("consumer {} gets file storage, which keeps its position", consumer.name));
            }
        }

        planned.warnings.extend(self.warn_about_contents(restored));
        if planned.action == StreamRestoreAction::Keep {
            let live = self.destination.inventory.stream(&record.name).and_then(|stream| stream.contents);
            planned.messages = live.unwrap_or(record.contents).messages;
            planned.bytes = live.unwrap_or(record.contents).bytes;
            planned.warnings.push(
                "it has already been restored from this backup; --overwrite restores it again".to_owned(),
            );
        } else {
            planned.warnings.extend(self.warn_about_related_streams(record));
        }
        planned
    }

    /// Describes how the stream that `record` replaces differs from the `restored` one.
    fn compare_with_live_stream(
        &self,
        record: &StreamBackupRecord,
        restored: &StreamBackupRecord,
    ) -> Vec<String> {
        let Some(live) = self.destination.existing.get(&record.name) else { return Vec::new() };
        // The configuration of an unavailable stream is empty.
        if live.name.is_empty() || self.action(record) != StreamRestoreAction::Replace {
            return Vec::new();
        }

        let mut differences = describe_config_differences(live, &restored.config);
        let live_consumers =
            self.destination.inventory.stream(&record.name).into_iter().flat_map(|live| &live.consumers);
        for consumer in live_consumers.filter(|consumer| !consumer.is_transient()) {
            if restored.consumers.iter().all(|kept| kept.name != consumer.name) {
                differences.push(format!("consumer {} is not in the backup, and is deleted", consumer.name));
            }
        }
        differences
    }

    fn warn_about_contents(&self, restored: &StreamBackupRecord) -> Vec<String> {
        let now = self.destination.now;
        let mut warnings = Vec::new();
        warnings.extend(
            restored.consumers.iter().filter_map(|consumer| describe_redeliveries(restored, consumer)),
        );
        for name in &restored.unavailable_consumers {
            warnings.push(format!(
                "consumer {name} is not restored, because it did not respond during the backup"
            ));
        }

        if restored.has_aged_messages(now) {
            warnings
                .push("messages that have reached its max_age since the backup expire at once".to_owned());
        }
        if restored.risks_permanent_messages() {
            warnings.push(format!(
                "its messages with `Nats-TTL: never` are restored, but a restart removes those that are older than \
                 max_age; {PERMANENT_MESSAGES_CURE}"
            ));
        }

        let window = SignedDuration::from_nanos(restored.config.duplicate_window);
        let has_recent_message =
            restored.last_message_at.is_some_and(|time| now.duration_since(time) < window);
        if restored.format == SnapshotFormat::Archive && has_recent_message {
            warnings
                .push("a message that is published again is not recognized by its Nats-Msg-Id".to_owned());
        }
        warnings
    }

    fn warn_about_related_streams(&self, record: &StreamBackupRecord) -> Vec<String> {
        let mut warnings = Vec::new();
        for reader in self.readers_of(record).into_iter().filter(|reader| !self.is_written(reader)) {
            warnings.push(format!(
                "{reader} reads from it and is not restored, so it may skip or repeat messages"
            ));
        }

        for origin in record.local_origins() {
            match self.last_seq_of(&origin) {
                None => warnings.push(format!("its origin {origin} is neither in the forest nor restored")),
                Some(last_seq) if record.config.mirror.is_some() && last_seq < record.contents.last_seq => {
                    warnings.push(format!(
                        "it is ahead of its origin {origin}, and skips that stream's messages up to sequence {}",
                        record.contents.last_seq
                    ));
                }
                Some(_) => {}
            }
        }

        let has_removed_messages = record.contents.messages < record.contents.last_seq;
        let uncertain = record.sources.iter().filter(|(_, source)| {
            source.recorded_seq.is_none()
                && source
                    .newest_message
                    .map_or(has_removed_messages, |message| message.precedes_consumed_messages)
        });
        for (index, _) in uncertain {
            let origin = &record.config.sources[*index].name;
            warnings.push(format!(
                "its position in {origin} is unknown, so it may receive messages from there again"
            ));
        }
        warnings
    }
}

/// Returns the settings of `record` that a server with `limits` would reject, as sentences without their subject.
fn check_server_limits(record: &StreamBackupRecord, limits: JetStreamServerLimits) -> Vec<String> {
    let exceeds = |value: i64, limit: i64| limit > 0 && value > limit;
    let mut blockers = Vec::new();
    if exceeds(record.config.duplicate_window, limits.max_duplicate_window) {
        blockers.push(format!(
            "has a duplicate window of {:#}; raise server.jetstream.limits.duplicate_window in the spec",
            SignedDuration::from_nanos(record.config.duplicate_window)
        ));
    }

    for consumer in &record.consumers {
        for (setting, value, option, limit) in [
            ("max_ack_pending", consumer.config.max_ack_pending, "max_ack_pending", limits.max_ack_pending),
            ("max_batch", consumer.config.max_batch, "max_request_batch", limits.max_request_batch),
        ] {
            if exceeds(value, limit) {
                blockers.push(format!(
                    "has the consumer {} with {setting} {value}; raise server.jetstream.limits.{option} in the spec",
                    consumer.name
                ));
            }
        }
    }
    blockers
}

/// Returns the reason why a server with `max_payload_bytes` cannot restore `record`, as a sentence without its subject.
pub(crate) fn check_max_payload(record: &StreamBackupRecord, max_payload_bytes: u64) -> Option<String> {
    let is_archive = select_format(record, max_payload_bytes) == SnapshotFormat::Archive;
    if !is_archive || record.largest_message_bytes <= max_payload_bytes {
        return None;
    }
    Some(format!(
        "has a message of {} bytes, but the forest's max_payload is {}; raise max_payload",
        record.largest_message_bytes,
        format_bytes(max_payload_bytes)
    ))
}

/// Returns the reason why a server of `version` cannot restore `record`, as a sentence without its subject.
pub(crate) fn check_server_version(record: &StreamBackupRecord, version: NatsVersion) -> Option<String> {
    let writer: NatsVersion = record.server_version.parse().ok()?;
    if version >= writer || version.has_same_minor(writer) {
        return None;
    }
    Some(format!(
        "was backed up by nats-server {writer} and cannot be restored by {version}; upgrade to {} or later",
        writer.minor()
    ))
}

/// Gives the stream in `record` `count` replicas, and its consumers at most as many. The journals keep the user's counts.
pub(super) fn with_replica_count(mut record: StreamBackupRecord, count: usize) -> StreamBackupRecord {
    let original = record.config.replica_setting();
    record.config.set_replica_setting(ReplicaSetting::new(count, original.desired_for_stream()));
    for consumer in &mut record.consumers {
        let desired = consumer.config.replica_setting().desired_for_consumer(original.count);
        consumer.config.set_replica_setting(ReplicaSetting::new(desired.min(count), desired));
    }
    record
}

/// Describes the messages that `consumer` has finished with, but gets again after the restore of `stream`.
fn describe_redeliveries(stream: &StreamBackupRecord, consumer: &ConsumerBackupRecord) -> Option<String> {
    // The backup's count can include deleted messages. A work queue has deleted all that were processed.
    let (repeated, noun) = if stream.config.is_work_queue() {
        (
            consumer.repeated.min(stream.contents.messages.saturating_sub(consumer.unacknowledged)),
            "failed job",
        )
    } else {
        (consumer.repeated, "processed message")
    };
    if repeated == 0 {
        return None;
    }

    Some(format!(
        "consumer {} redelivers up to {} in addition to {}",
        consumer.name,
        format_count(repeated, noun),
        format_count(consumer.unacknowledged, "unacknowledged message")
    ))
}

#[cfg(test)]
mod tests;
