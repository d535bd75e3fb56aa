//! The signed statements in the registry: a node's entry, and the tombstone that buries it. The module is pure.
//!
//! An entry belongs to a generation, which grows only when its node rejoins. A tombstone buries all generations below its
//! counter. A removed node therefore cannot come back by updating its entry, and a tombstone that is replayed after a
//! rejoin has no effect.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::change::remove_entry;
use super::model::{
    CLONE_ADDRESS_KEY, ENGINE_ACCEPTED_KEY, ENGINE_VERSION_KEY, Registry, RegistryNodeEntry, ensure_object,
};
use super::source_addresses::ADDRESSES_KEY;
use crate::keys::NodeKey;
use crate::signed_document::{ForestDocument, StatementKey, StatementKind, StatementSignature};

/// Metadata key of an entry's signature.
pub(super) const SIGNATURE_KEY: &str = "signature";
const GENERATION_KEY: &str = "generation";
const STORE_RESET_KEY: &str = "store_reset_at";
/// The metadata that agents and morpheus act on. Other programs may add other keys without voiding the signature.
pub(super) const SIGNED_METADATA_KEYS: [&str; 10] = [
    "instance",
    "cluster_port",
    "monitor_port",
    "health_port",
    ADDRESSES_KEY,
    CLONE_ADDRESS_KEY,
    ENGINE_ACCEPTED_KEY,
    ENGINE_VERSION_KEY,
    GENERATION_KEY,
    STORE_RESET_KEY,
];
/// Key of the tombstones' times in a forest record.
pub(super) const REMOVED_KEY: &str = "removed";
/// Key of the [signed tombstones](SignedTombstone) in a forest record.
pub(super) const TOMBSTONES_KEY: &str = "tombstones";
/// Maximum size of a signed tombstone. Readers keep restoring it, so a large one could keep the registry full.
const MAX_TOMBSTONE_BYTES: usize = 400;
/// The highest counter of another signer from which counting continues. A compromised member could otherwise leave no
/// room above it.
pub(crate) const MAX_ADOPTED_COUNTER: u64 = 1 << 62;

/// Returns the lowest counter for a statement at `now`. It keeps counters growing if the last one was lost.
pub(crate) fn counter_at(now: Timestamp) -> u64 {
    now.as_microsecond().try_into().unwrap_or_default()
}

impl RegistryNodeEntry {
    /// Returns the entry's unverified signature.
    #[must_use]
    pub fn signature(&self) -> Option<StatementSignature> {
        self.metadata.get(SIGNATURE_KEY)?.parse().ok()
    }

    /// Returns the time at which the operator last accepted an empty store for the node, RFC 3339.
    #[must_use]
    pub fn store_reset_at(&self) -> Option<&str> {
        self.metadata.get(STORE_RESET_KEY).map(String::as_str)
    }

    pub(super) fn generation(&self) -> u64 {
        self.metadata.get(GENERATION_KEY).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    pub(super) fn counter(&self) -> u64 {
        self.signature().map_or(0, |signature| signature.counter)
    }

    pub(super) fn signed_content(&self) -> Value {
        let metadata = self.metadata.iter().filter(|(key, _)| SIGNED_METADATA_KEYS.contains(&key.as_str()));
        json!([self.id, self.ip, self.forest_id, metadata.collect::<Vec<_>>()])
    }
}

/// The statement that a node has left its forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SignedTombstone {
    /// The time of the removal, RFC 3339.
    pub(super) since: String,
    /// The node's identity key, if it was a member. The tombstone does not apply to a member with another key.
    pub(super) key: Option<String>,
    pub(super) signature: StatementSignature,
}

pub(super) fn tombstone_content(node: &NodeId, since: &str, key: Option<&str>) -> Value {
    json!([node, since, key])
}

impl Registry {
    /// Signs the entry of `node`, unless it is signed and says the same as in the verified registry `before`.
    #[must_use]
    pub fn with_signed_entry(
        self,
        before: &Self,
        document: &ForestDocument,
        node: &NodeId,
        key: &NodeKey,
        now: Timestamp,
    ) -> Self {
        let forest = &document.forest;
        let Some(entry) = self.entry(forest, node) else { return self };
        let content = entry.signed_content();
        let previous = before.entry(forest, node);

        let is_own = |signature: StatementSignature| signature.signer() == key.public_key().identity();
        if entry.signature().is_some_and(is_own)
            && previous.as_ref().is_some_and(|previous| previous.signed_content() == content)
        {
            return self;
        }

        // Of two entries with one address, readers keep the one with the higher counter.
        let displaced = before.entries(forest).into_iter().filter(|other| other.address() == entry.address());
        let counters = displaced.map(|other| other.counter().min(MAX_ADOPTED_COUNTER));
        let highest = counters.chain(previous.map(|previous| previous.counter())).max().unwrap_or_default();
        let counter = highest.saturating_add(1).max(counter_at(now));
        let signature =
            document.sign_statement(StatementKey::Node(key), StatementKind::RegistryEntry, counter, &content);
        self.with_metadata(forest, node, SIGNATURE_KEY, signature.to_string())
    }

    /// Records in the entry of `node` that it has been given an empty store. The entry must then be signed.
    #[must_use]
    pub fn with_store_reset(self, forest: &ForestId, node: &NodeId, now: Timestamp) -> Self {
        self.with_metadata(forest, node, STORE_RESET_KEY, rfc3339(now))
    }

    /// Replaces the tombstone of `node` with an entry of a new generation, which has no address until the node registers.
    /// The entry must then be signed.
    #[must_use]
    pub fn with_rejoined(self, forest: &ForestId, node: &NodeId, now: Timestamp) -> Self {
        let buried = self.signed_tombstone(forest, node).map(|tombstone| tombstone.signature.counter);
        let previous = self.entry(forest, node).map(|entry| entry.generation());
        let generation = buried.max(previous).unwrap_or_default().max(counter_at(now));
        let mut next = remove_entry(&self, forest, node, now).unwrap_or(self);
        next.clear_tombstone(forest, node.as_str());
        next.nodes_mut(forest).push(json!({"id": node, "ip": "", "forest_id": forest}));
        next.with_metadata(forest, node, GENERATION_KEY, generation.to_string())
    }

    /// Returns whether `node` has a signed tombstone, as opposed to only being a former member.
    #[must_use]
    pub fn has_signed_tombstone(&self, forest: &ForestId, node: &NodeId) -> bool {
        self.signed_tombstone(forest, node).is_some()
    }

    pub(super) fn signed_tombstone(&self, forest: &ForestId, node: &NodeId) -> Option<SignedTombstone> {
        let json = self.forest(forest)?.get(TOMBSTONES_KEY)?.get(node.as_str())?;
        let tombstone = SignedTombstone::deserialize(json).ok()?;
        if json.to_string().len() > MAX_TOMBSTONE_BYTES {
            return None;
        }
        Some(tombstone)
    }

    pub(super) fn set_tombstone(&mut self, forest: &ForestId, node: &NodeId, tombstone: &SignedTombstone) {
        let record = self.forest_mut(forest);
        ensure_object(record, REMOVED_KEY).insert(node.to_string(), tombstone.since.as_str().into());
        ensure_object(record, TOMBSTONES_KEY).insert(node.to_string(), json!(tombstone));
    }

    fn clear_tombstone(&mut self, forest: &ForestId, node: &str) {
        if self.forest(forest).is_none() {
            return;
        }
        let record = self.forest_mut(forest);
        for key in [REMOVED_KEY, TOMBSTONES_KEY] {
            let tombstones = ensure_object(record, key);
            tombstones.shift_remove(node);
            if tombstones.is_empty() {
                record.shift_remove(key);
            }
        }
    }

    pub(super) fn with_metadata(
        mut self,
        forest: &ForestId,
        node: &NodeId,
        key: &str,
        value: String,
    ) -> Self {
        let entry = self.nodes_mut(forest).iter_mut().find(|entry| entry["id"] == node.as_str());
        if let Some(entry) = entry.and_then(Value::as_object_mut) {
            ensure_object(entry, "metadata").insert(key.to_owned(), value.into());
        }
        self
    }
}

/// Returns the verified `registry` with a tombstone for `node` that `signer` has signed, or `None` if it has one.
#[must_use]
pub fn add_signed_tombstone(
    registry: &Registry,
    document: &ForestDocument,
    signer: StatementKey<'_>,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    let forest = &document.forest;
    if registry.has_signed_tombstone(forest, node) {
        return None;
    }

    let since = rfc3339(now);
    let key = document.current_key(node.as_str()).map(|key| key.identity().to_owned());
    let counter = registry.entry(forest, node).map_or(0, |entry| entry.generation()).saturating_add(1);
    let content = tombstone_content(node, &since, key.as_deref());
    let signature = document.sign_statement(signer, StatementKind::Tombstone, counter, &content);

    let mut next = registry.clone();
    next.set_tombstone(forest, node, &SignedTombstone { since, key, signature });
    next.touch(now);
    Some(next)
}

/// Like [`add_signed_tombstone`], but also removes the node's entry. Returns `None` if nothing changes.
#[must_use]
pub fn remove_node(
    registry: &Registry,
    document: &ForestDocument,
    signer: StatementKey<'_>,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    let with_tombstone = add_signed_tombstone(registry, document, signer, node, now);
    remove_entry(with_tombstone.as_ref().unwrap_or(registry), &document.forest, node, now).or(with_tombstone)
}
