//! Decides on which servers the placement tags of a stream allow a replica.

use super::StreamInventory;
use crate::nats::names::NODE_TAG_PREFIX;

/// Returns whether a server with `server_tags` satisfies all `placement_tags`. As in `selectPeerGroup` of nats-server, a
/// leading `!` excludes a tag, and case does not matter.
#[must_use]
pub fn tags_match(placement_tags: &[String], server_tags: &[String]) -> bool {
    let has = |tag: &str| server_tags.iter().any(|own| own.to_lowercase() == tag.trim().to_lowercase());
    placement_tags.iter().all(|tag| tag.strip_prefix('!').map_or_else(|| has(tag), |excluded| !has(excluded)))
}

impl StreamInventory {
    /// Returns whether `placement_tags` allow a replica on `node`, which need not exist yet.
    #[must_use]
    pub fn matches_placement(&self, node: &str, placement_tags: &[String]) -> bool {
        placement_tags.is_empty() || tags_match(placement_tags, &self.server_tags(node))
    }

    /// Returns the tags of the server on `node`. One that was not read is assumed to have those that all others share.
    pub(super) fn server_tags(&self, node: &str) -> Vec<String> {
        if let Some(store) = self.stores.iter().find(|store| store.node_id == node) {
            return store.tags.clone();
        }
        let mut tags = self.stores.first().map(|store| store.tags.clone()).unwrap_or_default();
        tags.retain(|tag| {
            !tag.starts_with(NODE_TAG_PREFIX) && self.stores.iter().all(|store| store.tags.contains(tag))
        });
        tags.push(format!("{NODE_TAG_PREFIX}{node}"));
        tags
    }
}
