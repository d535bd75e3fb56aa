//! Loopback addresses of local forests. Each forest has a network `127.x.y`, and each node has an address `127.x.y.n`.
//! This module does no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::str::FromStr;

use forest_basics::serde_as_text;

/// A loopback network `127.x.y`. Networks under `127.0` are left to other software.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, displaydoc::Display)]
#[displaydoc("127.{0}.{1}")]
pub struct LoopbackNetwork(u8, u8);

/// The number of `127.x.y` loopback networks that local forests can use.
const NETWORK_COUNT: u64 = 255 * 256;

/// The error for text that is not a valid `127.x.y` loopback network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a loopback network prefix such as 127.33.7")]
pub struct InvalidLoopbackNetwork(String);

impl LoopbackNetwork {
    /// Returns the loopback address of the `n`th node, or `None` unless `n` is between 1 and 254.
    pub fn address(self, n: u64) -> Option<Ipv4Addr> {
        let n = u8::try_from(n).ok().filter(|n| (1..255).contains(n))?;
        Some(Ipv4Addr::new(127, self.0, self.1, n))
    }

    /// Returns the `127.x.y` loopback network that contains `address`, or `None` if it is outside the available range.
    pub fn containing(address: Ipv4Addr) -> Option<Self> {
        match address.octets() {
            [127, x, y, _] if x > 0 => Some(Self(x, y)),
            _ => None,
        }
    }

    /// Returns a loopback network that is not `taken`, searching from a position derived from `seed`. Returns `None` if
    /// all are taken.
    pub fn choose(seed: u64, taken: &BTreeSet<Self>) -> Option<Self> {
        (0..NETWORK_COUNT)
            .filter_map(|step| {
                let [low, high, ..] = ((seed % NETWORK_COUNT + step) % NETWORK_COUNT).to_le_bytes();
                Some(Self(high.checked_add(1)?, low))
            })
            .find(|network| !taken.contains(network))
    }
}

impl FromStr for LoopbackNetwork {
    type Err = InvalidLoopbackNetwork;
    fn from_str(text: &str) -> Result<Self, InvalidLoopbackNetwork> {
        let network = format!("{text}.1").parse().ok().and_then(Self::containing);
        network.ok_or_else(|| InvalidLoopbackNetwork(text.to_owned()))
    }
}

serde_as_text! { LoopbackNetwork }

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn loopback_subnet_allocation_returns_distinct_subnets_and_none_when_all_are_taken() {
        let mut taken = BTreeSet::new();
        while let Some(network) = LoopbackNetwork::choose(4711, &taken) {
            assert!(taken.insert(network));
            if taken.len() > 300 {
                break;
            }
        }
        assert_eq!(taken.len(), 301);
        let all = (1..=255).flat_map(|x| (0..=255).map(move |y| LoopbackNetwork(x, y))).collect();
        assert_eq!(LoopbackNetwork::choose(0, &all), None);
    }

    #[test]
    fn loopback_subnet_rejects_host_numbers_0_and_255_and_prefixes_outside_its_range() {
        let network: LoopbackNetwork = "127.33.7".parse().unwrap();
        assert_eq!(network.address(1), Some(Ipv4Addr::new(127, 33, 7, 1)));
        assert_eq!(network.address(0), None);
        assert!(network.address(254).is_some() && network.address(255).is_none());
        assert!(
            "127.0.1".parse::<LoopbackNetwork>().is_err() && "10.1.1".parse::<LoopbackNetwork>().is_err()
        );
    }

    proptest! {
        #[test]
        fn allocated_loopback_subnet_is_unused_and_round_trips_through_text(seed: u64, taken in proptest::collection::btree_set(any::<u64>(), 0..20)) {
            let taken = taken.into_iter().filter_map(|seed| LoopbackNetwork::choose(seed, &BTreeSet::new())).collect();
            let network = LoopbackNetwork::choose(seed, &taken).unwrap();
            prop_assert!(!taken.contains(&network));
            prop_assert_eq!(network.to_string().parse(), Ok(network));
            prop_assert_eq!(network.address(9).and_then(LoopbackNetwork::containing), Some(network));
        }
    }
}
