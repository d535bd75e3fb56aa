//! The fake API's private networks, in the format of the vendor's OpenAPI specification of May 2026.
//!
//! That specification lists `no_subnet_available` only for attaching an existing server. The fake assumes that creating
//! a server fails in the same way.

use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::catalogue::LOCATIONS;
use super::http::HandlerResult;
use super::world::{ApiErrorResponse, FakeHetznerProject};

/// Prefix length of the smallest network.
const MAX_PREFIX_LEN: u8 = 24;

impl FakeHetznerProject {
    /// Adds a network with the subnet 10.0.1.0/24, which has the type `subnet_type` and is in the network zone `zone`.
    ///
    /// # Panics
    /// Panics if the API would refuse the network.
    pub fn add_network(&mut self, name: &str, subnet_type: &str, zone: &str) {
        let subnet = json!({"type": subnet_type, "network_zone": zone, "ip_range": "10.0.1.0/24"});
        create(self, &json!({"name": name, "ip_range": "10.0.0.0/16", "subnets": [subnet]}))
            .expect("the network is invalid");
    }
}

/// Handles `POST /networks`. Unlike the real API, it needs a range for each subnet.
pub(super) fn create(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    let invalid = |field: &str| (422, "invalid_input", format!("invalid input in field '{field}'"));
    let name = body["name"].as_str().ok_or_else(|| invalid("name"))?;
    project.check_unique_name("networks", name)?;
    let range = ip_range(body).ok_or_else(|| invalid("ip_range"))?;
    if !range.network().is_private() || range.prefix_len() > MAX_PREFIX_LEN {
        return Err(invalid("ip_range"));
    }

    let mut subnets = items(&body["subnets"]).to_vec();
    for subnet in &mut subnets {
        let is_valid = matches!(subnet["type"].as_str(), Some("cloud" | "server" | "vswitch"))
            && LOCATIONS.iter().any(|(.., zone)| subnet["network_zone"] == *zone)
            && ip_range(subnet).is_some_and(|part| range.contains(&part));
        if !is_valid {
            return Err(invalid("subnets"));
        }
        subnet["gateway"] = json!(range.hosts().next());
    }

    let id = project.allocate_id();
    let network = json!({"id": id, "name": name, "ip_range": body["ip_range"], "subnets": subnets, "routes": [],
        "servers": [], "load_balancers": [], "protection": {"delete": false}, "expose_routes_to_vswitch": false,
        "labels": body["labels"].as_object().cloned().unwrap_or_default(), "created": "2026-11-22T20:16:55+00:00"});
    project.table("networks").insert(id, network.clone());
    Ok((201, json!({"network": network})))
}

/// Handles `DELETE /networks/ID`, which also detaches the servers.
pub(super) fn delete(project: &mut FakeHetznerProject, id: u64) -> HandlerResult {
    project.get("networks", id)?;
    project.table("networks").remove(&id);

    for server in project.table("servers").values_mut() {
        if let Value::Array(attachments) = &mut server["private_net"] {
            attachments.retain(|attachment| attachment["network"] != id);
        }
    }
    Ok((204, Value::Null))
}

/// Returns the `private_net` of the server that `request` creates in `location`: a free address in each of its networks.
pub(super) fn choose_addresses(
    project: &FakeHetznerProject,
    request: &Value,
    location: &Value,
) -> Result<Vec<Value>, ApiErrorResponse> {
    let servers = project.resources("servers");
    let taken: Vec<&Value> = servers.iter().flat_map(|server| items(&server["private_net"])).collect();

    let mut attachments = Vec::new();
    for id in items(&request["networks"]) {
        let network = project.get("networks", id.as_u64().unwrap_or_default())?;
        let subnets = items(&network["subnets"]).iter().filter(|subnet| {
            subnet["network_zone"] == location["network_zone"] && subnet["type"] != "vswitch"
        });

        // The first address may be that of the gateway.
        let mut addresses = subnets.filter_map(ip_range).flat_map(|range| range.hosts().skip(1));
        let free = addresses
            .find(|ip| !taken.iter().any(|other| other["network"] == *id && other["ip"] == json!(ip)));
        let Some(ip) = free else {
            return Err((422, "no_subnet_available", "the network has no address for the server".to_owned()));
        };

        let mac_address = format!("86:00:00:00:00:{:02x}", ip.octets()[3]);
        attachments.push(json!({"network": id, "ip": ip, "alias_ips": [], "mac_address": mac_address}));
    }
    Ok(attachments)
}

/// Records the result of [`choose_addresses`] in the server and in its networks.
pub(super) fn attach(project: &mut FakeHetznerProject, server_id: u64, attachments: &[Value]) {
    project.update("servers", server_id, json!({"private_net": attachments}));

    for network in project.table("networks").values_mut() {
        if attachments.iter().any(|attachment| attachment["network"] == network["id"])
            && let Value::Array(servers) = &mut network["servers"]
        {
            servers.push(server_id.into());
        }
    }
}

fn ip_range(resource: &Value) -> Option<Ipv4Net> {
    resource["ip_range"].as_str()?.parse().ok()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
