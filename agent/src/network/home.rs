//! Keeps the node's address stable. The address in use is kept as long as it is valid, even if better ones appear, so a
//! floating IP does not move the node.
//!
//! If the address disappears, as after a reboot or a cable change, the node waits briefly for it. It then falls back to
//! the best remaining address until the original returns. The module is pure: the caller passes in the time.

use std::time::{Duration, Instant};

use forest_core::address::Address;

use super::choice::{Choice, Flaw, Unfit, best, explained, judge};
use super::{Assigned, Network};

/// Maximum wait for a missing address to return before falling back to another.
const PATIENCE: Duration = Duration::from_secs(15);
/// Time without the original address after which the fallback becomes the node's permanent address.
const FORGOTTEN: Duration = Duration::from_secs(3600);

/// In-memory state of the address selection: the node's address and any temporary fallback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    patience: Duration,
    address: Option<Address>,
    missed: Option<Instant>,
    stand_in: Option<Address>,
}

/// State of the address in use.
enum Standing {
    Stands,
    /// The address is missing, superseded or disconnected, and may return.
    Away,
    /// The address is unsuitable for peers, regardless of how it was chosen.
    Wrong,
}

impl Home {
    /// Creates the state from the node's previous address, if it had one.
    pub fn at(address: Option<Address>) -> Self {
        Self { patience: PATIENCE, address, missed: None, stand_in: None }
    }

    /// Creates the state for a one-shot caller, which does not wait for a missing address to return.
    pub fn seen_once(address: Option<Address>) -> Self {
        Self { patience: Duration::ZERO, ..Self::at(address) }
    }

    fn is_now(&mut self, address: Option<Address>) {
        *self = Self { patience: self.patience, ..Self::at(address) };
    }

    /// Returns the address that the node should advertise at `now`. While the host is `is_booting` and the node has no
    /// previous address, the choice is provisional, so a better address that appears later replaces it.
    ///
    /// # Errors
    /// Fails if no address is usable. The error lists the rejected addresses.
    pub fn settle(&mut self, network: &Network, now: Instant, starting: bool) -> Result<Choice, Unfit> {
        let Some(home) = self.address else {
            let choice = best(network)?;
            self.address = Some(choice.address).filter(|_| !starting);
            return Ok(choice);
        };
        match standing(network, home) {
            Standing::Stands => {
                self.is_now(Some(home));
                Ok(kept(network, home, "already in use and still valid"))
            }
            Standing::Wrong => {
                self.is_now(None);
                self.settle(network, now, starting)
            }
            Standing::Away => self.without(home, network, now),
        }
    }

    fn without(&mut self, home: Address, network: &Network, now: Instant) -> Result<Choice, Unfit> {
        let away = now.saturating_duration_since(*self.missed.get_or_insert(now));
        if away < self.patience {
            return Ok(kept(network, home, "in use but currently unavailable; waiting for it to return"));
        }
        if let Some(stand_in) = self.stand_in
            && matches!(standing(network, stand_in), Standing::Stands)
        {
            if away >= FORGOTTEN {
                self.is_now(Some(stand_in));
            }
            return Ok(kept(network, stand_in, &format!("in use as a fallback because {home} is unavailable")));
        }
        let choice = best(network)?;
        self.stand_in = Some(choice.address);
        Ok(choice)
    }
}

fn kept(network: &Network, address: Address, why: &str) -> Choice {
    Choice { address, why: explained(network, address, why) }
}

fn standing(network: &Network, address: Address) -> Standing {
    let Some(assigned) = network.assigned(address) else { return Standing::Away };
    match judge(network, assigned) {
        Ok(rank) if !rank.worn => Standing::Stands,
        Ok(_) if assigned.deprecated && !is_replaced(network, assigned) => Standing::Stands,
        // An address is tentative for about a second after each boot.
        Err(Flaw::Unchecked | Flaw::Narrow(_)) => Standing::Stands,
        Ok(_) | Err(Flaw::Passing(_)) => Standing::Away,
        Err(Flaw::Lasting(_)) => Standing::Wrong,
    }
}

/// Returns whether the deprecated address has been superseded by another of the same interface and family, or its
/// interface has lost carrier. If router advertisements merely stopped for too long, the old address stays in use.
fn is_replaced(network: &Network, old: &Assigned) -> bool {
    let is_cut_off = network.link(old.link).is_none_or(|link| !link.carrier);
    let mut others = network
        .addresses
        .iter()
        .filter(|other| other.link == old.link && other.address.ip().is_ipv6() == old.address.ip().is_ipv6());
    is_cut_off || others.any(|other| judge(network, other).is_ok_and(|rank| !rank.worn))
}
