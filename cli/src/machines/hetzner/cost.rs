//! Computes the monthly cost of the resources that morpheus manages in a project, from the API's current prices.

use std::time::Duration;

use async_trait::async_trait;
use forest_hetzner::endpoints::label_selector;
use forest_hetzner::storage::{StorageBox, StorageBoxType};
use forest_hetzner::types::{CloudServer, HetznerLocationPrice, HetznerServerType};
use futures::try_join;

use super::context::HetznerProvider;
use super::labels::{MANAGED_BY_LABEL, is_managed};
use crate::error::CliError;
use crate::machines::cost::MonthlyCost;
use crate::machines::services::Billing;

/// Timeout for fetching the cost. It is optional, so an unresponsive API must not hold up a command.
const COST_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait(?Send)]
impl Billing for HetznerProvider {
    async fn cost(&self) -> Option<MonthlyCost> {
        let cost = tokio::time::timeout(COST_QUERY_TIMEOUT, self.fetch_cost()).await.ok()?;
        cost.inspect_err(|err| tracing::info!(%err, "failed to fetch the project's cost")).ok()
    }
}

impl HetznerProvider {
    /// Fetches the Hetzner project's billed resources and their prices.
    async fn fetch_cost(&self) -> Result<MonthlyCost, CliError> {
        let api = self.api()?;
        let managed_selector = label_selector(&[MANAGED_BY_LABEL]);
        let (servers, balancers, types, currency) = try_join!(
            api.servers(&managed_selector),
            api.load_balancers(&managed_selector),
            api.server_types(),
            api.currency()
        )?;
        let storage_client = self.storage_client()?;
        let (boxes, box_types) = try_join!(storage_client.list_boxes(), storage_client.list_box_types())?;

        let mut cost = total_cost(&servers, &types, &boxes, &box_types, currency);
        cost.load_balancers = balancers.len();
        for balancer in &balancers {
            let price = monthly_price(&balancer.load_balancer_type.prices, &balancer.location.name);
            cost.monthly += price.unwrap_or_default();
        }
        Ok(cost)
    }
}

/// Adds up the net monthly prices of Hetzner resources. A resource without a known price is counted but adds no cost.
fn total_cost(
    servers: &[CloudServer],
    types: &[HetznerServerType],
    boxes: &[StorageBox],
    box_types: &[StorageBoxType],
    currency: String,
) -> MonthlyCost {
    let server_price = |server: &CloudServer| {
        // A server still describes its type after the catalogue has dropped it.
        let kind =
            types.iter().find(|kind| kind.name == server.server_type.name).unwrap_or(&server.server_type);
        monthly_price(&kind.prices, &server.location.name)
    };
    let boxes: Vec<&StorageBox> = boxes.iter().filter(|other| is_managed(&other.labels)).collect();
    let box_price = |storage_box: &&StorageBox| {
        let kind = box_types.iter().find(|kind| kind.name == storage_box.storage_box_type.name)?;
        monthly_price(&kind.prices, &storage_box.location.name)
    };
    let prices = servers.iter().filter_map(server_price).chain(boxes.iter().filter_map(box_price));
    // `sum` would return -0 for an empty iterator.
    let monthly = prices.fold(0.0, |sum, price| sum + price);
    MonthlyCost { servers: servers.len(), load_balancers: 0, storage_boxes: boxes.len(), monthly, currency }
}

pub(super) fn monthly_price(prices: &[HetznerLocationPrice], location: &str) -> Option<f64> {
    prices.iter().find(|price| price.location == location)?.price_monthly.net.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn monthly_hetzner_cost_sums_managed_servers_and_storage_boxes_at_their_location_prices() {
        let prices = |net: &str| json!([{"location": "fsn1", "price_monthly": {"net": net}}, {"location": "hel1", "price_monthly": {"net": "99"}}]);
        let server = |id: u64, kind: &str| json!({"id": id, "name": "n", "server_type": {"name": kind}, "location": {"name": "fsn1"}});
        let servers: Vec<CloudServer> =
            from_json(json!([server(1, "cx23"), server(2, "cx23"), server(3, "unknown-type")]));
        let types: Vec<HetznerServerType> =
            from_json(json!([{"id": 1, "name": "cx23", "prices": prices("3.49")}]));
        let storage_box = |owner: &str| json!({"id": 7, "storage_box_type": {"name": "bx11"}, "location": {"name": "fsn1"}, "labels": {"managed-by": owner}});
        let boxes: Vec<StorageBox> = from_json(json!([storage_box("morpheus"), storage_box("other-tool")]));
        let box_types: Vec<StorageBoxType> = from_json(json!([{"name": "bx11", "prices": prices("3.20")}]));
        let cost = total_cost(&servers, &types, &boxes, &box_types, "EUR".into());
        assert_eq!(
            (cost.servers, cost.storage_boxes, format!("{:.2}", cost.monthly)),
            (3, 1, "10.18".to_owned())
        );

        let retired = CloudServer { server_type: types[0].clone(), ..servers[0].clone() };
        assert_eq!(format!("{:.2}", total_cost(&[retired], &[], &[], &[], "EUR".into()).monthly), "3.49");
    }
}
