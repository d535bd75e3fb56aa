//! The Cloud API's endpoints, one function each. Deleting a resource that is already gone succeeds.

use forest_basics::secret::Secret;
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::credentials::HetznerApiCredentials;
use crate::error::{HetznerApiError, HetznerErrorCode};
use crate::timing::HetznerApiTiming;
use crate::transport::{HetznerApiRequest, HetznerHttpTransport};
use crate::types::{
    CloudFirewall, CloudServer, CreateServerRequest, DatacenterLocation, FirewallRule, HetznerAction,
    HetznerPlacementGroup, HetznerServerType, HetznerSshPublicKey, OsImage, PrivateNetwork, ResourceLabels,
};

/// Items per page of a Hetzner API listing, the maximum that the API allows.
const PER_PAGE: &str = "50";
/// Page limit that guards against endless pagination.
const MAX_PAGES: usize = 400;

/// Client for the Cloud API. Its requests share the limits on their rate and concurrency.
pub struct HetznerClient {
    pub(crate) transport: HetznerHttpTransport,
    /// URL path at which the status of Hetzner's asynchronous actions is polled.
    pub(crate) actions_path: &'static str,
}

/// Hetzner's response to a request to create a server.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CreateServerResponse {
    /// The new server, which is not ready until its [actions](Self::actions) have finished.
    pub server: CloudServer,
    action: HetznerAction,
    next_actions: Option<Vec<HetznerAction>>,
}

impl CreateServerResponse {
    /// Returns the asynchronous Hetzner actions that must finish before the new server is ready.
    pub fn actions(&self) -> impl Iterator<Item = &HetznerAction> {
        std::iter::once(&self.action).chain(self.next_actions.iter().flatten())
    }
}

/// Builds a Hetzner API label selector that requires all of the given labels.
pub fn label_selector(labels: &[(&str, &str)]) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

impl HetznerClient {
    /// Creates a Hetzner Cloud API client.
    ///
    /// # Errors
    /// Fails if TLS cannot be initialized.
    pub fn new(credentials: HetznerApiCredentials, timing: HetznerApiTiming) -> Result<Self, reqwest::Error> {
        Ok(Self { transport: HetznerHttpTransport::new(credentials, timing)?, actions_path: "actions" })
    }

    /// Lists the Hetzner servers that match the label selector. An empty selector matches all servers.
    pub async fn servers(&self, selector: &str) -> Result<Vec<CloudServer>, HetznerApiError> {
        match selector {
            "" => self.list_all_pages("servers", &[]).await,
            _ => self.list_all_pages("servers", &[("label_selector", selector)]).await,
        }
    }

    /// Returns the Hetzner server with this name, if it exists.
    pub async fn server_by_name(&self, name: &str) -> Result<Option<CloudServer>, HetznerApiError> {
        Ok(self.list_all_pages("servers", &[("name", name)]).await?.into_iter().next())
    }

    /// Creates a Hetzner Cloud server.
    ///
    /// # Errors
    /// Returns a [`HetznerApiError`] if the request fails. If no response arrived, the server may have been created anyway.
    pub async fn create_server(
        &self,
        params: &CreateServerRequest,
    ) -> Result<CreateServerResponse, HetznerApiError> {
        let mut request = HetznerApiRequest::new(Method::POST, "/servers");
        request.body = Some(json!(params));
        let response = self.transport.send(&request).await?;
        self.parse_response(&request, response)
    }

    /// Powers a Hetzner Cloud server on.
    pub async fn power_on(&self, server: u64) -> Result<HetznerAction, HetznerApiError> {
        self.start_action(&format!("/servers/{server}/actions/poweron"), json!({})).await
    }

    /// Cuts the power of a Hetzner Cloud server, which its operating system cannot prevent.
    pub async fn power_off(&self, server: u64) -> Result<HetznerAction, HetznerApiError> {
        self.start_action(&format!("/servers/{server}/actions/poweroff"), json!({})).await
    }

    /// Overwrites a Hetzner Cloud server's disk with the OS image `image`, and boots it with new user data. The server
    /// keeps its addresses.
    pub async fn rebuild_server(
        &self,
        server: u64,
        image: u64,
        user_data: &Secret,
    ) -> Result<HetznerAction, HetznerApiError> {
        let body = json!({"image": image.to_string(), "user_data": user_data.expose()});
        self.start_action(&format!("/servers/{server}/actions/rebuild"), body).await
    }

    /// Replaces a Hetzner Cloud server's labels.
    pub async fn set_labels(&self, server: u64, labels: &ResourceLabels) -> Result<(), HetznerApiError> {
        let request = HetznerApiRequest {
            body: Some(json!({"labels": labels})),
            ..HetznerApiRequest::new(Method::PUT, format!("/servers/{server}"))
        };
        self.transport.send(&request).await.map(drop)
    }

    /// Deletes a Hetzner Cloud server. Returns `None` if it is already gone.
    pub async fn delete_server(&self, server: u64) -> Result<Option<HetznerAction>, HetznerApiError> {
        let response: Option<HetznerActionResponse> = self.delete(format!("/servers/{server}")).await?;
        Ok(response.map(|response| response.action))
    }

    /// Lists all Hetzner server types with their prices.
    pub async fn server_types(&self) -> Result<Vec<HetznerServerType>, HetznerApiError> {
        self.list_all_pages("server_types", &[]).await
    }

    /// Lists all Hetzner data center locations.
    pub async fn locations(&self) -> Result<Vec<DatacenterLocation>, HetznerApiError> {
        self.list_all_pages("locations", &[]).await
    }

    /// Lists the project's private networks.
    pub async fn networks(&self) -> Result<Vec<PrivateNetwork>, HetznerApiError> {
        self.list_all_pages("networks", &[]).await
    }

    /// Lists Hetzner's OS images with this name, one per architecture.
    pub async fn images(&self, name: &str) -> Result<Vec<OsImage>, HetznerApiError> {
        self.list_all_pages("images", &[("name", name), ("include_deprecated", "true")]).await
    }

    /// Returns the currency of the Hetzner project's prices.
    pub async fn currency(&self) -> Result<String, HetznerApiError> {
        let response = self.transport.send(&HetznerApiRequest::new(Method::GET, "/pricing")).await?;
        let currency = response.pointer("/pricing/currency").and_then(Value::as_str);
        Ok(currency.unwrap_or("EUR").to_owned())
    }

    /// Lists all SSH public keys of the Hetzner project.
    pub async fn ssh_keys(&self) -> Result<Vec<HetznerSshPublicKey>, HetznerApiError> {
        self.list_all_pages("ssh_keys", &[]).await
    }

    /// Uploads an SSH public key to the Hetzner project.
    pub async fn create_ssh_key(
        &self,
        name: &str,
        public_key: &str,
        labels: &ResourceLabels,
    ) -> Result<HetznerSshPublicKey, HetznerApiError> {
        let body = json!({"name": name, "public_key": public_key, "labels": labels});
        self.post_and_extract("/ssh_keys", body, "ssh_key").await
    }

    /// Deletes an SSH public key from the Hetzner project.
    pub async fn delete_ssh_key(&self, key: u64) -> Result<(), HetznerApiError> {
        self.delete::<Value>(format!("/ssh_keys/{key}")).await.map(drop)
    }

    /// Lists the Hetzner firewalls that match the label selector.
    pub async fn firewalls(&self, selector: &str) -> Result<Vec<CloudFirewall>, HetznerApiError> {
        self.list_all_pages("firewalls", &[("label_selector", selector)]).await
    }

    /// Creates a Hetzner firewall that applies to all current and future servers that match `server_selector`.
    pub async fn create_firewall(
        &self,
        name: &str,
        labels: &ResourceLabels,
        rules: &[FirewallRule],
        server_selector: &str,
    ) -> Result<CloudFirewall, HetznerApiError> {
        let body = json!({"name": name, "labels": labels, "rules": rules, "apply_to": [label_selector_target(server_selector)]});
        self.post_and_extract("/firewalls", body, "firewall").await
    }

    /// Replaces a Hetzner firewall's rules.
    pub async fn set_rules(
        &self,
        firewall: u64,
        rules: &[FirewallRule],
    ) -> Result<Vec<HetznerAction>, HetznerApiError> {
        let path = format!("/firewalls/{firewall}/actions/set_rules");
        self.post_and_extract(path, json!({"rules": rules}), "actions").await
    }

    /// Detaches a firewall from the servers that match `server_selector`. Succeeds if it is already
    /// detached or gone.
    pub async fn detach_firewall(
        &self,
        firewall: u64,
        server_selector: &str,
    ) -> Result<Vec<HetznerAction>, HetznerApiError> {
        let path = format!("/firewalls/{firewall}/actions/remove_from_resources");
        let body = json!({"remove_from": [label_selector_target(server_selector)]});
        match self.post_and_extract(path, body, "actions").await {
            Err(err) if is_firewall_gone(&err) => Ok(Vec::new()),
            other => other,
        }
    }

    /// Deletes a Hetzner firewall, which must be detached from its servers first.
    pub async fn delete_firewall(&self, firewall: u64) -> Result<(), HetznerApiError> {
        self.delete::<Value>(format!("/firewalls/{firewall}")).await.map(drop)
    }

    /// Lists the Hetzner placement groups that match the label selector.
    pub async fn placement_groups(
        &self,
        selector: &str,
    ) -> Result<Vec<HetznerPlacementGroup>, HetznerApiError> {
        self.list_all_pages("placement_groups", &[("label_selector", selector)]).await
    }

    /// Creates a spread placement group, whose servers run on different physical hosts.
    pub async fn create_placement_group(
        &self,
        name: &str,
        labels: &ResourceLabels,
    ) -> Result<HetznerPlacementGroup, HetznerApiError> {
        let body = json!({"name": name, "labels": labels, "type": "spread"});
        self.post_and_extract("/placement_groups", body, "placement_group").await
    }

    /// Deletes a Hetzner placement group.
    pub async fn delete_placement_group(&self, group: u64) -> Result<(), HetznerApiError> {
        self.delete::<Value>(format!("/placement_groups/{group}")).await.map(drop)
    }

    /// Fetches all pages of a Hetzner API listing. `resource` is the path, and its last segment is the key of the items
    /// in each response.
    pub(crate) async fn list_all_pages<T: DeserializeOwned>(
        &self,
        resource: &str,
        query: &[(&'static str, &str)],
    ) -> Result<Vec<T>, HetznerApiError> {
        let mut items = Vec::new();
        let mut page = 1;
        let mut request = HetznerApiRequest::new(Method::GET, format!("/{resource}"));
        for _ in 0..MAX_PAGES {
            request.query = query.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
            request.query.extend([("page", page.to_string()), ("per_page", PER_PAGE.to_owned())]);
            let mut response = self.transport.send(&request).await?;
            let next = response.pointer("/meta/pagination/next_page").and_then(Value::as_u64);
            let key = resource.rsplit('/').next().unwrap_or(resource);
            items.extend(self.extract_field::<Vec<T>>(&request, &mut response, key)?);
            match next {
                Some(next) if next > page => page = next,
                _ => return Ok(items),
            }
        }
        Err(self.transport.invalid_response(&request, "pagination did not end within the page limit"))
    }

    /// Sends a POST that starts one asynchronous action.
    pub(crate) async fn start_action(
        &self,
        path: &str,
        body: Value,
    ) -> Result<HetznerAction, HetznerApiError> {
        self.post_and_extract(path, body, "action").await
    }

    /// Sends a POST that is not safe to repeat, because the resource has no unique name and a retry could create a
    /// duplicate.
    pub(crate) async fn post_once<T: DeserializeOwned>(
        &self,
        path: impl Into<String>,
        body: Value,
    ) -> Result<T, HetznerApiError> {
        let request = HetznerApiRequest { body: Some(body), ..HetznerApiRequest::new(Method::POST, path) };
        let is_retryable = HetznerApiError::is_transient_without_effect;
        let request = HetznerApiRequest { is_retryable, ..request };
        let response = self.transport.send(&request).await?;
        self.parse_response(&request, response)
    }

    /// Sends a POST and returns the field `key` of the response.
    pub(crate) async fn post_and_extract<T: DeserializeOwned>(
        &self,
        path: impl Into<String>,
        body: Value,
        key: &str,
    ) -> Result<T, HetznerApiError> {
        let request = HetznerApiRequest { body: Some(body), ..HetznerApiRequest::new(Method::POST, path) };
        let mut response = self.transport.send(&request).await?;
        self.extract_field(&request, &mut response, key)
    }

    /// Sends a DELETE request to the Hetzner API. Returns `None` if the resource is already gone or the response is
    /// empty.
    pub(crate) async fn delete<T: DeserializeOwned>(
        &self,
        path: String,
    ) -> Result<Option<T>, HetznerApiError> {
        let request = HetznerApiRequest::new(Method::DELETE, path);
        match self.transport.send(&request).await {
            Ok(Value::Null) => Ok(None),
            Ok(response) => self.parse_response(&request, response).map(Some),
            Err(err) if err.has_code(&HetznerErrorCode::NotFound) => Ok(None),
            Err(err) => Err(err),
        }
    }

    fn extract_field<T: DeserializeOwned>(
        &self,
        request: &HetznerApiRequest,
        response: &mut Value,
        key: &str,
    ) -> Result<T, HetznerApiError> {
        match response.get_mut(key) {
            Some(field) => self.parse_response(request, field.take()),
            None => Err(self.transport.invalid_response(request, &format!("missing field `{key}`"))),
        }
    }

    fn parse_response<T: DeserializeOwned>(
        &self,
        request: &HetznerApiRequest,
        response: Value,
    ) -> Result<T, HetznerApiError> {
        serde_json::from_value(response)
            .map_err(|err| self.transport.invalid_response(request, &err.to_string()))
    }
}

#[derive(Deserialize)]
pub(crate) struct HetznerActionResponse {
    pub(crate) action: HetznerAction,
}

pub(crate) fn label_selector_target(selector: &str) -> Value {
    json!({"type": "label_selector", "label_selector": {"selector": selector}})
}

/// Returns whether a Hetzner API error means that the firewall or its attachment no longer exists.
fn is_firewall_gone(err: &HetznerApiError) -> bool {
    match err.code() {
        Some(HetznerErrorCode::NotFound) => true,
        Some(HetznerErrorCode::Other(code)) => {
            matches!(code.as_str(), "firewall_resource_not_found" | "firewall_already_removed")
        }
        _ => false,
    }
}
