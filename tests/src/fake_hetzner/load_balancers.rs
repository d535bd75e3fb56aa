//! The fake API's endpoints for load balancers. They refuse whatever the API's reference does not allow.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::catalogue::{LOCATIONS, price};
use super::http::HandlerResult;
use super::world::{ApiErrorResponse, FakeHetznerProject, matches_selector};

const KIND: &str = "load_balancers";
/// The types, as (name, services, targets, monthly price). The limits are real, but the prices are not.
const TYPES: [(&str, u32, u32, f64); 2] = [("lb11", 5, 25, 5.39), ("lb21", 15, 75, 16.4)];
const PORTS: RangeInclusive<u64> = 1..=65_535;

pub(super) fn types() -> Vec<Value> {
    let describe = |((name, services, targets, monthly), id): ((&str, u32, u32, f64), u64)| {
        let prices = LOCATIONS.map(|(location, ..)| {
            json!({"location": location, "price_hourly": price(monthly / 624.0, 4), "price_monthly": price(monthly, 4)})
        });
        json!({"id": id, "name": name, "max_services": services, "max_targets": targets, "deprecated": null, "prices": prices})
    };
    TYPES.into_iter().zip(1..).map(describe).collect()
}

fn invalid(field: &str) -> ApiErrorResponse {
    (422, "invalid_input", format!("invalid input in field '{field}'"))
}

fn require(field: &str, is_valid: bool) -> Result<(), ApiErrorResponse> {
    if is_valid { Ok(()) } else { Err(invalid(field)) }
}

/// Checks that `object` has all `required` keys, and no other than the `optional` ones.
fn check_keys(object: &Value, required: &[&str], optional: &[&str]) -> Result<(), ApiErrorResponse> {
    for key in required {
        require(key, object.get(key).is_some())?;
    }
    for key in object.as_object().into_iter().flat_map(|object| object.keys()) {
        require(key, required.contains(&key.as_str()) || optional.contains(&key.as_str()))?;
    }
    Ok(())
}

fn check_range(object: &Value, key: &str, range: RangeInclusive<u64>) -> Result<(), ApiErrorResponse> {
    require(key, object[key].as_u64().is_some_and(|number| range.contains(&number)))
}

fn find(
    project: &FakeHetznerProject,
    kind: &str,
    body: &Value,
    key: &str,
) -> Result<Value, ApiErrorResponse> {
    project
        .resources(kind)
        .into_iter()
        .find(|resource| resource["name"] == body[key])
        .ok_or_else(|| invalid(key))
}

pub(super) fn create(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    check_keys(body, &["name", "load_balancer_type", "location"], &["labels"])?;
    let kind = find(project, "load_balancer_types", body, "load_balancer_type")?;
    let location = find(project, "locations", body, "location")?;
    project.check_unique_name(KIND, body["name"].as_str().ok_or_else(|| invalid("name"))?)?;

    let id = project.allocate_id();
    let addresses = json!({"enabled": true, "ipv4": {"ip": format!("198.51.100.{}", id % 250)},
        "ipv6": {"ip": format!("2001:db8:f0e5:fffe::{:x}", id % 0xffff + 1)}});
    let balancer = json!({"id": id, "name": body["name"], "labels": body["labels"], "load_balancer_type": kind,
        "location": location, "public_net": addresses, "private_net": [], "algorithm": {"type": "round_robin"},
        "protection": {"delete": false}, "services": [], "targets": []});
    project.table(KIND).insert(id, balancer.clone());

    let action = project.start_action("create_load_balancer", "load_balancer", id);
    Ok((201, json!({"load_balancer": balancer, "action": action})))
}

/// Returns the service that `body` describes, with the defaults that the API adds. Only TCP with an HTTP check is simulated.
fn parse_service(body: &Value) -> Result<Value, ApiErrorResponse> {
    check_keys(body, &["protocol", "listen_port", "destination_port", "proxyprotocol", "health_check"], &[])?;
    require("protocol", body["protocol"] == "tcp")?;
    require("proxyprotocol", body["proxyprotocol"] == false)?;
    check_range(body, "listen_port", PORTS)?;
    check_range(body, "destination_port", PORTS)?;

    let check = &body["health_check"];
    check_keys(check, &["protocol", "port", "interval", "timeout", "retries", "http"], &[])?;
    require("protocol", check["protocol"] == "http")?;
    check_range(check, "port", PORTS)?;
    check_range(check, "interval", 3..=60)?;
    check_range(check, "timeout", 1..=check["interval"].as_u64().unwrap_or_default())?;
    check_range(check, "retries", 1..=5)?;

    let http = &check["http"];
    check_keys(http, &["domain", "path", "status_codes"], &["tls"])?;
    require("path", http["path"].as_str().is_some_and(|path| path.starts_with('/') && !path.contains(' ')))?;
    require("status_codes", http["status_codes"][0].is_string())?;
    require("tls", http["tls"] != true)?;

    let mut service = body.clone();
    service["health_check"]["http"]["response"] = "".into();
    Ok(service)
}

/// Returns the servers that the selectors of `balancer` match.
pub(super) fn selected_servers(project: &FakeHetznerProject, balancer: &Value) -> Vec<Value> {
    let Some(selector) = balancer["targets"][0]["label_selector"]["selector"].as_str() else {
        return Vec::new();
    };
    let mut servers = project.resources("servers");
    servers.retain(|server| matches_selector(selector, &server["labels"]));
    servers
}

pub(super) fn change(project: &mut FakeHetznerProject, id: u64, action: &str, body: &Value) -> HandlerResult {
    let mut balancer = project.get(KIND, id)?.clone();
    if project.is_locked(id) {
        return Err((423, "locked", "load balancer is locked".to_owned()));
    }
    let mut services = balancer["services"].as_array().cloned().unwrap_or_default();
    let position = services.iter().position(|service| service["listen_port"] == body["listen_port"]);

    match (action, position) {
        ("add_service", None) => services.push(parse_service(body)?),
        ("add_service", Some(_)) => {
            return Err((422, "source_port_already_used", "the port is in use".to_owned()));
        }
        ("update_service", Some(position)) => services[position] = parse_service(body)?,
        ("delete_service", Some(position)) => {
            check_keys(body, &["listen_port"], &[])?;
            services.remove(position);
        }
        ("change_type", _) => {
            check_keys(body, &["load_balancer_type"], &[])?;
            balancer["load_balancer_type"] =
                find(project, "load_balancer_types", body, "load_balancer_type")?;
        }
        ("add_target", _) => add_target(project, &mut balancer, body)?,
        _ => return Err((404, "not_found", format!("no such service, or unknown action {action}"))),
    }

    if Some(services.len() as u64) > balancer["load_balancer_type"]["max_services"].as_u64() {
        return Err((403, "resource_limit_exceeded", "service limit reached".to_owned()));
    }
    balancer["services"] = services.into();
    project.table(KIND).insert(id, balancer);
    Ok((201, json!({"action": project.start_action(action, "load_balancer", id)})))
}

fn add_target(
    project: &FakeHetznerProject,
    balancer: &mut Value,
    body: &Value,
) -> Result<(), ApiErrorResponse> {
    check_keys(body, &["type", "label_selector"], &[])?;
    require("type", body["type"] == "label_selector")?;
    check_keys(&body["label_selector"], &["selector"], &[])?;
    if balancer["targets"][0].is_object() {
        return Err((422, "target_already_defined", "the target is already defined".to_owned()));
    }

    balancer["targets"] = json!([{"type": "label_selector", "label_selector": body["label_selector"],
        "use_private_ip": false, "targets": []}]);
    if selected_servers(project, balancer).iter().any(|server| server["public_net"]["ipv4"].is_null()) {
        return Err((
            422,
            "resolve_cloud_public_targets_error",
            "a server has no public IPv4 address".to_owned(),
        ));
    }
    Ok(())
}

pub(super) fn delete(project: &mut FakeHetznerProject, id: u64) -> HandlerResult {
    if project.get(KIND, id)?["protection"]["delete"] == true {
        return Err((423, "protected", "load balancer deletion is protected".to_owned()));
    }
    project.table(KIND).remove(&id);
    Ok((201, json!({"action": project.start_action("delete_load_balancer", "load_balancer", id)})))
}
