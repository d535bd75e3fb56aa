//! The fake API's endpoints for ssh keys, firewalls and placement groups.

use serde_json::{Value, json};

use super::http::HandlerResult;
use super::world::FakeHetznerProject;

fn name(body: &Value) -> &str {
    body["name"].as_str().unwrap_or_default()
}

fn labels(body: &Value) -> Value {
    if body["labels"].is_object() { body["labels"].clone() } else { json!({}) }
}

pub(super) fn create_key(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    let key = body["public_key"].as_str().unwrap_or_default();
    let fields: Vec<&str> = key.split_whitespace().collect();
    if fields.len() < 2 {
        return Err((422, "invalid_input", "invalid input in field 'public_key'".to_owned()));
    }
    project.check_unique_name("ssh_keys", name(body))?;
    let is_same_key =
        |other: &Value| other["public_key"].as_str().is_some_and(|text| text.contains(fields[1]));
    if project.resources("ssh_keys").iter().any(is_same_key) {
        return Err((409, "uniqueness_error", "SSH key with the same fingerprint already exists".to_owned()));
    }
    let id = project.allocate_id();
    let key = json!({"id": id, "name": name(body), "fingerprint": "b7:2f:30:a0:2f:6c:58:6c:21:04:58:61:ba:06:3b:2f",
        "public_key": key, "labels": labels(body), "created": "2026-11-22T20:16:55+00:00"});
    project.table("ssh_keys").insert(id, key.clone());
    Ok((201, json!({"ssh_key": key})))
}

pub(super) fn create_firewall(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    project.check_unique_name("firewalls", name(body))?;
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
        "set_rules" => firewall["rules"] = body["rules"].clone(),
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
