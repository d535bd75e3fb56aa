//! The fake API's endpoints for ssh keys, firewalls and placement groups.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use serde_json::{Value, json};

use super::http::HandlerResult;
use super::world::{ApiErrorResponse, FakeHetznerProject};

fn name(body: &Value) -> &str {
    body["name"].as_str().unwrap_or_default()
}

fn labels(body: &Value) -> Value {
    if body["labels"].is_object() { body["labels"].clone() } else { json!({}) }
}

/// Returns the MD5 fingerprint by which the API identifies a public key, or `None` if `text` is no such key.
fn fingerprint(text: &str) -> Option<String> {
    let mut words = text.split_whitespace();
    let algorithm = words.next()?;
    let blob = STANDARD.decode(words.next()?).ok()?;
    if !blob.get(4..)?.starts_with(algorithm.as_bytes()) {
        return None;
    }

    let bytes: Vec<String> = Md5::digest(blob).iter().map(|byte| format!("{byte:02x}")).collect();
    Some(bytes.join(":"))
}

pub(super) fn create_key(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    let key = body["public_key"].as_str().unwrap_or_default();
    let Some(fingerprint) = fingerprint(key) else {
        return Err((422, "invalid_input", "invalid input in field 'public_key'".to_owned()));
    };
    if name(body).is_empty() {
        return Err((422, "invalid_input", "invalid input in field 'name'".to_owned()));
    }
    project.check_unique_name("ssh_keys", name(body))?;
    if project.resources("ssh_keys").iter().any(|other| other["fingerprint"] == fingerprint) {
        return Err((409, "uniqueness_error", "SSH key with the same fingerprint already exists".to_owned()));
    }

    let id = project.allocate_id();
    let key = json!({"id": id, "name": name(body), "fingerprint": fingerprint,
        "public_key": key, "labels": labels(body), "created": "2026-11-22T20:16:55+00:00"});
    project.table("ssh_keys").insert(id, key.clone());
    Ok((201, json!({"ssh_key": key})))
}

/// Returns the public keys that the order of a server names by their IDs or names. The project must have all of them.
pub(super) fn ordered_keys(
    project: &FakeHetznerProject,
    order: &Value,
) -> Result<Vec<String>, ApiErrorResponse> {
    let stored = project.resources("ssh_keys");
    let mut keys = Vec::new();
    for reference in order["ssh_keys"].as_array().into_iter().flatten() {
        let Some(key) = stored.iter().find(|key| key["id"] == *reference || key["name"] == *reference) else {
            return Err((422, "invalid_input", "invalid input in field 'ssh_keys'".to_owned()));
        };
        keys.extend(key["public_key"].as_str().map(str::to_owned));
    }
    Ok(keys)
}

/// Returns the `root_password` of a server with these `keys`.
pub(super) fn root_password(keys: &[String]) -> Value {
    if keys.is_empty() { json!("password-of-a-server-without-keys") } else { Value::Null }
}

/// Refuses more than 100 networks in one rule, and more than 500 in all.
fn check_rules(body: &Value) -> Result<(), ApiErrorResponse> {
    let count_networks = |rule: &Value| -> usize {
        ["source_ips", "destination_ips"].iter().filter_map(|key| rule[key].as_array()).map(Vec::len).sum()
    };
    let counts: Vec<_> = body["rules"].as_array().into_iter().flatten().map(count_networks).collect();
    if counts.iter().any(|count| *count > 100) || counts.iter().sum::<usize>() > 500 {
        return Err((422, "invalid_input", "the firewall has too many rules".to_owned()));
    }
    Ok(())
}

pub(super) fn create_firewall(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    project.check_unique_name("firewalls", name(body))?;
    check_rules(body)?;
    let id = project.allocate_id();
    let firewall = json!({"id": id, "name": name(body), "labels": labels(body), "rules": body["rules"],
        "created": "2026-11-22T20:16:55+00:00", "applied_to": body["apply_to"]});
    project.table("firewalls").insert(id, firewall.clone());
    let action = project.start_action("apply_firewall", "firewall", id);
    Ok((201, json!({"firewall": firewall, "actions": [action]})))
}

pub(super) fn firewall_action(
    project: &mut FakeHetznerProject,
    id: u64,
    action_name: &str,
    body: &Value,
) -> HandlerResult {
    let mut firewall = project.get("firewalls", id)?.clone();
    match action_name {
        "set_rules" => {
            check_rules(body)?;
            firewall["rules"] = body["rules"].clone();
        }
        "remove_from_resources" => {
            let removed = body["remove_from"].as_array();
            let mut remaining = firewall["applied_to"].clone();
            if let (Some(removed), Value::Array(remaining)) = (removed, &mut remaining) {
                remaining.retain(|applied| {
                    !removed.iter().any(|removed| removed["label_selector"] == applied["label_selector"])
                });
            }
            firewall["applied_to"] = remaining;
        }
        _ => return Err((404, "not_found", format!("unknown action {action_name}"))),
    }
    project.table("firewalls").insert(id, firewall);
    let action = project.start_action(action_name, "firewall", id);
    Ok((201, json!({"actions": [action]})))
}

pub(super) fn create_placement_group(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    project.check_unique_name("placement_groups", name(body))?;
    let id = project.allocate_id();
    let group = json!({"id": id, "name": name(body), "labels": labels(body), "type": body["type"],
        "created": "2026-11-22T20:16:55+00:00", "servers": []});
    project.table("placement_groups").insert(id, group.clone());
    Ok((201, json!({"placement_group": group, "action": null})))
}

pub(super) fn delete(project: &mut FakeHetznerProject, kind: &str, id: u64) -> HandlerResult {
    let resource = project.get(kind, id)?;
    let is_used = |key: &str| resource[key].as_array().is_some_and(|list| !list.is_empty());
    if is_used("applied_to") || is_used("servers") {
        return Err((409, "resource_in_use", format!("{kind} is still in use")));
    }
    for known in ["ssh_keys", "firewalls", "placement_groups"] {
        if known == kind {
            project.table(known).remove(&id);
        }
    }
    Ok((204, Value::Null))
}
