//! Reduces a registry to what the members of one forest have signed. The module is pure.
//!
//! The result holds the newest valid [statement](super::statements) about each node, from the file or from the reader's
//! previous result. A client of the share can therefore hide news from a reader, but cannot take anything back.

use std::collections::BTreeSet;

use forest_basics::binary::EngineKind;
use forest_basics::id::{ForestId, NodeId};
use serde_json::Value;

use super::model::{Registry, RegistryNodeEntry, display_key, ensure_object};
use super::statements::{
    REMOVED_KEY, SIGNATURE_KEY, SIGNED_METADATA_KEYS, SignedTombstone, TOMBSTONES_KEY, tombstone_content,
};
use crate::keys::NodePublicKey;
use crate::signed_document::{ForestDocument, StatementAuthor, StatementKind};

/// Stands for the time of removal of a former member that has no signed tombstone.
const UNKNOWN_TIME: &str = "an unknown time";
/// Maximum number of forged statements, and of unsigned entries, that are reported.
const MAX_REPORTED_FORGERIES: usize = 8;
/// Maximum number of signed entries with one id that are verified, which limits the work that a forger can cause.
const MAX_ENTRIES_PER_NODE: usize = 4;

/// A registry whose entries and tombstones of one forest are verified.
#[derive(Debug, Clone, PartialEq)]
pub struct VerifiedRegistry {
    /// The whole registry. A former member of a closed forest has a tombstone in it, and no entry.
    pub registry: Registry,
    /// Names the first few statements in the file that no member has signed, such as `the entry of n4`.
    pub tampering: Vec<String>,
    /// Names the first few nodes of an open forest that only another tool has registered.
    nodes_without_agent: Vec<String>,
    /// Whether the file lacks a statement that the reader has seen before.
    pub has_lost_data: bool,
    /// Whether the file has statements that should be deleted.
    has_void_statements: bool,
    /// The ignored entries that other tools have written in an open forest. They stay in the file.
    plain_entries: Vec<Value>,
    forest: ForestId,
    first_instance: String,
}

impl VerifiedRegistry {
    /// Describes the ignored entries that other tools have written in an open forest, if there are any. Every client
    /// of the share may add nodes there, so they are no sign of an attack.
    #[must_use]
    pub fn describe_unsigned_entries(&self) -> Option<String> {
        if self.nodes_without_agent.is_empty() {
            return None;
        }

        let nodes = self.nodes_without_agent.join(", ");
        Some(format!(
            "the registry lists {nodes} without a signature; a node needs an agent to join the forest"
        ))
    }

    /// Returns whether the file should be replaced with [`Self::repaired`].
    #[must_use]
    pub fn needs_repair(&self) -> bool {
        self.has_lost_data || self.has_void_statements
    }

    /// Returns the content that the file should have, or `None` if it needs no repair.
    #[must_use]
    pub fn repaired(&self) -> Option<Registry> {
        if !self.needs_repair() {
            return None;
        }
        Some(self.to_file(self.registry.clone()))
    }

    /// Returns the content to write after [`Self::registry`] has been changed to `changed`.
    #[must_use]
    pub fn to_file(&self, mut changed: Registry) -> Registry {
        let entries = changed.entries(&self.forest);
        for json in &self.plain_entries {
            let plain = RegistryNodeEntry::from_json(self.forest.as_str(), json);
            let list = changed.nodes_mut(&self.forest);
            if let Some(index) = entries.iter().position(|entry| entry.id == plain.id) {
                adopt_unsigned_keys(&mut list[index], json);
            } else if !entries.iter().any(|entry| has_same_address(entry, &plain)) {
                list.push(json.clone());
            }
        }
        changed
    }
}

/// Copies to a node's `entry` what another tool had recorded about the node in `plain`.
fn adopt_unsigned_keys(entry: &mut Value, plain: &Value) {
    let Some(entry) = entry.as_object_mut() else { return };
    for (key, value) in plain.as_object().into_iter().flatten() {
        if !entry.contains_key(key) || key == "created_at" {
            entry.insert(key.clone(), value.clone());
        }
    }
    for (key, value) in plain["metadata"].as_object().into_iter().flatten() {
        if !SIGNED_METADATA_KEYS.contains(&key.as_str()) {
            ensure_object(entry, "metadata").entry(key).or_insert_with(|| value.clone());
        }
    }
}

fn has_same_address(one: &RegistryNodeEntry, other: &RegistryNodeEntry) -> bool {
    one.address().is_some() && one.address() == other.address()
}

impl Registry {
    /// Verifies the entries and tombstones of the forest of `document`. `known` is the reader's previous result, whose
    /// signatures are not checked again.
    ///
    /// A new member's entry looks forged under an older document, so read the document after the registry.
    #[must_use]
    pub fn verified(&self, document: &ForestDocument, known: Option<&VerifiedRegistry>) -> VerifiedRegistry {
        self.verified_after(document, known, None)
    }

    /// Returns the same as [`Self::verified`], without checking the signatures of the entries in the `earlier` result again.
    #[must_use]
    pub fn verified_after(
        &self,
        document: &ForestDocument,
        known: Option<&VerifiedRegistry>,
        earlier: Option<&VerifiedRegistry>,
    ) -> VerifiedRegistry {
        let is_of_forest = |view: &&VerifiedRegistry| {
            view.forest == document.forest && view.first_instance == document.first_instance
        };
        let [known, earlier] = [known, earlier].map(|view| Some(&view.filter(is_of_forest)?.registry));

        let view = VerifiedRegistry {
            registry: self.clone(),
            tampering: Vec::new(),
            nodes_without_agent: Vec::new(),
            has_lost_data: false,
            has_void_statements: false,
            plain_entries: Vec::new(),
            forest: document.forest.clone(),
            first_instance: document.first_instance.clone(),
        };
        let mut verifier = RegistryVerifier { file: self, document, known, entries: Vec::new(), view };

        verifier.collect_entries(earlier);
        verifier.verify_tombstones();
        verifier.finish()
    }

    /// Returns a verified registry without the entries of nodes that `document` has retired since, or `None` if there
    /// are none.
    #[must_use]
    pub fn without_former_members(&self, document: &ForestDocument) -> Option<Self> {
        let is_former = |entry: &Value| is_former_member(document, entry["id"].as_str().unwrap_or_default());
        if !self.entry_values(&document.forest).any(is_former) {
            return None;
        }

        let mut next = self.clone();
        next.nodes_mut(&document.forest).retain(|entry| !is_former(entry));
        Some(next)
    }
}

fn is_member(document: &ForestDocument, node: &str) -> bool {
    document.current_key(node).is_some()
}

/// Returns whether the signature of `entry` names the current key of its node.
fn names_current_key(document: &ForestDocument, entry: &RegistryNodeEntry) -> bool {
    let signed = entry.signature().zip(document.current_key(&entry.id));
    signed.is_some_and(|(signature, key)| signature.signer() == key.identity())
}

fn is_former_member(document: &ForestDocument, node: &str) -> bool {
    document.former_members().iter().any(|former| former.id.as_str() == node) && !is_member(document, node)
}

/// An entry that counts unless a newer one supersedes it.
struct AcceptedEntry {
    json: Value,
    entry: RegistryNodeEntry,
    /// Whether the node's current key has signed the entry.
    is_current: bool,
    is_in_file: bool,
}

impl AcceptedEntry {
    fn rank(&self) -> (bool, u64, u64) {
        (self.is_current, self.entry.generation(), self.entry.counter())
    }
}

struct RegistryVerifier<'a> {
    file: &'a Registry,
    document: &'a ForestDocument,
    known: Option<&'a Registry>,
    /// The newest entry of each node.
    entries: Vec<AcceptedEntry>,
    view: VerifiedRegistry,
}

impl RegistryVerifier<'_> {
    fn report(&mut self, statement: &str, node: &str) {
        if self.view.tampering.len() < MAX_REPORTED_FORGERIES {
            self.view.tampering.push(format!("the {statement} of {}", display_key(node)));
        }
    }

    fn collect_entries(&mut self, earlier: Option<&Registry>) {
        let document = self.document;
        let forest = &document.forest;
        let known: Vec<&Value> = self.known.iter().flat_map(|known| known.entry_values(forest)).collect();
        let earlier: Vec<&Value> = earlier.iter().flat_map(|earlier| earlier.entry_values(forest)).collect();

        let mut checked_ids = Vec::new();
        for json in self.file.entry_values(forest) {
            let entry = RegistryNodeEntry::from_json(forest.as_str(), json);
            if is_former_member(document, &entry.id) {
                self.view.has_void_statements = true;
                continue;
            }
            if document.open_key.is_some() && !entry.metadata.contains_key(SIGNATURE_KEY) {
                self.collect_plain_entry(json, entry);
                continue;
            }

            let may_be_valid = is_member(document, &entry.id)
                && checked_ids.iter().filter(|id| **id == entry.id).count() < MAX_ENTRIES_PER_NODE;
            let author = match entry.signature() {
                Some(signature) if may_be_valid => {
                    checked_ids.push(entry.id.clone());
                    if known.contains(&json) || earlier.contains(&json) {
                        document.claimed_author(&signature)
                    } else {
                        document.statement_author(
                            StatementKind::RegistryEntry,
                            &entry.signed_content(),
                            &signature,
                        )
                    }
                }
                _ => None,
            };

            match author {
                Some(_) if names_current_key(document, &entry) => {
                    self.offer(AcceptedEntry {
                        json: json.clone(),
                        entry,
                        is_current: true,
                        is_in_file: true,
                    });
                }
                // The node has a new key, and will replace the entry.
                Some(StatementAuthor::FormerMember(node) | StatementAuthor::Revoked(node))
                    if node.as_str() == entry.id => {}
                _ => {
                    self.view.has_void_statements = true;
                    self.report("entry", &entry.id);
                }
            }
        }

        for json in known {
            let entry = RegistryNodeEntry::from_json(forest.as_str(), json);
            let is_current = match entry.signature().and_then(|signature| document.claimed_author(&signature))
            {
                Some(_) if names_current_key(document, &entry) => true,
                // The forest must not seem to shrink while a node changes its key.
                Some(StatementAuthor::FormerMember(_)) if is_member(document, &entry.id) => false,
                _ => continue,
            };
            self.offer(AcceptedEntry { json: json.clone(), entry, is_current, is_in_file: false });
        }
    }

    fn collect_plain_entry(&mut self, json: &Value, entry: RegistryNodeEntry) {
        if self.document.spec.engine.kind == Some(EngineKind::Nimsforest) {
            self.offer(AcceptedEntry { json: json.clone(), entry, is_current: false, is_in_file: true });
            return;
        }
        // A member adopts its entry, and one without an address is only a placeholder.
        if !is_member(self.document, &entry.id)
            && !entry.ip.is_empty()
            && self.view.nodes_without_agent.len() < MAX_REPORTED_FORGERIES
        {
            self.view.nodes_without_agent.push(display_key(&entry.id));
        }
        self.view.plain_entries.push(json.clone());
    }

    fn offer(&mut self, offered: AcceptedEntry) {
        let Some(held) = self.entries.iter_mut().find(|held| held.entry.id == offered.entry.id) else {
            self.entries.push(offered);
            return;
        };
        self.view.has_void_statements |= offered.is_in_file;
        if offered.rank() > held.rank() {
            *held = offered;
        }
    }

    fn verify_tombstones(&mut self) {
        let forest = &self.document.forest;
        let records =
            self.known.into_iter().chain([self.file]).filter_map(|registry| registry.forest(forest));
        let listed = records.filter_map(|record| record.get(REMOVED_KEY)?.as_object()).flatten();
        let mut nodes: BTreeSet<NodeId> = listed.filter_map(|(node, _)| node.parse().ok()).collect();
        nodes.extend(self.document.former_members().iter().map(|former| former.id.clone()));

        if self.file.forest(forest).is_some() {
            self.view
                .registry
                .forest_mut(forest)
                .retain(|key, _| key != REMOVED_KEY && key != TOMBSTONES_KEY);
        }

        for node in &nodes {
            if let Some(tombstone) = self.newest_tombstone(node) {
                self.view.registry.set_tombstone(forest, node, &tombstone);
                self.entries.retain(|held| held.is_in_file || held.entry.id != node.as_str());
            } else if is_former_member(self.document, node.as_str()) {
                let removed = ensure_object(self.view.registry.forest_mut(forest), REMOVED_KEY);
                removed.insert(node.to_string(), UNKNOWN_TIME.into());
            }
        }
    }

    fn newest_tombstone(&mut self, node: &NodeId) -> Option<SignedTombstone> {
        let document = self.document;
        let known = self.known.and_then(|known| known.signed_tombstone(&document.forest, node));
        let is_former = is_former_member(document, node.as_str());
        let listed_time = self.file.tombstone(&document.forest, node);
        let is_authentic = |tombstone: &SignedTombstone| {
            let content = tombstone_content(node, &tombstone.since, tombstone.key.as_deref());
            known.as_ref() == Some(tombstone)
                || document
                    .statement_author(StatementKind::Tombstone, &content, &tombstone.signature)
                    .is_some()
        };
        let offered = self.file.signed_tombstone(&document.forest, node);
        let offered = offered.filter(|tombstone| listed_time.is_some() && is_authentic(tombstone));
        if offered.is_none() && !is_former && listed_time.as_ref().is_some_and(|time| time != UNKNOWN_TIME) {
            self.report("tombstone", node.as_str());
        }

        let [offered, known] = [offered, known]
            .map(|tombstone| tombstone.filter(|tombstone| is_former || self.is_in_force(tombstone, node)));
        let counter = |tombstone: Option<&SignedTombstone>| Some(tombstone?.signature.counter);
        let is_lost = counter(known.as_ref()) > counter(offered.as_ref());
        self.view.has_lost_data |= is_lost;
        self.view.has_void_statements |= listed_time.is_some() && offered.is_none() && !is_former;
        if is_lost { known } else { offered }
    }

    /// Returns whether the authentic `tombstone` applies to `node` as it is now.
    fn is_in_force(&self, tombstone: &SignedTombstone, node: &NodeId) -> bool {
        let author = self.document.claimed_author(&tombstone.signature);
        let key = self.document.current_key(node.as_str()).map(NodePublicKey::identity);
        let entry = self.entries.iter().find(|held| held.entry.id == node.as_str());
        let has_authority = self.document.open_key.is_some()
            || matches!(author, Some(StatementAuthor::Member(_) | StatementAuthor::Operator));
        has_authority
            && key == tombstone.key.as_deref()
            && entry.is_none_or(|held| held.entry.generation() < tombstone.signature.counter)
    }

    fn finish(self) -> VerifiedRegistry {
        let Self { file, document, entries, mut view, .. } = self;
        let signed = entries.iter().filter(|held| held.is_current);
        let claims: Vec<_> =
            signed.filter_map(|held| Some((held.entry.address()?, held.entry.counter()))).collect();

        let mut list = Vec::new();
        for AcceptedEntry { json, entry, is_current, is_in_file } in entries {
            // A node that has taken over the address of a dead one has also removed its entry.
            let address = entry.address();
            if claims.iter().any(|(claimed, counter)| Some(*claimed) == address && *counter > entry.counter())
            {
                view.has_void_statements |= is_in_file;
                continue;
            }
            view.has_lost_data |= is_current && !is_in_file;
            list.push(json);
        }

        if !file.entry_values(&document.forest).eq(&list) {
            *view.registry.nodes_mut(&document.forest) = list;
        }
        view
    }
}
