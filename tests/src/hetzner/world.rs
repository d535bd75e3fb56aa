//! The fake project's state: all resources, indexed by kind and id, as the JSON that the API returns.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::catalogue;
use super::faults::{Fault, Rule};

/// An API error, as (HTTP status, error code, message).
pub(super) type Refusal = (u16, &'static str, String);

/// A request that the fake received.
#[derive(Debug, Clone, PartialEq)]
pub struct Seen {
    /// The HTTP method.
    pub method: String,
    /// The path, without the API version.
    pub path: String,
    /// The query string.
    pub query: String,
    /// The JSON body, or null if there is none.
    pub body: Value,
}

/// The state of the fake project.
pub struct World {
    tables: BTreeMap<&'static str, BTreeMap<u64, Value>>,
    /// Maps the id of each running action to the request count at which it finishes.
    due: BTreeMap<u64, u64>,
    /// Servers whose machines are still being created. Their actions cannot finish yet.
    pub(super) coming: BTreeSet<u64>,
    next_id: u64,
    /// The number of requests received.
    pub requests: u64,
    /// All requests received, in order.
    pub log: Vec<Seen>,
    /// The fault injection rules.
    pub rules: Vec<Rule>,
    /// The duration of an action, counted in requests.
    pub action_takes: u64,
    /// The maximum number of items per page.
    pub page_cap: usize,
    /// The maximum number of servers in the project.
    pub server_limit: usize,
    /// The rate limit, as (requests per hour, requests remaining). It is never replenished.
    pub budget: (u64, u64),
    /// The remaining capacity per (server type, location). Pairs that are not listed are unlimited.
    pub stock: BTreeMap<(String, String), usize>,
    /// The (user name, host) that every new Storage Box gets.
    pub storage: (String, String),
    /// The host of all sub-accounts. With `None`, each has a host named after it, as in the real API.
    pub accounts_at: Option<String>,
    /// The number of sub-accounts ever created.
    pub(super) accounts: usize,
    /// Actions that will fail, as (command, error code). Each entry applies once.
    pub failing_actions: Vec<(&'static str, &'static str)>,
}

impl World {
    pub(super) fn new() -> Self {
        let mut tables: BTreeMap<&'static str, BTreeMap<u64, Value>> = BTreeMap::new();
        let offers = [
            ("locations", catalogue::locations()),
            ("server_types", catalogue::server_types()),
            ("images", catalogue::images()),
            ("storage_box_types", super::boxes::types()),
        ];
        for (kind, things) in offers {
            tables.insert(kind, things.into_iter().map(|thing| (id(&thing), thing)).collect());
        }
        Self {
            tables,
            due: BTreeMap::new(),
            coming: BTreeSet::new(),
            next_id: 1,
            requests: 0,
            log: Vec::new(),
            rules: Vec::new(),
            action_takes: 2,
            page_cap: 50,
            server_limit: 100,
            budget: (3600, 3600),
            stock: BTreeMap::new(),
            storage: ("u1337".to_owned(), "u1337.your-storagebox.test".to_owned()),
            accounts_at: None,
            accounts: 0,
            failing_actions: Vec::new(),
        }
    }

    /// Returns all resources of a kind, such as `servers`, `firewalls`, `placement_groups` or `ssh_keys`.
    #[must_use]
    pub fn all(&self, kind: &str) -> Vec<Value> {
        self.tables.get(kind).into_iter().flat_map(|table| table.values().cloned()).collect()
    }

    /// Returns the names of all resources of a kind.
    #[must_use]
    pub fn names(&self, kind: &str) -> BTreeSet<String> {
        self.all(kind).iter().filter_map(|thing| thing["name"].as_str().map(str::to_owned)).collect()
    }

    /// Returns the number of requests received with this method and exact path.
    #[must_use]
    pub fn count(&self, method: &str, path: &str) -> usize {
        self.log.iter().filter(|seen| seen.method == method && seen.path == path).count()
    }

    /// Makes all server types unavailable everywhere except at `location`.
    pub fn sell_out_but(&mut self, location: &str) {
        for (place, ..) in catalogue::LOCATIONS.iter().filter(|(place, ..)| *place != location) {
            for kind in self.names("server_types") {
                self.stock.insert((kind, (*place).to_owned()), 0);
            }
        }
    }

    pub(super) fn table(&mut self, kind: &'static str) -> &mut BTreeMap<u64, Value> {
        self.tables.entry(kind).or_default()
    }

    /// Removes a server from the project and from its placement group.
    pub(super) fn forget_server(&mut self, id: u64) {
        self.table("servers").remove(&id);
        for group in self.table("placement_groups").values_mut() {
            if let Value::Array(servers) = &mut group["servers"] {
                servers.retain(|server| *server != id);
            }
        }
    }

    pub(super) fn get(&self, kind: &str, id: u64) -> Result<&Value, Refusal> {
        let found = self.tables.get(kind).and_then(|table| table.get(&id));
        found.ok_or_else(|| (404, "not_found", format!("{kind} with ID '{id}' not found")))
    }

    pub(super) fn fresh(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id + 4_000_000_000
    }

    /// Fails with `uniqueness_error` if a resource of this kind already has `name`.
    pub(super) fn unique(&self, kind: &str, name: &str) -> Result<(), Refusal> {
        match self.names(kind).contains(name) {
            true => Err((409, "uniqueness_error", format!("{kind} name is already used"))),
            false => Ok(()),
        }
    }

    /// Records a request, advances time and finishes the actions that are due. Returns the fault to inject, if any.
    pub(super) fn tick(&mut self, seen: Seen) -> Option<Fault> {
        self.requests += 1;
        let is_over = |(action, due): &(&u64, &u64)| {
            let about =
                self.get("actions", **action).ok().and_then(|action| action["resources"][0]["id"].as_u64());
            **due <= self.requests && about.is_none_or(|about| !self.coming.contains(&about))
        };
        let over: Vec<u64> = self.due.iter().filter(is_over).map(|(id, _)| *id).collect();
        for action in over {
            self.end(action);
        }
        let fault = self.rules.iter_mut().find_map(|rule| {
            let hit = rule.hits(&seen.method, &seen.path);
            hit.then(|| rule.fault.clone())
        });
        self.log.push(seen);
        fault
    }

    /// Counts one request against the rate limit. Returns `false` if the limit is exhausted.
    pub(super) fn spend(&mut self) -> bool {
        let had = self.budget.1 > 0;
        self.budget.1 = self.budget.1.saturating_sub(1);
        had
    }

    /// Starts an action and returns its JSON representation.
    pub(super) fn begin(&mut self, command: &str, kind: &str, resource: u64) -> Value {
        let id = self.fresh();
        let action = json!({"id": id, "command": command, "status": "running", "progress": 0,
            "started": "2026-11-22T20:16:55+00:00", "finished": null, "error": null,
            "resources": [{"id": resource, "type": kind}]});
        self.due.insert(id, self.requests + self.action_takes);
        self.table("actions").insert(id, action.clone());
        action
    }

    /// Returns whether an action is running on the resource.
    pub(super) fn is_locked(&self, resource: u64) -> bool {
        let about =
            |action: &u64| self.get("actions", *action).is_ok_and(|a| a["resources"][0]["id"] == resource);
        self.due.keys().any(about)
    }

    fn end(&mut self, action: u64) {
        self.due.remove(&action);
        let Some(shown) = self.table("actions").get(&action).cloned() else { return };
        let command = shown["command"].as_str().unwrap_or_default().to_owned();
        let server = shown["resources"][0]["id"].as_u64().unwrap_or_default();
        let failing = self.failing_actions.iter().position(|(name, _)| *name == command);
        let failure = failing.map(|at| self.failing_actions.remove(at).1);
        let mut change =
            json!({"status": "success", "progress": 100, "finished": "2026-11-22T20:17:00+00:00"});
        if let Some(code) = failure {
            change["status"] = "error".into();
            change["error"] = json!({"code": code, "message": format!("{command} failed")});
        }
        self.edit("actions", action, change);
        if (command.as_str(), failure) == ("create_storage_box", None) {
            let (username, host) = self.storage.clone();
            self.edit(
                "storage_boxes",
                server,
                json!({"username": username, "server": host, "status": "active"}),
            );
        }
        if (command.as_str(), failure) == ("create_subaccount", None) {
            let id = shown["subaccount_id"].as_u64().unwrap_or_default();
            let name = self.get("subaccounts", id).map(|made| made["name"].clone()).unwrap_or_default();
            let own = format!("{}.your-storagebox.test", name.as_str().unwrap_or_default());
            let host = self.accounts_at.clone().unwrap_or(own);
            self.edit("subaccounts", id, json!({"username": name, "server": host}));
        }
        let was = self.get("servers", server).map(|server| server["status"].clone()).unwrap_or_default();
        let status = match (command.as_str(), failure) {
            // A server whose creation failed stays unusable, even if a later action succeeds.
            ("create_server", Some(_)) => "unknown",
            ("create_server", None) => "starting",
            ("start_server", None) if was != "unknown" => "running",
            _ => return,
        };
        self.edit("servers", server, json!({"status": status}));
    }

    /// Merges the fields of `change` into the resource, if it exists.
    pub(super) fn edit(&mut self, kind: &'static str, id: u64, change: Value) {
        if let (Some(Value::Object(thing)), Value::Object(change)) = (self.table(kind).get_mut(&id), change) {
            thing.extend(change);
        }
    }

    /// Returns the resources of a kind that match the query's filters.
    pub(super) fn select(&self, kind: &str, query: &[(String, String)]) -> Vec<Value> {
        let asked =
            |key: &str| query.iter().filter(|(k, _)| k == key).map(|(_, v)| v.as_str()).collect::<Vec<_>>();
        let (names, ids, selectors) = (asked("name"), asked("id"), asked("label_selector"));
        let boxes = asked("storage_box");
        let wanted = |thing: &Value| {
            let named = |name: &&str| thing["name"].as_str() == Some(name);
            (names.is_empty() || names.iter().any(named))
                && (ids.is_empty() || ids.contains(&id(thing).to_string().as_str()))
                && boxes.iter().all(|id| thing["storage_box"].as_u64() == id.parse().ok())
                && selectors.iter().all(|selector| matches(selector, &thing["labels"]))
        };
        self.all(kind).into_iter().filter(wanted).collect()
    }
}

/// Returns whether `labels` match a label selector such as `a=b,c==d,e`.
pub(super) fn matches(selector: &str, labels: &Value) -> bool {
    let empty = Map::new();
    let labels = labels.as_object().unwrap_or(&empty);
    selector.split(',').filter(|term| !term.is_empty()).all(|term| match term.split_once('=') {
        Some((key, value)) => {
            labels.get(key.trim()).and_then(Value::as_str) == Some(value.trim_start_matches('=').trim())
        }
        None => labels.contains_key(term.trim()),
    })
}

pub(super) fn id(thing: &Value) -> u64 {
    thing["id"].as_u64().unwrap_or_default()
}
