//! Names and labels of all created resources. A random instance label distinguishes forests of the same name that were
//! planted from different registries or at different times. The module is pure.

use forest_core::id::{ForestId, NodeId};

use super::api::types::ResourceLabels;
use crate::record::node_number;

/// Label on every Hetzner resource that morpheus manages.
pub const MANAGED_BY_LABEL: (&str, &str) = ("managed-by", "morpheus");
/// Maximum number of servers in a placement group.
const MAX_PLACEMENT_GROUP_SIZE: u64 = 10;

/// Identifies one instance of a forest in the labels of Hetzner resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForestCloudLabels {
    pub forest: ForestId,
    /// Random instance ID, generated when the forest was added to the registry.
    pub instance_id: String,
}

impl ForestCloudLabels {
    /// Returns the labels for forest-wide Hetzner resources, such as the firewall.
    pub fn labels(&self) -> ResourceLabels {
        let pairs = [MANAGED_BY_LABEL, ("forest", self.forest.as_str()), ("instance", &self.instance_id)];
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// Returns the labels for a node's Hetzner server.
    pub fn node_labels(&self, node: &NodeId) -> ResourceLabels {
        let mut labels = self.labels();
        labels.insert("node".to_owned(), node.to_string());
        labels
    }

    /// Returns whether a Hetzner resource with the given labels belongs to this forest instance.
    pub fn matches(&self, labels: &ResourceLabels) -> bool {
        self.labels().iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Returns a label selector for the Hetzner resources of every forest with this name, including other instances.
    pub fn forest_selector(&self) -> String {
        crate::machines::hetzner::api::endpoints::label_selector(&[
            MANAGED_BY_LABEL,
            ("forest", self.forest.as_str()),
        ])
    }

    /// Returns the Hetzner label selector for the current and future servers that the firewall applies to.
    pub fn firewall_selector(&self) -> String {
        crate::machines::hetzner::api::endpoints::label_selector(&[
            ("forest", self.forest.as_str()),
            ("instance", &self.instance_id),
        ])
    }

    pub fn firewall_name(&self) -> String {
        format!("morpheus-{}", self.forest)
    }

    /// Returns the name of a node's placement group. Node numbers are never reused, so a group cannot overflow.
    pub fn placement_group_name(&self, node: &NodeId) -> String {
        let number = node_number(node.as_str()).unwrap_or(1);
        format!("morpheus-{}-{}", self.forest, number.saturating_sub(1) / MAX_PLACEMENT_GROUP_SIZE + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_consecutive_nodes_share_a_hetzner_placement_group() {
        let forest_labels =
            ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: "p".to_owned() };
        let group = |n: u64| forest_labels.placement_group_name(&format!("grove-node-{n}").parse().unwrap());
        assert_eq!((group(1), group(10)), ("morpheus-grove-1".to_owned(), "morpheus-grove-1".to_owned()));
        assert_eq!(group(11), "morpheus-grove-2");
    }
}
