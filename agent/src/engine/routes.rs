//! Decides which credentials an engine uses for its routes during a credential rotation, and when a running engine must
//! reload. This module does no I/O.
//!
//! A server identifies a route by the URL that first established it, including the password. On reload it closes every
//! route whose URL is no longer listed. Messages in flight are lost, and subscribers behind the route are unreachable
//! for a few milliseconds (measured on 2.15.1: 13 of 32,070 and 32 of 58,290 publishes). A running server therefore
//! keeps its old URLs while all routes are connected, and only the config file for its next start lists just the new
//! ones. If a route is missing, the server reloads that file, which replaces and reconnects all routes.
//!
//! On reload, a server does not dial a URL that was already listed. URLs with the new credentials therefore carry a
//! suffix while they are listed together with the old ones. When the old ones are removed, the suffix goes too, and the
//! server sees new URLs.

pub mod pending;
pub mod pooling;
pub mod tls_state;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_core::binary::Sha256;
use forest_core::cluster_record::{Credentials, SharedClusterRecord};

use crate::engine::nats_config::{RenderedNatsConfig, RouteDialCredentials, RouteUrl};

/// Suffix of route URLs with the new credentials during a password rotation, while the old ones are still listed. It is
/// an empty path and has no other effect.
const NEW_URL_SUFFIX: &str = "/";

/// Returns the credentials for an engine's routes. `new_password_only` means that a route was missing after the old
/// password had stopped being accepted.
pub fn engine_dial_credentials(
    record: &SharedClusterRecord,
    new_password_only: bool,
) -> Vec<RouteDialCredentials<'_>> {
    let dial = |credentials, url_suffix| RouteDialCredentials { credentials, url_suffix };
    let Some(rotation) = &record.credentials.rotation else {
        return vec![dial(&record.credentials.route, "")];
    };
    let accepted = record.active_credentials().accept == &rotation.route;
    if accepted && new_password_only {
        return vec![dial(&rotation.route, "")];
    }
    vec![dial(&record.credentials.route, ""), dial(&rotation.route, NEW_URL_SUFFIX)]
}

/// Returns the credentials for a witness's routes. A witness is restarted when the password changes, and retries if its
/// peers are not ready yet.
pub fn witness_dial_credentials(record: &SharedClusterRecord) -> Vec<RouteDialCredentials<'_>> {
    let accept = record.active_credentials().accept;
    let offered =
        record.credentials.rotation.as_ref().map(|rotation| &rotation.route).filter(|new| *new != accept);
    let both = std::iter::once(accept).chain(offered);
    both.map(|credentials| RouteDialCredentials { credentials, url_suffix: "" }).collect()
}

/// Returns the target addresses of the routes in `config`.
fn route_targets(config: &RenderedNatsConfig) -> BTreeSet<SocketAddr> {
    config.routes.iter().map(|route| route.target).collect()
}

/// Returns whether a server that has loaded the config `loaded` must reload to get the config `desired`.
/// `all_routes_up` is whether it has a route to every node.
pub fn needs_reload(loaded: &RenderedNatsConfig, desired: &RenderedNatsConfig, all_routes_up: bool) -> bool {
    let differs_only_in_urls = loaded.without_routes() == desired.without_routes()
        && route_targets(loaded) == route_targets(desired);
    loaded != desired && !(differs_only_in_urls && all_routes_up)
}

/// Returns a transitional config to load instead of `desired`, which keeps the URLs from `loaded` so that no connected
/// route is closed. It is on disk only for the duration of the reload.
pub fn transitional_config(
    loaded: &RenderedNatsConfig,
    desired: &RenderedNatsConfig,
    all_routes_up: bool,
) -> RenderedNatsConfig {
    // Find the routes whose target stays but whose URL changes.
    let desired_targets = route_targets(desired);
    let is_replaced =
        |route: &&RouteUrl| !desired.routes.contains(route) && desired_targets.contains(&route.target);
    let retained_targets: BTreeSet<_> =
        loaded.routes.iter().filter(is_replaced).map(|route| route.target).collect();
    if retained_targets.is_empty() || !all_routes_up {
        return desired.clone();
    }
    let retained_routes = loaded.routes.iter().filter(|route| retained_targets.contains(&route.target));
    let others = desired.routes.iter().filter(|route| !retained_targets.contains(&route.target));
    RenderedNatsConfig { routes: retained_routes.chain(others).cloned().collect(), ..desired.clone() }
}

/// Returns `loaded` without its outdated URLs for the `unsolicited` targets, to which the server has dialed no route.
///
/// No route depends on these URLs, and their password no longer works. Given the result, [`needs_reload`] and
/// [`transitional_config`] replace them and leave all other routes open.
pub fn without_unused_urls(
    loaded: &RenderedNatsConfig,
    desired: &RenderedNatsConfig,
    unsolicited: &BTreeSet<SocketAddr>,
) -> RenderedNatsConfig {
    let unused_targets = &route_targets(desired) & unsolicited;
    let mut config = loaded.clone();
    config.routes.retain(|route| desired.routes.contains(route) || !unused_targets.contains(&route.target));
    config
}

/// Returns whether `desired` dials with a password that `previous` has too. Consecutive stages of a rotation do, whereas
/// a revocation replaces the password in one step.
pub fn shares_password(previous: &RenderedNatsConfig, desired: &RenderedNatsConfig) -> bool {
    let is_known = |route: &RouteUrl| {
        previous.routes.iter().any(|known| known.url.trim_end_matches(NEW_URL_SUFFIX) == route.url)
    };
    desired.routes.iter().any(is_known)
}

/// Returns a digest of the route and system credentials that a witness accepts, for change detection.
pub fn credentials_digest(route: &Credentials, sys: &Credentials) -> String {
    let Credentials { user, password } = route;
    let text = format!("{user} {} {} {}", password.expose(), sys.user, sys.password.expose());
    Sha256::digest(text).hex_prefix(16)
}

#[cfg(test)]
mod tests;
