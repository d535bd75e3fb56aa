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

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_core::program::Sha256;
use forest_core::secrets::{Credentials, Record};

use crate::engine::nats_config::{Config, Dial, Route};

/// Suffix of URLs with the new credentials while the old ones are still listed. It is an empty path and has no other
/// effect.
const MARK: &str = "/";

/// Returns the credentials for an engine's routes. `new_password_only` means that a route was missing after the old password had
/// stopped being accepted.
pub fn dials(record: &Record, renewed: bool) -> Vec<Dial<'_>> {
    let dial = |credentials, mark| Dial { credentials, mark };
    let Some(rotation) = &record.rotation else { return vec![dial(&record.route, "")] };
    let accepted = record.in_force().accept == &rotation.route;
    if accepted && renewed {
        return vec![dial(&rotation.route, "")];
    }
    vec![dial(&record.route, ""), dial(&rotation.route, MARK)]
}

/// Returns the credentials for a witness's routes. A witness is restarted when the password changes, and retries if its
/// peers are not ready yet.
pub fn dials_of_witness(record: &Record) -> Vec<Dial<'_>> {
    let accept = record.in_force().accept;
    let offered = record.rotation.as_ref().map(|rotation| &rotation.route).filter(|new| *new != accept);
    let both = std::iter::once(accept).chain(offered);
    both.map(|credentials| Dial { credentials, mark: "" }).collect()
}

/// Returns the target addresses of the routes in `config`.
fn ends(config: &Config) -> BTreeSet<SocketAddr> {
    config.routes.iter().map(|route| route.to).collect()
}

/// Returns whether a server that has loaded `loaded` must reload to get `desired`. The flag is whether it has a route
/// to every node.
pub fn is_due(loaded: &Config, planned: &Config, all_stand: bool) -> bool {
    let same = loaded.rest() == planned.rest() && ends(loaded) == ends(planned);
    loaded != planned && !(same && all_stand)
}

/// Returns a transitional config to load instead of `desired`, which keeps the URLs from `loaded` so that no connected
/// route is closed. It is on disk only for the duration of the reload.
pub fn passing(loaded: &Config, planned: &Config, all_stand: bool) -> Config {
    // Find the routes whose target stays but whose URL changes.
    let due = ends(planned);
    let is_replaced = |route: &&Route| !planned.routes.contains(route) && due.contains(&route.to);
    let keeps: BTreeSet<_> = loaded.routes.iter().filter(is_replaced).map(|route| route.to).collect();
    if keeps.is_empty() || !all_stand {
        return planned.clone();
    }
    let go_on = loaded.routes.iter().filter(|route| keeps.contains(&route.to));
    let others = planned.routes.iter().filter(|route| !keeps.contains(&route.to));
    Config { routes: go_on.chain(others).cloned().collect(), ..planned.clone() }
}

/// Returns whether a reload from `loaded` to `desired` keeps all routes to the remaining nodes.
pub fn are_kept(loaded: &Config, planned: &Config) -> bool {
    let due = ends(planned);
    loaded.routes.iter().all(|route| planned.routes.contains(route) || !due.contains(&route.to))
}

/// Returns a digest of the route and system credentials that a witness accepts, for change detection.
pub fn digest(route: &Credentials, sys: &Credentials) -> String {
    let Credentials { user, password } = route;
    let text = format!("{user} {} {} {}", password.expose(), sys.user, sys.password.expose());
    Sha256::of(text).prefix(16)
}

#[cfg(test)]
mod tests;
