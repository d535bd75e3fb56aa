//! The fake API's endpoints for creating, rebuilding, powering on and off, and deleting servers.

use std::sync::Arc;

use serde_json::{Value, json};

use super::FakeHetznerHandlerState;
use super::http::HandlerResult;
use super::keys::{ordered_keys, root_password};
use super::networks;
use super::world::{ApiErrorResponse, FakeHetznerProject, resource_id};

/// Maximum length of a server's cloud-init user data, in characters.
const MAX_USER_DATA_CHARS: usize = 32_768;
/// Maximum number of servers in a placement group.
const MAX_PLACEMENT_GROUP_SERVERS: usize = 10;

pub(super) fn create(shared: &Arc<FakeHetznerHandlerState>, body: &Value) -> HandlerResult {
    let keys = ordered_keys(&shared.project(), body)?;
    let (server_id, response) = {
        let mut project = shared.project();
        let server = validate_create_request(&project, body)?;
        let [_, location, _] = &server;
        let private_addresses = networks::choose_addresses(&project, body, location)?;
        reserve_capacity(&mut project, body)?;
        let server_id = project.allocate_id();
        let server = server_json(server_id, &server, body, &(shared.hooks.server_network)(server_id));
        project.table("servers").insert(server_id, server.clone());
        project.injected_keys.insert(server_id, keys.clone());
        join_placement_group(&mut project, body, server_id);
        networks::attach(&mut project, server_id, &private_addresses);
        let action = project.start_action("create_server", "server", server_id);
        let next = project.start_action("start_server", "server", server_id);
        if shared.hooks.on_server_created.is_some() {
            project.servers_being_created.insert(server_id);
        }
        (
            server_id,
            json!({"server": server, "action": action, "next_actions": [next], "root_password": root_password(&keys)}),
        )
    };
    if let Some(on_created) = shared.hooks.on_server_created.clone() {
        let guard = ServerBeingCreatedGuard(Arc::clone(shared), server_id);
        let mut body = body.clone();
        body["ssh_keys"] = json!(keys);
        tokio::task::spawn_blocking(move || {
            on_created(server_id, body);
            drop(guard);
        });
    }
    Ok((201, response))
}

/// Replaces a server's simulated machine with one that runs the request's user data, and has the ssh keys of the
/// original order.
pub(super) fn rebuild(shared: &Arc<FakeHetznerHandlerState>, server_id: u64, body: &Value) -> HandlerResult {
    let mut project = shared.project();
    let name = project.get("servers", server_id)?["name"].clone();
    project.get("images", body["image"].as_str().and_then(|id| id.parse().ok()).unwrap_or_default())?;
    if project.is_locked(server_id) {
        return Err((423, "locked", "server is locked".to_owned()));
    }
    let keys = project.injected_keys.get(&server_id).cloned().unwrap_or_default();
    let action = project.start_action("rebuild_server", "server", server_id);
    if let Some(on_created) = shared.hooks.on_server_created.clone() {
        project.servers_being_created.insert(server_id);
        let guard = ServerBeingCreatedGuard(Arc::clone(shared), server_id);
        let on_deleted = Arc::clone(&shared.hooks.on_server_deleted);
        let request = json!({"name": name, "user_data": body["user_data"], "ssh_keys": keys});
        tokio::task::spawn_blocking(move || {
            on_deleted(server_id);
            on_created(server_id, request);
            drop(guard);
        });
    }
    Ok((201, json!({"action": action, "root_password": root_password(&keys)})))
}

/// A guard that marks a cloud server's simulated machine as being created, until it is dropped.
struct ServerBeingCreatedGuard(Arc<FakeHetznerHandlerState>, u64);

impl Drop for ServerBeingCreatedGuard {
    fn drop(&mut self) {
        self.0.project().servers_being_created.remove(&self.1);
    }
}

/// Validates a request to create a cloud server, and returns its server type, location and image.
fn validate_create_request(
    project: &FakeHetznerProject,
    body: &Value,
) -> Result<[Value; 3], ApiErrorResponse> {
    let text = |key: &str| body[key].as_str().unwrap_or_default();
    let invalid = |field: &str| (422, "invalid_input", format!("invalid input in field '{field}'"));
    let find_by_name = |kind: &str, name: &str| {
        project.resources(kind).into_iter().find(|resource| resource["name"] == name)
    };
    if !is_host_name(text("name")) {
        return Err(invalid("name"));
    }
    project.check_unique_name("servers", text("name"))?;
    if text("user_data").chars().count() > MAX_USER_DATA_CHARS {
        return Err(invalid("user_data"));
    }
    let kind = find_by_name("server_types", text("server_type")).ok_or_else(|| invalid("server_type"))?;
    let location = find_by_name("locations", text("location")).ok_or_else(|| invalid("location"))?;
    let image =
        project.get("images", body["image"].as_u64().unwrap_or_default()).map_err(|_| invalid("image"))?;
    if image["architecture"] != kind["architecture"] {
        return Err(invalid("image"));
    }
    if !kind["locations"]
        .as_array()
        .is_some_and(|locations| locations.iter().any(|p| p["name"] == location["name"]))
    {
        return Err((422, "unsupported_error", "server type is not supported at this location".to_owned()));
    }
    if project.resources("servers").len() >= project.server_limit {
        return Err((403, "resource_limit_exceeded", "server limit reached".to_owned()));
    }
    if let Some(group) = body["placement_group"].as_u64() {
        let group = project.get("placement_groups", group)?;
        if group["servers"].as_array().is_some_and(|servers| servers.len() >= MAX_PLACEMENT_GROUP_SERVERS) {
            return Err((409, "placement_error", "placement group is full".to_owned()));
        }
    }
    Ok([kind, location, image.clone()])
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() < 64
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.')
}

fn reserve_capacity(project: &mut FakeHetznerProject, body: &Value) -> Result<(), ApiErrorResponse> {
    let key = |key: &str| body[key].as_str().unwrap_or_default().to_owned();
    match project.capacity.get_mut(&(key("server_type"), key("location"))) {
        // The live API has three ways to say this.
        Some(0) => Err(match key("location").as_str() {
            "fsn1" => (422, "invalid_input", "unsupported location for server type".to_owned()),
            "nbg1" => (403, "maintenance", "cannot perform operation due to maintenance".to_owned()),
            _ => (412, "resource_unavailable", "error during placement".to_owned()),
        }),
        Some(remaining) => {
            *remaining -= 1;
            Ok(())
        }
        None => Ok(()),
    }
}

fn server_json(server_id: u64, [kind, location, image]: &[Value; 3], body: &Value, network: &str) -> Value {
    let v4 = body["public_net"]["enable_ipv4"].as_bool().unwrap_or(true);
    let ipv4 = json!({"id": server_id + 1, "ip": format!("203.0.113.{}", server_id % 250), "blocked": false});
    json!({"id": server_id, "name": body["name"], "status": "initializing", "created": "2026-11-22T20:16:55+00:00",
        "public_net": {"ipv4": if v4 { ipv4 } else { Value::Null },
                       "ipv6": {"id": server_id + 2, "ip": network, "blocked": false, "dns_ptr": []},
                       "floating_ips": [], "firewalls": []},
        "private_net": [], "server_type": kind, "location": location, "image": image, "iso": null,
        "rescue_enabled": false, "locked": false, "backup_window": null, "outgoing_traffic": null,
        "ingoing_traffic": null, "included_traffic": 0, "protection": {"delete": false, "rebuild": false},
        "labels": body["labels"], "volumes": [], "load_balancers": [], "primary_disk_size": 40,
        "placement_group": body["placement_group"]})
}

fn join_placement_group(project: &mut FakeHetznerProject, body: &Value, server_id: u64) {
    if let Some(group) = body["placement_group"].as_u64()
        && let Some(Value::Array(servers)) =
            project.table("placement_groups").get_mut(&group).map(|group| &mut group["servers"])
    {
        servers.push(server_id.into());
    }
}

pub(super) fn delete(shared: &Arc<FakeHetznerHandlerState>, server_id: u64) -> HandlerResult {
    let action = {
        let mut project = shared.project();
        let server = project.get("servers", server_id)?;
        if server["protection"]["delete"] == true {
            return Err((423, "protected", "server deletion is protected".to_owned()));
        }
        if project.is_locked(server_id) {
            return Err((423, "locked", "server is locked".to_owned()));
        }
        project.remove_server(server_id);
        project.start_action("delete_server", "server", server_id)
    };
    let on_deleted = Arc::clone(&shared.hooks.on_server_deleted);
    tokio::task::spawn_blocking(move || on_deleted(server_id));
    Ok((200, json!({"action": action})))
}

pub(super) fn power_on(project: &mut FakeHetznerProject, server_id: u64) -> HandlerResult {
    let server_id = resource_id(project.get("servers", server_id)?);
    Ok((201, json!({"action": project.start_action("start_server", "server", server_id)})))
}

/// Stops a server's simulated machine, which does not start again.
pub(super) fn power_off(shared: &Arc<FakeHetznerHandlerState>, server_id: u64) -> HandlerResult {
    let action = {
        let mut project = shared.project();
        project.get("servers", server_id)?;
        project.start_action("stop_server", "server", server_id)
    };
    let on_deleted = Arc::clone(&shared.hooks.on_server_deleted);
    tokio::task::spawn_blocking(move || on_deleted(server_id));
    Ok((201, json!({"action": action})))
}
