//! Names and labels of all created resources. A random instance label distinguishes forests of the same name that were
//! planted from different registries or at different times. The module is pure.

use forest_basics::binary::Sha256;
use forest_basics::id::{ForestId, NodeId};
use forest_hetzner::endpoints::label_selector;
use forest_hetzner::types::ResourceLabels;

/// Label on every Hetzner resource that morpheus manages.
pub const MANAGED_BY_LABEL: (&str, &str) = ("managed-by", "morpheus");

/// Converts pairs of a name and a value to labels.
pub(super) fn to_labels(pairs: &[(&str, &str)]) -> ResourceLabels {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns whether morpheus manages the resource that has these labels.
pub(super) fn is_managed(labels: &ResourceLabels) -> bool {
    labels.get(MANAGED_BY_LABEL.0).is_some_and(|owner| owner == MANAGED_BY_LABEL.1)
}

/// Returns the ID of the node for which the resource with these labels was created, or an empty string if there is none.
pub(super) fn node_label(labels: &ResourceLabels) -> &str {
    labels.get("node").map_or("", String::as_str)
}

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
        to_labels(&[MANAGED_BY_LABEL, ("forest", self.forest.as_str()), ("instance", &self.instance_id)])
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
        label_selector(&[MANAGED_BY_LABEL, ("forest", self.forest.as_str())])
    }

    /// Returns the Hetzner label selector for the current and future servers behind the firewall and the load balancer.
    pub fn firewall_selector(&self) -> String {
        label_selector(&[("forest", self.forest.as_str()), ("instance", &self.instance_id)])
    }

    /// Returns the name of the directories in which this machine keeps files of the forest instance.
    pub(super) fn directory_name(&self) -> String {
        // The instance ID comes from the registry, which nodes can write, so it must not choose the path.
        format!("{}-{}", self.forest, Sha256::digest(&self.instance_id).hex_prefix(8))
    }

    pub fn firewall_name(&self) -> String {
        format!("morpheus-{}", self.forest)
    }

    pub fn load_balancer_name(&self) -> String {
        format!("morpheus-{}", self.forest)
    }

    /// Returns the name of the forest's placement group with this number, from 1.
    pub fn placement_group_name(&self, number: usize) -> String {
        format!("morpheus-{}-{number}", self.forest)
    }
}
