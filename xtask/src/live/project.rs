//! The live check's own access to the Hetzner API. It shares no code with morpheus, so that the cleanup works even if
//! morpheus is what is broken. It deletes only what [`CreatedResourceFilter`] matches.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use reqwest::{Client, Method, StatusCode, Url};
use serde_json::{Value, json};

/// The kinds of resources that the check creates, in an order in which they can be deleted. A Storage Box's subaccounts
/// and a server's addresses are deleted with it.
const RESOURCE_KINDS: [&str; 8] = [
    "load_balancers",
    "servers",
    "networks",
    "zones",
    "firewalls",
    "placement_groups",
    "ssh_keys",
    "storage_boxes",
];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(15);
/// Pause between two rounds of the cleanup, which saves requests. Hetzner allows 3,600 per hour.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Page limit that guards against endless pagination.
const MAX_PAGES: u32 = 100;

/// A resource that has morpheus's `managed-by` label.
pub(super) struct ManagedResource {
    /// The name of its collection in the API, such as `servers`.
    pub(super) kind: &'static str,
    /// The API's description of it.
    pub(super) body: Value,
}

impl fmt::Display for ManagedResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} ({})", self.kind, self.body["id"], self.body["name"].as_str().unwrap_or_default())
    }
}

/// Lists resources in one line.
pub(super) fn describe(resources: &[ManagedResource]) -> String {
    resources.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Identifies the resources of one run of the check.
pub(super) struct CreatedResourceFilter {
    /// The run's random forest name, which is in the labels of its servers, firewall and placement group.
    pub(super) forest: String,
    /// The Base64 parts of the ssh keys that were generated for the run.
    pub(super) public_keys: Vec<String>,
    /// The id of the Storage Box, once `morpheus config init` has finished. Until then, any managed box is the run's,
    /// because the project had none before.
    pub(super) storage_box: Option<u64>,
}

impl CreatedResourceFilter {
    fn matches(&self, ManagedResource { kind, body }: &ManagedResource) -> bool {
        match *kind {
            "storage_boxes" => self.storage_box.is_none_or(|id| body["id"] == id),
            "ssh_keys" => body["public_key"]
                .as_str()
                .is_some_and(|key| self.public_keys.iter().any(|own| key.contains(own))),
            _ => body["labels"]["forest"] == self.forest,
        }
    }
}

/// A client for the project to which an API token belongs.
pub(super) struct HetznerProject {
    token: Secret,
    cloud_api: (Client, String),
    storage_api: (Client, String),
}

impl HetznerProject {
    /// Creates the client. Like morpheus, it takes other endpoints from `HCLOUD_ENDPOINT` and `HETZNER_ENDPOINT`.
    pub(super) fn new(token: Secret) -> anyhow::Result<Self> {
        Ok(Self {
            token,
            cloud_api: connect("HCLOUD_ENDPOINT", "https://api.hetzner.cloud/v1")?,
            storage_api: connect("HETZNER_ENDPOINT", "https://api.hetzner.com/v1")?,
        })
    }

    /// Fails if morpheus manages anything in the project. `morpheus config init` would share such a Storage Box, and
    /// `morpheus teardown` could delete such an ssh key.
    pub(super) async fn ensure_unused(&self) -> anyhow::Result<()> {
        let existing = self.managed_resources().await?;
        ensure!(
            existing.is_empty(),
            "morpheus already manages {} in this project; nothing was changed; use the token of a new project",
            describe(&existing)
        );
        Ok(())
    }

    /// Returns the `pricing` object of `GET /pricing`.
    pub(super) async fn pricing(&self) -> anyhow::Result<Value> {
        Ok(self.request(Method::GET, "pricing", None).await?["pricing"].clone())
    }

    /// Creates a DNS zone, which is free, with the labels by which the cleanup finds it. Returns its id.
    pub(super) async fn create_zone(&self, name: &str, forest: &str) -> anyhow::Result<u64> {
        let body =
            json!({"name": name, "mode": "primary", "labels": {"managed-by": "morpheus", "forest": forest}});
        self.request(Method::POST, "zones", Some(body)).await?["zone"]["id"]
            .as_u64()
            .context("the new zone has no id")
    }

    /// Returns the addresses in the records of a zone.
    pub(super) async fn published_addresses(&self, zone: u64) -> anyhow::Result<BTreeSet<IpAddr>> {
        let sets = self.list(&format!("zones/{zone}/rrsets")).await?;
        let records = sets.iter().filter_map(|set| set["records"].as_array()).flatten();
        Ok(records.filter_map(|record| record["value"].as_str()?.parse().ok()).collect())
    }

    /// Creates a private network, which is free, with the name `forest` and the labels by which the cleanup finds it.
    pub(super) async fn create_network(&self, forest: &str) -> anyhow::Result<()> {
        let subnet = json!({"type": "cloud", "network_zone": super::NETWORK_ZONE, "ip_range": "10.0.1.0/24"});
        let labels = json!({"managed-by": "morpheus", "forest": forest});
        let body = json!({"name": forest, "ip_range": "10.0.0.0/16", "subnets": [subnet], "labels": labels});
        self.request(Method::POST, "networks", Some(body)).await.map(drop)
    }

    /// Returns all items of the collection at `path`.
    pub(super) async fn list(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let kind = path.rsplit('/').next().unwrap_or(path);
        let mut items = Vec::new();
        for page in 1..=MAX_PAGES {
            let response =
                self.request(Method::GET, &format!("{path}?per_page=50&page={page}"), None).await?;
            items.extend_from_slice(
                response[kind].as_array().with_context(|| format!("the API lists no {kind}"))?,
            );
            if response["meta"]["pagination"]["next_page"].is_null() {
                return Ok(items);
            }
        }
        bail!("the API lists more than {MAX_PAGES} pages of {kind}")
    }

    /// Returns the resources that this run created and that still exist.
    pub(super) async fn created_resources(
        &self,
        created: &CreatedResourceFilter,
    ) -> anyhow::Result<Vec<ManagedResource>> {
        let mut resources = self.managed_resources().await?;
        resources.retain(|resource| created.matches(resource));
        Ok(resources)
    }

    async fn managed_resources(&self) -> anyhow::Result<Vec<ManagedResource>> {
        let mut resources = Vec::new();
        for kind in RESOURCE_KINDS {
            resources.extend(self.managed_resources_of(kind).await?);
        }
        Ok(resources)
    }

    async fn managed_resources_of(&self, kind: &'static str) -> anyhow::Result<Vec<ManagedResource>> {
        let managed =
            self.list(kind).await?.into_iter().filter(|body| body["labels"]["managed-by"] == "morpheus");
        Ok(managed.map(|body| ManagedResource { kind, body }).collect())
    }

    /// Deletes everything that this run created. A failure delays only the resource that it concerns.
    ///
    /// # Errors
    /// Names what is left after 15 minutes.
    pub(super) async fn delete_created(&self, created: &CreatedResourceFilter) -> anyhow::Result<()> {
        let poller = Poller::new(CLEANUP_TIMEOUT, CLEANUP_INTERVAL);
        // The last request of a killed command can take effect later, so two rounds in a row must find nothing.
        let mut was_clean = false;
        loop {
            let remaining = self.run_cleanup_round(created).await;
            if remaining.is_empty() && was_clean {
                return Ok(());
            }
            was_clean = remaining.is_empty();
            if !poller.pause().await && !was_clean {
                bail!(
                    "delete these in the Hetzner Console, because they may be billed: {}",
                    remaining.join("; ")
                );
            }
        }
    }

    /// Advances the deletion of every remaining resource. Returns one line for each of them and for each failed listing.
    async fn run_cleanup_round(&self, created: &CreatedResourceFilter) -> Vec<String> {
        let mut remaining = Vec::new();
        for kind in RESOURCE_KINDS {
            let resources = self.managed_resources_of(kind).await.unwrap_or_else(|error| {
                remaining.push(format!("any {kind} of {} ({error:#})", created.forest));
                Vec::new()
            });
            for resource in resources.iter().filter(|resource| created.matches(resource)) {
                remaining.push(match self.advance_deletion(resource).await {
                    Ok(_) => resource.to_string(),
                    Err(error) => format!("{resource}: {error:#}"),
                });
            }
        }
        remaining
    }

    /// Removes what prevents the deletion of `resource`, or else deletes it.
    async fn advance_deletion(
        &self,
        ManagedResource { kind, body }: &ManagedResource,
    ) -> anyhow::Result<Value> {
        let path = format!("{kind}/{}", body["id"]);
        let target =
            |applied: &Value| json!({"type": "label_selector", "label_selector": applied["label_selector"]});
        let targets: Vec<_> = body["applied_to"].as_array().into_iter().flatten().map(target).collect();
        let (action, parameters) = if body["protection"]["delete"] == true {
            ("change_protection", json!({"delete": false}))
        } else if targets.is_empty() {
            return self.request(Method::DELETE, &path, None).await;
        } else {
            ("remove_from_resources", json!({"remove_from": targets}))
        };
        self.request(Method::POST, &format!("{path}/actions/{action}"), Some(parameters)).await
    }

    async fn request(&self, method: Method, path: &str, body: Option<Value>) -> anyhow::Result<Value> {
        let (client, endpoint) =
            if path.starts_with("storage_box") { &self.storage_api } else { &self.cloud_api };
        let description = format!("{method} {endpoint}/{path}");
        let mut request =
            client.request(method, format!("{endpoint}/{path}")).bearer_auth(self.token.expose());
        if let Some(body) = body {
            request = request.json(&body);
        }
        let response = request.send().await.with_context(|| format!("{description} failed"))?;
        let status = response.status();
        let body: Value = response.json().await.unwrap_or_default();
        ensure!(status != StatusCode::UNAUTHORIZED, "Hetzner rejected the token in HCLOUD_TOKEN");
        ensure!(status.is_success(), "{description} returned {status}: {}", body["error"]["message"]);
        Ok(body)
    }
}

/// Returns a client for the endpoint in the environment variable `variable`, and the endpoint's base URL.
fn connect(variable: &str, default: &str) -> anyhow::Result<(Client, String)> {
    let endpoint = std::env::var(variable).ok().filter(|endpoint| !endpoint.is_empty());
    let endpoint = endpoint.as_deref().unwrap_or(default).trim_end_matches('/');
    let url = Url::parse(endpoint).with_context(|| format!("{variable} is not a URL"))?;
    let is_loopback = matches!(url.host_str(), Some("127.0.0.1" | "[::1]" | "localhost"));
    let roots = match url.scheme() {
        "https" => TrustRoots::System,
        "http" if is_loopback => TrustRoots::Empty,
        _ => bail!("{variable} would receive the API token unencrypted; use an https URL"),
    };
    let client =
        http::client_builder(ProxyPolicy::unless_loopback(is_loopback), roots).timeout(REQUEST_TIMEOUT);
    Ok((client.build().context("failed to create an HTTP client")?, endpoint.to_owned()))
}
