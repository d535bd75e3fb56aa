//! Signs the cluster record, and decides which version of it a reader follows. The module is pure.
//!
//! The last writer signs the whole record. A reader keeps the newest version that it has seen from a member, and writers
//! build only on that. Versions are ordered by the number of revoked keys that their writer knew, and then by their
//! counter, so that nothing that a compromised node has written outranks what the members write after its revocation.

use forest_shared_file::SharedFile as _;
use serde_json::{Map, Value};

use super::{ClusterRecordFile, NAMED_ACCOUNTS_KEY, QuorumWitnessAssignment, join_slots};
use crate::registry::statements::{MAX_ADOPTED_COUNTER, counter_at};
use crate::signed_document::{
    ForestDocument, ForestLifecycleStatus, StatementAuthor, StatementKey, StatementKind, StatementSignature,
};

const SIGNATURE_KEY: &str = "signature";
const REVOCATIONS_KEY: &str = "revocations";
/// The keys that describe the forest's bootstrap. The stores depend on them, so they outlast any signer.
const BOOTSTRAP_KEYS: [&str; 4] = ["founder", "bootstrap_id", "bootstrapped_at", NAMED_ACCOUNTS_KEY];
/// The increase of the counter for a change to the witness or the leave record. Other changes count 1. A new node cannot
/// recognize a replayed record, and must not make it the newest by taking and releasing its join slot.
const MEMBERSHIP_CHANGE_WEIGHT: u64 = 1000;
/// The highest witness number that is taken over from a revoked node. A forest uses one each time it shrinks below three
/// nodes.
const MAX_ADOPTED_WITNESS_EPOCH: u64 = 1000;

/// The place of a record among its versions, which are compared in the order of the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RecordVersion {
    /// The number of revocations that the writer can have known.
    revocations: u64,
    counter: u64,
}

/// The reason why the cluster record on the share must be written again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterRecordProblem {
    /// The file has no record.
    Missing,
    /// No key of the forest has signed the record.
    Forged,
    /// The reader has seen a newer record.
    Outdated,
    /// The record's signer is no longer a member, or a key has been revoked since.
    NeedsSignature,
}

/// The cluster record that a reader follows.
#[derive(Debug, Clone, PartialEq)]
pub struct VerifiedClusterRecord {
    /// The record that is in effect. It is empty if the reader has none.
    pub record: ClusterRecordFile,
    /// What is wrong with the file that was read.
    pub problem: Option<ClusterRecordProblem>,
    /// The version from which `record` derives, as it was signed. It is empty if that was not seen from a member.
    signed: ClusterRecordFile,
    first_instance: String,
}

impl VerifiedClusterRecord {
    /// Reads a copy of [`Self::signed`] that was stored where no other machine can write. Returns `None` if it belongs
    /// to another forest. Its signer need not be listed any more: a recovery can forget a member, and a node that then
    /// dropped its copy could bootstrap the forest again.
    #[must_use]
    pub fn from_own_copy(copy: &ClusterRecordFile, document: &ForestDocument) -> Option<Self> {
        if !document.is_signed_for_forest(StatementKind::ClusterRecord, &copy.content(), &copy.signature()?) {
            return None;
        }
        Some(Self::following(copy, document, None))
    }

    /// Returns the version to keep for [`Self::from_own_copy`], if there is one.
    #[must_use]
    pub fn signed(&self) -> Option<&ClusterRecordFile> {
        if self.signed.record().is_some() { Some(&self.signed) } else { None }
    }

    /// Signs `changed` as the successor of this record.
    #[must_use]
    pub fn sign(
        &self,
        mut changed: ClusterRecordFile,
        document: &ForestDocument,
        key: StatementKey<'_>,
    ) -> ClusterRecordFile {
        let RecordVersion { revocations, counter: previous } = self.signed.version(document);
        let is_after_revocation = revocations < count_revocations(document);
        let previous = if is_after_revocation { previous.min(MAX_ADOPTED_COUNTER) } else { previous };
        let counter = match (self.record.record(), changed.record()) {
            // A forest that is bootstrapped again outranks its earlier records.
            (None, Some(first)) => first.bootstrapped_at.map_or(1, counter_at),
            (Some(old), Some(new)) if old.witness != new.witness || old.leaving != new.leaving => {
                previous.saturating_add(MEMBERSHIP_CHANGE_WEIGHT)
            }
            _ => previous.saturating_add(1),
        };
        changed.json.insert(REVOCATIONS_KEY.to_owned(), count_revocations(document).into());
        let signature =
            document.sign_statement(key, StatementKind::ClusterRecord, counter, &changed.content());
        changed.json.insert(SIGNATURE_KEY.to_owned(), signature.to_string().into());
        changed
    }

    /// Returns the content that solves the file's problem, or `None` if there is no problem or no record.
    #[must_use]
    pub fn repaired(&self, document: &ForestDocument, key: StatementKey<'_>) -> Option<ClusterRecordFile> {
        self.problem.and(self.record.record())?;
        // A copy keeps its counter, so that it cannot outrank a version that this reader has missed.
        Some(if self.signed.has_current_signature(document) {
            self.signed.clone()
        } else {
            self.sign(self.record.clone(), document, key)
        })
    }

    /// Replaces the bootstrap id with the reader's own, if the record dates from before a revocation. The revoked node
    /// may have changed it, and no engine would then start on its store.
    #[must_use]
    pub fn with_own_bootstrap_id(
        mut self,
        document: &ForestDocument,
        id: impl FnOnce() -> Option<String>,
    ) -> Self {
        if self.signed.version(document).revocations < count_revocations(document)
            && let Some(record) = &mut self.record.record
            && let Some(id) = id()
        {
            self.record.json.insert("bootstrap_id".to_owned(), id.as_str().into());
            record.bootstrap_id = id;
        }
        self
    }

    fn following(
        signed: &ClusterRecordFile,
        document: &ForestDocument,
        problem: Option<ClusterRecordProblem>,
    ) -> Self {
        let record = match signed.claimed_author(document) {
            Some(StatementAuthor::Revoked(_)) => signed.without_claims(document),
            None if signed.record().is_some() => signed.without_claims(document),
            _ => signed.clone(),
        };
        let needs_signature = !signed.has_current_signature(document);
        let problem = match problem {
            None if needs_signature => Some(ClusterRecordProblem::NeedsSignature),
            problem => problem,
        };

        Self { record, problem, signed: signed.clone(), first_instance: document.first_instance.clone() }
    }
}

fn count_revocations(document: &ForestDocument) -> u64 {
    document.former_members().iter().map(|former| u64::from(former.is_revoked)).sum()
}

impl ClusterRecordFile {
    /// Verifies this file from the share. `known` is the reader's previous result, whose signature is not checked again.
    ///
    /// A new member's record looks forged under an older document, so read the document after the record.
    #[must_use]
    pub fn verified(
        &self,
        document: &ForestDocument,
        known: Option<&VerifiedClusterRecord>,
    ) -> VerifiedClusterRecord {
        let known = known.filter(|known| known.first_instance == document.first_instance);
        let known = known.and_then(VerifiedClusterRecord::signed);
        let accept = || VerifiedClusterRecord::following(self, document, None);
        let reject = |problem| {
            VerifiedClusterRecord::following(known.unwrap_or(&Self::empty()), document, Some(problem))
        };

        let Some(record) = self.record() else { return reject(ClusterRecordProblem::Missing) };
        if known == Some(self) {
            return accept();
        }

        match self.author(document) {
            None => reject(ClusterRecordProblem::Forged),
            Some(StatementAuthor::Member(_) | StatementAuthor::Operator) => {
                // The signature breaks a tie, so that all readers choose the same of two versions.
                let rank = |file: &Self| {
                    (file.version(document), file.signature().as_ref().map(ToString::to_string))
                };
                let status = document.membership.status;
                let is_outdated = match known {
                    Some(known) => rank(self) < rank(known),
                    None => record.needs_bootstrap_peer() && status == ForestLifecycleStatus::Active,
                };
                if is_outdated { reject(ClusterRecordProblem::Outdated) } else { accept() }
            }
            // If all nodes have lost their keys and caches, no other key can sign the record again. Its successor starts
            // with the lowest counter, so a member that still has a copy overrules it.
            Some(StatementAuthor::FormerMember(node))
                if known.is_none() && (document.key_of(&node).is_some() || document.open_key.is_some()) =>
            {
                let record = self.without_claims(document);
                VerifiedClusterRecord { record, ..reject(ClusterRecordProblem::NeedsSignature) }
            }
            Some(_) => reject(ClusterRecordProblem::NeedsSignature),
        }
    }

    fn signature(&self) -> Option<StatementSignature> {
        self.json.get(SIGNATURE_KEY)?.as_str()?.parse().ok()
    }

    fn content(&self) -> Value {
        self.json.clone().into_iter().filter(|(key, _)| key != SIGNATURE_KEY).collect()
    }

    fn author(&self, document: &ForestDocument) -> Option<StatementAuthor> {
        document.statement_author(StatementKind::ClusterRecord, &self.content(), &self.signature()?)
    }

    fn claimed_author(&self, document: &ForestDocument) -> Option<StatementAuthor> {
        document.claimed_author(&self.signature()?)
    }

    fn version(&self, document: &ForestDocument) -> RecordVersion {
        let is_revoked = matches!(self.claimed_author(document), Some(StatementAuthor::Revoked(_)));
        let possible = count_revocations(document).saturating_sub(is_revoked.into());
        let claimed = self.json.get(REVOCATIONS_KEY).and_then(Value::as_u64).unwrap_or_default();
        RecordVersion {
            revocations: claimed.min(possible),
            counter: self.signature().map_or(0, |signature| signature.counter),
        }
    }

    fn has_current_signature(&self, document: &ForestDocument) -> bool {
        matches!(self.claimed_author(document), Some(StatementAuthor::Member(_) | StatementAuthor::Operator))
            && self.version(document).revocations == count_revocations(document)
    }

    /// Returns the record without what an untrusted signer could have used to stop or block a node. A node that really
    /// is joining or leaving records that again.
    fn without_claims(&self, document: &ForestDocument) -> Self {
        let former = document.former_members().iter().map(|former| &former.id);
        let mut hosts = document.admitted_nodes().chain(former);
        let witness = self.record().and_then(|record| record.witness.as_ref()).filter(|witness| {
            hosts.any(|host| {
                host.as_str() == witness.node
                    && QuorumWitnessAssignment::new(host, witness.epoch).name == witness.name
            })
        });
        let is_kept = |(key, _): &(String, Value)| BOOTSTRAP_KEYS.contains(&key.as_str());
        let mut json: Map<String, Value> = self.json.clone().into_iter().filter(is_kept).collect();
        let epoch = self.witness_epoch().max(witness.map_or(0, |witness| witness.epoch));
        json.insert("witness".to_owned(), super::witness_to_json(witness));
        json.insert("witness_epoch".to_owned(), epoch.min(MAX_ADOPTED_WITNESS_EPOCH).into());
        join_slots::write_slots(&mut json, &[]);
        Self::from_json(json).unwrap_or_else(|_| Self::empty())
    }
}
