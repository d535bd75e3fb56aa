//! What JetStream holds, as each node tells it of itself.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

use super::HealthReport;
use crate::size;

/// What JetStream holds on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JetStreamReport {
    /// Bytes in files.
    pub storage_bytes: u64,
    /// How many it may take.
    pub storage_limit_bytes: u64,
    /// Bytes in memory.
    pub memory_bytes: u64,
    /// Streams with a copy here.
    pub streams: u64,
    /// Their consumers.
    pub consumers: u64,
    /// Their messages.
    pub messages: u64,
    /// Streams with a copy here that nobody leads: they take nothing in.
    pub leaderless: u64,
    /// Copies on other nodes, of streams led here, that have not all that the leader has.
    pub behind: u64,
    /// The streams with a copy here, at most [`Self::MOST`]: those first that nobody leads, then those that this node leads, of
    /// each kind the largest first. Empty for callers who are neither on this host nor peers.
    pub details: Vec<StreamReport>,
}

impl JetStreamReport {
    /// So many streams are told one by one.
    pub const MOST: usize = 50;

    /// Has each of its streams been told one by one?
    #[must_use]
    pub fn tells_all(&self) -> bool {
        usize::try_from(self.streams).is_ok_and(|all| all <= self.details.len())
    }

    /// What lies in files, and how much may: "1.2 MB of 10.0 GB".
    #[must_use]
    pub fn stored(&self) -> String {
        format!("{} of {}", size::human(self.storage_bytes), size::human(self.storage_limit_bytes))
    }
}

/// A stream, as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamReport {
    /// Its name; that of another account's bears the account's: `ACCOUNT/STREAM`.
    pub name: String,
    /// The node that leads it; `null`: nobody does.
    pub leader: Option<String>,
    /// How many messages there are.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The other copies. Only the leader tells of them all; another node of its own.
    pub copies: Vec<CopyReport>,
}

/// A copy of a stream beside its leader's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// Where it is.
    pub node_id: String,
    /// Has it all that the leader has?
    pub current: bool,
    /// How many changes it is behind.
    pub lag: u64,
}

/// All streams that these nodes tell of, each once: those first that nobody leads, then the largest.
#[must_use]
pub fn streams<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Vec<StreamReport> {
    let mut streams: BTreeMap<&str, StreamReport> = BTreeMap::new();
    for report in reports {
        for stream in report.jetstream.iter().flat_map(|held| &held.details) {
            let leads = stream.leader.as_ref() == Some(&report.node_id);
            match streams.entry(&stream.name) {
                Entry::Vacant(place) => drop(place.insert(stream.clone())),
                // Its leader knows best.
                Entry::Occupied(mut known) if leads => drop(known.insert(stream.clone())),
                Entry::Occupied(mut known) => known.get_mut().learn(stream),
            }
        }
    }
    let mut streams: Vec<_> = streams.into_values().collect();
    streams.sort_by_key(|stream| (stream.leader.is_some(), Reverse(stream.bytes)));
    streams
}

impl StreamReport {
    /// Takes in what a node says that does not lead it: who does, as far as nobody knew, and that it has a copy.
    fn learn(&mut self, other: &Self) {
        if self.leader.is_none() {
            self.leader.clone_from(&other.leader);
        }
        let is_new = |copy: &&CopyReport| {
            self.leader.as_ref() != Some(&copy.node_id)
                && self.copies.iter().all(|known| known.node_id != copy.node_id)
        };
        let new: Vec<_> = other.copies.iter().filter(is_new).cloned().collect();
        self.copies.extend(new);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::health::CheckName;

    /// Of a node that tells of these streams, with their leaders and sizes.
    fn report(streams: &[(&str, Option<&str>, u64)]) -> HealthReport {
        let check = json!([{"status": "pass", "time": "", "observedValue": null, "observedUnit": ""}]);
        let checks: serde_json::Map<_, _> =
            CheckName::ALL.iter().map(|name| (name.to_string(), check.clone())).collect();
        let details = streams.iter().map(|(name, leader, bytes)| StreamReport {
            name: (*name).to_owned(),
            leader: leader.map(str::to_owned),
            bytes: *bytes,
            ..StreamReport::default()
        });
        let jetstream = JetStreamReport { details: details.collect(), ..JetStreamReport::default() };
        serde_json::from_value(json!({
            "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": "n", "forest_id": "grove", "node_id": "n",
            "role": "none", "cpu_hour": [], "encrypts": false, "founder": false, "witness": false, "notes": [],
            "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
            "address": null, "uptime_seconds": 1, "step": "ready", "jetstream": jetstream, "checks": checks,
            "engine": {"kind": "nats-server", "version": null, "pid": null, "restarts": 0, "last_exit": null, "log_tail": []},
        }))
        .unwrap()
    }

    #[test]
    fn a_stream_that_several_nodes_tell_of_is_there_once_and_those_without_a_leader_come_first() {
        let one = report(&[("ORDERS", None, 5), ("LOST", None, 1)]);
        let two = report(&[("ORDERS", Some("n2"), 5), ("LARGE", Some("n2"), 9), ("LOST", None, 1)]);
        for both in [[&one, &two], [&two, &one]] {
            let told = streams(both);
            let told: Vec<_> = told.iter().map(|stream| (&*stream.name, stream.leader.as_deref())).collect();
            assert_eq!(told, [("LOST", None), ("LARGE", Some("n2")), ("ORDERS", Some("n2"))]);
        }
    }

    #[test]
    fn while_its_leader_is_silent_those_that_have_a_copy_tell_of_them() {
        let mut told = [report(&[("ORDERS", Some("n9"), 5)]), report(&[("ORDERS", None, 5)])];
        for (n, report) in told.iter_mut().enumerate() {
            let copy = CopyReport { node_id: format!("n{n}"), current: true, lag: 0 };
            report.jetstream.as_mut().unwrap().details[0].copies = vec![copy];
        }
        let stream = &streams(&told)[0];
        let copies: Vec<_> = stream.copies.iter().map(|copy| &*copy.node_id).collect();
        assert_eq!((stream.leader.as_deref(), copies), (Some("n9"), vec!["n0", "n1"]));
    }
}
