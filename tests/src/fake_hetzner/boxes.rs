//! The fake API's Storage Box endpoints: creation, access settings, protection and sub-accounts. All access protocols
//! are disabled by default.

use std::sync::Arc;

use serde_json::{Value, json};

use super::FakeHetznerHandlerState;
use super::catalogue::LOCATIONS;
use super::http::HandlerResult;
use super::world::{ApiErrorResponse, FakeHetznerProject};

/// The Hetzner Storage Box types, as (name, size in TB, monthly price in cents).
const STORAGE_BOX_TYPES: [(&str, u64, u32); 2] = [("bx21", 5, 1090), ("bx11", 1, 320)];

/// Handles `GET /storage_box_types` in the fake Hetzner API.
pub(super) fn types() -> Vec<Value> {
    let kind = |(n, (name, size, cents)): (usize, &(&str, u64, u32))| {
        let net = f64::from(*cents) / 100.0;
        let price = |(location, ..): &(&str, &str, &str)| {
            json!({"location": location, "price_hourly": {"net": "0.0051", "gross": "0.0061"},
                   "price_monthly": {"net": format!("{net:.4}"), "gross": format!("{:.4}", net * 1.19)},
                   "setup_fee": {"net": "1.5000", "gross": "1.7850"}})
        };
        json!({"id": 1300 + n, "name": name, "description": name.to_uppercase(), "size": size << 40,
               "snapshot_limit": 10, "automatic_snapshot_limit": 10, "subaccounts_limit": 200,
               "prices": LOCATIONS.iter().map(price).collect::<Vec<_>>(), "deprecation": null})
    };
    STORAGE_BOX_TYPES.iter().enumerate().map(kind).collect()
}

pub(super) fn create(shared: &Arc<FakeHetznerHandlerState>, body: &Value) -> HandlerResult {
    let password = validate_password(body)?;
    let mut project = shared.project();
    let id = project.allocate_id();
    let mut access_settings = disabled_access_settings();
    merge(&mut access_settings, &body["access_settings"]);
    let resource = json!({"id": id, "name": body["name"], "username": null, "server": null, "system": null,
        "status": "initializing", "storage_box_type": {"name": body["storage_box_type"]},
        "location": {"name": body["location"]}, "access_settings": access_settings, "labels": body["labels"],
        "protection": {"delete": false}, "created": "2026-11-22T20:16:55+00:00"});
    project.table("storage_boxes").insert(id, resource.clone());
    let action = project.start_action("create_storage_box", "storage_box", id);
    drop(project);
    (shared.hooks.on_storage_box_ordered)(password);
    Ok((201, json!({"storage_box": resource, "action": action})))
}

/// Handles `DELETE /storage_boxes/{id}` in the fake Hetzner API. The box's subaccounts are deleted with it.
pub(super) fn delete(project: &mut FakeHetznerProject, id: u64) -> HandlerResult {
    if project.get("storage_boxes", id)?["protection"]["delete"] == true {
        return Err((423, "protected", "the Storage Box is protected against deletion".to_owned()));
    }
    project.table("storage_boxes").remove(&id);
    project.table("subaccounts").retain(|_, account| account["storage_box"] != id);
    Ok((200, json!({"action": project.start_action("delete", "storage_box", id)})))
}

pub(super) fn run_action(
    project: &mut FakeHetznerProject,
    id: u64,
    action_name: &str,
    body: &Value,
) -> HandlerResult {
    let mut resource = project.get("storage_boxes", id)?.clone();
    match action_name {
        "update_access_settings" => merge(&mut resource["access_settings"], body),
        "change_protection" => merge(&mut resource["protection"], body),
        _ => return Err((404, "not_found", format!("unknown action {action_name}"))),
    }
    project.table("storage_boxes").insert(id, resource);
    Ok((201, json!({"action": project.start_action(action_name, "storage_box", id)})))
}

fn validate_password(body: &Value) -> Result<&str, ApiErrorResponse> {
    let password = body["password"].as_str().unwrap_or_default();
    let has = |kind: fn(char) -> bool| password.contains(kind);
    let has_required_classes =
        has(char::is_lowercase) && has(char::is_uppercase) && has(|c| c.is_ascii_digit());
    match (12..=128).contains(&password.chars().count())
        && has_required_classes
        && has(|c| !c.is_alphanumeric())
    {
        true => Ok(password),
        false => Err((422, "invalid_input", "invalid input in field 'password'".to_owned())),
    }
}

/// Handles `POST /storage_boxes/{id}/subaccounts` in the fake Hetzner API.
pub(super) fn create_subaccount(
    shared: &Arc<FakeHetznerHandlerState>,
    storage_box: u64,
    body: &Value,
) -> HandlerResult {
    let password = validate_password(body)?;
    let mut project = shared.project();
    let main_username =
        project.get("storage_boxes", storage_box)?["username"].as_str().unwrap_or_default().to_owned();
    // A Storage Box runs only one action at a time.
    if project.is_locked(storage_box) {
        return Err((423, "locked", "the Storage Box is locked by another action".to_owned()));
    }
    let id = project.allocate_id();
    let mut access_settings = disabled_access_settings();
    merge(&mut access_settings, &body["access_settings"]);
    project.storage_box_names.subaccount_count += 1;
    let username = format!("{main_username}-sub{}", project.storage_box_names.subaccount_count);
    let resource = json!({"id": id, "name": username, "username": null, "server": null, "storage_box": storage_box,
        "home_directory": body["home_directory"], "description": body["description"], "labels": body["labels"],
        "access_settings": access_settings, "created": "2026-11-22T20:16:55+00:00"});
    project.table("subaccounts").insert(id, resource);
    let action = project.start_action("create_subaccount", "storage_box", storage_box);
    project.update("actions", super::world::resource_id(&action), json!({"subaccount_id": id}));
    drop(project);
    (shared.hooks.on_subaccount_changed)(&username, Some(password));
    Ok((201, json!({"subaccount": {"id": id, "storage_box": storage_box}, "action": action})))
}

/// Handles `DELETE /storage_boxes/{id}/subaccounts/{id}` in the fake Hetzner API.
pub(super) fn delete_subaccount(
    shared: &Arc<FakeHetznerHandlerState>,
    storage_box: u64,
    id: u64,
) -> HandlerResult {
    let mut project = shared.project();
    let name = project.get("subaccounts", id)?["name"].as_str().unwrap_or_default().to_owned();
    if project.is_locked(storage_box) {
        return Err((423, "locked", "the Storage Box is locked by another action".to_owned()));
    }
    project.table("subaccounts").remove(&id);
    let action = project.start_action("delete_subaccount", "storage_box", storage_box);
    drop(project);
    (shared.hooks.on_subaccount_changed)(&name, None);
    Ok((200, json!({"action": action})))
}

/// Handles `POST /storage_boxes/{id}/subaccounts/{id}/actions/update_access_settings` in the fake Hetzner API.
pub(super) fn update_subaccount_access(
    project: &mut FakeHetznerProject,
    storage_box: u64,
    id: u64,
    body: &Value,
) -> HandlerResult {
    let mut resource = project.get("subaccounts", id)?.clone();
    merge(&mut resource["access_settings"], body);
    project.table("subaccounts").insert(id, resource);
    Ok((201, json!({"action": project.start_action("update_access_settings", "storage_box", storage_box)})))
}

/// Returns the JSON of a Hetzner Storage Box as an operator would have created it in the console.
pub(super) fn operator_storage_box(id: u64, name: &str, username: &str, server: &str) -> Value {
    json!({"id": id, "name": name, "username": username, "server": server, "status": "active",
        "storage_box_type": {"name": "bx11"}, "location": {"name": "fsn1"}, "access_settings": disabled_access_settings(),
        "labels": {}, "protection": {"delete": false}})
}

fn disabled_access_settings() -> Value {
    json!({"reachable_externally": false, "samba_enabled": false, "ssh_enabled": false, "webdav_enabled": false,
           "zfs_enabled": false})
}

fn merge(into: &mut Value, change: &Value) {
    if let (Some(into), Some(change)) = (into.as_object_mut(), change.as_object()) {
        into.extend(change.clone());
    }
}
