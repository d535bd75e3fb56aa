//! Predicts whether an account's limits admit the restored streams. The server would refuse one only after the stream
//! that it replaces has been deleted. Pure.

use forest_basics::size::format_bytes;
use forest_core::nats::monitor::StorageType;
use forest_core::streams::InventoryStream;
use serde::Deserialize;

use crate::snapshot::StreamBackupRecord;
use crate::snapshot::record::SnapshotFormat;

/// Allowance for the files with the configuration of a stream or a consumer, in bytes.
const METADATA_BYTES: u64 = 2 << 10;

/// The `limits` in a response to `$JS.API.INFO`, with sizes in bytes. A value that is not positive sets no limit.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AccountLimits {
    max_storage: i64,
    max_memory: i64,
    max_streams: i64,
    max_consumers: i64,
    max_ack_pending: i64,
    storage_max_stream_bytes: i64,
    memory_max_stream_bytes: i64,
    max_bytes_required: bool,
}

impl AccountLimits {
    /// Describes each limit that the `restored` streams break beside the `kept` ones, with its key in the spec.
    pub(super) fn find_violations(
        &self,
        restored: &[&StreamBackupRecord],
        kept: &[&InventoryStream],
    ) -> Vec<String> {
        let exceeds = |value: u64, limit: i64| limit > 0 && value > limit.unsigned_abs();
        let mut violations = Vec::new();

        let count = (restored.len() + kept.len()) as u64;
        if !restored.is_empty() && exceeds(count, self.max_streams) {
            violations.push(format!("{count} streams exceed max_streams"));
        }

        for (storage, limit) in
            [(StorageType::File, self.max_storage), (StorageType::Memory, self.max_memory)]
        {
            let key = storage.account_limit_key();
            let added: u64 = restored
                .iter()
                .filter(|stream| stream.config.storage == storage)
                .map(|stream| {
                    stream.contents.bytes.max(reserved_bytes(stream)) * stream.config.num_replicas as u64
                })
                .sum();
            let total = added + kept.iter().filter_map(|stream| used_bytes(stream, &storage)).sum::<u64>();
            if added > 0 && exceeds(total, limit) {
                violations.push(format!("{} in all replicas exceed {key}", format_bytes(total)));
            } else if storage == StorageType::File {
                let peak = peak_file_bytes(restored, kept);
                if exceeds(peak, limit) {
                    violations.push(format!("{} during the restore exceed {key}", format_bytes(peak)));
                }
            }
        }

        for stream in restored {
            let (size_key, size_limit) = match stream.is_in_memory() {
                true => ("mem_max_stream_bytes", self.memory_max_stream_bytes),
                false => ("disk_max_stream_bytes", self.storage_max_stream_bytes),
            };
            let pending = stream
                .consumers
                .iter()
                .filter_map(|consumer| u64::try_from(consumer.config.max_ack_pending).ok());
            for (key, is_broken) in [
                (size_key, exceeds(reserved_bytes(stream), size_limit)),
                ("max_bytes_required", self.max_bytes_required && reserved_bytes(stream) == 0),
                ("max_consumers", exceeds(stream.consumers.len() as u64, self.max_consumers)),
                ("max_ack_pending", exceeds(pending.max().unwrap_or_default(), self.max_ack_pending)),
            ] {
                if is_broken {
                    violations.push(format!("stream {} violates {key}", stream.name));
                }
            }
        }

        violations
    }
}

/// Returns the most that the server counts while it unpacks the `restored` streams in turn. It adds the size of a stream's
/// files to all reservations, including that stream's own (`RestoreStream` in its source).
fn peak_file_bytes(restored: &[&StreamBackupRecord], kept: &[&InventoryStream]) -> u64 {
    let reservations = kept.iter().filter(|stream| !stream.uses_memory_storage()).filter_map(|stream| {
        let settings = stream.settings.as_ref()?;
        Some(settings.max_bytes? * stream.replication.replicas.len() as u64)
    });
    let mut reserved: u64 = reservations.sum();

    let mut peak = 0;
    for stream in restored.iter().filter(|stream| !stream.is_in_memory()) {
        if stream.format == SnapshotFormat::StoreFiles {
            let files = stream.contents.bytes + METADATA_BYTES * (1 + stream.consumers.len() as u64);
            peak = peak.max(reserved + reserved_bytes(stream) + files);
        }
        reserved += reserved_bytes(stream) * stream.config.num_replicas as u64;
    }
    peak
}

fn reserved_bytes(stream: &StreamBackupRecord) -> u64 {
    stream.config.max_bytes.try_into().unwrap_or_default()
}

/// Returns what all replicas of `stream` use or reserve, or `None` if it has another `storage`.
fn used_bytes(stream: &InventoryStream, storage: &StorageType) -> Option<u64> {
    let settings = stream.settings.as_ref().filter(|settings| settings.storage == *storage)?;
    let bytes = stream.contents.unwrap_or_default().bytes.max(settings.max_bytes.unwrap_or_default());
    Some(bytes * stream.replication.replicas.len() as u64)
}
