//! The endpoints for load balancers that pass TCP to servers with a label.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::endpoints::{HetznerActionResponse, label_selector_target};
use crate::types::{
    HetznerAction, HetznerLocationPrice, NamedHetznerResource, ResourceLabels, ServerPublicAddresses,
    or_default,
};
use crate::{HetznerApiError, HetznerClient};

/// A load balancer in the project.
#[derive(Debug, Clone, Deserialize)]
pub struct LoadBalancer {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// The data center location, such as `fsn1`. The targets must be in its network zone.
    #[serde(default, deserialize_with = "or_default")]
    pub location: NamedHetznerResource,
    /// The size and its prices.
    #[serde(default, deserialize_with = "or_default")]
    pub load_balancer_type: LoadBalancerType,
    /// The ports on which it listens.
    #[serde(default, deserialize_with = "or_default")]
    pub services: Vec<LoadBalancerService>,
    #[serde(default, deserialize_with = "or_default")]
    public_net: ServerPublicAddresses,
    #[serde(default, deserialize_with = "or_default")]
    targets: Vec<LoadBalancerTarget>,
}

/// A size of load balancer.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct LoadBalancerType {
    /// The name by which the type is ordered, such as `lb11`.
    pub name: String,
    /// The number of ports that it can have.
    pub max_services: usize,
    /// The number of servers that it can have.
    pub max_targets: usize,
    /// The prices, by location.
    #[serde(deserialize_with = "or_default")]
    pub prices: Vec<HetznerLocationPrice>,
    deprecated: Option<String>,
    deprecation: Option<serde_json::Value>,
}

/// A port of a load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerService {
    /// `tcp`, `http` or `https`.
    pub protocol: String,
    /// The port to which clients connect. It identifies the service.
    pub listen_port: u16,
    /// The port of the targets.
    pub destination_port: u16,
    /// Whether each connection to a target begins with the sender's address.
    pub proxyprotocol: bool,
    /// The check that a target must pass to get connections.
    pub health_check: ServiceHealthCheck,
}

/// The health check of a [`LoadBalancerService`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceHealthCheck {
    /// `tcp` or `http`.
    pub protocol: String,
    /// The port of the target that is checked.
    pub port: u16,
    /// The seconds between two checks.
    pub interval: u64,
    /// The seconds after which a check has failed.
    pub timeout: u64,
    /// The number of equal results that change a target's state.
    pub retries: u32,
    /// The request of an `http` check.
    #[serde(deserialize_with = "or_default")]
    pub http: HttpHealthCheck,
}

/// The request of a [`ServiceHealthCheck`], and the responses that pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpHealthCheck {
    /// The `Host` header. The API requires the key, but it may be null.
    #[serde(deserialize_with = "non_empty")]
    pub domain: Option<String>,
    /// The path that is requested.
    pub path: String,
    /// The statuses that pass, such as `200` or `2??`.
    #[serde(deserialize_with = "or_default")]
    pub status_codes: Vec<String>,
    /// Whether the request uses HTTPS.
    pub tls: bool,
}

fn non_empty<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}

/// A label selector with the servers that it matches, or one server with its health.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct LoadBalancerTarget {
    label_selector: Option<TargetSelector>,
    #[serde(deserialize_with = "or_default")]
    targets: Vec<Self>,
    server: Option<TargetServer>,
    #[serde(deserialize_with = "or_default")]
    health_status: Vec<TargetHealth>,
}

#[derive(Debug, Clone, Deserialize)]
struct TargetSelector {
    selector: String,
}

#[derive(Debug, Clone, Deserialize)]
struct TargetServer {
    id: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct TargetHealth {
    listen_port: u16,
    status: String,
}

/// A change to a load balancer. It can run only one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadBalancerChange {
    /// Switches to the type with this name.
    SetType(String),
    /// Stops listening on this port.
    DeleteService(u16),
    /// Listens on a further port.
    AddService(LoadBalancerService),
    /// Replaces the settings of a port.
    UpdateService(LoadBalancerService),
    /// Adds all current and future servers that match this selector, at their public IPv4 addresses.
    AddTargets(String),
}

impl LoadBalancer {
    /// Returns its public address of each family, as far as they have been assigned.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let families = [&self.public_net.ipv4, &self.public_net.ipv6];
        families.into_iter().flatten().filter_map(|address| address.ip.parse().ok()).collect()
    }

    /// Returns whether the servers that match `selector` are its targets.
    pub fn has_targets(&self, selector: &str) -> bool {
        self.targets.iter().flat_map(|target| &target.label_selector).any(|own| own.selector == selector)
    }

    /// Returns each port with the ID of each server that passes its health check.
    pub fn healthy_servers(&self) -> Vec<(u16, u64)> {
        let mut healthy = Vec::new();
        for target in self.targets.iter().flat_map(|selected| &selected.targets) {
            let Some(server) = &target.server else { continue };
            let passed = target.health_status.iter().filter(|health| health.status == "healthy");
            healthy.extend(passed.map(|health| (health.listen_port, server.id)));
        }
        healthy
    }
}

impl LoadBalancerType {
    /// Returns whether the type is being retired.
    pub fn is_deprecated(&self) -> bool {
        self.deprecated.is_some() || self.deprecation.is_some()
    }
}

impl HetznerClient {
    /// Lists the load balancers that match the label selector.
    pub async fn load_balancers(&self, selector: &str) -> Result<Vec<LoadBalancer>, HetznerApiError> {
        self.list_all_pages("load_balancers", &[("label_selector", selector)]).await
    }

    /// Lists the types of load balancers with their prices.
    pub async fn load_balancer_types(&self) -> Result<Vec<LoadBalancerType>, HetznerApiError> {
        self.list_all_pages("load_balancer_types", &[]).await
    }

    /// Creates a load balancer without services or targets.
    pub async fn create_load_balancer(
        &self,
        name: &str,
        labels: &ResourceLabels,
        kind: &str,
        location: &str,
    ) -> Result<HetznerAction, HetznerApiError> {
        let body = json!({"name": name, "labels": labels, "load_balancer_type": kind, "location": location});
        self.start_action("/load_balancers", body).await
    }

    /// Starts a change to a load balancer.
    pub async fn change_load_balancer(
        &self,
        id: u64,
        change: &LoadBalancerChange,
    ) -> Result<HetznerAction, HetznerApiError> {
        let (action, body) = match change {
            LoadBalancerChange::SetType(kind) => ("change_type", json!({"load_balancer_type": kind})),
            LoadBalancerChange::DeleteService(port) => ("delete_service", json!({"listen_port": port})),
            LoadBalancerChange::AddService(service) => ("add_service", json!(service)),
            LoadBalancerChange::UpdateService(service) => ("update_service", json!(service)),
            LoadBalancerChange::AddTargets(selector) => ("add_target", label_selector_target(selector)),
        };
        self.start_action(&format!("/load_balancers/{id}/actions/{action}"), body).await
    }

    /// Deletes a load balancer. Returns `None` if it is already gone.
    pub async fn delete_load_balancer(&self, id: u64) -> Result<Option<HetznerAction>, HetznerApiError> {
        let response: Option<HetznerActionResponse> = self.delete(format!("/load_balancers/{id}")).await?;
        Ok(response.map(|response| response.action))
    }
}
