//! The fake API's Storage Box endpoints: creation, access settings, protection and sub-accounts. All access protocols
//! are disabled by default.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Shared;
use super::catalogue::LOCATIONS;
use super::http::Answer;
use super::world::{Refusal, World};

/// The Storage Box types, as (name, size in TB, monthly price in cents).
const TYPES: [(&str, u64, u32); 2] = [("bx21", 5, 1090), ("bx11", 1, 320)];

/// `GET /storage_box_types`
pub(super) fn types() -> Vec<Value> {
    let kind = |(n, (name, size, cents)): (usize, &(&str, u64, u32))| {
        let net = f64::from(*cents) / 100.0;
        let price = |(place, ..): &(&str, &str, &str)| {
            json!({"location": place, "price_hourly": {"net": "0.0051", "gross": "0.0061"},
                   "price_monthly": {"net": format!("{net:.4}"), "gross": format!("{:.4}", net * 1.19)},
                   "setup_fee": {"net": "0.0000", "gross": "0.0000"}})
        };
        json!({"id": 1300 + n, "name": name, "description": name.to_uppercase(), "size": size << 40,
               "snapshot_limit": 10, "automatic_snapshot_limit": 10, "subaccounts_limit": 200,
               "prices": LOCATIONS.iter().map(price).collect::<Vec<_>>(), "deprecation": null})
    };
    TYPES.iter().enumerate().map(kind).collect()
}

pub(super) fn create(shared: &Arc<Shared>, body: &Value) -> Answer {
    let password = password(body)?;
    let mut world = shared.world();
    let (id, mut switches) = (world.fresh(), shut());
    merge(&mut switches, &body["access_settings"]);
    let made = json!({"id": id, "name": body["name"], "username": null, "server": null, "system": null,
        "status": "initializing", "storage_box_type": {"name": body["storage_box_type"]},
        "location": {"name": body["location"]}, "access_settings": switches, "labels": body["labels"],
        "protection": {"delete": false}, "created": "2026-11-22T20:16:55+00:00"});
    world.table("storage_boxes").insert(id, made.clone());
    let action = world.begin("create_storage_box", "storage_box", id);
    drop(world);
    (shared.hooks.ordered)(password);
    Ok((201, json!({"storage_box": made, "action": action})))
}

pub(super) fn act(world: &mut World, id: u64, what: &str, body: &Value) -> Answer {
    let mut found = world.get("storage_boxes", id)?.clone();
    match what {
        "update_access_settings" => merge(&mut found["access_settings"], body),
        "change_protection" => merge(&mut found["protection"], body),
        _ => return Err((404, "not_found", format!("unknown action {what}"))),
    }
    world.table("storage_boxes").insert(id, found);
    Ok((201, json!({"action": world.begin(what, "storage_box", id)})))
}

fn password(body: &Value) -> Result<&str, Refusal> {
    let password = body["password"].as_str().unwrap_or_default();
    let has = |kind: fn(char) -> bool| password.contains(kind);
    let kinds = has(char::is_lowercase) && has(char::is_uppercase) && has(|c| c.is_ascii_digit());
    match (12..=128).contains(&password.chars().count()) && kinds && has(|c| !c.is_alphanumeric()) {
        true => Ok(password),
        false => Err((422, "invalid_input", "invalid input in field 'password'".to_owned())),
    }
}

/// `POST /storage_boxes/{id}/subaccounts`
pub(super) fn add_account(shared: &Arc<Shared>, storage_box: u64, body: &Value) -> Answer {
    let password = password(body)?;
    let mut world = shared.world();
    let main = world.get("storage_boxes", storage_box)?["username"].as_str().unwrap_or_default().to_owned();
    // A Storage Box runs only one action at a time.
    if world.is_locked(storage_box) {
        return Err((423, "locked", "the Storage Box is locked by another action".to_owned()));
    }
    let (id, mut switches) = (world.fresh(), shut());
    merge(&mut switches, &body["access_settings"]);
    world.accounts += 1;
    let username = format!("{main}-sub{}", world.accounts);
    let made = json!({"id": id, "name": username, "username": null, "server": null, "storage_box": storage_box,
        "home_directory": body["home_directory"], "description": body["description"], "labels": body["labels"],
        "access_settings": switches, "created": "2026-11-22T20:16:55+00:00"});
    world.table("subaccounts").insert(id, made);
    let action = world.begin("create_subaccount", "storage_box", storage_box);
    world.edit("actions", super::world::id(&action), json!({"subaccount_id": id}));
    drop(world);
    (shared.hooks.account)(&username, Some(password));
    Ok((201, json!({"subaccount": {"id": id, "storage_box": storage_box}, "action": action})))
}

/// `DELETE /storage_boxes/{id}/subaccounts/{id}`
pub(super) fn remove_account(shared: &Arc<Shared>, storage_box: u64, id: u64) -> Answer {
    let mut world = shared.world();
    let name = world.get("subaccounts", id)?["name"].as_str().unwrap_or_default().to_owned();
    if world.is_locked(storage_box) {
        return Err((423, "locked", "the Storage Box is locked by another action".to_owned()));
    }
    world.table("subaccounts").remove(&id);
    let action = world.begin("delete_subaccount", "storage_box", storage_box);
    drop(world);
    (shared.hooks.account)(&name, None);
    Ok((200, json!({"action": action})))
}

/// `POST /storage_boxes/{id}/subaccounts/{id}/actions/update_access_settings`
pub(super) fn open_account(world: &mut World, storage_box: u64, id: u64, body: &Value) -> Answer {
    let mut found = world.get("subaccounts", id)?.clone();
    merge(&mut found["access_settings"], body);
    world.table("subaccounts").insert(id, found);
    Ok((201, json!({"action": world.begin("update_access_settings", "storage_box", storage_box)})))
}

/// Returns a Storage Box as an operator would have created it in the console.
pub(super) fn persons(id: u64, name: &str, username: &str, server: &str) -> Value {
    json!({"id": id, "name": name, "username": username, "server": server, "status": "active",
        "storage_box_type": {"name": "bx11"}, "location": {"name": "fsn1"}, "access_settings": shut(),
        "labels": {}, "protection": {"delete": false}})
}

fn shut() -> Value {
    json!({"reachable_externally": false, "samba_enabled": false, "ssh_enabled": false, "webdav_enabled": false,
           "zfs_enabled": false})
}

fn merge(into: &mut Value, change: &Value) {
    if let (Some(into), Some(change)) = (into.as_object_mut(), change.as_object()) {
        into.extend(change.clone());
    }
}
