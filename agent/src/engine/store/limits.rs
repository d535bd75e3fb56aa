//! JetStream storage limits: derived once from the host's resources and then persisted.
//!
//! The limits are fixed in `state_dir/limits.json`, because nats-server rejects an entire reload that lowers them,
//! including any new routes in it. Old versions also reject an increase. For a running server, the limits that it
//! reports therefore take precedence over the file.

use std::path::Path;

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::engine::store;
use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// JetStream's limits, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JetStreamLimits {
    /// JetStream limit in bytes for memory-based streams.
    pub max_memory: u64,
    /// JetStream limit in bytes for file-based streams.
    pub max_file: u64,
}

impl JetStreamLimits {
    /// Derives the JetStream storage limits from `memory` bytes of RAM and `disk` bytes available to the store: a
    /// quarter of the memory and three quarters of the disk, in whole MiB. Each is at least 32 MiB. The maximums are 4
    /// GiB and 1024 GiB.
    pub fn derive(memory: u64, disk: u64) -> Self {
        let round_to_mib = |bytes: u64| bytes / MIB * MIB;
        Self {
            max_memory: round_to_mib(memory / 4).clamp(32 * MIB, 4 * GIB),
            max_file: round_to_mib(disk / 4 * 3).clamp(32 * MIB, 1024 * GIB),
        }
    }

    /// Returns the persisted JetStream storage limits, or `None` if the file is missing or damaged.
    ///
    /// # Errors
    /// Fails with [`Reason::StateDir`] if `limits.json` cannot be read.
    pub fn load(settings: &AgentSettings) -> Result<Option<Self>, Fault> {
        AgentStateFile::new(settings).try_read()
    }

    /// Returns the persisted JetStream storage limits, or derives new ones for this host. Writes nothing.
    ///
    /// # Errors
    /// Fails with [`Reason::DataDir`] if the space in `engine.data_dir` cannot be measured, and with
    /// [`Reason::StateDir`] if `limits.json` cannot be read.
    pub fn load_or_derive(settings: &AgentSettings) -> Result<Self, Fault> {
        let dir = &settings.engine.data_dir;
        match Self::load(settings)? {
            Some(persisted) => Ok(persisted),
            // Space that streams already occupy is available to them too.
            None => {
                Ok(Self::derive(total_memory(), free_space(dir)?.saturating_add(store::disk_usage(dir)?)))
            }
        }
    }

    /// Persists these JetStream storage limits, with which the engine is started, unless limits are already persisted.
    ///
    /// # Errors
    /// Fails with [`Reason::StateDir`] if `limits.json` cannot be read or written.
    pub fn persist_if_absent(self, settings: &AgentSettings) -> Result<(), Fault> {
        if Self::load(settings)?.is_some() { Ok(()) } else { AgentStateFile::new(settings).write(&self) }
    }
}

impl AgentStateFileContents for JetStreamLimits {
    const KIND: StateFileKind = StateFileKind::JetStreamLimits;
}

fn total_memory() -> u64 {
    let info = rustix::system::sysinfo();
    info.totalram.saturating_mul(u64::from(info.mem_unit))
}

/// Returns the free bytes on the file system of `data_dir`.
pub fn free_space(data_dir: &Path) -> Result<u64, Fault> {
    let stat = rustix::fs::statvfs(data_dir).map_err(|err| {
        let message = format!("failed to get the free space of {}: {err}", data_dir.display());
        Fault::new(Reason::DataDir, message)
    })?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state_file::tests::settings;

    proptest! {
        #[test]
        fn derived_jetstream_limits_are_whole_mib_from_32_mib_up_to_4_gib_memory_and_1_tib_disk(memory in any::<u64>(), disk in any::<u64>()) {
            let limits = JetStreamLimits::derive(memory, disk);
            prop_assert!((32 * MIB..=4 * GIB).contains(&limits.max_memory));
            prop_assert!((32 * MIB..=1024 * GIB).contains(&limits.max_file));
            prop_assert_eq!(limits.max_memory % MIB + limits.max_file % MIB, 0);
        }
    }

    #[test]
    fn first_persisted_jetstream_storage_limits_are_kept_unless_their_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let load_or_derive = || JetStreamLimits::load_or_derive(&settings).unwrap();
        let initial = JetStreamLimits { max_memory: 33 * MIB, max_file: 34 * MIB };
        initial.persist_if_absent(&settings).unwrap();
        assert_eq!(load_or_derive(), initial, "persisted limits do not depend on the current free space");
        JetStreamLimits { max_file: 35 * MIB, ..initial }.persist_if_absent(&settings).unwrap();
        assert_eq!(load_or_derive(), initial, "persisted limits are not overwritten");
        std::fs::write(dir.path().join("limits.json"), "{").unwrap();
        initial.persist_if_absent(&settings).unwrap();
        assert_eq!(load_or_derive(), initial, "a damaged file is replaced");
    }

    #[test]
    fn deriving_jetstream_limits_fails_naming_the_directory_whose_space_cannot_be_measured() {
        let fault = JetStreamLimits::load_or_derive(&settings(Path::new("/nowhere"))).unwrap_err();
        assert_eq!(fault.reason, Reason::DataDir);
        assert!(fault.message.contains("/nowhere"), "{fault}");
    }
}
