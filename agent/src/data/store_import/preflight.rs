//! Preflight checks: finds everything that prevents a complete import of a standalone store. Pure.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::nats_monitor::StreamInfo;

/// The only account that can be imported. The forest's clients could not see the streams of any other.
pub const IMPORTABLE_ACCOUNT: &str = forest_core::account::GLOBAL_ACCOUNT;
/// Free disk space that a store import requires in addition to the stream data, in bytes.
const FREE_SPACE_MARGIN_BYTES: u64 = 64 << 20;

/// A stream as reported by the server on the standalone store that is to be imported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportCandidateStream {
    pub name: String,
    pub in_memory: bool,
    /// Size of the stored messages in bytes.
    pub bytes: u64,
    /// Reserved space in bytes, or 0 if none is reserved.
    pub max_bytes: u64,
}

impl From<&StreamInfo> for ImportCandidateStream {
    fn from(StreamInfo { config, state, .. }: &StreamInfo) -> Self {
        Self {
            name: config.name.clone(),
            in_memory: config.storage == "memory",
            bytes: state.bytes,
            // The server reports -1 if nothing is reserved, which becomes 0 here.
            max_bytes: config.max_bytes.try_into().unwrap_or_default(),
        }
    }
}

/// Facts about a standalone store's streams and disk, collected before its import changes anything.
#[derive(Debug, Clone, Default)]
pub struct StoreImportPreflightFacts {
    /// The streams on the disk, by account.
    pub on_disk: BTreeMap<String, BTreeSet<String>>,
    /// The streams that the temporary server on the standalone store reports.
    pub reported: Vec<ImportCandidateStream>,
    /// The interest streams from which the temporary server dropped messages while it loaded them, with their number.
    pub dropped_messages: BTreeMap<String, u64>,
    /// Free bytes on the store's file system.
    pub free_bytes: u64,
    /// Bytes that the engine may store.
    pub limit_bytes: u64,
}

/// A problem that prevents the import of a standalone store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreImportBlocker {
    /// A stream that cannot be imported because it is outside the global account: `ACCOUNT/STREAM`.
    OtherAccount(String),
    /// A memory stream, which cannot be snapshotted.
    InMemory(String),
    /// A stream that exists on disk but that the server cannot read.
    Unreadable(String),
    /// An interest stream from which this number of messages would be missing.
    DropsMessages(String, u64),
    /// Not enough disk space for the snapshots and restored streams, as (needed, free) bytes.
    InsufficientSpace(u64, u64),
    /// The streams hold or reserve more than the engine may store, as (needed, limit) bytes.
    StoreLimitExceeded(u64, u64),
}

impl StoreImportBlocker {
    pub fn message(&self) -> String {
        const MIB: u64 = 1 << 20;
        match self {
            Self::OtherAccount(name) => {
                format!(
                    "stream {name} is not in account {IMPORTABLE_ACCOUNT}, the only account that can be imported"
                )
            }
            Self::InMemory(name) => format!("stream {name} uses memory storage and cannot be snapshotted"),
            Self::Unreadable(name) => {
                format!("stream {name} is unreadable (encrypted, corrupt, or written by a newer server)")
            }
            Self::DropsMessages(name, count) => format!(
                "interest stream {name} would lose {count} messages that its mirrors or sourcing streams \
                 have not read yet"
            ),
            Self::InsufficientSpace(needed, free) => format!(
                "snapshots and restored streams need {} MiB on the store's disk, but only {} MiB are free",
                needed.div_ceil(MIB),
                free / MIB
            ),
            Self::StoreLimitExceeded(needed, limit) => format!(
                "the streams hold or reserve {} MiB, but the engine's storage limit is {} MiB",
                needed.div_ceil(MIB),
                limit / MIB
            ),
        }
    }

    /// Returns the stream name that the operator can exclude from the import to resolve this problem.
    pub fn stream_name(&self) -> Option<&str> {
        match self {
            Self::OtherAccount(name)
            | Self::InMemory(name)
            | Self::Unreadable(name)
            | Self::DropsMessages(name, _) => Some(name),
            Self::InsufficientSpace(..) | Self::StoreLimitExceeded(..) => None,
        }
    }
}

/// Returns the names of the streams to import, or all problems that prevent the import. `left_behind` holds the streams
/// that the operator has excluded.
pub fn select_streams(
    survey: &StoreImportPreflightFacts,
    left_behind: &BTreeSet<String>,
) -> Result<Vec<String>, Vec<StoreImportBlocker>> {
    let mut blockers = Vec::new();
    let reported: BTreeSet<&str> = survey.reported.iter().map(|reported| reported.name.as_str()).collect();
    for (account, streams) in &survey.on_disk {
        for stream in streams {
            if account != IMPORTABLE_ACCOUNT {
                blockers.push(StoreImportBlocker::OtherAccount(format!("{account}/{stream}")));
            } else if !reported.contains(stream.as_str()) {
                blockers.push(StoreImportBlocker::Unreadable(stream.clone()));
            }
        }
    }
    let selected: Vec<&ImportCandidateStream> =
        survey.reported.iter().filter(|reported| !left_behind.contains(&reported.name)).collect();
    blockers.extend(
        selected
            .iter()
            .filter(|reported| reported.in_memory)
            .map(|reported| StoreImportBlocker::InMemory(reported.name.clone())),
    );
    blockers.extend(
        survey
            .dropped_messages
            .iter()
            .map(|(name, count)| StoreImportBlocker::DropsMessages(name.clone(), *count)),
    );
    blockers.retain(|blocker| blocker.stream_name().is_none_or(|name| !left_behind.contains(name)));
    let sum = |field: fn(&ImportCandidateStream) -> u64| {
        selected.iter().map(|reported| field(reported)).fold(0, u64::saturating_add)
    };
    let space = sum(|reported| reported.bytes).saturating_mul(2).saturating_add(FREE_SPACE_MARGIN_BYTES);
    if space > survey.free_bytes {
        blockers.push(StoreImportBlocker::InsufficientSpace(space, survey.free_bytes));
    }
    let stored = sum(|reported| reported.bytes.max(reported.max_bytes));
    if stored > survey.limit_bytes {
        blockers.push(StoreImportBlocker::StoreLimitExceeded(stored, survey.limit_bytes));
    }
    if blockers.is_empty() {
        Ok(selected.iter().map(|reported| reported.name.clone()).collect())
    } else {
        Err(blockers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported_stream(name: &str, bytes: u64) -> ImportCandidateStream {
        ImportCandidateStream { name: name.to_owned(), in_memory: false, bytes, max_bytes: 0 }
    }

    fn survey() -> StoreImportPreflightFacts {
        StoreImportPreflightFacts {
            on_disk: [(IMPORTABLE_ACCOUNT.to_owned(), ["a", "b"].map(str::to_owned).into())].into(),
            reported: vec![reported_stream("a", 10 << 20), reported_stream("b", 0)],
            dropped_messages: BTreeMap::new(),
            free_bytes: 1 << 30,
            limit_bytes: 1 << 30,
        }
    }

    #[test]
    fn store_import_preflight_reports_all_problems_at_once_and_skips_excluded_streams() {
        let none = BTreeSet::new();
        assert_eq!(select_streams(&survey(), &none), Ok(vec!["a".to_owned(), "b".to_owned()]));
        let mut blocked = survey();
        blocked.on_disk.insert("APP".to_owned(), ["c".to_owned()].into());
        blocked.on_disk.entry(IMPORTABLE_ACCOUNT.to_owned()).or_default().insert("d".to_owned());
        blocked.reported[1].in_memory = true;
        blocked.reported[0].max_bytes = 2 << 30;
        blocked.dropped_messages.insert("a".to_owned(), 2);
        blocked.free_bytes = 80 << 20;
        let blockers = [
            StoreImportBlocker::Unreadable("d".to_owned()),
            StoreImportBlocker::OtherAccount("APP/c".to_owned()),
            StoreImportBlocker::InMemory("b".to_owned()),
            StoreImportBlocker::DropsMessages("a".to_owned(), 2),
            StoreImportBlocker::InsufficientSpace(84 << 20, 80 << 20),
            StoreImportBlocker::StoreLimitExceeded(2 << 30, 1 << 30),
        ];
        assert_eq!(select_streams(&blocked, &none), Err(blockers.to_vec()));
        let names = ["a", "b", "d", "APP/c"].map(str::to_owned).into();
        assert_eq!(select_streams(&blocked, &names), Ok(Vec::new()), "excluded streams need no space");
    }
}
