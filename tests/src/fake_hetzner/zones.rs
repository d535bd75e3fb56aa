//! The fake API's DNS zones and their record sets.

use serde_json::{Value, json};

use super::http::HandlerResult;
use super::world::{FakeHetznerProject, resource_id};

const MIN_TTL: u64 = 60;

impl FakeHetznerProject {
    /// Adds a primary zone with a default TTL of one hour, and returns its id.
    pub fn add_zone(&mut self, name: &str) -> u64 {
        let id = self.allocate_id();
        self.table("zones")
            .insert(id, json!({"id": id, "name": name, "mode": "primary", "ttl": 3600, "labels": {}}));
        id
    }

    /// Adds a zone whose records come from another name server, so that the API cannot change them, and returns its id.
    pub fn add_secondary_zone(&mut self, name: &str) -> u64 {
        let id = self.add_zone(name);
        self.update("zones", id, json!({"mode": "secondary"}));
        id
    }

    /// Adds a record set with one record, as an operator would in the console.
    pub fn add_record_set(&mut self, zone: u64, name: &str, kind: &str, value: &str) {
        let key = self.allocate_id();
        let set =
            json!({"zone": zone, "name": name, "type": kind, "ttl": MIN_TTL, "records": [{"value": value}]});
        self.table("rrsets").insert(key, set);
    }

    /// Returns the values of the records of type `kind` for the full `hostname`.
    #[must_use]
    pub fn resolve(&self, hostname: &str, kind: &str) -> Vec<String> {
        let has_name = |set: &&Value| {
            let zone = self.get("zones", set["zone"].as_u64().unwrap_or_default()).unwrap_or(&Value::Null);
            [set, zone]
                .map(|part| part["name"].as_str().unwrap_or_default())
                .join(".")
                .trim_start_matches("@.")
                == hostname
        };
        let sets = self.resources("rrsets");
        let records = sets
            .iter()
            .filter(|set| set["type"] == kind)
            .filter(has_name)
            .filter_map(|set| set["records"].as_array());
        records.flatten().filter_map(|record| record["value"].as_str().map(str::to_owned)).collect()
    }
}

pub(super) fn create(project: &mut FakeHetznerProject, body: &Value) -> HandlerResult {
    let name = body["name"].as_str().unwrap_or_default();
    project.check_unique_name("zones", name)?;
    let id = project.add_zone(name);
    project.update("zones", id, body.clone());
    let action = project.start_action("create_zone", "zone", id);
    Ok((201, json!({"zone": project.get("zones", id)?, "action": action})))
}

pub(super) fn delete(project: &mut FakeHetznerProject, id: u64) -> HandlerResult {
    project.get("zones", id)?;
    project.table("zones").remove(&id);
    project.table("rrsets").retain(|_, set| set["zone"] != id);
    Ok((201, json!({"action": project.start_action("delete_zone", "zone", id)})))
}

/// Adds or removes records. Repeating either is an error, because the API does not promise to tolerate that.
pub(super) fn change_records(
    project: &mut FakeHetznerProject,
    zone: u64,
    [name, kind, action]: [&str; 3],
    body: &Value,
) -> HandlerResult {
    let invalid = |message: &str| Err((422, "invalid_input", message.to_owned()));
    let found = project.get("zones", zone)?;
    if found["mode"] != "primary" {
        return Err((422, "incorrect_zone_mode", "the zone is not primary".to_owned()));
    }
    if project.is_locked(resource_id(found)) {
        return Err((423, "locked", "another action is running on the zone".to_owned()));
    }
    let new = (project.allocate_id(), json!({"zone": zone, "name": name, "type": kind, "ttl": body["ttl"]}));
    let existing = project
        .table("rrsets")
        .clone()
        .into_iter()
        .find(|(_, set)| set["zone"] == zone && set["name"] == name && set["type"] == kind);
    let (key, mut set) = existing.unwrap_or(new);
    if body["ttl"].as_u64().is_some_and(|ttl| ttl < MIN_TTL || set["ttl"] != ttl) {
        return invalid("the TTL is too low, or differs from that of the set");
    }
    let Some(changed) = body["records"].as_array().filter(|records| !records.is_empty()) else {
        return invalid("no records are listed");
    };
    let mut records = set["records"].as_array().cloned().unwrap_or_default();
    for record in changed {
        match (action, records.iter().position(|other| other["value"] == record["value"])) {
            ("add_records", None) => records.push(record.clone()),
            ("remove_records", Some(position)) => drop(records.remove(position)),
            _ => return invalid("a record exists already, or does not exist"),
        }
    }
    project.table("rrsets").remove(&key);
    if !records.is_empty() {
        set["records"] = records.into();
        project.table("rrsets").insert(key, set);
    }
    Ok((201, json!({"action": project.start_action(action, "zone", zone)})))
}
