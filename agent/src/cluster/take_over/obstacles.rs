//! Preflight checks: finds everything that prevents a complete import of a standalone store. Pure.

use std::collections::{BTreeMap, BTreeSet};

/// The only account that can be imported. The forest's clients could not see the streams of any other.
pub const ACCOUNT: &str = "$G";
/// Free space required in addition to the stream data, in bytes.
const SLACK: u64 = 64 << 20;

/// A stream as reported by the server on the old store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
    pub name: String,
    pub in_memory: bool,
    /// Size of the stored messages in bytes.
    pub bytes: u64,
    /// Reserved space in bytes, or 0 if none is reserved.
    pub max_bytes: u64,
}

/// Facts collected before the import changes anything.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The streams on the disk, by account.
    pub on_disk: BTreeMap<String, BTreeSet<String>>,
    /// The streams that the server reports.
    pub told: Vec<Told>,
    /// Free bytes on the store's file system.
    pub free: u64,
    /// Bytes that the engine may store.
    pub limit: u64,
}

/// A problem that prevents the import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// A stream of another account: `ACCOUNT/STREAM`.
    OtherAccount(String),
    /// A memory stream, which cannot be snapshotted.
    InMemory(String),
    /// A stream that exists on disk but that the server cannot read.
    Unreadable(String),
    /// Not enough disk space for the snapshots and restored streams, as (needed, free) bytes.
    Space(u64, u64),
    /// The streams hold or reserve more than the engine may store, as (needed, limit) bytes.
    Limit(u64, u64),
}

impl Obstacle {
    pub fn text(&self) -> String {
        const MIB: u64 = 1 << 20;
        match self {
            Self::OtherAccount(name) => {
                format!("stream {name} is not in account {ACCOUNT}, the only account that a forest serves")
            }
            Self::InMemory(name) => format!("stream {name} uses memory storage and cannot be snapshotted"),
            Self::Unreadable(name) => {
                format!("stream {name} is unreadable (encrypted, corrupt, or written by a newer server)")
            }
            Self::Space(needed, free) => format!(
                "snapshots and restored streams need {} MiB on the store's disk, but only {} MiB are free",
                needed.div_ceil(MIB),
                free / MIB
            ),
            Self::Limit(needed, limit) => format!(
                "the streams hold or reserve {} MiB, but the engine's storage limit is {} MiB",
                needed.div_ceil(MIB),
                limit / MIB
            ),
        }
    }

    /// Returns the stream name that the operator can exclude from the import to resolve this problem.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::OtherAccount(name) | Self::InMemory(name) | Self::Unreadable(name) => Some(name),
            Self::Space(..) | Self::Limit(..) => None,
        }
    }
}

/// Returns the names of the streams to import, or all problems that prevent the import. `left_behind` holds the streams
/// that the operator has excluded.
pub fn carried(survey: &Survey, left_behind: &BTreeSet<String>) -> Result<Vec<String>, Vec<Obstacle>> {
    let mut obstacles = Vec::new();
    let told: BTreeSet<&str> = survey.told.iter().map(|told| told.name.as_str()).collect();
    for (account, streams) in &survey.on_disk {
        for stream in streams {
            if account != ACCOUNT {
                obstacles.push(Obstacle::OtherAccount(format!("{account}/{stream}")));
            } else if !told.contains(stream.as_str()) {
                obstacles.push(Obstacle::Unreadable(stream.clone()));
            }
        }
    }
    let wanted: Vec<&Told> = survey.told.iter().filter(|told| !left_behind.contains(&told.name)).collect();
    obstacles.extend(
        wanted.iter().filter(|told| told.in_memory).map(|told| Obstacle::InMemory(told.name.clone())),
    );
    obstacles.retain(|obstacle| obstacle.name().is_none_or(|name| !left_behind.contains(name)));
    let sum = |of: fn(&Told) -> u64| wanted.iter().map(|told| of(told)).fold(0, u64::saturating_add);
    let space = sum(|told| told.bytes).saturating_mul(2).saturating_add(SLACK);
    if space > survey.free {
        obstacles.push(Obstacle::Space(space, survey.free));
    }
    let stored = sum(|told| told.bytes.max(told.max_bytes));
    if stored > survey.limit {
        obstacles.push(Obstacle::Limit(stored, survey.limit));
    }
    if obstacles.is_empty() {
        Ok(wanted.iter().map(|told| told.name.clone()).collect())
    } else {
        Err(obstacles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(name: &str, bytes: u64) -> Told {
        Told { name: name.to_owned(), in_memory: false, bytes, max_bytes: 0 }
    }

    fn survey() -> Survey {
        Survey {
            on_disk: [(ACCOUNT.to_owned(), ["a", "b"].map(str::to_owned).into())].into(),
            told: vec![told("a", 10 << 20), told("b", 0)],
            free: 1 << 30,
            limit: 1 << 30,
        }
    }

    #[test]
    fn preflight_reports_all_problems_at_once_and_skips_excluded_streams() {
        let none = BTreeSet::new();
        assert_eq!(carried(&survey(), &none), Ok(vec!["a".to_owned(), "b".to_owned()]));
        let mut ill = survey();
        ill.on_disk.insert("APP".to_owned(), ["c".to_owned()].into());
        ill.on_disk.entry(ACCOUNT.to_owned()).or_default().insert("d".to_owned());
        ill.told[1].in_memory = true;
        ill.told[0].max_bytes = 2 << 30;
        ill.free = 80 << 20;
        let obstacles = [
            Obstacle::Unreadable("d".to_owned()),
            Obstacle::OtherAccount("APP/c".to_owned()),
            Obstacle::InMemory("b".to_owned()),
            Obstacle::Space(84 << 20, 80 << 20),
            Obstacle::Limit(2 << 30, 1 << 30),
        ];
        assert_eq!(carried(&ill, &none), Err(obstacles.to_vec()));
        let names = ["a", "b", "d", "APP/c"].map(str::to_owned).into();
        assert_eq!(carried(&ill, &names), Ok(Vec::new()), "excluded streams need no space");
    }
}
