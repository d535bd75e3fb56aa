//! By what an engine dials the others while credentials are replaced, and when one that runs is to be told. Pure.
//!
//! A server that reads its configuration anew closes the routes that it knows by a URL, password and all, which is in
//! its list no more; what is on its way over them is lost, and for some milliseconds nobody is found behind them
//! (measured on 2.15.1: 13 of 32,070 and 32 of 58,290 publishes). A route stays known by the URL that first
//! established it. So a running
//! server keeps the URLs that it has for as long as the routes stand, and only its file, which its next start reads,
//! lists the new ones alone. When a route is missing it reads that: it then replaces all of them, and dials anew.
//!
//! What a server has listed before it does not dial again. So that new credentials are new to it whenever old ones go
//! from its list, they are marked while they are listed beside those.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_core::program::Sha256;
use forest_core::secrets::{Credentials, Record};

use crate::engine::nats_config::{Config, Dial, Route};

/// Ends the URLs with new credentials while old ones stand beside them: an empty path, which changes nothing.
const MARK: &str = "/";

/// By what an engine dials. `renewed`: a route was missing when the old password was refused already.
pub fn dials(record: &Record, renewed: bool) -> Vec<Dial<'_>> {
    let dial = |credentials, mark| Dial { credentials, mark };
    let Some(rotation) = &record.rotation else { return vec![dial(&record.route, "")] };
    let accepted = record.in_force().accept == &rotation.route;
    if accepted && renewed {
        return vec![dial(&rotation.route, "")];
    }
    vec![dial(&record.route, ""), dial(&rotation.route, MARK)]
}

/// By what a witness dials. It is restarted when the password changes, and tries again where it comes too early.
pub fn dials_of_witness(record: &Record) -> Vec<Dial<'_>> {
    let accept = record.in_force().accept;
    let offered = record.rotation.as_ref().map(|rotation| &rotation.route).filter(|new| *new != accept);
    let both = std::iter::once(accept).chain(offered);
    both.map(|credentials| Dial { credentials, mark: "" }).collect()
}

/// Where its routes lead.
fn ends(config: &Config) -> BTreeSet<SocketAddr> {
    config.routes.iter().map(|route| route.to).collect()
}

/// Is a server that has read `loaded` to read `planned`? `all_stand`: it has a route to every node.
pub fn is_due(loaded: &Config, planned: &Config, all_stand: bool) -> bool {
    let same = loaded.rest() == planned.rest() && ends(loaded) == ends(planned);
    loaded != planned && !(same && all_stand)
}

/// What a server that has read `loaded` is to read in place of `planned`, so that it closes no route that stands. Only
/// for as long as it takes to read.
pub fn passing(loaded: &Config, planned: &Config, all_stand: bool) -> Config {
    // Those that lead where there are to be routes too, by other URLs.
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

/// Does a server that has read `loaded` keep its routes to those that stay, once it reads `planned`?
pub fn are_kept(loaded: &Config, planned: &Config) -> bool {
    let due = ends(planned);
    loaded.routes.iter().all(|route| planned.routes.contains(route) || !due.contains(&route.to))
}

/// What tells the credentials by which a witness takes others from any other ones.
pub fn digest(route: &Credentials, sys: &Credentials) -> String {
    let Credentials { user, password } = route;
    let text = format!("{user} {} {} {}", password.expose(), sys.user, sys.password.expose());
    Sha256::of(text).prefix(16)
}

#[cfg(test)]
mod tests;
