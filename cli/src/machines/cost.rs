//! The billable resources at a provider, and their monthly cost.

use schemars::JsonSchema;
use serde::Serialize;

use crate::ui::{Text, pluralize};

/// The cost of all resources in a cloud project that have the morpheus label, across all forests.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct MonthlyCost {
    pub servers: usize,
    pub load_balancers: usize,
    /// Number of Storage Boxes. They hold the registry, so they remain after the last forest is torn down.
    pub storage_boxes: usize,
    /// Monthly cost, excluding tax, traffic and IPv4 addresses.
    pub monthly: f64,
    /// The currency code, such as `EUR`.
    pub currency: String,
}

impl MonthlyCost {
    /// Returns a one-line summary for the operator, or `None` if there are no billable resources.
    pub fn summary(&self) -> Option<Text> {
        let Self { servers, load_balancers, storage_boxes, monthly, currency } = self;
        let boxes = if *storage_boxes == 1 { "Storage Box" } else { "Storage Boxes" };
        let mut parts: Vec<String> = Vec::new();
        if *servers > 0 {
            parts.push(pluralize(*servers, "server"));
        }
        if *load_balancers > 0 {
            parts.push(pluralize(*load_balancers, "load balancer"));
        }
        if *storage_boxes > 0 {
            parts.push(format!("{storage_boxes} {boxes}"));
        }
        let last = parts.pop()?;
        let resources = if parts.is_empty() { last } else { format!("{} and {last}", parts.join(", ")) };

        let cost = format!(
            "{monthly:.2} {currency} per month for {resources} managed by morpheus, excluding tax, traffic and \
             IPv4 addresses"
        );
        Some(Text::field("cost", cost))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monthly_cost_summary_states_the_number_of_servers_and_storage_boxes() {
        let cost = |servers, storage_boxes, monthly| MonthlyCost {
            servers,
            load_balancers: 0,
            storage_boxes,
            monthly,
            currency: "EUR".into(),
        };
        let line = cost(3, 1, 13.67).summary().unwrap().to_string();
        assert_eq!(
            line,
            "cost:     13.67 EUR per month for 3 servers and 1 Storage Box managed by morpheus, excluding \
             tax, traffic and IPv4 addresses"
        );
        assert!(cost(0, 2, 6.4).summary().unwrap().to_string().contains("for 2 Storage Boxes managed"));
        assert_eq!(cost(0, 0, 0.0).summary(), None);
    }
}
