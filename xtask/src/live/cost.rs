//! Chooses what the live check may buy, and computes an upper bound of its cost from the API's current prices.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::LOCATION;
use super::project::HetznerProject;

/// Three servers are planted, one is added, one is a replacement, and one stands behind the load balancer.
const MAX_SERVERS: f64 = 6.0;
/// Hetzner bills every started hour. The time limit and the cleanup take less than two, which can overlap three.
const MAX_BILLED_HOURS: f64 = 3.0;

/// The server types that the check allows morpheus to buy, and the most that the whole check can cost.
#[derive(Debug, PartialEq)]
pub(super) struct LivePurchasePlan {
    /// The cheapest adequate type of each family, cheapest first, because a whole family is often sold out. The list is
    /// never empty.
    pub(super) server_types: Vec<String>,
    /// The upper bound in `currency`, including VAT.
    max_cost: f64,
    currency: String,
}

impl LivePurchasePlan {
    /// Makes the plan for servers with this machine's architecture, for which the agent was built.
    pub(super) async fn fetch(project: &HetznerProject) -> anyhow::Result<Self> {
        let architecture = if cfg!(target_arch = "aarch64") { "arm" } else { "x86" };
        let server_types = project.list("server_types").await?;
        let box_types = project.list("storage_box_types").await?;
        let mut plan = Self::from_prices(architecture, &server_types, &box_types, &project.pricing().await?)?;

        let balancer_types = project.list("load_balancer_types").await?;
        let smallest = cheapest_first(balancer_types.iter()).into_iter().take(1);
        let hourly = highest_price(smallest, "price_hourly").context("Hetzner offers no load balancer")?;
        plan.max_cost += hourly * MAX_BILLED_HOURS;
        Ok(plan)
    }

    fn from_prices(
        architecture: &str,
        server_types: &[Value],
        box_types: &[Value],
        pricing: &Value,
    ) -> anyhow::Result<Self> {
        let is_adequate = |kind: &&Value| {
            kind["architecture"] == architecture
                && kind["cores"].as_u64() >= Some(2)
                && kind["memory"].as_f64() >= Some(4.0)
        };
        let name = |kind: &Value| kind["name"].as_str().unwrap_or_default().to_owned();
        let mut families = BTreeSet::new();
        let mut chosen = cheapest_first(server_types.iter().filter(is_adequate));
        chosen.retain(|kind| families.insert(name(kind).trim_end_matches(char::is_numeric).to_owned()));
        ensure!(
            !chosen.is_empty(),
            "Hetzner offers no {architecture} server with 2 cores and 4 GB in {LOCATION}"
        );
        let storage_box =
            *cheapest_first(box_types.iter()).first().context("Hetzner offers no Storage Box")?;
        let addresses = pricing["primary_ips"].as_array().into_iter().flatten();

        let server =
            highest_price(chosen.iter().copied(), "price_hourly").context("a server has no hourly price")?;
        let address = highest_price(addresses, "price_hourly").unwrap_or_default();
        let storage =
            highest_price([storage_box], "price_hourly").context("the Storage Box has no hourly price")?;
        let setup_fee = highest_price([storage_box], "setup_fee").unwrap_or_default();
        Ok(Self {
            server_types: chosen.into_iter().map(name).collect(),
            max_cost: (MAX_SERVERS * (server + address) + storage) * MAX_BILLED_HOURS + setup_fee,
            currency: pricing["currency"].as_str().unwrap_or("EUR").to_owned(),
        })
    }
}

impl fmt::Display for LivePurchasePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "The check orders the smallest Storage Box and load balancer and {MAX_SERVERS} servers ({}), and deletes \
             them within two hours.\nMaximum cost: {:.2} {} including VAT.",
            self.server_types.join(" or "),
            (self.max_cost * 100.0).ceil() / 100.0,
            self.currency
        )
    }
}

/// Returns the products that are offered in the check's location and not deprecated there, by their monthly price.
fn cheapest_first<'a>(products: impl Iterator<Item = &'a Value>) -> Vec<&'a Value> {
    let with_price = |product: &'a Value| {
        let mut locations = product["locations"].as_array().into_iter().flatten();
        let is_deprecated = !product["deprecation"].is_null()
            || locations.any(|location| location["name"] == LOCATION && !location["deprecation"].is_null());
        let price = prices(product).find(|price| price["location"] == LOCATION && !is_deprecated)?;
        Some((gross_amount(price, "price_monthly")?, product))
    };
    let mut priced: Vec<_> = products.filter_map(with_price).collect();
    priced.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    priced.into_iter().map(|(_, product)| product).collect()
}

/// Returns the highest price under `key` of any of `products` in any location.
fn highest_price<'a>(products: impl IntoIterator<Item = &'a Value>, key: &str) -> Option<f64> {
    products.into_iter().flat_map(prices).filter_map(|price| gross_amount(price, key)).reduce(f64::max)
}

fn prices(product: &Value) -> impl Iterator<Item = &Value> {
    product["prices"].as_array().into_iter().flatten()
}

fn gross_amount(price: &Value, key: &str) -> Option<f64> {
    price[key]["gross"].as_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a product that costs `hourly` in the check's location and twice as much elsewhere.
    fn product(name: &str, cores: u8, hourly: f64) -> Value {
        let price = |location: &str, hourly: f64| {
            json!({"location": location, "price_hourly": {"gross": hourly.to_string()},
                "price_monthly": {"gross": (hourly * 600.0).to_string()}, "setup_fee": {"gross": "1"}})
        };
        json!({"name": name, "architecture": "x86", "cores": cores, "memory": 4,
            "prices": [price(LOCATION, hourly), price("hel1", hourly * 2.0)]})
    }

    #[test]
    fn maximum_cost_assumes_the_most_expensive_allowed_server_for_the_whole_time_limit() {
        let mut retired = product("cx22", 2, 0.125);
        retired["locations"] = json!([{"name": LOCATION, "deprecation": {}}]);
        let servers = [
            product("cpx22", 2, 1.0),
            product("cx33", 4, 0.5),
            product("cx23", 2, 0.25),
            product("cpx12", 1, 0.125),
            retired,
        ];
        let boxes = [product("bx21", 0, 8.0), product("bx11", 0, 0.5)];
        let pricing = json!({"currency": "EUR", "primary_ips": [product("ipv4", 0, 0.25)]});

        let plan = LivePurchasePlan::from_prices("x86", &servers, &boxes, &pricing).unwrap();

        assert_eq!(plan.server_types, ["cx23", "cpx22"]);
        // (6 servers * (2.00 + 0.50) + 1.00) * 3 hours + a setup fee of 1.00.
        assert!(plan.to_string().contains("Maximum cost: 49.00 EUR"), "{plan}");
        assert!(LivePurchasePlan::from_prices("arm", &servers, &boxes, &pricing).is_err());
    }
}
