//! Rebuilds a forest record that an attacker may have written. Pure.
//!
//! The forest's identity and its members come from the provider. A setting comes from the registry only if no
//! other copy of it exists.

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::{Registry, SharedDocument as _, edit_forest};
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{ForestBinariesSpec, ForestRegistryRecord, node_number, removed_nodes};

/// The keys of a forest record that are never taken from the registry.
const IDENTITY_KEYS: [&str; 8] =
    ["provider", "provisioning", "network", "status", "members", "pending", "next_node", "upgrading"];
/// The keys that only describe a forest.
const DESCRIPTIVE_KEYS: [&str; 4] = ["location", "size", "created_at", "engine_version"];
/// Maximum length of the value of a descriptive key, in bytes.
const MAX_DESCRIPTION_BYTES: usize = 64;
/// Maximum length of a setting as compact JSON, in bytes. A longer one could make the rebuilt registry too large to write.
const MAX_SETTING_BYTES: usize = 64 << 10;
/// Maximum number of removed nodes that a record is believed to have.
const MAX_REMOVED_NODES: u16 = 1000;

impl<P: ForestBinariesSpec> ForestRegistryRecord<P> {
    /// Returns the record of an active forest whose members are the provider's `machines`. `identity` is a JSON object
    /// with the provider's own keys. Returns `None` if those are invalid.
    pub fn from_machines(forest: &ForestId, identity: Value, mut machines: Vec<NodeId>) -> Option<Self> {
        let Value::Object(mut fields) = identity else { return None };
        machines.sort_by_key(|node| node_number(node.as_str()));
        let highest = machines.last().and_then(|node| node_number(node.as_str())).unwrap_or_default();
        fields.insert("status".to_owned(), "active".into());
        fields.insert("next_node".to_owned(), highest.saturating_add(1).into());
        fields.insert("members".to_owned(), json!(machines));
        Self::parse_fields(forest, fields)
    }

    /// Returns this record with those of the registry's settings for the forest that are valid.
    #[must_use]
    pub fn with_settings_from(&self, registry: &Registry) -> Self {
        let (Ok(Value::Object(own)), Some(stored)) = (serde_json::to_value(self), registry.forest(&self.id))
        else {
            return self.clone();
        };
        let is_valid_setting = |(key, value): &(String, Value)| {
            let mut fields = own.clone();
            fields.insert(key.clone(), value.clone());
            !IDENTITY_KEYS.contains(&key.as_str())
                && value.to_string().len() <= MAX_SETTING_BYTES
                && Self::parse_fields(&self.id, fields).is_some()
        };
        let settings = stored.clone().into_iter().filter(is_valid_setting);
        let mut record = Self::parse_fields(&self.id, own.clone().into_iter().chain(settings).collect())
            .unwrap_or_else(|| self.clone());
        let plausible = self.next_node..self.next_node.saturating_add(MAX_REMOVED_NODES.into());
        let next_node =
            stored.get("next_node").and_then(Value::as_u64).filter(|next| plausible.contains(next));
        record.next_node = next_node.unwrap_or(self.next_node);
        record
    }

    /// Returns the registry in which the forest has exactly this record and these `entries`. The nodes in `removed` get
    /// a tombstone. A node that has an entry, or whose name is still to be given out, loses its tombstone.
    pub fn replace_in(
        &self,
        registry: &Registry,
        entries: &[Value],
        removed: &[NodeId],
        now: Timestamp,
    ) -> Registry {
        let highest_removed = removed.iter().filter_map(|node| node_number(node.as_str())).max();
        let next_node = self.next_node.max(highest_removed.map_or(0, |number| number.saturating_add(1)));
        let is_past_member = |node: &NodeId| {
            entries.iter().all(|entry| entry["id"] != node.as_str())
                && node_number(node.as_str()).is_none_or(|number| number < next_node)
        };
        let earlier = removed_nodes(registry, &self.id).into_iter().filter(is_past_member);
        let tombstones = earlier.take(MAX_REMOVED_NODES.into()).chain(removed.iter().cloned()).map(|node| {
            let since = registry.tombstone(&self.id, &node).and_then(|since| since.parse().ok());
            (node.to_string(), Value::from(rfc3339(since.unwrap_or(now))))
        });
        let mut stored = Map::from_iter([("id".to_owned(), self.id.as_str().into())]);
        for key in DESCRIPTIVE_KEYS {
            let text = registry.forest(&self.id).and_then(|previous| previous.get(key)?.as_str());
            stored.extend(
                text.filter(|text| text.len() <= MAX_DESCRIPTION_BYTES)
                    .map(|text| (key.to_owned(), text.into())),
            );
        }
        Self { next_node, ..self.clone() }.write_into(&mut stored);
        stored.insert("removed".to_owned(), Value::Object(tombstones.collect()));
        registry.with_forest_replaced(&self.id, stored, entries.to_vec(), now)
    }

    fn parse_fields(forest: &ForestId, fields: Map<String, Value>) -> Option<Self> {
        let registry =
            edit_forest(&Registry::empty(), forest, Timestamp::UNIX_EPOCH, |stored| *stored = fields)?;
        Self::parse_stored(&registry, forest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forest::artifacts::NodeBinariesOnShare;

    type RemoteRecord = ForestRegistryRecord<Option<NodeBinariesOnShare>>;

    #[test]
    fn rebuilt_forest_record_takes_identity_and_members_from_the_provider_and_only_valid_settings_from_the_share()
     {
        let grove: ForestId = "grove".parse().unwrap();
        let node = |n: u8| -> NodeId { format!("grove-node-{n}").parse().unwrap() };
        let padding = vec!["canary"; 20_000];
        let forged = json!({"forests": {"grove": {
            "provider": "ssh", "provisioning": "../canary", "status": "removing", "members": ["canary"],
            "next_node": u64::MAX, "binaries": 7, "size": "medium", "grown_at": "2026-01-01T00:00:00Z", "canary": 1,
            "removed": {"grove-node-1": "x", "grove-node-2": "x", "grove-node-9": "x"},
            "launch_options": {"secrets": padding},
        }}});
        let forged = Registry::parse(forged.to_string().as_bytes()).unwrap();
        let identity = json!({"provider": "hetzner", "provisioning": "p1"});
        let record = RemoteRecord::from_machines(&grove, identity, vec![node(3), node(2)]).unwrap();

        let entries = [2, 3].map(|n| json!({"id": node(n), "ip": "192.0.2.1"}));
        let rebuilt = record.with_settings_from(&forged).replace_in(
            &forged,
            &entries,
            &[node(4)],
            Timestamp::UNIX_EPOCH,
        );

        let found = RemoteRecord::require_live(&rebuilt, &grove).unwrap();
        assert!(found.grown_at.is_some());
        assert_eq!(found, RemoteRecord { next_node: 5, grown_at: found.grown_at, ..record });
        assert_eq!(found.members, [node(2), node(3)]);
        assert_eq!(removed_nodes(&rebuilt, &grove), [node(1), node(4)]);
        assert!(!rebuilt.render().contains("canary") && rebuilt.render().contains("medium"));
    }
}
