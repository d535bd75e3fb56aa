//! Lists the server types and locations that a forest can use, best first and with prices, from the configuration and
//! the API's current catalogue. Apart from fetching the catalogue, the module is pure.
//!
//! The availability that the API reports has been observed to be wrong in both directions, so it is only displayed. The
//! preferred type comes first, in the preferred location and then in the nearby ones. All other offers follow in order
//! of price, because a whole family of types is often sold out in every location.

use forest_core::reason::Reason;
use forest_core::spec::HetznerSpec;
use forest_core::suggest::closest_match;
use futures::try_join;
use jiff::Timestamp;

use super::api::types::{
    CloudServer, DatacenterLocation, DeprecationNotice, HetznerServerType, OsImage, PriceAmount,
};
use super::api::{HetznerApiError, HetznerClient};
use crate::config::{CloudMachineConfig, DEFAULT_IMAGE, DEFAULT_LOCATION};
use crate::error::CliError;

/// Minimum cores and GB of memory if no Hetzner server type is configured. The cheapest type that meets them is
/// preferred.
const MIN_CORES_AND_MEMORY_GB: (u32, f64) = (2, 4.0);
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
        (image.deprecated.is_some() || image.deprecation.is_some()).then(|| {
            format!(
                "Hetzner has deprecated the image {}, and no node can be created from it once it is removed; \
                 set machine.hetzner.image to a newer one",
                image.name.as_deref().unwrap_or_default()
            )
        })
    }

    /// Returns the settings for more nodes in a forest that already has `server`, which may have been planted with
    /// options that `config` does not have. The nodes prefer the server's location, unless `config` has another one in
    /// the same network zone that is not the default. Unless `config` names a type, they get the server's type, or else
    /// one that is at least as large.
    pub fn config_for_forest(
        &self,
        config: &CloudMachineConfig,
        server: &CloudServer,
        now: Timestamp,
    ) -> CloudMachineConfig {
        let mut config = config.clone();
        let nearby = candidate_locations(&config, self);
        let is_other_zone = nearby.is_ok_and(|nearby| !nearby.contains(&server.location.name.as_str()));
        let is_known = self.locations.iter().any(|location| location.name == server.location.name);
        if is_known && (is_other_zone || config.location == DEFAULT_LOCATION) {
            config.location.clone_from(&server.location.name);
        }
        let current = self.types.iter().find(|server_type| server_type.name == server.server_type.name);
        if let (None, Some(current)) = (&config.server_type, current) {
            if config.fallback_types.is_empty() {
                let size = (current.cores, current.memory);
                let larger = cheapest_types(self, &config.location, &current.architecture, size, now);
                config.fallback_types = larger.into_iter().map(|larger| larger.name.clone()).collect();
            }
            config.server_type = Some(current.name.clone());
        }
        config
    }
}

/// Returns the pairs of Hetzner server type and location that suit `config`, best first. The list is never empty.
///
/// # Errors
/// Returns a [`CliError`] that names the configuration value that matches nothing, and suggests alternatives.
pub fn rank_offers(
    config: &CloudMachineConfig,
    catalogue: &HetznerServerCatalogue,
    now: Timestamp,
) -> Result<Vec<HetznerServerOffer>, CliError> {
    let locations = candidate_locations(config, catalogue)?;
    let types = candidate_types(config, catalogue, now)?;
    let architecture = &types[0].architecture;
    let image = find_image_id(config, catalogue, architecture)?;
    let mut offers = Vec::new();
    for location_name in locations {
        for server_type in types.iter().filter(|server_type| server_type.architecture == *architecture) {
            offers.extend(offer_in_location(server_type, location_name, image, now));
        }
    }
    if offers.is_empty() {
        let names: Vec<&str> = types.iter().map(|server_type| server_type.name.as_str()).collect();
        return Err(invalid_config_error(format!(
            "machine.hetzner.server_type: {} is not available in {} or nearby locations; choose another \
             type or location",
            names.join(" or "),
            config.location
        )));
    }
    // The sort is stable, so the preferred location stays first among equal prices.
    let tier = |offer: &HetznerServerOffer| match offer.server_type == types[0].name {
        true => u8::from(offer.location != config.location),
        false => 2,
    };
    offers.sort_by(|one, other| {
        tier(one).cmp(&tier(other)).then(one.monthly_price().total_cmp(&other.monthly_price()))
    });
    Ok(offers)
}

/// Like [`rank_offers`], but `spec` takes precedence over `config`. Its server type has no fallback, because the next
/// `apply` would replace a server of another type.
///
/// # Errors
/// Fails like [`rank_offers`], and if a location of the spec is not in the network zone of its first one.
pub(super) fn rank_offers_for_spec(
    mut config: CloudMachineConfig,
    spec: &HetznerSpec,
    catalogue: &HetznerServerCatalogue,
    now: Timestamp,
) -> Result<Vec<HetznerServerOffer>, CliError> {
    let require_known = |key: &str, name: &str, known: Vec<&str>| match known.contains(&name) {
        true => Ok(()),
        false => Err(unknown_value_error(key, name, known.into_iter())),
    };
    if let Some(name) = &spec.server_type {
        let known = catalogue.types.iter().map(|server_type| server_type.name.as_str());
        require_known("hetzner.server_type", name, known.collect())?;
        config.server_type = Some(name.clone());
        config.fallback_types.clear();
    }
    if let Some((first, others)) = spec.locations.split_first() {
        let known = catalogue.locations.iter().map(|location| location.name.as_str());
        require_known("hetzner.locations", first, known.collect())?;
        config.location.clone_from(first);
        for other in others {
            let key = format!("hetzner.locations in the network zone of {first}");
            require_known(&key, other, candidate_locations(&config, catalogue)?)?;
        }
    }
    let mut offers = rank_offers(&config, catalogue, now)?;
    for same_type in offers.chunk_by_mut(|one, other| one.server_type == other.server_type) {
        same_type.sort_by_key(|offer| {
            spec.locations.iter().position(|location| *location == offer.location).unwrap_or(usize::MAX)
        });
    }
    Ok(offers)
}

/// Returns the preferred Hetzner location, followed by the others in its network zone.
fn candidate_locations<'a>(
    config: &CloudMachineConfig,
    catalogue: &'a HetznerServerCatalogue,
) -> Result<Vec<&'a str>, CliError> {
    let location_names = || catalogue.locations.iter().map(|location| location.name.as_str());
    let Some(preferred) = catalogue.locations.iter().find(|location| location.name == config.location) else {
        return Err(unknown_value_error("machine.hetzner.location", &config.location, location_names()));
    };
    let is_nearby = |location: &&DatacenterLocation| {
        location.name != preferred.name
            && location.network_zone == preferred.network_zone
            && !preferred.network_zone.is_empty()
    };
    let others = catalogue.locations.iter().filter(is_nearby).map(|location| location.name.as_str());
    Ok(std::iter::once(preferred.name.as_str()).chain(others).collect())
}

/// Returns the preferred Hetzner server type followed by the fallback types, omitting retired ones. Without
/// configured types, both default to the cheapest adequate ones. The list is never empty.
fn candidate_types<'a>(
    config: &CloudMachineConfig,
    catalogue: &'a HetznerServerCatalogue,
    now: Timestamp,
) -> Result<Vec<&'a HetznerServerType>, CliError> {
    let mut candidates = Vec::new();
    if config.server_type.is_none() {
        candidates = cheapest_types(catalogue, &config.location, "x86", MIN_CORES_AND_MEMORY_GB, now);
        if !config.fallback_types.is_empty() {
            candidates.truncate(1);
        }
    }
    let preferred = config.server_type.iter().map(|name| ("server_type", name));
    for (key, name) in
        preferred.chain(config.fallback_types.iter().map(|name| ("server_type_fallback", name)))
    {
        let Some(server_type) = catalogue.types.iter().find(|server_type| server_type.name == *name) else {
            let type_names = catalogue.types.iter().map(|server_type| server_type.name.as_str());
            return Err(unknown_value_error(&format!("machine.hetzner.{key}"), name, type_names));
        };
        if !is_retired(server_type.deprecation.as_ref(), now) && !candidates.contains(&server_type) {
            candidates.push(server_type);
        }
    }
    if !candidates.is_empty() {
        return Ok(candidates);
    }
    Err(invalid_config_error(match &config.server_type {
        Some(name) => format!("machine.hetzner.server_type: {name} has been retired; choose another type"),
        None => format!(
            "no server type with at least {} cores and {} GB is available in {}; set \
             machine.hetzner.server_type",
            MIN_CORES_AND_MEMORY_GB.0, MIN_CORES_AND_MEMORY_GB.1, config.location
        ),
    }))
}

/// Returns the cheapest server types in `location` that have this architecture and at least these cores and GB of
/// memory, cheapest first.
fn cheapest_types<'a>(
    catalogue: &'a HetznerServerCatalogue,
    location: &str,
    architecture: &str,
    (cores, memory): (u32, f64),
    now: Timestamp,
) -> Vec<&'a HetznerServerType> {
    let is_adequate = |server_type: &&HetznerServerType| {
        server_type.architecture == architecture
            && server_type.cores >= cores
            && server_type.memory >= memory
            && !is_retired(server_type.deprecation.as_ref(), now)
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
    let price = server_type.prices.iter().find(|price| price.location == location_name)?;
    // If the API lists no locations for the type, its prices imply them.
    let availability = server_type.locations.iter().find(|location| location.name == location_name);
    let is_orderable = match availability {
        Some(availability) => !is_retired(availability.deprecation.as_ref(), now),
        None => server_type.locations.is_empty(),
    };
    is_orderable.then(|| HetznerServerOffer {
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
    config: &CloudMachineConfig,
    catalogue: &HetznerServerCatalogue,
    architecture: &str,
) -> Result<u64, CliError> {
    let matching_image = catalogue.images.iter().find(|image| image.architecture == architecture);
    matching_image.map(|image| image.id).ok_or_else(|| {
        let name = &config.image;
        invalid_config_error(format!(
            "machine.hetzner.image: no image {name} exists for {architecture}; use {DEFAULT_IMAGE}"
        ))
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
