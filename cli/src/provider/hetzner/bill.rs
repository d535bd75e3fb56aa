//! Computes the monthly cost of the resources that morpheus manages in a project, from the API's current prices.

use futures::try_join;

use super::api::calls::selector;
use super::api::storage::{BoxType, StorageBox};
use super::api::wire::{Server, ServerType, TypePrice};
use super::labels::MANAGED;
use super::site::Site;
use crate::failure::Failure;
use crate::forest::bill::Bill;

impl Site {
    /// Fetches the resources and their prices. If Storage Boxes cannot be listed, the result covers servers only.
    pub(super) async fn costs(&self) -> Result<Bill, Failure> {
        let api = self.api()?;
        let ours = selector(&[MANAGED]);
        let (servers, types, currency) = try_join!(api.servers(&ours), api.server_types(), api.currency())?;
        let boxes = self.boxes()?;
        let (boxes, kinds) = try_join!(boxes.boxes(), boxes.types()).unwrap_or_default();
        Ok(sum(&servers, &types, &boxes, &kinds, currency))
    }
}

/// Adds up the net monthly prices. A resource without a known price is counted but adds no cost.
fn sum(
    servers: &[Server],
    types: &[ServerType],
    boxes: &[StorageBox],
    kinds: &[BoxType],
    currency: String,
) -> Bill {
    let of_server = |server: &Server| {
        let kind = types.iter().find(|kind| kind.name == server.server_type.name)?;
        monthly(&kind.prices, &server.location.name)
    };
    let ours = |found: &&StorageBox| found.labels.get(MANAGED.0).is_some_and(|owner| owner == MANAGED.1);
    let boxes: Vec<&StorageBox> = boxes.iter().filter(ours).collect();
    let of_box = |found: &&StorageBox| {
        let kind = kinds.iter().find(|kind| kind.name == found.storage_box_type.name)?;
        monthly(&kind.prices, &found.location.name)
    };
    let all = servers.iter().filter_map(of_server).chain(boxes.iter().filter_map(of_box));
    // `sum` would return -0 for an empty iterator.
    let monthly = all.fold(0.0, |sum, price| sum + price);
    Bill { servers: servers.len(), storage_boxes: boxes.len(), monthly, currency }
}

fn monthly(prices: &[TypePrice], location: &str) -> Option<f64> {
    prices.iter().find(|price| price.location == location)?.price_monthly.net.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn cost_sums_managed_servers_and_boxes_at_their_location_prices() {
        let prices = |net: &str| json!([{"location": "fsn1", "price_monthly": {"net": net}}, {"location": "hel1", "price_monthly": {"net": "99"}}]);
        let at = |id: u64, kind: &str| json!({"id": id, "name": "n", "server_type": {"name": kind}, "location": {"name": "fsn1"}});
        let servers: Vec<Server> = read(json!([at(1, "cx23"), at(2, "cx23"), at(3, "unknown-type")]));
        let types: Vec<ServerType> = read(json!([{"id": 1, "name": "cx23", "prices": prices("3.49")}]));
        let a_box = |owner: &str| json!({"id": 7, "storage_box_type": {"name": "bx11"}, "location": {"name": "fsn1"}, "labels": {"managed-by": owner}});
        let boxes: Vec<StorageBox> = read(json!([a_box("morpheus"), a_box("other-tool")]));
        let kinds: Vec<BoxType> = read(json!([{"name": "bx11", "prices": prices("3.20")}]));
        let bill = sum(&servers, &types, &boxes, &kinds, "EUR".into());
        assert_eq!(
            (bill.servers, bill.storage_boxes, format!("{:.2}", bill.monthly)),
            (3, 1, "10.18".to_owned())
        );
    }
}
