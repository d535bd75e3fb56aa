//! What a node knows about the streams besides their inventory.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::report::RemedyFacts;
use crate::backup_location::BackupId;
use crate::nats::monitor::ConnectionUsage;
use crate::spec::ForestSpec;
use crate::streams::declared::DeclarationDrift;
use crate::streams::{StreamRollback, StreamServerResponses, StuckBacklog};

/// Maximum number of streams in the restore that a remedy advises.
const MAX_RESTORED_STREAMS: usize = 100;

/// Everything besides the inventory in which problems are found.
#[derive(Debug, Default)]
pub struct StreamHealthInputs<'a> {
    /// The responses from which the inventory was built.
    pub responses: StreamServerResponses,
    /// The forest's spec, if a pinned key has signed it.
    pub spec: Option<&'a ForestSpec>,
    /// The differences between its declarations and the servers.
    pub drift: &'a [DeclarationDrift],
    /// The newest backup of each missing stream that has one.
    pub backups: BTreeMap<String, BackupId>,
    /// The unacknowledged rollbacks, by stream name.
    pub rollbacks: BTreeMap<String, StreamRollback>,
    /// The backlogs that have not moved for too long.
    pub backlogs: Vec<StuckBacklog>,
    /// The clients of each ingress server that responded, by node id.
    pub ingress_clients: BTreeMap<String, ConnectionUsage>,
    /// Whether a command of an operator is changing the forest.
    pub is_command_running: bool,
    /// The time of the inventory.
    pub time: Timestamp,
}

impl StreamHealthInputs<'_> {
    /// Adds what the spec and the backups say about the objects called `names` to the `facts` of the first.
    pub(super) fn complete_facts(&self, mut facts: RemedyFacts, names: &[&String]) -> RemedyFacts {
        facts.spec_key = facts.spec_key.or_else(|| self.spec_key(names.first()?));
        if let Some(newest) = names.iter().filter_map(|name| self.backups.get(*name)).max() {
            let held = names.iter().copied().filter(|name| self.backups.get(*name) == Some(newest));
            facts.backed_up = held.take(MAX_RESTORED_STREAMS).cloned().collect();
            facts.backup = Some(newest.to_string());
        }
        facts
    }

    pub(super) fn spec_key(&self, object: &str) -> Option<String> {
        let mut parts = object.split(" > ");
        let stream = parts.next()?;
        let declared = self.spec?.declared_streams().find(|declared| declared.stream_name() == stream)?;
        match parts.next() {
            Some(name) if declared.spec.consumers.contains_key(name) => Some(declared.consumer_key(name)),
            Some(_) => None,
            None => Some(declared.key()),
        }
    }
}
