//! Lists the server types and locations that a forest can use, best first and with prices, from the configuration and
//! the API's current catalogue. Apart from fetching the catalogue, the module is pure.
//!
//! The availability that the API reports has been observed to be wrong in both directions, so it is only displayed. The
//! order follows the configuration: every type in the preferred location, then in the neighbouring locations.

use forest_core::reason::Reason;
use forest_core::suggest::nearest;
use futures::try_join;
use jiff::Timestamp;

use super::api::wire::{Deprecation, Image, Location, Price, ServerType};
use super::api::{ApiError, Hetzner};
use crate::config::Machine;
use crate::failure::Failure;

/// Minimum cores and GB of memory if no type is configured. The cheapest type that meets them is preferred.
const MODEST: (u32, f64) = (2, 4.0);
/// Number of the cheapest types to try.
const CHOICES: usize = 3;

/// A server type in a location where it can be ordered.
#[derive(Debug, Clone, PartialEq)]
pub struct Offer {
    pub server_type: String,
    pub location: String,
    /// `x86` or `arm`.
    pub architecture: String,
    pub image: u64,
    /// Price per hour.
    pub hourly: Price,
    /// Maximum price per month.
    pub monthly: Price,
    /// Availability as reported by the API, if known.
    pub hinted: Option<bool>,
}

/// The API's catalogue of server types, locations and images.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Catalogue {
    pub types: Vec<ServerType>,
    pub locations: Vec<Location>,
    /// The images with the configured name.
    pub images: Vec<Image>,
    /// Currency of the prices.
    pub currency: String,
}

impl Catalogue {
    /// Fetches the catalogue.
    pub async fn fetch(api: &Hetzner, image: &str) -> Result<Self, ApiError> {
        let (types, locations, images, currency) =
            try_join!(api.server_types(), api.locations(), api.images(image), api.currency())?;
        Ok(Self { types, locations, images, currency })
    }
}

/// Returns the offers for `config`, best first. The list is never empty.
///
/// # Errors
/// Returns a [`Failure`] that names the configuration value that matches nothing, and suggests alternatives.
pub fn offers(wanted: &Machine, catalogue: &Catalogue, now: Timestamp) -> Result<Vec<Offer>, Failure> {
    let places = places(wanted, catalogue)?;
    let types = types(wanted, catalogue, now)?;
    let architecture = &types[0].architecture;
    let image = image(wanted, catalogue, architecture)?;
    let mut offers = Vec::new();
    for place in places {
        for kind in types.iter().filter(|kind| kind.architecture == *architecture) {
            offers.extend(offer(kind, place, image, now));
        }
    }
    if offers.is_empty() {
        let names: Vec<&str> = types.iter().map(|kind| kind.name.as_str()).collect();
        return Err(wrong(format!(
            "machine.hetzner.server_type: {} is not available in {} or nearby locations; choose another \
             type or location",
            names.join(" or "),
            wanted.location
        )));
    }
    Ok(offers)
}

/// Returns the preferred location, followed by the others in its network zone.
fn places<'a>(wanted: &Machine, catalogue: &'a Catalogue) -> Result<Vec<&'a str>, Failure> {
    let all = || catalogue.locations.iter().map(|location| location.name.as_str());
    let Some(home) = catalogue.locations.iter().find(|location| location.name == wanted.location) else {
        return Err(unknown("location", &wanted.location, all()));
    };
    let near = |location: &&Location| {
        location.name != home.name
            && location.network_zone == home.network_zone
            && !home.network_zone.is_empty()
    };
    let others = catalogue.locations.iter().filter(near).map(|location| location.name.as_str());
    Ok(std::iter::once(home.name.as_str()).chain(others).collect())
}

/// Returns the preferred type followed by the fallback types, omitting retired ones. The list is never empty.
fn types<'a>(
    wanted: &Machine,
    catalogue: &'a Catalogue,
    now: Timestamp,
) -> Result<Vec<&'a ServerType>, Failure> {
    let Some(first) = &wanted.server_type else {
        return cheapest(wanted, catalogue, now);
    };
    let mut found = Vec::new();
    for name in std::iter::once(first).chain(&wanted.fallback) {
        let kind = catalogue.types.iter().find(|kind| kind.name == *name);
        match kind {
            Some(kind) if is_over(kind.deprecation.as_ref(), now) => {}
            Some(kind) => found.push(kind),
            None => {
                let all = catalogue.types.iter().map(|kind| kind.name.as_str());
                return Err(unknown("server_type", name, all));
            }
        }
    }
    if found.is_empty() {
        return Err(wrong(format!("machine.hetzner.server_type: {first} has been retired; choose another type")));
    }
    Ok(found)
}

/// Returns the cheapest x86 types that are large enough.
fn cheapest<'a>(
    wanted: &Machine,
    catalogue: &'a Catalogue,
    now: Timestamp,
) -> Result<Vec<&'a ServerType>, Failure> {
    let fits = |kind: &&ServerType| {
        kind.architecture == "x86"
            && kind.cores >= MODEST.0
            && kind.memory >= MODEST.1
            && !is_over(kind.deprecation.as_ref(), now)
    };
    let price = |kind: &ServerType| -> Option<f64> {
        let here = kind.prices.iter().find(|price| price.location == wanted.location)?;
        here.price_monthly.net.parse().ok()
    };
    let offered = |kind: &ServerType| offer(kind, &wanted.location, 0, now).is_some();
    let all = catalogue.types.iter().filter(fits).filter(|kind| offered(kind));
    let mut all: Vec<(f64, &ServerType)> = all.filter_map(|kind| Some((price(kind)?, kind))).collect();
    all.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    if all.is_empty() {
        return Err(wrong(format!(
            "no server type with at least {} cores and {} GB is available in {}; set \
             machine.hetzner.server_type",
            MODEST.0, MODEST.1, wanted.location
        )));
    }
    Ok(all.into_iter().take(CHOICES).map(|(_, kind)| kind).collect())
}

/// Returns the offer for a type in a location, if the type is offered there.
fn offer(kind: &ServerType, place: &str, image: u64, now: Timestamp) -> Option<Offer> {
    let price = kind.prices.iter().find(|price| price.location == place)?;
    // If the API lists no locations for the type, its prices imply them.
    let here = kind.locations.iter().find(|location| location.name == place);
    let open = match here {
        Some(here) => !is_over(here.deprecation.as_ref(), now),
        None => kind.locations.is_empty(),
    };
    open.then(|| Offer {
        server_type: kind.name.clone(),
        location: place.to_owned(),
        architecture: kind.architecture.clone(),
        image,
        hourly: price.price_hourly.clone(),
        monthly: price.price_monthly.clone(),
        hinted: here.and_then(|here| here.available),
    })
}

fn image(wanted: &Machine, catalogue: &Catalogue, architecture: &str) -> Result<u64, Failure> {
    let found = catalogue.images.iter().find(|image| image.architecture == architecture);
    found.map(|image| image.id).ok_or_else(|| {
        let name = &wanted.image;
        wrong(format!("machine.hetzner.image: no image {name} exists for {architecture}; use debian-12"))
    })
}

/// Returns whether a deprecated type can no longer be ordered at `now`.
pub fn is_over(deprecation: Option<&Deprecation>, now: Timestamp) -> bool {
    let end = deprecation.and_then(|gone| gone.unavailable_after.parse::<Timestamp>().ok());
    end.is_some_and(|end| end <= now)
}

fn unknown<'a>(key: &str, name: &str, known: impl Iterator<Item = &'a str>) -> Failure {
    let known: Vec<&str> = known.collect();
    let near = nearest(name, known.iter().copied()).map(|near| format!(" (did you mean {near}?)"));
    wrong(format!(
        "machine.hetzner.{key}: unknown value `{}`{}; valid values: {}",
        name.escape_default(),
        near.unwrap_or_default(),
        known.join(", ")
    ))
}

fn wrong(message: String) -> Failure {
    Failure::new(Reason::ConfigInvalid, message)
}

#[cfg(test)]
mod tests;
