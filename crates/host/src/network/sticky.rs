//! Keeps the node's address stable. The address in use is kept as long as it is valid, even if better ones appear, so a
//! floating IP does not move the node.
//!
//! If the address disappears, as after a reboot or a cable change, the node waits briefly for it. It then falls back to
//! the best remaining address until the original returns. The module is pure: the caller passes in the time.

use std::time::{Duration, Instant};

use forest_basics::address::NodeAddress;

use super::interface_kind::AddressRejectionReason;
use super::select::{NoUsableAddress, SelectedNodeAddress, explain_selection, rank_address, select_best};
use super::{HostNetwork, InterfaceAddress};

/// Maximum wait for the node's missing IP address to return before falling back to another.
const ADDRESS_RETURN_TIMEOUT: Duration = Duration::from_secs(15);
/// Time without the original address after which the fallback becomes the node's permanent address.
const ORIGINAL_ADDRESS_TTL: Duration = Duration::from_secs(3600);

/// In-memory state of the address selection: the node's address and any temporary fallback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StickyAddressSelector {
    return_timeout: Duration,
    address: Option<NodeAddress>,
    missing_since: Option<Instant>,
    fallback: Option<NodeAddress>,
}

/// State of the IP address that the node currently advertises.
enum CurrentAddressStatus {
    Valid,
    /// The node's IP address is missing, superseded or disconnected, and may return.
    Unavailable,
    /// The address is unsuitable for peers, regardless of how it was chosen.
    Unsuitable,
}

impl StickyAddressSelector {
    /// Creates the address selector from the node's previous address, if it had one.
    pub fn new(address: Option<NodeAddress>) -> Self {
        Self { return_timeout: ADDRESS_RETURN_TIMEOUT, address, missing_since: None, fallback: None }
    }

    /// Creates the address selector for a one-shot caller, which does not wait for a missing address to return.
    pub fn one_shot(address: Option<NodeAddress>) -> Self {
        Self { return_timeout: Duration::ZERO, ..Self::new(address) }
    }

    fn reset_to(&mut self, address: Option<NodeAddress>) {
        *self = Self { return_timeout: self.return_timeout, ..Self::new(address) };
    }

    /// Returns the address that the node should advertise at `now`. While the host is booting and the node has no
    /// previous address, the choice is provisional, so a better address that appears later replaces it.
    ///
    /// # Errors
    /// Fails if no address is usable. The error lists the rejected addresses.
    pub fn select(
        &mut self,
        network: &HostNetwork,
        now: Instant,
        is_booting: bool,
    ) -> Result<SelectedNodeAddress, NoUsableAddress> {
        let Some(current) = self.address else {
            let choice = select_best(network)?;
            if !is_booting {
                self.address = Some(choice.address);
            }
            return Ok(choice);
        };

        match address_status(network, current) {
            CurrentAddressStatus::Valid => {
                self.reset_to(Some(current));
                Ok(keep_address(
                    network,
                    current,
                    "the node already uses this address, and it is still valid",
                ))
            }
            CurrentAddressStatus::Unsuitable => {
                self.reset_to(None);
                self.select(network, now, is_booting)
            }
            CurrentAddressStatus::Unavailable => self.select_fallback(current, network, now),
        }
    }

    fn select_fallback(
        &mut self,
        current: NodeAddress,
        network: &HostNetwork,
        now: Instant,
    ) -> Result<SelectedNodeAddress, NoUsableAddress> {
        let missing_for = now.saturating_duration_since(*self.missing_since.get_or_insert(now));
        if missing_for < self.return_timeout {
            return Ok(keep_address(
                network,
                current,
                "the node's address is currently unavailable; waiting for it to return",
            ));
        }

        if let Some(fallback) = self.fallback
            && matches!(address_status(network, fallback), CurrentAddressStatus::Valid)
        {
            if missing_for >= ORIGINAL_ADDRESS_TTL {
                self.reset_to(Some(fallback));
            }
            return Ok(keep_address(
                network,
                fallback,
                &format!("fallback address, because the node's address {current} is unavailable"),
            ));
        }

        let choice = select_best(network)?;
        self.fallback = Some(choice.address);
        Ok(choice)
    }
}

fn keep_address(network: &HostNetwork, address: NodeAddress, rationale: &str) -> SelectedNodeAddress {
    SelectedNodeAddress { address, explanation: explain_selection(network, address, rationale) }
}

fn address_status(network: &HostNetwork, address: NodeAddress) -> CurrentAddressStatus {
    let Some(assigned) = network.find_address(address) else { return CurrentAddressStatus::Unavailable };
    match rank_address(network, assigned) {
        Ok(rank) if !rank.is_last_resort => CurrentAddressStatus::Valid,
        Ok(_) if assigned.deprecated && !is_superseded(network, assigned) => CurrentAddressStatus::Valid,
        // An address is tentative for about a second after each boot.
        Err(AddressRejectionReason::Tentative | AddressRejectionReason::TunnelOnly(_)) => {
            CurrentAddressStatus::Valid
        }
        Ok(_) | Err(AddressRejectionReason::Transient(_)) => CurrentAddressStatus::Unavailable,
        Err(AddressRejectionReason::Permanent(_)) => CurrentAddressStatus::Unsuitable,
    }
}

/// Returns whether the deprecated address has been superseded by another of the same interface and family, or its
/// interface has lost carrier. If router advertisements merely stopped for too long, the old address stays in use.
fn is_superseded(network: &HostNetwork, old: &InterfaceAddress) -> bool {
    let has_no_carrier = network.find_link(old.link).is_none_or(|link| !link.carrier);
    let mut others = network
        .addresses
        .iter()
        .filter(|other| other.link == old.link && other.address.ip().is_ipv6() == old.address.ip().is_ipv6());
    has_no_carrier || others.any(|other| rank_address(network, other).is_ok_and(|rank| !rank.is_last_resort))
}
