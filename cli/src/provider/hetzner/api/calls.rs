//! The Cloud API's endpoints, one function each. Deleting a resource that is already gone succeeds.

use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::access::Access;
use super::error::{ApiError, Code};
use super::transport::{Ask, Timing, Transport};
use super::wire::{
    Action, Firewall, Image, Labels, Location, NewServer, PlacementGroup, Rule, Server, ServerType, SshKey,
};
use crate::failure::Failure;

/// Page size, the maximum that the API allows.
const PER_PAGE: &str = "50";
/// Page limit that guards against endless pagination.
const MAX_PAGES: usize = 400;

pub struct Hetzner {
    pub(super) transport: Transport,
    /// Path from which actions are polled.
    pub(super) actions: &'static str,
}

/// Response to a request to create a server.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Created {
    pub server: Server,
    action: Action,
    #[serde(default)]
    next_actions: Option<Vec<Action>>,
}

impl Created {
    /// Returns the actions that must finish before the server is ready.
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        std::iter::once(&self.action).chain(self.next_actions.iter().flatten())
    }
}

/// Builds a label selector that requires all of these labels.
pub fn selector(labels: &[(&str, &str)]) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

impl Hetzner {
    /// Creates a client. The TLS provider must already be installed.
    pub fn new(access: Access, timing: Timing) -> Result<Self, Failure> {
        Ok(Self { transport: Transport::new(access, timing)?, actions: "actions" })
    }

    /// Lists the servers that match the label selector. An empty selector matches all servers.
    pub async fn servers(&self, selector: &str) -> Result<Vec<Server>, ApiError> {
        match selector {
            "" => self.list("servers", &[]).await,
            _ => self.list("servers", &[("label_selector", selector)]).await,
        }
    }

    /// Returns the server with this name, if it exists.
    pub async fn server_named(&self, name: &str) -> Result<Option<Server>, ApiError> {
        Ok(self.list("servers", &[("name", name)]).await?.into_iter().next())
    }

    /// Creates a server.
    ///
    /// # Errors
    /// Returns an [`ApiError`] if the request fails. If no response arrived, the server may have been created anyway.
    pub async fn create_server(&self, new: &NewServer) -> Result<Created, ApiError> {
        self.post("/servers", json!(new)).await
    }

    /// Powers a server on.
    pub async fn power_on(&self, server: u64) -> Result<Action, ApiError> {
        let answer: One = self.post(format!("/servers/{server}/actions/poweron"), json!({})).await?;
        Ok(answer.action)
    }

    /// Replaces a server's labels.
    pub async fn set_labels(&self, server: u64, labels: &Labels) -> Result<(), ApiError> {
        let ask = Ask {
            body: Some(json!({"labels": labels})),
            ..Ask::new(Method::PUT, format!("/servers/{server}"))
        };
        self.transport.call(&ask).await.map(drop)
    }

    /// Deletes a server. Returns `None` if it is already gone.
    pub async fn delete_server(&self, server: u64) -> Result<Option<Action>, ApiError> {
        let answer: Option<One> = self.delete(format!("/servers/{server}")).await?;
        Ok(answer.map(|answer| answer.action))
    }

    /// Lists all server types with their prices.
    pub async fn server_types(&self) -> Result<Vec<ServerType>, ApiError> {
        self.list("server_types", &[]).await
    }

    /// Lists all locations.
    pub async fn locations(&self) -> Result<Vec<Location>, ApiError> {
        self.list("locations", &[]).await
    }

    /// Lists the system images with this name, one per architecture.
    pub async fn images(&self, name: &str) -> Result<Vec<Image>, ApiError> {
        self.list("images", &[("name", name), ("include_deprecated", "true")]).await
    }

    /// Returns the currency of the project's prices.
    pub async fn currency(&self) -> Result<String, ApiError> {
        let answer = self.transport.call(&Ask::new(Method::GET, "/pricing")).await?;
        let currency = answer.pointer("/pricing/currency").and_then(Value::as_str);
        Ok(currency.unwrap_or("EUR").to_owned())
    }

    /// Lists all SSH public keys.
    pub async fn ssh_keys(&self) -> Result<Vec<SshKey>, ApiError> {
        self.list("ssh_keys", &[]).await
    }

    /// Uploads a public key.
    pub async fn create_ssh_key(
        &self,
        name: &str,
        public_key: &str,
        labels: &Labels,
    ) -> Result<SshKey, ApiError> {
        let body = json!({"name": name, "public_key": public_key, "labels": labels});
        self.post_for("/ssh_keys", body, "ssh_key").await
    }

    /// Deletes a public key.
    pub async fn delete_ssh_key(&self, key: u64) -> Result<(), ApiError> {
        self.delete::<Value>(format!("/ssh_keys/{key}")).await.map(drop)
    }

    /// Lists the firewalls that match the label selector.
    pub async fn firewalls(&self, selector: &str) -> Result<Vec<Firewall>, ApiError> {
        self.list("firewalls", &[("label_selector", selector)]).await
    }

    /// Creates a firewall that applies to all current and future servers that match the selector `server_selector`.
    pub async fn create_firewall(
        &self,
        name: &str,
        labels: &Labels,
        rules: &[Rule],
        before: &str,
    ) -> Result<Firewall, ApiError> {
        let body = json!({"name": name, "labels": labels, "rules": rules, "apply_to": [by_label(before)]});
        self.post_for("/firewalls", body, "firewall").await
    }

    /// Replaces a firewall's rules.
    pub async fn set_rules(&self, firewall: u64, rules: &[Rule]) -> Result<Vec<Action>, ApiError> {
        let path = format!("/firewalls/{firewall}/actions/set_rules");
        self.post_for(path, json!({"rules": rules}), "actions").await
    }

    /// Detaches a firewall from the servers that match the selector `server_selector`. Succeeds if it is already
    /// detached or gone.
    pub async fn detach_firewall(&self, firewall: u64, before: &str) -> Result<Vec<Action>, ApiError> {
        let path = format!("/firewalls/{firewall}/actions/remove_from_resources");
        let body = json!({"remove_from": [by_label(before)]});
        match self.post_for(path, body, "actions").await {
            Err(err) if is_gone(&err) => Ok(Vec::new()),
            other => other,
        }
    }

    /// Deletes a firewall, which must be detached first.
    pub async fn delete_firewall(&self, firewall: u64) -> Result<(), ApiError> {
        self.delete::<Value>(format!("/firewalls/{firewall}")).await.map(drop)
    }

    /// Lists the placement groups that match the label selector.
    pub async fn placement_groups(&self, selector: &str) -> Result<Vec<PlacementGroup>, ApiError> {
        self.list("placement_groups", &[("label_selector", selector)]).await
    }

    /// Creates a spread placement group, whose servers run on different physical hosts.
    pub async fn create_placement_group(
        &self,
        name: &str,
        labels: &Labels,
    ) -> Result<PlacementGroup, ApiError> {
        let body = json!({"name": name, "labels": labels, "type": "spread"});
        self.post_for("/placement_groups", body, "placement_group").await
    }

    /// Deletes a placement group.
    pub async fn delete_placement_group(&self, group: u64) -> Result<(), ApiError> {
        self.delete::<Value>(format!("/placement_groups/{group}")).await.map(drop)
    }

    /// Fetches all pages of a listing. `resource` is the path, and its last segment is the key of the items in each
    /// response.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        kind: &str,
        query: &[(&'static str, &str)],
    ) -> Result<Vec<T>, ApiError> {
        let (mut all, mut page) = (Vec::new(), 1);
        for _ in 0..MAX_PAGES {
            let mut ask = Ask::new(Method::GET, format!("/{kind}"));
            ask.query = query.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
            ask.query.extend([("page", page.to_string()), ("per_page", PER_PAGE.to_owned())]);
            let mut answer = self.transport.call(&ask).await?;
            let next = answer.pointer("/meta/pagination/next_page").and_then(Value::as_u64);
            let key = kind.rsplit('/').next().unwrap_or(kind);
            all.extend(self.take::<Vec<T>>(&ask, &mut answer, key)?);
            match next {
                Some(next) if next > page => page = next,
                _ => return Ok(all),
            }
        }
        let call = self.transport.shown(&Ask::new(Method::GET, format!("/{kind}")));
        Err(ApiError::Strange { call, why: "pagination did not end within the page limit".to_owned() })
    }

    async fn post<T: DeserializeOwned>(&self, path: impl Into<String>, body: Value) -> Result<T, ApiError> {
        let ask = Ask { body: Some(body), ..Ask::new(Method::POST, path) };
        let answer = self.transport.call(&ask).await?;
        self.read(&ask, answer)
    }

    /// Sends a POST that is not safe to repeat, because the resource has no unique name and a retry could create a
    /// duplicate.
    pub(super) async fn post_once<T: DeserializeOwned>(
        &self,
        path: impl Into<String>,
        body: Value,
    ) -> Result<T, ApiError> {
        let ask = Ask { body: Some(body), ..Ask::new(Method::POST, path) };
        let answer = self.transport.call_once(&ask).await?;
        self.read(&ask, answer)
    }

    /// Sends a POST and returns the field `key` of the response.
    pub(super) async fn post_for<T: DeserializeOwned>(
        &self,
        path: impl Into<String>,
        body: Value,
        key: &str,
    ) -> Result<T, ApiError> {
        let ask = Ask { body: Some(body), ..Ask::new(Method::POST, path) };
        let mut answer = self.transport.call(&ask).await?;
        self.take(&ask, &mut answer, key)
    }

    /// Sends a DELETE. Returns `None` if the resource is already gone or the response is empty.
    pub(super) async fn delete<T: DeserializeOwned>(&self, path: String) -> Result<Option<T>, ApiError> {
        let ask = Ask::new(Method::DELETE, path);
        match self.transport.call(&ask).await {
            Ok(Value::Null) => Ok(None),
            Ok(answer) => self.read(&ask, answer).map(Some),
            Err(err) if err.is(&Code::NotFound) => Ok(None),
            Err(err) => Err(err),
        }
    }

    fn take<T: DeserializeOwned>(&self, ask: &Ask<'_>, answer: &mut Value, key: &str) -> Result<T, ApiError> {
        let part = answer.as_object_mut().and_then(|answer: &mut Map<String, Value>| answer.remove(key));
        let part = part.ok_or_else(|| ApiError::Strange {
            call: self.transport.shown(ask),
            why: format!("missing field `{key}`"),
        })?;
        self.read(ask, part)
    }

    fn read<T: DeserializeOwned>(&self, ask: &Ask<'_>, answer: Value) -> Result<T, ApiError> {
        serde_json::from_value(answer)
            .map_err(|err| ApiError::Strange { call: self.transport.shown(ask), why: err.to_string() })
    }
}

#[derive(Deserialize)]
struct One {
    action: Action,
}

fn by_label(selector: &str) -> Value {
    json!({"type": "label_selector", "label_selector": {"selector": selector}})
}

/// Returns whether the error means that the firewall or its attachment no longer exists.
fn is_gone(err: &ApiError) -> bool {
    match err.code() {
        Some(Code::NotFound) => true,
        Some(Code::Other(word)) => {
            matches!(word.as_str(), "firewall_resource_not_found" | "firewall_already_removed")
        }
        _ => false,
    }
}
