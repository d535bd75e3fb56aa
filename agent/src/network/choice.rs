//! Selects the address for `address: auto` and explains the choice. This is a pure function of the host's interfaces
//! and addresses.

use std::fmt;

use forest_core::address::{Address, Class};

use super::nature::{Place, place};
use super::{Assigned, Network};

/// Maximum number of rejected addresses that an explanation lists.
const MOST_TOLD: usize = 8;

/// The address selected for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub address: Address,
    /// Human-readable reason why this address was selected and the others were not.
    pub why: String,
}

/// Sort key of a usable address. The smallest key is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// Whether the address is a last resort, because it is deprecated or its interface has no carrier.
    pub(super) worn: bool,
    place: Place,
    class: Class,
    /// Creation time. Older addresses win because later ones, such as floating IPs, may disappear again.
    since: u32,
    address: Address,
}

/// Reason why an address is not selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flaw {
    /// Duplicate address detection is still running.
    Unchecked,
    /// A transient condition that may clear soon.
    Passing(&'static str),
    /// Only hosts on the same tunnel can reach the address. It is never selected automatically, but a node that already
    /// uses it keeps it.
    Narrow(&'static str),
    /// The address is permanently unsuitable for advertising to peers.
    Lasting(&'static str),
}

impl Flaw {
    fn as_str(self) -> &'static str {
        match self {
            Self::Unchecked => "tentative",
            Self::Passing(what) | Self::Narrow(what) | Self::Lasting(what) => what,
        }
    }
}

/// Returns the host's best address.
///
/// # Errors
/// Fails if no address is usable. The error lists the rejected addresses.
pub fn best(network: &Network) -> Result<Choice, Unfit> {
    let judged = network.addresses.iter().filter_map(|assigned| judge(network, assigned).ok());
    let rank = judged.min().ok_or_else(|| Unfit(told(network, None)))?;
    let worn = if rank.worn { ", as a last resort" } else { "" };
    let why = format!("{} on {}{worn}", rank.class.as_str(), rank.place.as_str());
    Ok(Choice { address: rank.address, why: explained(network, rank.address, &why) })
}

/// Error for a host without a usable address. Lists the rejected addresses, each with its interface and the reason. The
/// list is empty if the host has no addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfit(String);

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none (the host has no addresses)" } else { &self.0 })
    }
}

/// Returns the rank of an address, or the reason why it is unusable.
pub(super) fn judge(network: &Network, assigned: &Assigned) -> Result<Rank, Flaw> {
    let Assigned { address, since, .. } = *assigned;
    let class = address.class();
    if class >= Class::LinkLocal {
        return Err(Flaw::Lasting(class.as_str()));
    }
    let link = network.link(assigned.link).ok_or(Flaw::Passing("interface no longer exists"))?;
    if !link.up {
        return Err(Flaw::Passing("interface is down"));
    }
    let place = place(network, assigned, link)?;
    match assigned {
        Assigned { duplicate: true, .. } => Err(Flaw::Lasting("duplicate address")),
        Assigned { temporary: true, .. } => Err(Flaw::Lasting("temporary")),
        Assigned { tentative: true, .. } if !link.carrier => Err(Flaw::Passing("no carrier")),
        Assigned { tentative: true, .. } => Err(Flaw::Unchecked),
        _ => Ok(Rank { worn: assigned.deprecated || !link.carrier, place, class, since, address }),
    }
}

/// Formats the selected address with its interface, the reason `rationale`, and the addresses that were not selected.
pub(super) fn explained(network: &Network, address: Address, why: &str) -> String {
    let interface = network.assigned(address).and_then(|assigned| network.link(assigned.link));
    let at = interface.map(|link| format!(" on {}", link.name)).unwrap_or_default();
    let others = told(network, Some(address));
    let others = if others.is_empty() { others } else { format!("; not selected: {others}") };
    format!("{address}{at}: {why}{others}")
}

/// Lists the other addresses that an operator might have expected, each with its flaw if it has one.
fn told(network: &Network, taken: Option<Address>) -> String {
    let expected = |assigned: &&Assigned| {
        Some(assigned.address) != taken && (taken.is_none() || assigned.address.class() < Class::LinkLocal)
    };
    let others: Vec<_> = network.addresses.iter().filter(expected).collect();
    let word = |assigned: &&Assigned| {
        let link = network.link(assigned.link);
        let flaw = match judge(network, assigned) {
            Err(flaw) => format!(" ({})", flaw.as_str()),
            Ok(_) if assigned.deprecated => " (deprecated)".to_owned(),
            Ok(rank) if rank.worn => " (no carrier)".to_owned(),
            Ok(_) => String::new(),
        };
        format!("{} on {}{flaw}", assigned.address, link.map_or("?", |link| &link.name))
    };
    let mut words: Vec<_> = others.iter().take(MOST_TOLD).map(word).collect();
    let more = others.len() - words.len();
    words.extend((more > 0).then(|| format!("{more} more")));
    words.join(", ")
}
