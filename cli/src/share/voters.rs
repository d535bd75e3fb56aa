//! The members whose reports decide which signed document is current. The module is pure.

use forest_basics::id::NodeId;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus};

/// The members that count towards a majority. A hand-made forest has none, and therefore needs none.
#[derive(Debug, Clone)]
pub(crate) struct Voters(pub(crate) Vec<NodeId>);

impl Voters {
    /// Returns the admitted members that have joined. The founders join together, so all count during a plant.
    pub(crate) fn of(document: &ForestDocument) -> Self {
        let is_planting = document.membership.status == ForestLifecycleStatus::Provisioning;
        let voters = document.membership.members.iter().filter(|member| {
            document.open_key.is_none()
                && document.key_of(&member.id).is_some()
                && (member.has_joined() || is_planting)
        });
        Self(voters.map(|member| member.id.clone()).collect())
    }

    /// Returns whether `is_selected` holds for more than half of the voters.
    pub(crate) fn most(&self, is_selected: impl Fn(&NodeId) -> bool) -> bool {
        self.0.iter().filter(|node| is_selected(node)).count() * 2 > self.0.len()
    }

    /// Returns whether `is_selected` holds for a majority, or for all voters that are not `excused`.
    pub(crate) fn suffice(&self, excused: &[NodeId], is_selected: impl Fn(&NodeId) -> bool) -> bool {
        self.most(&is_selected) || self.0.iter().all(|node| is_selected(node) || excused.contains(node))
    }
}
