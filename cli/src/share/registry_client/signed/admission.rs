//! Admits the keys of members' machines to the signed document.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::keys::NodePublicKey;
use forest_core::signed_document::{AdmissionError, ForestDocument};

use super::SignedDocuments;
use crate::error::CliError;

impl SignedDocuments<'_> {
    /// Admits the `keys` of members in one signature. Every provider calls it before it starts their agents.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`], if a key is refused, or if another command has removed one of the nodes.
    pub(crate) fn admit(
        &self,
        forest: &ForestId,
        keys: &[(NodeId, NodePublicKey)],
    ) -> Result<ForestDocument, CliError> {
        let current = self.read_signed(forest)?;
        if keys.iter().all(|(node, key)| current.admits(node, key)) {
            return Ok(current);
        }

        self.keyring.require_unsealed(&current)?;
        self.update_signed(forest, |document| {
            for (node, key) in keys {
                admit_machine(document, node, key)?;
            }
            Ok(())
        })
    }
}

/// Returns whether an operator has retired or revoked the key of `node`, and has admitted no other.
pub(crate) fn is_retired(document: &ForestDocument, node: &NodeId) -> bool {
    document.key_of(node).is_none() && document.former_members().iter().any(|former| former.id == *node)
}

/// Admits the `key` of a member's machine.
///
/// # Errors
/// Fails if the key is refused, and with `torn_down` if the node has been removed or revoked.
pub(crate) fn admit_machine(
    document: &mut ForestDocument,
    node: &NodeId,
    key: &NodePublicKey,
) -> Result<(), CliError> {
    let is_listed = !document.is_being_removed() && document.membership.state_of(node).is_some();
    if !is_listed || is_retired(document, node) {
        let message = format!("cannot admit {node}, because another command has removed it");
        let next = format!("run `morpheus doctor {}`", document.forest);
        return Err(CliError::new(Reason::TornDown, message).with_next(next));
    }
    admit_node(document, node, key)
}

/// Like [`ForestDocument::admit`], with an error that names the next step.
pub(super) fn admit_node(
    document: &mut ForestDocument,
    node: &NodeId,
    key: &NodePublicKey,
) -> Result<(), CliError> {
    document.admit(node, key).map_err(|cause| {
        let next = match cause {
            AdmissionError::Revoked(_) => "install the machine again, which gives it a new key".to_owned(),
            AdmissionError::InUse(_) => {
                format!("delete node.key from the state directory of {node} if it was copied there")
            }
            AdmissionError::NoRootKey | AdmissionError::Certificate(_) => {
                format!("run `morpheus doctor {}` with an operator's key", document.forest)
            }
        };
        let message = format!("cannot admit {node}, because {cause}");
        CliError::new(Reason::NotAdmitted, message).with_next(next)
    })
}
