//! The fake API's catalogue of server types, locations, images and prices, in the API's JSON format. The names are
//! real, but the prices are not.

use serde_json::{Value, json};

/// The fake Hetzner API's data center locations, as (name, city, network zone). The last one is in a different zone.
pub const LOCATIONS: [(&str, &str, &str); 4] = [
    ("fsn1", "Falkenstein", "eu-central"),
    ("nbg1", "Nuremberg", "eu-central"),
    ("hel1", "Helsinki", "eu-central"),
    ("ash", "Ashburn, VA", "us-east"),
];

/// The fake Hetzner API's server types, as (name, cores, memory in GB, architecture, monthly price in cents).
const SERVER_TYPES: [(&str, u32, u32, &str, u32); 6] = [
    ("cx22", 2, 4, "x86", 379),
    ("cx23", 2, 4, "x86", 349),
    ("cpx22", 2, 4, "x86", 649),
    ("cx33", 4, 8, "x86", 549),
    ("cax11", 2, 4, "arm", 379),
    ("cx43", 8, 16, "x86", 599),
];

/// Returns every pair of a CX server type and a location.
pub(super) fn cx_offers() -> impl Iterator<Item = (String, String)> {
    let types = SERVER_TYPES.into_iter().filter(|(name, ..)| name.starts_with("cx"));
    types.flat_map(|(name, ..)| LOCATIONS.map(|(location, ..)| (name.to_owned(), location.to_owned())))
}

/// Handles `GET /locations` in the fake Hetzner API.
#[must_use]
pub fn locations() -> Vec<Value> {
    let location = |(n, (name, city, zone)): (usize, &(&str, &str, &str))| {
        json!({"id": n + 1, "name": name, "description": format!("{city} DC Park 1"), "country": "DE", "city": city,
               "latitude": 50.47612, "longitude": 12.370071, "network_zone": zone})
    };
    LOCATIONS.iter().enumerate().map(location).collect()
}

/// Handles `GET /server_types` in the fake Hetzner API. `cx22` is discontinued, and `cax11` is not offered in the US
/// location.
#[must_use]
pub fn server_types() -> Vec<Value> {
    SERVER_TYPES.iter().enumerate().map(|(n, kind)| server_type(n, *kind)).collect()
}

fn server_type(n: usize, (name, cores, memory, arch, cents): (&str, u32, u32, &str, u32)) -> Value {
    let offered = || LOCATIONS.iter().filter(|(location, ..)| *location != "ash" || arch == "x86");
    let discontinued =
        json!({"announced": "2025-09-24T00:00:00Z", "unavailable_after": "2026-01-01T00:00:00Z"});
    let deprecation = if name == "cx22" { discontinued } else { Value::Null };
    let prices: Vec<Value> = offered()
        .map(|(location, ..)| {
            json!({"location": location, "price_hourly": price(f64::from(cents) / 100.0 / 624.0, 4),
                   "price_monthly": price(f64::from(cents) / 100.0, 4), "included_traffic": 21990232555520u64,
                   "price_per_tb_traffic": price(1.0, 4)})
        })
        .collect();
    let locations: Vec<Value> = offered()
        .enumerate()
        .map(|(n, (location, ..))| {
            json!({"id": n + 1, "name": location, "available": true, "recommended": true, "deprecation": deprecation})
        })
        .collect();
    json!({"id": 100 + n, "name": name, "description": name.to_uppercase(), "category": "cost_optimized",
           "cores": cores, "memory": memory, "disk": 40, "storage_type": "local", "cpu_type": "shared",
           "architecture": arch, "deprecated": false, "deprecation": null, "prices": prices, "locations": locations})
}

/// Handles `GET /images` in the fake Hetzner API. `ubuntu-22.04` is deprecated.
#[must_use]
pub fn images() -> Vec<Value> {
    let names = ["debian-12", "debian-13", "ubuntu-24.04", "ubuntu-22.04"];
    let variants = names.iter().flat_map(|name| ["x86", "arm"].map(|arch| (*name, arch)));
    let image = |(n, (name, arch)): (usize, (&str, &str))| {
        let deprecation =
            (name == "ubuntu-22.04").then(|| json!({"unavailable_after": "2099-01-01T00:00:00Z"}));
        json!({"id": 1000 + n, "deprecation": deprecation, "type": "system", "status": "available", "name": name, "description": name,
               "os_flavor": name.split('-').next(), "os_version": name.split('-').next_back(),
               "architecture": arch, "rapid_deploy": true, "labels": {}})
    };
    variants.enumerate().map(image).collect()
}

/// Handles `GET /pricing` in the fake Hetzner API, limited to the fields that are used.
#[must_use]
pub fn pricing() -> Value {
    let prices: Vec<Value> = LOCATIONS
        .iter()
        .map(|(location, ..)| {
            json!({"location": location, "price_hourly": price(0.0008, 4), "price_monthly": price(0.5, 4)})
        })
        .collect();
    json!({"pricing": {"currency": "EUR", "vat_rate": "19.00",
                       "primary_ips": [{"type": "ipv4", "prices": prices}], "server_types": []}})
}

pub(super) fn price(net: f64, digits: usize) -> Value {
    json!({"net": format!("{net:.digits$}"), "gross": format!("{:.digits$}", net * 1.19)})
}
