//! The members of a forest. morpheus signs them before it creates or removes any machine. The nodes of a hand-made forest
//! add themselves, and are active from the start.
//!
//! ```text
//! joining ──seen healthy──► active ──shrink, replace──► leaving ──data moved, machine removed──► (no member)
//!    └───────────────────────────────────────────────────▲
//! ```

use forest_basics::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::keys::NodePublicKey;

/// The members and the status of a forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The status of the forest as a whole.
    pub status: ForestLifecycleStatus,
    /// The members, the oldest first.
    pub members: Vec<Member>,
    /// The number in the name of the next node. It never decreases, so that no name is used twice.
    pub next_node: u64,
}

/// The lifecycle status of a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ForestLifecycleStatus {
    /// Not all of the forest's first nodes have been seen healthy yet.
    Provisioning,
    /// The forest is fully planted.
    Active,
    /// The forest is being torn down.
    Removing,
}

/// A node of the forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    pub id: NodeId,
    /// Whether the node is joining, active or leaving.
    pub state: MemberState,
    /// The node whose successor this one is. It is kept, so that a repeated `node replace` adds no second successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// The admitted key. A member has none until its machine is prepared, and loses it before that is removed.
    pub(super) key: Option<NodePublicKey>,
    /// Whether the node is leaving without ever having been active.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_join_cancelled: bool,
}

impl Member {
    /// Returns a member whose key is yet to be [admitted](super::ForestDocument::admit).
    #[must_use]
    pub fn new(id: NodeId, state: MemberState, replaces: Option<NodeId>) -> Self {
        Self { id, state, replaces, key: None, is_join_cancelled: false }
    }

    /// Returns whether the node has been seen healthy, whether or not it is leaving now.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.state != MemberState::Joining && !self.is_join_cancelled
    }
}

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The node has never been seen healthy, and may not have a machine yet.
    Joining,
    /// The node has been seen healthy.
    Active,
    /// The node is to be removed. It stays a full peer until it is told to leave and has moved its data.
    Leaving,
}

impl Default for Membership {
    fn default() -> Self {
        Self { status: ForestLifecycleStatus::Provisioning, members: Vec::new(), next_node: 1 }
    }
}

impl Membership {
    /// Returns the names of all members.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.members.iter().map(|member| member.id.clone()).collect()
    }

    /// Returns the names of the members in `state`.
    #[must_use]
    pub fn in_state(&self, state: MemberState) -> Vec<NodeId> {
        self.members.iter().filter(|member| member.state == state).map(|member| member.id.clone()).collect()
    }

    /// Returns the state of `node`, or `None` if it is not a member.
    #[must_use]
    pub fn state_of(&self, node: &NodeId) -> Option<MemberState> {
        self.members.iter().find(|member| member.id == *node).map(|member| member.state)
    }

    /// Returns the member that replaces `node`, unless that member is itself leaving.
    #[must_use]
    pub fn successor_of(&self, node: &NodeId) -> Option<&NodeId> {
        let mut staying = self.members.iter().filter(|member| member.state != MemberState::Leaving);
        staying.find(|member| member.replaces.as_ref() == Some(node)).map(|member| &member.id)
    }

    /// Changes the state of `node`, if it is a member.
    pub fn set_state(&mut self, node: &NodeId, state: MemberState) {
        if let Some(member) = self.get_mut(node) {
            member.is_join_cancelled = state == MemberState::Leaving && !member.has_joined();
            member.state = state;
        }
        self.finish_planting();
    }

    /// Returns the same members, of which none is admitted.
    #[must_use]
    pub fn without_keys(&self) -> Self {
        let mut membership = self.clone();
        for member in &mut membership.members {
            member.key = None;
        }
        membership
    }

    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.id == *node)
    }

    pub(super) fn remove(&mut self, node: &NodeId) {
        self.members.retain(|member| member.id != *node);
        self.finish_planting();
    }

    fn finish_planting(&mut self) {
        if self.status == ForestLifecycleStatus::Provisioning
            && self.members.iter().all(|member| member.state == MemberState::Active)
        {
            self.status = ForestLifecycleStatus::Active;
        }
    }
}
