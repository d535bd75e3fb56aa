//! The JetStream options that are chosen at each start of a server: its sync policy and its store limits.
//!
//! They follow the `jetstream` section and the size of the disk and the memory. The default file limit leaves out the space
//! that other files take, so that publishers are refused before the disk is full. It rises while the server runs, but
//! only a start can lower it.
//!
//! A server accepts the message that takes it past its limit, and then stands in no election. If all replicas of a queue
//! do so, no worker can drain it. The default limit therefore follows what is stored: the store is still full, but has
//! leaders. Each rise lets in only the messages that are in flight.
//!
//! A limit is never below what the server needs to recover its streams:
//!
//! - Up to at least 2.12.3, a server checks a stream's `max_bytes` against the limit when it recovers the stream (see
//!   `addStreamWithAssignment` in its `stream.go`). 2.12.8 and 2.15.1 recover file streams with any limit.
//! - 2.12.8 does not recreate its replica of a memory stream whose `max_bytes` exceeds the limit. 2.15.1 does.
//! - A replica of a memory stream is refilled from its peers, and a server above its limit stops catching up.
//!
//! An explicit file limit below the stored bytes is applied as configured. Both versions then start and serve all messages, but
//! refuse new ones.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::size::format_bytes;
use forest_core::nats::jetstream_config::{JetStreamSection, JetStreamSyncPolicy, StoreSizeLimit};
use forest_core::nats::monitor::Jsz;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::config_comments::{JETSTREAM_COMMENT, from_comment};
use crate::servers::engine::store::FileSystemSpace;
use crate::servers::engine::{EngineProperties, config_files, store};

const DEFAULT_MEMORY_LIMIT: StoreSizeLimit = StoreSizeLimit::Percent(25);
const MAX_DEFAULT_MEMORY_BYTES: u64 = 4 << 30;
/// The memory that streams need is recorded in steps of this many bytes, so that the record rarely changes.
const MEMORY_DEMAND_STEP_BYTES: u64 = 16 << 20;
/// Number of steps up to the limit in which the size of the file streams is reported.
const STORED_BYTES_STEPS: u64 = 32;
/// Share of the available space beyond which the default limit does not follow a full store.
const HIGHEST_DEFAULT_FILE_LIMIT: StoreSizeLimit = StoreSizeLimit::Percent(90);
/// Time that a server gets to refill its replicas of memory streams before a lower demand is believed.
const MEMORY_REFILL_PERIOD: Duration = Duration::from_secs(600);
/// A limit that follows the disk or the memory is outdated once it is off by more than this percentage. The reported
/// size of a ZFS dataset, or of memory with a balloon driver, varies all the time.
const CAPACITY_TOLERANCE_PERCENT: u64 = 10;

/// The sync policy and the store limits of one server process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JetStreamStoreOptions {
    /// The policy for syncing the store to disk.
    pub sync: JetStreamSyncPolicy,
    /// Limit for memory streams, in bytes.
    pub max_memory: u64,
    /// Limit for file streams, in bytes.
    pub max_file: u64,
}

impl JetStreamStoreOptions {
    /// The options of a server that holds no streams. It still syncs every write, because it votes in the meta group.
    pub const WITHOUT_STREAMS: Self = Self {
        sync: JetStreamSyncPolicy::Always,
        max_memory: StoreSizeLimit::MIN_BYTES,
        max_file: StoreSizeLimit::MIN_BYTES,
    };

    /// Returns these configured options with the limits that the existing streams need. Writes nothing.
    ///
    /// # Errors
    /// Fails with `data_dir` if the store cannot be inspected.
    pub fn raised_to_demand(self, settings: &AgentSettings) -> Result<Self, Fault> {
        Ok(Self {
            max_memory: self.max_memory.max(MemoryStreamDemand::load(settings).bytes),
            max_file: self.max_file.max(store::format::reserved_bytes(&settings.engine.data_dir)?),
            ..self
        })
    }

    /// Returns the options that the operator asks for on this machine, whatever the streams reserve.
    ///
    /// # Errors
    /// Fails with `data_dir` if the store or its file system cannot be inspected.
    pub fn configured(settings: &AgentSettings) -> Result<Self, Fault> {
        Self::for_section(settings, &configured_jetstream_section(settings))
    }

    /// Returns what `section` means on this machine. Fails like [`Self::configured`].
    pub fn for_section(settings: &AgentSettings, section: &JetStreamSection) -> Result<Self, Fault> {
        let dir = &settings.engine.data_dir;
        let disk = store::file_system_space(dir)?;
        let stored = if section.max_file_store.is_none() { store::stored_bytes(dir)? } else { 0 };
        Ok(Self::for_capacity(section, memory_size(), disk, stored))
    }

    /// `stored` is the number of bytes that the streams take on `disk`.
    fn for_capacity(section: &JetStreamSection, memory: u64, disk: FileSystemSpace, stored: u64) -> Self {
        let available = disk.free_bytes.saturating_add(stored).min(disk.total_bytes);
        Self {
            sync: section.sync_policy(),
            max_memory: match section.max_memory_store {
                Some(limit) => limit.to_bytes(memory),
                None => DEFAULT_MEMORY_LIMIT.to_bytes(memory).min(MAX_DEFAULT_MEMORY_BYTES),
            },
            max_file: match section.max_file_store {
                Some(limit) => limit.to_bytes(disk.total_bytes),
                None => StoreSizeLimit::DEFAULT_FOR_FILES.to_bytes(available).max(stored.min(available)),
            },
        }
    }

    /// Returns the options that a server with these should get in place of `next`. Other files come and go, so their growth
    /// is no reason for a restart.
    fn successor(self, next: Self, section: &JetStreamSection, disk: FileSystemSpace) -> Self {
        let highest_default = StoreSizeLimit::DEFAULT_FOR_FILES.to_bytes(disk.total_bytes);
        let tolerance = self.max_file / 100 * CAPACITY_TOLERANCE_PERCENT;
        if section.max_file_store.is_some() || self.max_file > highest_default.saturating_add(tolerance) {
            return next;
        }
        Self { max_file: next.max_file.max(self.max_file), ..next }
    }

    fn changes_to(self, next: Self, section: &JetStreamSection) -> Vec<String> {
        let limit_change = |key: &str, limit: Option<StoreSizeLimit>, from: u64, to: u64| {
            let tolerance = match limit {
                Some(StoreSizeLimit::Bytes(_)) => 0,
                Some(StoreSizeLimit::Percent(_)) | None => from / 100 * CAPACITY_TOLERANCE_PERCENT,
            };
            if from.abs_diff(to) <= tolerance {
                return None;
            }
            Some(format!("jetstream.{key} from {} to {}", format_bytes(from), format_bytes(to)))
        };

        let mut changes = Vec::new();
        if self.sync != next.sync {
            changes.push(format!("jetstream.sync from {} to {}", self.sync, next.sync));
        }
        changes.extend(limit_change("max_file_store", section.max_file_store, self.max_file, next.max_file));
        changes.extend(limit_change(
            "max_memory_store",
            section.max_memory_store,
            self.max_memory,
            next.max_memory,
        ));
        changes
    }
}

/// A running server's report about its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedJetStreamStore {
    pub options: JetStreamStoreOptions,
    /// The size of its file streams. Within the limit, it is rounded, so that the report rarely changes.
    stored_bytes: u64,
    /// The memory that its streams need. It is `None` without a meta leader, because a server that has just started
    /// does not know its streams yet.
    pub memory_demand: Option<MemoryStreamDemand>,
}

impl ReportedJetStreamStore {
    /// Extracts the report from a `/jsz` response. Returns `None` while JetStream is disabled.
    pub fn from_jsz(jsz: &Jsz) -> Option<Self> {
        let config = &jsz.config;
        if jsz.disabled || config.max_storage == 0 {
            return None;
        }

        let max_memory = config.max_memory;
        let max_file = config.max_storage;
        let steps = jsz.memory.max(jsz.reserved_memory).div_ceil(MEMORY_DEMAND_STEP_BYTES);
        // Rounding up must not raise the limit with every restart.
        let bytes = steps.saturating_mul(MEMORY_DEMAND_STEP_BYTES).min(max_memory);
        let file_step = (max_file / STORED_BYTES_STEPS).max(1);
        Some(Self {
            stored_bytes: if jsz.storage > max_file {
                jsz.storage
            } else {
                jsz.storage / file_step * file_step
            },
            options: JetStreamStoreOptions { sync: config.sync_policy()?, max_memory, max_file },
            memory_demand: if jsz.lacks_meta_leader() { None } else { Some(MemoryStreamDemand { bytes }) },
        })
    }

    /// Describes each option that is outdated until the server restarts. Writes nothing.
    ///
    /// # Errors
    /// Fails like [`JetStreamStoreOptions::configured`].
    pub fn changes_at_next_start(self, settings: &AgentSettings) -> Result<Vec<String>, Fault> {
        let section = &configured_jetstream_section(settings);
        Ok(self.options.changes_to(self.wanted_options(settings, section)?, section))
    }

    /// Returns the options that bring the server up to date, if that takes only higher limits. Writes nothing.
    ///
    /// # Errors
    /// Fails like [`JetStreamStoreOptions::configured`].
    pub fn with_raised_limits(
        self,
        settings: &AgentSettings,
    ) -> Result<Option<JetStreamStoreOptions>, Fault> {
        let section = &configured_jetstream_section(settings);
        let next = self.wanted_options(settings, section)?;
        if self.options.changes_to(next, section).is_empty() {
            let disk = store::file_system_space(&settings.engine.data_dir)?;
            return Ok(self.with_limit_at_stored_bytes(section, disk));
        }

        let raised = JetStreamStoreOptions {
            max_memory: self.options.max_memory.max(next.max_memory),
            max_file: self.options.max_file.max(next.max_file),
            ..self.options
        };
        Ok(if raised.changes_to(next, section).is_empty() { Some(raised) } else { None })
    }

    /// Returns the options with which a server above its default limit takes part in elections again.
    fn with_limit_at_stored_bytes(
        self,
        section: &JetStreamSection,
        disk: FileSystemSpace,
    ) -> Option<JetStreamStoreOptions> {
        let highest = HIGHEST_DEFAULT_FILE_LIMIT.to_bytes(disk.free_bytes.saturating_add(self.stored_bytes));
        if section.max_file_store.is_some()
            || self.stored_bytes <= self.options.max_file
            || self.stored_bytes > highest
        {
            return None;
        }
        Some(JetStreamStoreOptions { max_file: self.stored_bytes, ..self.options })
    }

    fn wanted_options(
        self,
        settings: &AgentSettings,
        section: &JetStreamSection,
    ) -> Result<JetStreamStoreOptions, Fault> {
        let running = self.options;
        let disk = store::file_system_space(&settings.engine.data_dir)?;
        // This runs in every reconcile pass, so read the streams' files only if there may be a change.
        let estimate = JetStreamStoreOptions::for_capacity(section, memory_size(), disk, self.stored_bytes);
        if running.changes_to(running.successor(estimate, section, disk), section).is_empty() {
            return Ok(running);
        }

        let next = JetStreamStoreOptions::for_section(settings, section)?.raised_to_demand(settings)?;
        Ok(running.successor(next, section, disk))
    }
}

/// The memory that the node's memory streams hold or reserve. It is persisted, because the store does not show it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStreamDemand {
    bytes: u64,
}

impl AgentStateFileContents for MemoryStreamDemand {
    const KIND: StateFileKind = StateFileKind::MemoryStreamDemand;
}

impl MemoryStreamDemand {
    fn load(settings: &AgentSettings) -> Self {
        AgentStateFile::<Self>::new(settings).read().unwrap_or_default()
    }

    /// Persists the demand if it has changed. A lower demand is ignored until `min_uptime`, the time for which the
    /// server is known to have run, is long enough to refill its replicas.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written.
    pub fn persist(self, settings: &AgentSettings, min_uptime: Duration) -> Result<(), Fault> {
        let recorded = Self::load(settings);
        if self == recorded || (self.bytes < recorded.bytes && min_uptime < MEMORY_REFILL_PERIOD) {
            return Ok(());
        }
        AgentStateFile::new(settings).write(&self)
    }
}

fn memory_size() -> u64 {
    let info = rustix::system::sysinfo();
    info.totalram.saturating_mul(u64::from(info.mem_unit))
}

/// Returns the `jetstream` section that applies to the engine's next start.
fn configured_jetstream_section(settings: &AgentSettings) -> JetStreamSection {
    // A nats-server beside NimsForest syncs every message. `jetstream.sync` is the interval for the embedded server alone.
    if EngineProperties::of(settings).has_standby_server {
        return JetStreamSection::default();
    }
    let config = config_files::read_newest(&StateFileKind::EngineConfig.path(settings));
    settings.engine.jetstream.or(from_comment(JETSTREAM_COMMENT, &config.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use forest_basics::reason::Reason;
    use serde_json::json;

    use super::*;
    use crate::host::state_file::tests::settings;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    fn empty_disk(bytes: u64) -> FileSystemSpace {
        FileSystemSpace { total_bytes: bytes, free_bytes: bytes }
    }

    #[test]
    fn default_file_limit_leaves_out_other_files_but_never_falls_below_the_streams() {
        let limit = |free_gib: u64, stored_gib: u64| {
            let disk = FileSystemSpace { total_bytes: 80 * GIB, free_bytes: free_gib * GIB };
            JetStreamStoreOptions::for_capacity(&JetStreamSection::default(), GIB, disk, stored_gib * GIB)
                .max_file
        };
        assert_eq!([limit(40, 0), limit(15, 25), limit(1, 20)], [30 * GIB, 30 * GIB, 20 * GIB]);
    }

    #[test]
    fn default_limit_follows_a_store_that_has_passed_it_while_the_disk_has_room() {
        let default = JetStreamSection::default();
        let explicit = JetStreamSection { max_file_store: Some(StoreSizeLimit::Percent(75)), ..default };
        let options = JetStreamStoreOptions::for_capacity(&default, GIB, empty_disk(40 * GIB), 0);
        let raised = |section: &JetStreamSection, stored_bytes: u64| {
            let disk = FileSystemSpace { total_bytes: 40 * GIB, free_bytes: 40 * GIB - stored_bytes };
            let reported = ReportedJetStreamStore { options, stored_bytes, memory_demand: None };
            reported.with_limit_at_stored_bytes(section, disk).map(|options| options.max_file)
        };

        assert_eq!(raised(&default, 30 * GIB + 1), Some(30 * GIB + 1));
        assert_eq!(
            [raised(&default, 30 * GIB), raised(&default, 37 * GIB), raised(&explicit, 31 * GIB)],
            [None; 3]
        );
    }

    #[test]
    fn growth_of_other_files_needs_no_restart_but_a_return_to_the_default_does() {
        let section = JetStreamSection::default();
        let disk = FileSystemSpace { total_bytes: 80 * GIB, free_bytes: 8 * GIB };
        let next = JetStreamStoreOptions::for_capacity(&section, GIB, disk, 0);
        let count_changes = |limit_gib: u64| {
            let running = JetStreamStoreOptions { max_file: limit_gib * GIB, ..next };
            running.changes_to(running.successor(next, &section, disk), &section).len()
        };
        assert_eq!([1, 60, 76].map(count_changes), [1, 0, 1]);
    }

    #[test]
    fn default_options_sync_always_and_follow_the_disk_and_the_memory() {
        let options = |memory, disk| {
            JetStreamStoreOptions::for_capacity(&JetStreamSection::default(), memory, empty_disk(disk), 0)
        };
        let sync = JetStreamSyncPolicy::Always;
        assert_eq!(
            options(4 * GIB, 40 * GIB),
            JetStreamStoreOptions { sync, max_memory: GIB, max_file: 30 * GIB }
        );
        assert_eq!(
            options(64 * GIB, 4000 * GIB),
            JetStreamStoreOptions { sync, max_memory: 4 * GIB, max_file: 3000 * GIB }
        );
    }

    #[test]
    fn limit_that_follows_the_disk_is_outdated_only_after_a_large_change() {
        let section = JetStreamSection::default();
        let options = |disk| JetStreamStoreOptions::for_capacity(&section, GIB, empty_disk(disk), 0);
        assert_eq!(options(40 * GIB).changes_to(options(42 * GIB), &section), [""; 0]);
        assert_eq!(
            options(40 * GIB).changes_to(options(80 * GIB), &section),
            ["jetstream.max_file_store from 32.3 GB to 64.5 GB"]
        );
    }

    #[test]
    fn configured_limits_are_raised_to_what_the_streams_need() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = settings(dir.path());
        settings.engine.jetstream.max_file_store = Some(StoreSizeLimit::Bytes(8 * MIB));
        settings.engine.jetstream.max_memory_store = Some(StoreSizeLimit::Bytes(8 * MIB));
        let next =
            || JetStreamStoreOptions::configured(&settings).unwrap().raised_to_demand(&settings).unwrap();
        assert_eq!((next().max_file, next().max_memory), (8 * MIB, 8 * MIB));

        for (stream, max_bytes) in [("A", json!(20 * MIB)), ("B", json!(30 * MIB)), ("UNLIMITED", json!(-1))]
        {
            let stream_dir = dir.path().join("jetstream/$G/streams").join(stream);
            fs::create_dir_all(&stream_dir).unwrap();
            fs::write(
                stream_dir.join("meta.inf"),
                json!({"storage": "file", "max_bytes": max_bytes}).to_string(),
            )
            .unwrap();
        }
        let config = json!({"max_memory": GIB, "max_storage": GIB, "sync_always": true});
        let jsz = serde_json::from_value(json!({"memory": 1, "reserved_memory": 20 * MIB, "config": config}));
        let reported = ReportedJetStreamStore::from_jsz(&jsz.unwrap()).unwrap();
        reported.memory_demand.unwrap().persist(&settings, Duration::ZERO).unwrap();

        assert_eq!((next().max_file, next().max_memory), (50 * MIB, 32 * MIB));
        assert_eq!(
            ReportedJetStreamStore { options: next(), ..reported }.changes_at_next_start(&settings).unwrap(),
            [""; 0]
        );
        assert_eq!(reported.changes_at_next_start(&settings).unwrap().len(), 2);
    }

    #[test]
    fn memory_demand_is_raised_at_once_but_lowered_only_after_replicas_have_refilled() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let record = |bytes, min_uptime| {
            MemoryStreamDemand { bytes }.persist(&settings, min_uptime).unwrap();
            MemoryStreamDemand::load(&settings).bytes
        };
        assert_eq!(record(GIB, Duration::ZERO), GIB);
        assert_eq!(record(MIB, MEMORY_REFILL_PERIOD / 2), GIB);
        assert_eq!(record(MIB, MEMORY_REFILL_PERIOD), MIB);
    }

    #[test]
    fn choosing_options_fails_naming_the_directory_that_cannot_be_measured() {
        let fault = JetStreamStoreOptions::configured(&settings(Path::new("/nowhere"))).unwrap_err();
        assert_eq!(fault.reason, Reason::DataDir);
        assert!(fault.message.contains("/nowhere"), "{fault}");
    }
}
