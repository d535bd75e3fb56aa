//! The fake project's state: all resources, indexed by kind and id, as the JSON that the API returns.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::faults::{ApiFaultInjectionRule, InjectedApiFault};
use super::{STORAGE_BOX_DOMAIN, catalogue};

/// An API error, as (HTTP status, error code, message).
pub(super) type ApiErrorResponse = (u16, &'static str, String);

/// A request that the fake Hetzner API received.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordedApiRequest {
    /// The HTTP method.
    pub method: String,
    /// The request's URL path, without the API version.
    pub path: String,
    /// The query string.
    pub query: String,
    /// The JSON body, or null if there is none.
    pub body: Value,
}

/// The user and host names of the fake project's Storage Boxes and sub-accounts.
pub struct FakeStorageBoxNames {
    /// The (user name, host) that every new Storage Box gets.
    pub new_box: (String, String),
    /// The port that is appended to the host names of Storage Box sub-accounts, if WebDAV is not on port 443.
    pub subaccount_port: Option<u16>,
    /// The number of Storage Box sub-accounts ever created.
    pub(super) subaccount_count: usize,
}

/// The state of the fake Hetzner Cloud project.
pub struct FakeHetznerProject {
    tables: BTreeMap<&'static str, BTreeMap<u64, Value>>,
    /// Maps the id of each running asynchronous Hetzner action to the API request count at which it finishes.
    action_deadlines: BTreeMap<u64, u64>,
    /// Cloud servers whose simulated machines are still being created. Their asynchronous Hetzner actions cannot finish
    /// yet.
    pub(super) servers_being_created: BTreeSet<u64>,
    /// The public keys with which each server was ordered, by its id. No request shows or changes them.
    pub(super) injected_keys: BTreeMap<u64, Vec<String>>,
    next_id: u64,
    /// The number of requests that the fake Hetzner API has received.
    pub request_count: u64,
    /// All requests that the fake Hetzner API has received, in order.
    pub request_log: Vec<RecordedApiRequest>,
    /// The fault injection rules.
    pub fault_rules: Vec<ApiFaultInjectionRule>,
    /// The duration of an asynchronous action of the fake Hetzner API, counted in API requests instead of time.
    pub action_duration: u64,
    /// The maximum number of items per page of an API listing.
    pub max_page_size: usize,
    /// The maximum number of servers in the fake Hetzner project.
    pub server_limit: usize,
    /// The fake API's rate limit, as (requests per hour, requests remaining). It is never replenished.
    pub rate_limit: (u64, u64),
    /// The number of cloud servers that can still be created per (server type, location). Pairs that are not listed are
    /// unlimited. At first, all CX types are sold out.
    pub capacity: BTreeMap<(String, String), usize>,
    /// The names that the fake API gives to new Storage Boxes and their sub-accounts.
    pub storage_box_names: FakeStorageBoxNames,
    /// Asynchronous Hetzner actions that the fake API will fail, as (command, error code). Each entry applies once.
    pub failing_actions: Vec<(&'static str, &'static str)>,
}

impl FakeHetznerProject {
    pub(super) fn new() -> Self {
        let mut tables: BTreeMap<&'static str, BTreeMap<u64, Value>> = BTreeMap::new();
        let catalogue_tables = [
            ("locations", catalogue::locations()),
            ("server_types", catalogue::server_types()),
            ("images", catalogue::images()),
            ("load_balancer_types", super::load_balancers::types()),
            ("storage_box_types", super::boxes::types()),
        ];
        for (kind, resources) in catalogue_tables {
            tables.insert(
                kind,
                resources.into_iter().map(|resource| (resource_id(&resource), resource)).collect(),
            );
        }
        Self {
            tables,
            action_deadlines: BTreeMap::new(),
            servers_being_created: BTreeSet::new(),
            injected_keys: BTreeMap::new(),
            next_id: 1,
            request_count: 0,
            request_log: Vec::new(),
            fault_rules: Vec::new(),
            action_duration: 2,
            max_page_size: 50,
            server_limit: 100,
            rate_limit: (3600, 3600),
            capacity: catalogue::cx_offers().map(|offer| (offer, 0)).collect(),
            storage_box_names: FakeStorageBoxNames {
                new_box: ("u1337".to_owned(), "u1337.your-storagebox.test".to_owned()),
                subaccount_port: None,
                subaccount_count: 0,
            },
            failing_actions: Vec::new(),
        }
    }

    /// Returns all cloud resources of a kind, such as `servers`, `firewalls`, `placement_groups` or `ssh_keys`.
    #[must_use]
    pub fn resources(&self, kind: &str) -> Vec<Value> {
        self.tables.get(kind).into_iter().flat_map(|table| table.values().cloned()).collect()
    }

    /// Returns the names of all cloud resources of a kind.
    #[must_use]
    pub fn names(&self, kind: &str) -> BTreeSet<String> {
        self.resources(kind)
            .iter()
            .filter_map(|resource| resource["name"].as_str().map(str::to_owned))
            .collect()
    }

    /// Returns the number of requests received with this method and exact path.
    #[must_use]
    pub fn count_requests(&self, method: &str, path: &str) -> usize {
        self.request_log.iter().filter(|request| request.method == method && request.path == path).count()
    }

    /// Makes all cloud server types unavailable everywhere except at `location`.
    pub fn sell_out_except(&mut self, location: &str) {
        for (other_location, ..) in
            catalogue::LOCATIONS.iter().filter(|(other_location, ..)| *other_location != location)
        {
            for kind in self.names("server_types") {
                self.capacity.insert((kind, (*other_location).to_owned()), 0);
            }
        }
    }

    /// Returns the resources of one kind by id, for changes that bypass the API.
    pub fn table(&mut self, kind: &'static str) -> &mut BTreeMap<u64, Value> {
        self.tables.entry(kind).or_default()
    }

    /// Removes a server from the fake Hetzner project, its placement group and its networks.
    pub(super) fn remove_server(&mut self, id: u64) {
        self.table("servers").remove(&id);
        for kind in ["placement_groups", "networks"] {
            for group in self.table(kind).values_mut() {
                if let Value::Array(servers) = &mut group["servers"] {
                    servers.retain(|server| *server != id);
                }
            }
        }
    }

    pub(super) fn get(&self, kind: &str, id: u64) -> Result<&Value, ApiErrorResponse> {
        let resource = self.tables.get(kind).and_then(|table| table.get(&id));
        resource.ok_or_else(|| (404, "not_found", format!("{kind} with ID '{id}' not found")))
    }

    pub(super) fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id + 4_000_000_000
    }

    /// Fails with `uniqueness_error` if a resource of this kind already has `name`.
    pub(super) fn check_unique_name(&self, kind: &str, name: &str) -> Result<(), ApiErrorResponse> {
        match self.names(kind).contains(name) {
            true => Err((409, "uniqueness_error", format!("{kind} name is already used"))),
            false => Ok(()),
        }
    }

    /// Records an API request, advances simulated time and finishes the asynchronous Hetzner actions that are due.
    /// Returns the fault to inject, if any.
    pub(super) fn record_request(&mut self, request: RecordedApiRequest) -> Option<InjectedApiFault> {
        self.request_count += 1;
        let is_finished = |(action, deadline): &(&u64, &u64)| {
            let resource =
                self.get("actions", **action).ok().and_then(|action| action["resources"][0]["id"].as_u64());
            **deadline <= self.request_count
                && resource.is_none_or(|resource| !self.servers_being_created.contains(&resource))
        };
        let finished: Vec<u64> =
            self.action_deadlines.iter().filter(is_finished).map(|(id, _)| *id).collect();
        for action in finished {
            self.finish_action(action);
        }
        let fault = self.fault_rules.iter_mut().find_map(|rule| {
            let hit = rule.should_inject(&request.method, &request.path);
            hit.then(|| rule.fault.clone())
        });
        self.request_log.push(request);
        fault
    }

    /// Counts one request against the rate limit. Returns `false` if the limit is exhausted.
    pub(super) fn consume_rate_limit(&mut self) -> bool {
        let has_remaining = self.rate_limit.1 > 0;
        self.rate_limit.1 = self.rate_limit.1.saturating_sub(1);
        has_remaining
    }

    /// Starts an asynchronous Hetzner action and returns its JSON representation.
    pub(super) fn start_action(&mut self, command: &str, kind: &str, resource: u64) -> Value {
        let id = self.allocate_id();
        let action = json!({"id": id, "command": command, "status": "running", "progress": 0,
            "started": "2026-11-22T20:16:55+00:00", "finished": null, "error": null,
            "resources": [{"id": resource, "type": kind}]});
        self.action_deadlines.insert(id, self.request_count + self.action_duration);
        self.table("actions").insert(id, action.clone());
        action
    }

    /// Returns whether an asynchronous Hetzner action is running on the cloud resource.
    pub(super) fn is_locked(&self, resource: u64) -> bool {
        let is_on_resource =
            |action: &u64| self.get("actions", *action).is_ok_and(|a| a["resources"][0]["id"] == resource);
        self.action_deadlines.keys().any(is_on_resource)
    }

    fn finish_action(&mut self, action: u64) {
        self.action_deadlines.remove(&action);
        let Some(action_json) = self.table("actions").get(&action).cloned() else { return };
        let command = action_json["command"].as_str().unwrap_or_default().to_owned();
        let server = action_json["resources"][0]["id"].as_u64().unwrap_or_default();
        let failing = self.failing_actions.iter().position(|(name, _)| *name == command);
        let failure = failing.map(|index| self.failing_actions.remove(index).1);
        let mut change =
            json!({"status": "success", "progress": 100, "finished": "2026-11-22T20:17:00+00:00"});
        if let Some(code) = failure {
            change["status"] = "error".into();
            change["error"] = json!({"code": code, "message": format!("{command} failed")});
        }
        self.update("actions", action, change);
        if (command.as_str(), failure) == ("create_storage_box", None) {
            let (username, host) = self.storage_box_names.new_box.clone();
            self.update(
                "storage_boxes",
                server,
                json!({"username": username, "server": host, "status": "active"}),
            );
        }
        if (command.as_str(), failure) == ("create_subaccount", None) {
            let id = action_json["subaccount_id"].as_u64().unwrap_or_default();
            let name =
                self.get("subaccounts", id).map(|subaccount| subaccount["name"].clone()).unwrap_or_default();
            let port =
                self.storage_box_names.subaccount_port.map(|port| format!(":{port}")).unwrap_or_default();
            let host = format!("{}.{STORAGE_BOX_DOMAIN}{port}", name.as_str().unwrap_or_default());
            self.update("subaccounts", id, json!({"username": name, "server": host}));
        }
        let previous_status =
            self.get("servers", server).map(|server| server["status"].clone()).unwrap_or_default();
        let status = match (command.as_str(), failure) {
            // A server whose creation failed stays unusable, even if a later action succeeds.
            ("create_server", Some(_)) => "unknown",
            ("create_server", None) => "starting",
            ("stop_server", None) => "off",
            ("start_server", None) if previous_status != "unknown" => "running",
            _ => return,
        };
        self.update("servers", server, json!({"status": status}));
    }

    /// Merges the fields of `change` into the fake cloud resource, if it exists.
    pub(super) fn update(&mut self, kind: &'static str, id: u64, change: Value) {
        if let (Some(Value::Object(resource)), Value::Object(change)) =
            (self.table(kind).get_mut(&id), change)
        {
            resource.extend(change);
        }
    }

    /// Returns the cloud resources of a kind that match the query's filters.
    pub(super) fn select(&self, kind: &str, query: &[(String, String)]) -> Vec<Value> {
        let query_values =
            |key: &str| query.iter().filter(|(k, _)| k == key).map(|(_, v)| v.as_str()).collect::<Vec<_>>();
        let names = query_values("name");
        let ids = query_values("id");
        let selectors = query_values("label_selector");
        let boxes = query_values("storage_box");
        let is_match = |resource: &Value| {
            let has_name = |name: &&str| resource["name"].as_str() == Some(name);
            (names.is_empty() || names.iter().any(has_name))
                && (ids.is_empty() || ids.contains(&resource_id(resource).to_string().as_str()))
                && boxes.iter().all(|id| resource["storage_box"].as_u64() == id.parse().ok())
                && query_values("zone").iter().all(|id| resource["zone"].as_u64() == id.parse().ok())
                && selectors.iter().all(|selector| matches_selector(selector, &resource["labels"]))
        };
        self.resources(kind).into_iter().filter(is_match).collect()
    }
}

/// Returns whether `labels` match a label selector such as `a=b,c==d,e`.
pub(super) fn matches_selector(selector: &str, labels: &Value) -> bool {
    let empty = Map::new();
    let labels = labels.as_object().unwrap_or(&empty);
    selector.split(',').filter(|term| !term.is_empty()).all(|term| match term.split_once('=') {
        Some((key, value)) => {
            labels.get(key.trim()).and_then(Value::as_str) == Some(value.trim_start_matches('=').trim())
        }
        None => labels.contains_key(term.trim()),
    })
}

pub(super) fn resource_id(resource: &Value) -> u64 {
    resource["id"].as_u64().unwrap_or_default()
}
