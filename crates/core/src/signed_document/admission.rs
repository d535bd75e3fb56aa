//! The keys of a forest's members, and the certificates that follow from them.
//!
//! ```text
//!   (unknown) ──admit──► member ──retire──► former member ──revoke──► revoked
//!                          ▲──────admit──────────┘
//! ```

use forest_basics::id::NodeId;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{AcknowledgedLoss, ForestDocument, ForestLifecycleStatus, Member, MemberState};
use crate::keys::NodePublicKey;
use crate::keys::ca::{CaExposure, CertificateError, RootCa};

/// A key that was a member's. It is kept so that the node's backups can still be verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    /// The node's name, which a member may have again with another key.
    pub id: NodeId,
    /// The node's key.
    pub key: NodePublicKey,
    /// Whether the operator has declared the key compromised.
    pub is_revoked: bool,
    /// The counter of the document that removed the key. Peers give the key's holder that document and no later one.
    #[serde(default)]
    pub removed_in: u64,
}

/// The reason why a key cannot be admitted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The key was revoked as that of this node.
    #[error("the key was revoked together with node {0}")]
    Revoked(NodeId),
    /// This other member has the key.
    #[error("node {0} already has that key")]
    InUse(NodeId),
    /// No root can sign the node's intermediate.
    #[error("the key of the forest's root CA is not available")]
    NoRootKey,
    /// The intermediate could not be generated.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

impl ForestDocument {
    /// Returns the members that have a key, each with that key, the oldest first.
    pub fn admitted(&self) -> impl Iterator<Item = (&NodeId, &NodePublicKey)> + Clone {
        self.membership.members.iter().filter_map(|member| Some((&member.id, member.key.as_ref()?)))
    }

    /// Returns the names of the members that have a key.
    pub fn admitted_nodes(&self) -> impl Iterator<Item = &NodeId> + Clone {
        self.admitted().map(|(node, _)| node)
    }

    /// Returns the keys of the members.
    pub fn admitted_keys(&self) -> impl Iterator<Item = &NodePublicKey> + Clone {
        self.admitted().map(|(_, key)| key)
    }

    /// Returns the key of `node`, or `None` if it is no member or has none.
    #[must_use]
    pub fn key_of(&self, node: &NodeId) -> Option<&NodePublicKey> {
        self.admitted().find(|(id, _)| *id == node).map(|(_, key)| key)
    }

    /// Returns the keys that are no longer admitted, the oldest first.
    #[must_use]
    pub fn former_members(&self) -> &[FormerMember] {
        &self.former_members
    }

    /// Returns the [identity keys](NodePublicKey::identity) of the revoked nodes.
    pub fn revoked_identities(&self) -> impl Iterator<Item = &str> {
        self.revocations().map(|former| former.key.identity())
    }

    /// Returns the keys that an operator has declared compromised, the oldest first.
    pub fn revocations(&self) -> impl Iterator<Item = &FormerMember> {
        self.former_members.iter().filter(|former| former.is_revoked)
    }

    /// Returns whether `key` is among the [revocations](Self::revocations).
    #[must_use]
    pub fn revokes(&self, key: &NodePublicKey) -> bool {
        self.revocations().any(|former| former.key == *key)
    }

    /// Takes over a revocation from another document of this forest, even if this one has never known the key.
    pub fn adopt_revocation(&mut self, revoked: &FormerMember) {
        self.revoke(&revoked.id);
        if !self.revokes(&revoked.key) {
            self.former_members.push(revoked.clone());
            // The node was admitted only in the other fork, which had the same account key.
            self.replace_acme_account_key();
        }
    }

    /// Returns whether `node` is a member with exactly this `key`.
    #[must_use]
    pub fn admits(&self, node: &NodeId, key: &NodePublicKey) -> bool {
        self.key_of(node) == Some(key)
    }

    /// Returns the key with which `node` signs its registry entry. In an open forest a former member keeps its last key,
    /// because only a tombstone keeps it from admitting itself again.
    #[must_use]
    pub fn current_key(&self, node: &str) -> Option<&NodePublicKey> {
        if let Some((_, key)) = self.admitted().find(|(id, _)| id.as_str() == node) {
            return Some(key);
        }

        let is_open = self.open_key.is_some();
        if !is_open {
            return None;
        }
        self.former_members.iter().rfind(|former| former.id.as_str() == node).map(|former| &former.key)
    }

    /// Returns whether `node` may bootstrap the meta group if it finds no cluster record. In a closed forest at most one
    /// node may, because a client of the share can hide the record and the entries from a new node.
    #[must_use]
    pub fn may_bootstrap(&self, node: &NodeId) -> bool {
        if self.open_key.is_some() {
            return true;
        }
        let membership = &self.membership;
        if membership.status != ForestLifecycleStatus::Provisioning {
            return self.admitted_nodes().eq([node]);
        }
        // The founder keeps a built-in share. Whoever takes its place would find an empty one, whatever has happened.
        if self.share.is_some() && self.founder.as_ref() != Some(node) && membership.members.len() > 1 {
            return false;
        }
        membership.in_state(MemberState::Active).is_empty()
            && membership.in_state(MemberState::Joining).first() == Some(node)
    }

    /// Returns whether the forest is being torn down, so that nodes must not restore what is deleted from the share.
    #[must_use]
    pub fn is_being_removed(&self) -> bool {
        self.membership.status == ForestLifecycleStatus::Removing
    }

    /// Gives `node` this `key`, and retires any other that it had. A node that is not listed becomes an active member.
    /// Repeating it changes nothing.
    ///
    /// # Errors
    /// Fails if the key is revoked or another member's, or if no intermediate can be signed.
    pub fn admit(&mut self, node: &NodeId, key: &NodePublicKey) -> Result<(), AdmissionError> {
        if self.admits(node, key) {
            return Ok(());
        }

        if let Some(revoked) =
            self.former_members.iter().find(|former| former.is_revoked && former.key.overlaps(key))
        {
            return Err(AdmissionError::Revoked(revoked.id.clone()));
        }
        if let Some((other, _)) = self.admitted().find(|(id, other)| *id != node && other.overlaps(key)) {
            return Err(AdmissionError::InUse(other.clone()));
        }
        if !self.roots().any(RootCa::has_key) {
            return Err(AdmissionError::NoRootKey);
        }

        // Only the first member may bootstrap, and it gets its key after the others if its installation had to be repeated.
        let is_first_member = self.membership.members.first().is_some_and(|first| first.id == *node);
        let is_first_key = self.key_of(node).is_none() && self.former_members.is_empty();
        if is_first_key && (is_first_member || self.admitted().next().is_none()) {
            self.founder = Some(node.clone());
        }
        self.retire(node);
        self.former_members.retain(|former| former.key.identity() != key.identity());
        match self.membership.get_mut(node) {
            Some(member) => member.key = Some(key.clone()),
            None => self.membership.members.push(Member {
                key: Some(key.clone()),
                ..Member::new(node.clone(), MemberState::Active, None)
            }),
        }

        let forest = self.forest.clone();
        for root in self.roots_mut() {
            root.certify(&forest, node, key)?;
        }
        Ok(())
    }

    /// Makes the key of `node` a former member's. The node stays listed until it is [removed](Self::remove_member).
    pub fn retire(&mut self, node: &NodeId) {
        let Some(key) = self.membership.get_mut(node).and_then(|member| member.key.take()) else { return };
        self.founder.take_if(|first| first == node);
        let removed_in = self.counter.saturating_add(1);
        self.former_members.push(FormerMember { id: node.clone(), key, is_revoked: false, removed_in });
        for root in self.roots_mut() {
            root.intermediates.remove(node);
        }
        self.replace_acme_account_key();
    }

    /// Retires the key of `node`, and removes it from the members.
    pub fn remove_member(&mut self, node: &NodeId) {
        self.retire(node);
        self.membership.remove(node);
    }

    /// Removes `node`, which has never had a machine. Its key has signed nothing and is not kept, so that repeated
    /// attempts to add a node do not make the document grow.
    pub fn withdraw_member(&mut self, node: &NodeId) {
        self.remove_member(node);
        self.former_members.retain(|former| former.id != *node || former.is_revoked);
    }

    /// Removes `node`, and marks every key that it has had as compromised.
    pub fn revoke(&mut self, node: &NodeId) {
        self.remove_member(node);
        for former in self.former_members.iter_mut().filter(|former| former.id == *node) {
            former.is_revoked = true;
        }
    }

    /// Records that the former disk of `node` may still have the key of an intermediate CA. A prepared root has certified
    /// that key too. `node` is the name for messages, which includes the machine.
    pub fn record_unwiped_disk(&mut self, node: &str) {
        let earlier_acknowledgement = self.acknowledgement(AcknowledgedLoss::UnwipedDisk);
        for root in self.roots_mut() {
            root.expose(CaExposure::UnwipedDisk { node: node.to_owned(), earlier_acknowledgement });
        }
    }

    /// Returns the exposures of `root` that are still reported. Only those by a disk can be acknowledged, because no attacker
    /// is known to have it.
    #[must_use]
    pub fn unacknowledged_exposures<'a>(&self, root: &'a RootCa) -> Vec<&'a CaExposure> {
        let acknowledgement = self.acknowledgement(AcknowledgedLoss::UnwipedDisk);
        let is_reported = |exposure: &&CaExposure| match exposure {
            CaExposure::UnwipedDisk { earlier_acknowledgement, .. } => {
                *earlier_acknowledgement >= acknowledgement
            }
            CaExposure::RevokedNode { .. } | CaExposure::RemovedOperator { .. } => true,
        };
        root.exposures.iter().filter(is_reported).collect()
    }

    /// Generates the [next root](Self::next_root) with an intermediate for every member, in place of any prepared one.
    ///
    /// # Errors
    /// Fails if no randomness is available.
    pub fn prepare_next_root(&mut self, now: Timestamp) -> Result<(), CertificateError> {
        let mut root = RootCa::generate(&self.forest, now)?;
        for (node, key) in self.admitted() {
            root.certify(&self.forest, node, key)?;
        }
        self.next_root = Some(root);
        Ok(())
    }

    /// Takes over the roots of the `lost` forest that this one recreates, so that its clients accept the new nodes. This
    /// document must have no members yet.
    ///
    /// # Errors
    /// Fails if the private key of a root has not been unsealed.
    pub fn adopt_roots_of(&mut self, lost: &Self) -> Result<(), AdmissionError> {
        if !lost.roots().all(RootCa::has_key) {
            return Err(AdmissionError::NoRootKey);
        }
        self.root = lost.root.clone();
        self.next_root.clone_from(&lost.next_root);
        for root in self.roots_mut() {
            root.intermediates.clear();
        }
        Ok(())
    }

    /// Replaces the root with the next one, if that is prepared.
    pub fn switch_root(&mut self) {
        if let Some(next) = self.next_root.take() {
            self.root = next;
        }
    }

    /// Returns the intermediate that the servers of `node` present, with its root. That is the next root only for a node
    /// that was admitted after the key of the current one was lost.
    #[must_use]
    pub fn intermediate_of(&self, node: &NodeId) -> Option<(&str, &RootCa)> {
        self.roots().find_map(|root| Some((root.intermediates.get(node)?.as_str(), root)))
    }

    /// Returns the concatenated PEM certificates that routes trust: the intermediates of the members.
    #[must_use]
    pub fn route_ca_bundle(&self) -> String {
        self.admitted_nodes().filter_map(|node| Some(self.intermediate_of(node)?.0)).collect()
    }

    /// Returns the concatenated PEM certificates that external clients should trust: the root and a prepared one.
    #[must_use]
    pub fn client_ca_bundle(&self) -> String {
        self.roots().map(|root| root.certificate.as_str()).collect()
    }

    pub(super) fn roots(&self) -> impl Iterator<Item = &RootCa> {
        [&self.root].into_iter().chain(&self.next_root)
    }

    pub(super) fn roots_mut(&mut self) -> impl Iterator<Item = &mut RootCa> {
        [&mut self.root].into_iter().chain(&mut self.next_root)
    }
}
