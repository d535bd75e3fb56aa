//! Resolves a forest's spec into the settings of its new servers. It only reads from the API, and takes nothing from
//! config.yaml, so every device orders the same servers.
//!
//! A new value that Hetzner does not know is a mistake. A stored type or image that it no longer knows has been retired,
//! which must prevent neither a repair nor the recreation of a lost forest.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::HetznerSpec;
use forest_hetzner::types::{CloudServer, PrivateNetwork};
use jiff::Timestamp;

use super::context::HetznerProvider;
use super::offers::{HetznerServerCatalogue, HetznerServerOffer, OfferRequest, rank_offers};
use crate::config::DEFAULT_IMAGE;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::sanitize;

/// The settings with which new servers are ordered.
pub(super) struct NewServerSettings {
    /// Candidate server types and locations, best first. There is at least one, and all have the same architecture and
    /// network zone.
    pub(super) offers: Vec<HetznerServerOffer>,
    /// Currency of the offers' prices.
    pub(super) currency: String,
    /// Name of the OS image.
    pub(super) image: String,
    /// Whether the servers get a public IPv4 address.
    pub(super) ipv4: bool,
    /// ID of the private network to which they are attached.
    pub(super) network: Option<u64>,
    /// Remarks about retired types and images, for the plan.
    pub(super) notes: Vec<String>,
}

impl NewServerSettings {
    /// Returns the offer with the highest monthly price.
    pub(super) fn most_expensive_offer(&self) -> &HetznerServerOffer {
        let highest =
            self.offers.iter().max_by(|one, other| one.monthly_price().total_cmp(&other.monthly_price()));
        highest.unwrap_or(&self.offers[0])
    }
}

impl HetznerProvider {
    /// Returns the settings for the servers of `nodes`. `record` is the target, and `requested` is the part of its spec
    /// that the running command states.
    ///
    /// # Errors
    /// Fails with `config_invalid` for an unknown value or an unsuitable network, and with `hetzner_unavailable` if no
    /// allowed type is on offer.
    pub(super) async fn resolve_server_settings(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        nodes: &[NodeId],
        requested: &HetznerSpec,
    ) -> Result<NewServerSettings, CliError> {
        let api = self.api()?;
        let spec = &record.hetzner;
        let is_new = registry.forest(&record.id).is_none();
        let mut notes = Vec::new();

        let mut servers = Vec::new();
        let mut stored = HetznerSpec::default();
        if !is_new {
            servers = self.list_servers(record).await?;
            // A plant may have been interrupted before it signed the document.
            if let Ok(document) = self.registry_client.documents().read_signed(&record.id) {
                stored = document.spec.hetzner;
            }
        }
        let needs_servers = nodes.iter().any(|node| self.located_server(record, node).is_none());

        let mut image = spec.image.as_deref().unwrap_or(DEFAULT_IMAGE);
        let mut catalogue = HetznerServerCatalogue::fetch(api, image).await?;
        if let Err(error) = catalogue.check_new_values(requested, &stored) {
            if is_new {
                return Err(
                    error.with_note("the defaults for a new forest are under machine.hetzner in config.yaml")
                );
            }
            return Err(error);
        }
        if catalogue.images.is_empty() {
            notes.push(format!(
                "Hetzner no longer offers the image {}, so new servers get {DEFAULT_IMAGE}; update hetzner.image in the spec",
                sanitize::line(image)
            ));
            image = DEFAULT_IMAGE;
            catalogue.images = api.images(image).await?;
        }

        // The next `apply` would replace a server of a type that its file does not list. A file that merely repeats a
        // retired type can still change other settings.
        let insists_on_type =
            requested.server_type.is_some() && (needs_servers || requested.server_type != stored.server_type);
        let request = OfferRequest {
            spec,
            servers: &servers,
            architecture: record.binaries.as_ref().map(|binaries| binaries.architecture.as_str()),
            allows_unlisted_types: !insists_on_type,
        };
        let offers = rank_offers(&request, &catalogue, Timestamp::now())?;
        notes.extend(request.retirement_note(&offers[0]));
        notes.extend(catalogue.image_warning(&offers[0]));

        // A deleted network must not keep an existing server from being started or rebuilt.
        let mut network = None;
        if let Some(name) = &spec.network
            && (needs_servers || spec.network != stored.network)
        {
            let zone = catalogue.network_zone(&offers[0].location);
            network = Some(find_network(&api.networks().await?, name, zone)?);
        }

        let ipv4 = orders_ipv4(spec, &servers);
        Ok(NewServerSettings {
            offers,
            currency: catalogue.currency,
            image: image.to_owned(),
            ipv4,
            network,
            notes,
        })
    }
}

/// Returns whether new servers get a public IPv4 address in a forest that has these `servers`.
pub(super) fn orders_ipv4(spec: &HetznerSpec, servers: &[CloudServer]) -> bool {
    spec.ipv4.unwrap_or_else(|| servers.iter().any(|server| server.address_v4().is_some()))
}

/// Returns the ID of the network called `name`, if it can give addresses to cloud servers in the network zone `zone`.
fn find_network(networks: &[PrivateNetwork], name: &str, zone: &str) -> Result<u64, CliError> {
    let Some(network) = networks.iter().find(|network| network.name == name) else {
        let message = format!("hetzner.network: the project has no network named {}", sanitize::line(name));
        let next = format!("create it in the Hetzner Console with a subnet in {zone}, or correct the spec");
        return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
    };

    if !network.subnets.iter().any(|subnet| subnet.network_zone == zone && subnet.kind != "vswitch") {
        let message = format!(
            "hetzner.network: {} has no cloud subnet in {zone}, which is the network zone of the servers",
            sanitize::line(name)
        );
        let next =
            "name a network that has one, or set hetzner.locations to a location in this network's zone";
        return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
    }
    Ok(network.id)
}
