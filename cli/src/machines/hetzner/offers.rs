//! Lists the server types and locations that a forest can use, best first and with prices, from its spec and
//! the API's current catalogue. Apart from fetching the catalogue, the module is pure.
//!
//! The availability that the API reports has been observed to be wrong in both directions, so it is only displayed. The
//! preferred type comes first, in the preferred location and then in the nearby ones. All other offers follow in order
//! of price, because a whole family of types is often sold out in every location. A retired type counts as sold out.

use forest_basics::reason::Reason;
use forest_basics::suggest::closest_match;
use forest_core::spec::HetznerSpec;
use forest_hetzner::types::{
    CloudServer, DatacenterLocation, DeprecationNotice, HetznerServerType, OsImage, PriceAmount,
};
use forest_hetzner::{HetznerApiError, HetznerClient};
use futures::try_join;
use jiff::Timestamp;

use crate::binaries::elf::CpuArchitecture;
use crate::config::{DEFAULT_IMAGE, DEFAULT_LOCATION};
use crate::error::CliError;
use crate::sanitize;

/// Minimum cores if no Hetzner server type is configured. The cheapest type with enough cores and memory is preferred.
const MIN_CORES: u32 = 2;
/// Minimum memory if no Hetzner server type is configured.
const MIN_MEMORY_GB: f64 = 4.0;
/// Number of the cheapest Hetzner server types to try if none is configured. It exceeds the size of a family.
const MAX_DEFAULT_TYPES: usize = 8;
/// Factor by which an offer may exceed the price of the planned one before the operator must agree to it.
const MAX_UNCONFIRMED_PRICE_FACTOR: f64 = 2.0;

/// A server type in a location where it can be ordered.
#[derive(Debug, Clone, PartialEq)]
pub struct HetznerServerOffer {
    pub server_type: String,
    pub location: String,
    /// CPU architecture of the server type: `x86` or `arm`.
    pub architecture: String,
    pub image_id: u64,
    /// Price of the server per hour.
    pub hourly: PriceAmount,
    /// Maximum price of the server per month.
    pub monthly: PriceAmount,
    /// Whether the Hetzner API reports the server type as available in the location, if known.
    pub reported_available: Option<bool>,
}

impl HetznerServerOffer {
    /// Returns the maximum price per month without tax. An unreadable price counts as infinite.
    pub fn monthly_price(&self) -> f64 {
        self.monthly.net.parse().unwrap_or(f64::INFINITY)
    }

    /// Returns whether this offer costs so much more than `planned` that the operator must agree to it.
    pub fn costs_much_more_than(&self, planned: &Self) -> bool {
        self.monthly_price() > planned.monthly_price() * MAX_UNCONFIRMED_PRICE_FACTOR
    }
}

/// The Hetzner API's catalogue of server types, locations and images.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HetznerServerCatalogue {
    pub types: Vec<HetznerServerType>,
    pub locations: Vec<DatacenterLocation>,
    /// The Hetzner OS images with the configured name.
    pub images: Vec<OsImage>,
    /// Currency of Hetzner's server prices.
    pub currency: String,
}

impl HetznerServerCatalogue {
    /// Fetches Hetzner's catalogue of server types, locations and OS images.
    pub async fn fetch(api: &HetznerClient, image: &str) -> Result<Self, HetznerApiError> {
        let (types, locations, images, currency) =
            try_join!(api.server_types(), api.locations(), api.images(image), api.currency())?;
        Ok(Self { types, locations, images, currency })
    }

    /// Returns a warning if the OS image of `offer` is deprecated.
    pub fn image_warning(&self, offer: &HetznerServerOffer) -> Option<String> {
        let image = self.images.iter().find(|image| image.id == offer.image_id)?;
        if image.deprecated.is_none() && image.deprecation.is_none() {
            return None;
        }

        Some(format!(
            "Hetzner has deprecated the image {}, and no node can be created from it once it is removed; \
             name a newer one with hetzner.image in the spec, and for new forests in config.yaml",
            image.name.as_deref().unwrap_or_default()
        ))
    }

    /// Returns the network zone of a location, or an empty string if it is unknown.
    pub(super) fn network_zone(&self, location: &str) -> &str {
        let found = self.locations.iter().find(|other| other.name == location);
        found.map_or("", |location| &location.network_zone)
    }

    /// Checks the types, locations and image of `requested`, except for those that the forest has `stored` already. The
    /// catalogue must have been fetched for that image.
    ///
    /// # Errors
    /// Fails with `config_invalid`, naming the value that matches nothing and the alternatives.
    pub(super) fn check_new_values(
        &self,
        requested: &HetznerSpec,
        stored: &HetznerSpec,
    ) -> Result<(), CliError> {
        for name in requested.server_types() {
            if self.find_type(name).is_none() && stored.server_types().all(|known| known != name) {
                let is_preferred = requested.server_type.as_ref() == Some(name);
                let key = if is_preferred { "hetzner.server_type" } else { "hetzner.server_type_fallback" };
                return Err(unknown_value_error(
                    key,
                    name,
                    self.types.iter().map(|known| known.name.as_str()),
                ));
            }
        }

        if let Some((first, others)) = requested.locations.split_first()
            && requested.locations != stored.locations
        {
            let nearby = self.locations_near(first)?;
            if let Some(other) = others.iter().find(|other| !nearby.contains(&other.as_str())) {
                let key = format!("hetzner.locations in the network zone of {first}");
                return Err(unknown_value_error(&key, other, nearby.into_iter()));
            }
        }

        if let Some(name) = &requested.image
            && requested.image != stored.image
            && self.images.is_empty()
        {
            let name = sanitize::line(name);
            return Err(invalid_config_error(format!("hetzner.image: no image {name} exists"))
                .with_next(format!("use {DEFAULT_IMAGE}")));
        }
        Ok(())
    }

    fn find_type(&self, name: &str) -> Option<&HetznerServerType> {
        self.types.iter().find(|server_type| server_type.name == name)
    }

    /// Returns the `preferred` location, followed by the others in its network zone.
    fn locations_near<'a>(&'a self, preferred: &'a str) -> Result<Vec<&'a str>, CliError> {
        let names = || self.locations.iter().map(|location| location.name.as_str());
        if names().all(|name| name != preferred) {
            return Err(unknown_value_error("hetzner.locations", preferred, names()));
        }

        let zone = self.network_zone(preferred);
        let mut nearby = vec![preferred];
        if !zone.is_empty() {
            nearby.extend(names().filter(|name| *name != preferred && self.network_zone(name) == zone));
        }
        Ok(nearby)
    }
}

/// The facts about a forest that decide which servers it can get.
#[derive(Debug, Clone, Copy)]
pub struct OfferRequest<'a> {
    pub spec: &'a HetznerSpec,
    /// The forest's servers. They supply the type and the location if the spec leaves those open.
    pub servers: &'a [CloudServer],
    /// The architecture of the forest's binaries, such as `aarch64`, if it has any yet.
    pub architecture: Option<&'a str>,
    /// Whether types that are at least as large are tried if the spec lists no fallback that is on offer.
    pub allows_unlisted_types: bool,
}

impl<'a> OfferRequest<'a> {
    /// Returns the request for the first servers of a forest.
    #[must_use]
    pub fn for_new_forest(spec: &'a HetznerSpec) -> Self {
        Self { spec, servers: &[], architecture: None, allows_unlisted_types: spec.server_type.is_none() }
    }

    /// Returns a note if the `best` offer is not of the forest's own type.
    pub(super) fn retirement_note(&self, best: &HetznerServerOffer) -> Option<String> {
        let preferred = self.preferred_type()?;
        if preferred == best.server_type {
            return None;
        }

        let substitute = sanitize::line(&best.server_type);
        let note = format!(
            "Hetzner no longer offers {} in or near {}, so new servers get {substitute}",
            sanitize::line(preferred),
            self.preferred_location()
        );
        if self.spec.server_type.is_none() || self.spec.server_type_fallback.contains(&best.server_type) {
            return Some(note);
        }
        Some(format!(
            "{note}; add it to hetzner.server_type_fallback in the spec, so that `apply` keeps them"
        ))
    }

    /// Adds advice to the `message` that no listed type is on offer. An earlier order may have found a substitute already.
    fn unavailable_error(&self, message: String) -> CliError {
        let is_unlisted =
            |server: &&CloudServer| self.spec.server_types().all(|name| *name != server.server_type.name);
        match self.servers.iter().find(is_unlisted) {
            Some(server) if !self.allows_unlisted_types => {
                let node = sanitize::line(&server.name);
                let kind = sanitize::line(&server.server_type.name);
                let advice = format!(
                    "to keep {node}, add {kind} to hetzner.server_type_fallback in the spec, and run `morpheus apply -f FILE`"
                );
                CliError::new(Reason::HetznerUnavailable, message).with_next(advice)
            }
            _ => CliError::with_remedy(Reason::HetznerUnavailable, message),
        }
    }

    /// Returns the server that new ones should resemble.
    fn model_server(&self) -> Option<&'a CloudServer> {
        let wanted = self.spec.server_type.as_ref();
        self.servers.iter().find(|server| Some(&server.server_type.name) == wanted).or(self.servers.first())
    }

    fn preferred_type(&self) -> Option<&'a str> {
        match &self.spec.server_type {
            Some(name) => Some(name),
            None => Some(&self.model_server()?.server_type.name),
        }
    }

    fn preferred_location(&self) -> &'a str {
        match (self.spec.locations.first(), self.model_server()) {
            (Some(location), _) => location,
            (None, Some(server)) => &server.location.name,
            (None, None) => DEFAULT_LOCATION,
        }
    }

    /// Returns the hardware that stands in for the preferred type.
    fn required_hardware(&self, catalogue: &'a HetznerServerCatalogue) -> RequiredHardware<'a> {
        // A server still describes its type after the catalogue has dropped it.
        let listed = self.preferred_type().and_then(|name| catalogue.find_type(name));
        if let Some(model) = listed.or(self.model_server().map(|server| &server.server_type)) {
            return RequiredHardware {
                architecture: &model.architecture,
                cores: model.cores,
                memory_gb: model.memory,
            };
        }

        let is_arm = self.architecture == Some(CpuArchitecture::Arm.name());
        let architecture = if is_arm { "arm" } else { "x86" };
        RequiredHardware { architecture, cores: MIN_CORES, memory_gb: MIN_MEMORY_GB }
    }
}

/// The least that an adequate server type has.
struct RequiredHardware<'a> {
    /// The API's name of the architecture.
    architecture: &'a str,
    cores: u32,
    memory_gb: f64,
}

/// Returns the pairs of Hetzner server type and location that suit `request`, best first. The list is never empty.
///
/// # Errors
/// Fails with `hetzner_unavailable` if no allowed type is on offer, and with `config_invalid` if the location or the
/// image does not exist.
pub fn rank_offers(
    request: &OfferRequest<'_>,
    catalogue: &HetznerServerCatalogue,
    now: Timestamp,
) -> Result<Vec<HetznerServerOffer>, CliError> {
    let spec = request.spec;
    let location = request.preferred_location();
    let locations = catalogue.locations_near(location)?;
    let hardware = request.required_hardware(catalogue);
    let architecture = hardware.architecture;
    let image = find_image_id(spec, catalogue, architecture)?;

    let offers_of = |names: &[&str]| {
        let mut offers = Vec::new();
        for location in &locations {
            for server_type in &catalogue.types {
                if names.contains(&server_type.name.as_str()) && server_type.architecture == architecture {
                    offers.extend(offer_in_location(server_type, location, image, now));
                }
            }
        }
        offers
    };

    let adequate = cheapest_types(catalogue, location, &hardware, now);
    let adequate: Vec<&str> = adequate.iter().map(|server_type| server_type.name.as_str()).collect();
    let preferred = request.preferred_type().or(adequate.first().copied());
    let mut names: Vec<&str> = spec.server_type_fallback.iter().map(String::as_str).collect();
    if request.allows_unlisted_types && offers_of(&names).is_empty() {
        names = adequate;
    }
    names.extend(preferred);

    let mut offers = offers_of(&names);
    if offers.is_empty() {
        let wanted = sanitize::line(preferred.unwrap_or("an adequate server type"));
        let message = format!("Hetzner Cloud: {wanted} is retired or not offered in or near {location}");
        return Err(request.unavailable_error(message));
    }

    // The sorts are stable, so the preferred location stays first among equal prices.
    let tier = |offer: &HetznerServerOffer| -> u8 {
        if Some(offer.server_type.as_str()) != preferred {
            2
        } else if offer.location != location {
            1
        } else {
            0
        }
    };
    offers.sort_by(|one, other| {
        tier(one).cmp(&tier(other)).then(one.monthly_price().total_cmp(&other.monthly_price()))
    });
    for same_type in offers.chunk_by_mut(|one, other| one.server_type == other.server_type) {
        same_type.sort_by_key(|offer| {
            spec.locations.iter().position(|location| *location == offer.location).unwrap_or(usize::MAX)
        });
    }
    Ok(offers)
}

/// Returns the cheapest server types in `location` that have the required `hardware`, cheapest first.
fn cheapest_types<'a>(
    catalogue: &'a HetznerServerCatalogue,
    location: &str,
    hardware: &RequiredHardware<'_>,
    now: Timestamp,
) -> Vec<&'a HetznerServerType> {
    let is_adequate = |server_type: &&HetznerServerType| {
        server_type.architecture == hardware.architecture
            && server_type.cores >= hardware.cores
            && server_type.memory >= hardware.memory_gb
    };
    let with_price = |server_type: &'a HetznerServerType| {
        Some((offer_in_location(server_type, location, 0, now)?.monthly_price(), server_type))
    };
    let mut candidates: Vec<_> = catalogue.types.iter().filter(is_adequate).filter_map(with_price).collect();
    candidates.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    candidates.into_iter().take(MAX_DEFAULT_TYPES).map(|(_, server_type)| server_type).collect()
}

/// Returns the offer for a Hetzner server type in a location, if the type is offered there.
fn offer_in_location(
    server_type: &HetznerServerType,
    location_name: &str,
    image_id: u64,
    now: Timestamp,
) -> Option<HetznerServerOffer> {
    if is_retired(server_type.deprecation.as_ref(), now) {
        return None;
    }

    let price = server_type.prices.iter().find(|price| price.location == location_name)?;
    // If the API lists no locations for the type, its prices imply them.
    let availability = server_type.locations.iter().find(|location| location.name == location_name);
    let is_orderable = match availability {
        Some(availability) => !is_retired(availability.deprecation.as_ref(), now),
        None => server_type.locations.is_empty(),
    };
    if !is_orderable {
        return None;
    }

    Some(HetznerServerOffer {
        server_type: server_type.name.clone(),
        location: location_name.to_owned(),
        architecture: server_type.architecture.clone(),
        image_id,
        hourly: price.price_hourly.clone(),
        monthly: price.price_monthly.clone(),
        reported_available: availability.and_then(|availability| availability.available),
    })
}

fn find_image_id(
    spec: &HetznerSpec,
    catalogue: &HetznerServerCatalogue,
    architecture: &str,
) -> Result<u64, CliError> {
    let matching_image = catalogue.images.iter().find(|image| image.architecture == architecture);
    matching_image.map(|image| image.id).ok_or_else(|| {
        let name = sanitize::line(spec.image.as_deref().unwrap_or(DEFAULT_IMAGE));
        invalid_config_error(format!("hetzner.image: no image {name} exists for {architecture}"))
            .with_next(format!("use {DEFAULT_IMAGE}"))
    })
}

/// Returns whether a deprecated Hetzner server type can no longer be ordered at `now`.
pub fn is_retired(deprecation: Option<&DeprecationNotice>, now: Timestamp) -> bool {
    let end = deprecation.and_then(|notice| notice.unavailable_after.parse::<Timestamp>().ok());
    end.is_some_and(|end| end <= now)
}

fn unknown_value_error<'a>(key: &str, name: &str, known: impl Iterator<Item = &'a str>) -> CliError {
    let known: Vec<&str> = known.collect();
    let suggestion =
        closest_match(name, known.iter().copied()).map(|suggestion| format!(" (did you mean {suggestion}?)"));
    invalid_config_error(format!(
        "{key}: unknown value `{}`{}; valid values: {}",
        name.escape_default(),
        suggestion.unwrap_or_default(),
        known.join(", ")
    ))
}

fn invalid_config_error(message: String) -> CliError {
    CliError::new(Reason::ConfigInvalid, message)
}

#[cfg(test)]
mod tests;
