//! Creates, updates and deletes the forest's load balancer.
//!
//! The only target is the forest's label, so it follows the servers by itself. Each agent's answer to the health check
//! decides whether its node gets connections.

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{BalancerCheck, ForestDocument};
use forest_hetzner::load_balancers::{
    HttpHealthCheck, LoadBalancer, LoadBalancerChange, LoadBalancerService, LoadBalancerType,
    ServiceHealthCheck,
};
use forest_hetzner::{HetznerApiError, HetznerClient};

use super::context::HetznerProvider;
use super::cost::monthly_price;
use crate::error::CliError;
use crate::machines::load_balancer::{LoadBalancerReview, LoadBalancers};
use crate::record::ForestRecord;

const ACTION_TIMEOUT: Duration = Duration::from_mins(5);
/// Number of times that the changes are planned and sent. The creation needs one, and so does a lost response.
const MAX_ATTEMPTS: usize = 4;
const HEALTH_PORT: u16 = 8223;

/// The settings that a forest needs of its load balancer.
struct DesiredLoadBalancer {
    services: Vec<LoadBalancerService>,
    selector: String,
    target_count: usize,
}

/// Returns the service that passes `port` on unchanged, so that TLS ends on the nodes.
fn service(port: u16) -> LoadBalancerService {
    let health_check = ServiceHealthCheck {
        protocol: "http".to_owned(),
        port: HEALTH_PORT,
        interval: BalancerCheck::INTERVAL.as_secs(),
        timeout: BalancerCheck::TIMEOUT.as_secs(),
        retries: BalancerCheck::RETRIES,
        http: HttpHealthCheck {
            domain: None,
            path: BalancerCheck::path(port),
            status_codes: vec!["200".to_owned()],
            tls: false,
        },
    };
    LoadBalancerService {
        protocol: "tcp".to_owned(),
        listen_port: port,
        destination_port: port,
        proxyprotocol: false,
        health_check,
    }
}

impl DesiredLoadBalancer {
    fn of(record: &ForestRecord, document: &ForestDocument) -> Self {
        Self {
            services: document.spec.balanced_ports().into_iter().map(service).collect(),
            selector: record.forest_labels().firewall_selector(),
            target_count: document.membership.members.len(),
        }
    }

    fn fits(&self, kind: &LoadBalancerType) -> bool {
        self.services.len() <= kind.max_services && self.target_count <= kind.max_targets
    }

    /// Returns the name and the monthly price of the cheapest type in `location` that is large enough.
    fn choose_type(&self, types: &[LoadBalancerType], location: &str) -> Result<(String, f64), CliError> {
        let suitable = types.iter().filter(|kind| !kind.is_deprecated() && self.fits(kind));
        let priced =
            suitable.filter_map(|kind| Some((kind.name.clone(), monthly_price(&kind.prices, location)?)));
        priced.min_by(|(_, one), (_, other)| one.total_cmp(other)).ok_or_else(|| {
            let message = format!(
                "Hetzner offers no load balancer for {} ports and {} nodes in {location}",
                self.services.len(),
                self.target_count
            );
            CliError::new(Reason::HetznerUnavailable, message).with_next("use fewer ports or nodes")
        })
    }

    /// Returns the changes to the services and targets. Deletions come first, because the type limits the services.
    fn changes(&self, balancer: &LoadBalancer) -> Vec<LoadBalancerChange> {
        let mut changes = Vec::new();
        for existing in &balancer.services {
            if self.services.iter().all(|service| service.listen_port != existing.listen_port) {
                changes.push(LoadBalancerChange::DeleteService(existing.listen_port));
            }
        }

        for service in &self.services {
            match balancer.services.iter().find(|existing| existing.listen_port == service.listen_port) {
                None => changes.push(LoadBalancerChange::AddService(service.clone())),
                Some(existing) if existing != service => {
                    changes.push(LoadBalancerChange::UpdateService(service.clone()));
                }
                Some(_) => {}
            }
        }

        if !balancer.has_targets(&self.selector) {
            changes.push(LoadBalancerChange::AddTargets(self.selector.clone()));
        }
        changes
    }
}

fn describe_change(change: &LoadBalancerChange) -> String {
    match change {
        LoadBalancerChange::SetType(kind) => format!("becomes {kind}"),
        LoadBalancerChange::DeleteService(port) => format!("stops forwarding port {port}"),
        LoadBalancerChange::AddService(service) => format!("forwards port {}", service.listen_port),
        LoadBalancerChange::UpdateService(service) => {
            format!("gets back the settings of port {}", service.listen_port)
        }
        LoadBalancerChange::AddTargets(_) => "gets the nodes as its targets".to_owned(),
    }
}

async fn send_changes(
    api: &HetznerClient,
    id: u64,
    changes: &[LoadBalancerChange],
) -> Result<(), HetznerApiError> {
    for change in changes {
        api.wait_for_success([api.change_load_balancer(id, change).await?], ACTION_TIMEOUT).await?;
    }
    Ok(())
}

impl HetznerProvider {
    async fn find_load_balancer(&self, record: &ForestRecord) -> Result<Option<LoadBalancer>, CliError> {
        let forest_labels = record.forest_labels();
        let balancers = self.api()?.load_balancers(&forest_labels.forest_selector()).await?;
        Ok(balancers.into_iter().find(|balancer| forest_labels.matches(&balancer.labels)))
    }

    /// Returns the locations of the forest's servers, followed by that of the servers which are about to be ordered.
    fn server_locations(&self, ordered_in: Option<&str>) -> Vec<String> {
        let servers = self.located_servers.borrow();
        let existing = servers.iter().map(|server| server.location.name.as_str());
        existing.chain(ordered_in).map(str::to_owned).collect()
    }

    fn new_balancer_location(&self, ordered_in: Option<&str>) -> Result<String, CliError> {
        self.server_locations(ordered_in).into_iter().next().ok_or_else(|| {
            let message = "the forest has no server beside which a load balancer could be created";
            CliError::new(Reason::LoadBalancer, message).or_next("run `morpheus node repair FOREST`")
        })
    }

    /// Fails if a server is in another network zone than a load balancer in `location`, which could not reach it.
    async fn require_one_zone(&self, location: &str, ordered_in: Option<&str>) -> Result<(), CliError> {
        let catalogue = self.api()?.locations().await?;
        let zone_of =
            |name: &str| catalogue.iter().find(|known| known.name == name).map(|known| &known.network_zone);
        let servers = self.server_locations(ordered_in);
        let Some(distant) = servers.iter().find(|other| zone_of(other) != zone_of(location)) else {
            return Ok(());
        };

        let message = format!(
            "a load balancer in {location} cannot reach servers in {distant}, which is in another network zone; \
             nothing was changed"
        );
        let next = "keep hetzner.locations in one network zone, or remove hetzner.load_balancer";
        Err(CliError::new(Reason::NotSupported, message).with_next(next))
    }
}

#[async_trait(?Send)]
impl LoadBalancers for HetznerProvider {
    async fn review(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        ordered_in: Option<&str>,
    ) -> Result<LoadBalancerReview, CliError> {
        let api = self.api()?;
        let desired = DesiredLoadBalancer::of(record, document);
        let balancer = self.find_load_balancer(record).await?;
        let location = match &balancer {
            Some(balancer) => balancer.location.name.clone(),
            None => self.new_balancer_location(ordered_in)?,
        };
        self.require_one_zone(&location, ordered_in).await?;

        let mut review = LoadBalancerReview::default();
        if balancer.as_ref().is_none_or(|balancer| !desired.fits(&balancer.load_balancer_type)) {
            let (kind, price) = desired.choose_type(&api.load_balancer_types().await?, &location)?;
            let currency = api.currency().await?;
            review.order = Some(format!(
                "{kind} in {location}, {price:.2} {currency} per month, excluding tax and traffic"
            ));
        }
        if let Some(balancer) = balancer {
            review.addresses = balancer.addresses();
            review.changes = desired.changes(&balancer).iter().map(describe_change).collect();
        }
        Ok(review)
    }

    async fn update(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        ordered_in: Option<&str>,
    ) -> Result<Vec<IpAddr>, CliError> {
        let api = self.api()?;
        let desired = DesiredLoadBalancer::of(record, document);
        let forest_labels = record.forest_labels();
        let mut failure = None;

        for _ in 0..MAX_ATTEMPTS {
            let Some(balancer) = self.find_load_balancer(record).await? else {
                let location = self.new_balancer_location(ordered_in)?;
                let (kind, _) = desired.choose_type(&api.load_balancer_types().await?, &location)?;
                let name = forest_labels.load_balancer_name();
                failure =
                    match api.create_load_balancer(&name, &forest_labels.labels(), &kind, &location).await {
                        Ok(action) => api.wait_for_success([action], ACTION_TIMEOUT).await.err(),
                        Err(err) => Some(err),
                    };
                continue;
            };

            let mut changes = desired.changes(&balancer);
            if !desired.fits(&balancer.load_balancer_type) {
                let (kind, _) =
                    desired.choose_type(&api.load_balancer_types().await?, &balancer.location.name)?;
                changes.insert(0, LoadBalancerChange::SetType(kind));
            }
            if changes.is_empty() && !balancer.addresses().is_empty() {
                return Ok(balancer.addresses());
            }
            failure = send_changes(api, balancer.id, &changes).await.err();
        }

        let error = match failure {
            Some(err) => CliError::from(err),
            None => {
                CliError::with_remedy(Reason::LoadBalancer, "the API does not list its changes or addresses")
            }
        };
        Err(error.context("failed to set up the load balancer"))
    }

    async fn healthy_nodes(&self, record: &ForestRecord) -> Result<Vec<(u16, NodeId)>, CliError> {
        let balancer = self.find_load_balancer(record).await?;
        let servers = self.located_servers.borrow();
        let node_of = |id| servers.iter().find(|server| server.id == id)?.name.parse().ok();
        let healthy = balancer.iter().flat_map(LoadBalancer::healthy_servers);
        Ok(healthy.filter_map(|(port, id)| Some((port, node_of(id)?))).collect())
    }

    async fn delete(&self, record: &ForestRecord) -> Result<(), CliError> {
        let Some(balancer) = self.find_load_balancer(record).await? else { return Ok(()) };
        let api = self.api()?;
        let delete = async {
            api.wait_for_success(api.delete_load_balancer(balancer.id).await?, ACTION_TIMEOUT).await
        };
        delete.await.map_err(|err| CliError::from(err).context("failed to delete the load balancer"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn desired(ports: &[u16]) -> DesiredLoadBalancer {
        let services = ports.iter().copied().map(service).collect();
        DesiredLoadBalancer { services, selector: "forest=grove".to_owned(), target_count: 3 }
    }

    #[test]
    fn services_follow_the_spec_and_lose_changes_from_the_console() {
        let edited = LoadBalancerService { proxyprotocol: true, ..service(443) };
        // The API adds defaults to what it was sent.
        let mut listed = json!(service(80));
        listed["health_check"]["http"]["response"] = "".into();
        listed["health_check"]["http"]["domain"] = "".into();
        let balancer = json!({"id": 1, "services": [listed, edited, service(8883)], "targets": null});

        let changes = desired(&[80, 443, 4224]).changes(&serde_json::from_value(balancer).unwrap());

        let expected = [
            LoadBalancerChange::DeleteService(8883),
            LoadBalancerChange::UpdateService(service(443)),
            LoadBalancerChange::AddService(service(4224)),
            LoadBalancerChange::AddTargets("forest=grove".to_owned()),
        ];
        assert_eq!(changes, expected);
    }

    #[test]
    fn cheapest_type_with_room_for_all_ports_is_chosen() {
        let kind = |name, max_services, net, deprecated: Option<&str>| {
            json!({"name": name, "max_services": max_services, "max_targets": 25, "deprecated": deprecated,
                "prices": [{"location": "fsn1", "price_monthly": {"net": net}}]})
        };
        let types =
            json!([kind("large", 3, "16", None), kind("small", 2, "5", None), kind("old", 9, "1", Some(""))]);
        let types: Vec<LoadBalancerType> = serde_json::from_value(types).unwrap();
        let choose = |ports: &[u16]| desired(ports).choose_type(&types, "fsn1").ok().map(|(name, _)| name);

        assert_eq!(choose(&[1, 2]).as_deref(), Some("small"));
        assert_eq!(choose(&[1, 2, 3]).as_deref(), Some("large"));
        assert_eq!(choose(&[1, 2, 3, 4]), None);
    }
}
