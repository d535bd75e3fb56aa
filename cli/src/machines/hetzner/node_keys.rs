//! The keys of cloud nodes. A server cannot be asked for a key before its agent starts, so morpheus generates one, admits
//! it, and sends it in the user data. It stores no private key, so each command that creates a server has a new one.
//!
//! The request of a killed command can still create its server after a later command has admitted another key. A label
//! of the server therefore names the key with which it was created.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::signed_document::ForestDocument;
use forest_hetzner::types::CloudServer;

use super::context::HetznerProvider;
use super::hosts::probe_target;
use crate::error::CliError;
use crate::record::ForestRecord;

/// The label whose value is the fingerprint of the key with which a server was created.
pub(super) const NODE_KEY_LABEL: &str = "node-key";

impl HetznerProvider {
    /// Admits the key of each of `servers` again that the request of an earlier command has created. `generated` are
    /// this command's keys.
    pub(super) async fn admit_late_servers(
        &self,
        record: &ForestRecord,
        servers: &[CloudServer],
        generated: &BTreeMap<NodeId, NodeKey>,
    ) -> Result<(), CliError> {
        let document = self.registry_client.documents().read_signed(&record.id)?;
        let mut keys = Vec::new();
        for server in servers {
            let (Some(key), Some(target)) = (retired_key_of(server, &document), probe_target(server)) else {
                continue;
            };
            let node = &target.node;
            // The label is also outdated on a server that has lost its key and was admitted again.
            if generated.get(node).is_some_and(|unused| document.admits(node, unused.public_key()))
                || record.is_pending(node) && self.http.health(&target).await.is_err()
            {
                keys.push((target.node, key));
            }
        }
        self.registry_client.documents().admit(&record.id, &keys).map(drop)
    }
}

/// Returns the key that the label of `server` names, if an operator has admitted it for that node and replaced it since.
fn retired_key_of(server: &CloudServer, document: &ForestDocument) -> Option<NodePublicKey> {
    let fingerprint = server.labels.get(NODE_KEY_LABEL)?;
    let former = document.former_members().iter().filter(|former| former.id.as_str() == server.name);
    former.map(|former| &former.key).find(|key| key.fingerprint() == *fingerprint).cloned()
}
