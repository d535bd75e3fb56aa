//! The cluster record, `secrets/<forest_id>.json`: a forest's founder, its witness assignment and the other membership
//! state that nodes write. It is updated with the same algorithm and under the same lease as the registry.
//!
//! The record holds no secret. Its last writer signs it, and readers follow only a [`VerifiedClusterRecord`].
//!
//! Unknown keys are preserved. [`LeavingNode`] records a node that is leaving, and [`ClusterJoinSlot`] the join slots.

use std::fmt;

use forest_basics::format_version;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::URL_SAFE_CHARS;
use forest_basics::time::rfc3339;
use forest_shared_file::content::parse_object;
use forest_shared_file::{CorruptFileError, SharedFile, SharedFilePaths};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::signed_document::RECORD_DIR;

pub use join_slots::{ClusterJoinSlot, may_join};
pub use leave::{LeavingNode, NodeLeaveStage};
pub use verify::{ClusterRecordProblem, VerifiedClusterRecord};

mod bootstrap_pair;
mod join_slots;
mod leave;
mod verify;

const NAMED_ACCOUNTS_KEY: &str = "named_accounts";
/// The format of the record of a NimsForest forest whose events are queued. Every other record has format 1.
const EVENT_QUEUE_FORMAT: u64 = 2;

/// Returns the paths of a forest's cluster record, relative to the registry's directory.
#[must_use]
pub fn file_paths(forest: &ForestId) -> SharedFilePaths {
    SharedFilePaths::new(&format!("{RECORD_DIR}/{forest}.json"))
}

/// The witness assignment: the node that runs the witness, and its server name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumWitnessAssignment {
    /// The node whose agent runs the witness.
    pub node: String,
    /// The witness's `server_name`.
    pub name: String,
    /// The witness's sequence number in the forest. Numbers are never reused.
    pub epoch: u64,
    /// Whether the witness has been in the meta group and may now be peer-removed. Once it is no longer a member, it
    /// never rejoins under this name.
    pub retiring: bool,
}

impl QuorumWitnessAssignment {
    fn new(node: &NodeId, epoch: u64) -> Self {
        Self { node: node.to_string(), name: format!("w-{node}-{epoch}"), epoch, retiring: false }
    }
}

/// The typed content of the cluster record of a bootstrapped forest: its membership state on the share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedClusterRecord {
    /// The id of the founder, the node that bootstrapped the forest.
    pub founder: String,
    /// The bootstrap id, which distinguishes this forest from any other with the same name.
    pub bootstrap_id: String,
    /// The time of the forest's bootstrap, by the founder's clock.
    pub bootstrapped_at: Option<Timestamp>,
    /// Whether clients are in the named default account, beside which others can exist. Otherwise they are in `$G`. The
    /// founder decides this once, because streams cannot follow their account to another name.
    pub has_named_accounts: bool,
    /// Whether the founder and a second node (the bootstrap peer) have yet to form the meta group. See
    /// [`Self::bootstrap_peer`].
    pub is_pair_bootstrap: bool,
    /// The witness assignment, or `None` if the forest has enough nodes without a witness.
    pub witness: Option<QuorumWitnessAssignment>,
    /// The join slots, oldest first. A slot lets a node join the meta group with an empty store, or replace its server.
    pub join_slots: Vec<ClusterJoinSlot>,
    /// The node that is leaving permanently. Only one node leaves at a time.
    pub leaving: Option<LeavingNode>,
}

/// The cluster record (a forest's membership state) as a file on the share. It has no typed content
/// until the forest is bootstrapped.
#[derive(Clone, PartialEq)]
pub struct ClusterRecordFile {
    json: Map<String, Value>,
    record: Option<SharedClusterRecord>,
}

impl fmt::Debug for ClusterRecordFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterRecordFile").field(&self.record).finish()
    }
}

impl ClusterRecordFile {
    /// Returns the typed content of the cluster record, or `None` if the forest is not bootstrapped.
    #[must_use]
    pub fn record(&self) -> Option<&SharedClusterRecord> {
        self.record.as_ref()
    }

    /// Records the bootstrap of the forest by `node`, which also runs the first witness. `node` must already have
    /// persisted `bootstrap_id` locally.
    ///
    /// Returns `None` if the forest is already bootstrapped.
    #[must_use]
    pub fn bootstrap(&self, node: &NodeId, bootstrap_id: &str, now: Timestamp) -> Option<Self> {
        if self.record.is_some() {
            return None;
        }
        self.with_fields([
            ("founder", node.as_str().into()),
            ("bootstrapped_at", rfc3339(now).into()),
            ("bootstrap_id", bootstrap_id.into()),
            ("witness", witness_to_json(Some(&QuorumWitnessAssignment::new(node, 1)))),
            ("witness_epoch", 1.into()),
        ])
    }

    /// Returns this record of a forest that is being bootstrapped, with its clients in the named default account.
    #[must_use]
    pub fn with_named_accounts(&self) -> Option<Self> {
        self.with_fields([(NAMED_ACCOUNTS_KEY, true.into())])
    }

    /// Returns this record of a NimsForest forest that is being bootstrapped. An agent of release 0.2 queues events only then.
    #[must_use]
    pub fn with_event_queue(&self) -> Option<Self> {
        self.with_fields([(format_version::KEY, EVENT_QUEUE_FORMAT.into())])
    }

    /// Assigns the witness to `node` if it is unassigned or assigned to the leaving node. The leaving node's witness
    /// stays recorded with that node until it has been peer-removed.
    ///
    /// Returns `None` if another node runs the witness, or if the founder has a bootstrap peer instead.
    #[must_use]
    pub fn assign_witness(&self, node: &NodeId) -> Option<Self> {
        let record = self.record.as_ref().filter(|record| record.bootstrap_peer().is_none())?;
        let mut json = self.json.clone();
        json.shift_remove(join_slots::BOOTSTRAP_PAIR_KEY);
        if let Some(assignment) = &record.witness {
            let leaving = record.leaving.clone()?;
            if leaving.node != assignment.node || leaving.node == node.as_str() || leaving.witness.is_some() {
                return None;
            }
            let leaving = LeavingNode { witness: Some(assignment.clone()), ..leaving };
            json.insert("leaving".to_owned(), leaving.to_json());
        }
        let epoch = self.witness_epoch().saturating_add(1);
        json.insert("witness".to_owned(), witness_to_json(Some(&QuorumWitnessAssignment::new(node, epoch))));
        json.insert("witness_epoch".to_owned(), epoch.into());
        Self::from_json(json).ok()
    }

    /// Marks the witness `name` for peer-removal. Returns `None` if it is already marked or is not the assigned
    /// witness.
    #[must_use]
    pub fn retire_witness(&self, name: &str) -> Option<Self> {
        let assignment = self.witness_named(name).filter(|assignment| !assignment.retiring)?;
        let retiring = QuorumWitnessAssignment { retiring: true, ..assignment.clone() };
        self.with_fields([("witness", witness_to_json(Some(&retiring)))])
    }

    /// Clears the assignment of the witness `name`. Returns `None` if it is not the assigned witness.
    #[must_use]
    pub fn unassign_witness(&self, name: &str) -> Option<Self> {
        self.witness_named(name)?;
        self.with_fields([("witness", Value::Null)])
    }

    /// Returns every witness name that these nodes may have used so far.
    pub fn possible_witness_names<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a str>,
    ) -> impl Iterator<Item = String> {
        let epochs = self.witness_epoch();
        let nodes = nodes.into_iter().map(str::to_owned);
        nodes.flat_map(move |node| (1..=epochs).map(move |epoch| format!("w-{node}-{epoch}")))
    }

    /// Returns the highest witness sequence number (epoch) used so far.
    fn witness_epoch(&self) -> u64 {
        self.json.get("witness_epoch").and_then(Value::as_u64).unwrap_or_default()
    }

    fn witness_named(&self, name: &str) -> Option<&QuorumWitnessAssignment> {
        self.record()?.witness.as_ref().filter(|assignment| assignment.name == name)
    }

    /// Returns a copy with these top-level keys set, or `None` if that is not a valid record.
    fn with_fields(&self, fields: impl IntoIterator<Item = (&'static str, Value)>) -> Option<Self> {
        let mut json = self.json.clone();
        json.extend(fields.into_iter().map(|(key, value)| (key.to_owned(), value)));
        Self::from_json(json).ok()
    }

    fn from_json(json: Map<String, Value>) -> Result<Self, CorruptFileError> {
        let record = non_null(json.get("founder")).map(|_| parse_record(&json)).transpose()?;
        Ok(Self { json, record })
    }
}

impl SharedFile for ClusterRecordFile {
    const NEWEST_FORMAT: u64 = EVENT_QUEUE_FORMAT;

    fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError> {
        Self::from_json(parse_object(bytes)?)
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(self.json.clone()))
    }

    fn empty() -> Self {
        Self { json: Map::new(), record: None }
    }

    /// The signed counter takes the place of a revision.
    fn with_next_revision(self, _: &Self) -> Self {
        self
    }

    fn repaired_from(&self, _: &Self) -> Option<Self> {
        None
    }
}

fn witness_to_json(assignment: Option<&QuorumWitnessAssignment>) -> Value {
    assignment.map_or(Value::Null, |QuorumWitnessAssignment { node, name, epoch, retiring }| {
        let mut json = json!({"node": node, "name": name, "epoch": epoch});
        if *retiring {
            json["retiring"] = true.into();
        }
        json
    })
}

fn parse_record(json: &Map<String, Value>) -> Result<SharedClusterRecord, CorruptFileError> {
    let witness = non_null(json.get("witness")).map(parse_witness).transpose()?;
    let join_slots = join_slots::parse_slots(json)?;
    Ok(SharedClusterRecord {
        founder: parse_url_safe(json.get("founder"), "founder")?,
        bootstrap_id: parse_url_safe(json.get("bootstrap_id"), "bootstrap_id")?,
        bootstrapped_at: json.get("bootstrapped_at").and_then(|time| time.as_str()?.parse().ok()),
        has_named_accounts: json.get(NAMED_ACCOUNTS_KEY).and_then(Value::as_bool).unwrap_or_default(),
        is_pair_bootstrap: json.get(join_slots::BOOTSTRAP_PAIR_KEY) == Some(&Value::Bool(true)),
        witness,
        join_slots,
        leaving: non_null(json.get("leaving")).map(LeavingNode::from_json).transpose()?,
    })
}

fn non_null(value: Option<&Value>) -> Option<&Value> {
    value.filter(|value| !value.is_null())
}

fn parse_witness(value: &Value) -> Result<QuorumWitnessAssignment, CorruptFileError> {
    let epoch = value.get("epoch").and_then(Value::as_u64);
    Ok(QuorumWitnessAssignment {
        node: parse_url_safe(value.get("node"), "witness.node")?,
        name: parse_url_safe(value.get("name"), "witness.name")?,
        epoch: epoch
            .ok_or_else(|| CorruptFileError("witness.epoch must be a non-negative integer".to_owned()))?,
        retiring: value.get("retiring").and_then(Value::as_bool).unwrap_or_default(),
    })
}

/// Parses a non-empty string that needs no escaping in a URL or a configuration file.
fn parse_url_safe(value: Option<&Value>, key_path: &str) -> Result<String, CorruptFileError> {
    let text = value.and_then(Value::as_str);
    let is_safe = |text: &&str| !text.is_empty() && text.bytes().all(|byte| URL_SAFE_CHARS.contains(&byte));
    text.filter(is_safe).map(str::to_owned).ok_or_else(|| {
        CorruptFileError(format!("{key_path} must be a non-empty string of letters, digits, - and _"))
    })
}

#[cfg(test)]
mod tests;
