//! Tracks the connections to the health port and decides which one to evict at a limit. Performs no I/O.
//!
//! A flood must not lock anyone out, so new connections are always admitted. If an address is at its own limit, its
//! oldest connection is evicted. If the port is full, the oldest connection of the busiest network is evicted in favour
//! of a new address or a network with fewer connections. A flood from a few networks therefore does not affect other
//! networks, and even a client at the flooding address stays connected long enough for many responses.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Places {
    pub(super) all: usize,
    /// Maximum number of connections from one address.
    pub(super) each: usize,
}

/// The open connections, oldest first. `K` identifies a connection.
#[derive(Debug)]
pub(super) struct Guests<K> {
    places: Places,
    standing: Vec<(K, IpAddr)>,
    /// Number of connections per network.
    networks: HashMap<IpAddr, usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room<K> {
    /// No limit is reached.
    Free,
    /// This connection must be closed first.
    InPlaceOf(K),
}

impl<K: Copy + PartialEq> Guests<K> {
    pub(super) fn new(places: Places) -> Self {
        Self { places, standing: Vec::with_capacity(places.all), networks: HashMap::new() }
    }

    /// Decides how to admit a new connection from `ip`.
    pub(super) fn room(&self, ip: IpAddr) -> Room<K> {
        let ip = ip.to_canonical();
        let same = self.standing.iter().filter(|(_, other)| *other == ip).count();
        if same < self.places.each && self.standing.len() < self.places.all {
            return Room::Free;
        }
        let own = self.networks.get(&network(ip)).copied().unwrap_or_default();
        let most = self.networks.values().copied().max().unwrap_or_default();
        let gives_own = same >= self.places.each || (same > 0 && own + 1 >= most);
        let has_to_go = |other: IpAddr| match gives_own {
            true => other == ip,
            false => self.networks[&network(other)] == most,
        };
        let oldest = self.standing.iter().find(|(_, other)| has_to_go(*other));
        oldest.map_or(Room::Free, |(key, _)| Room::InPlaceOf(*key))
    }

    /// Records a new connection.
    pub(super) fn enter(&mut self, key: K, ip: IpAddr) {
        let ip = ip.to_canonical();
        self.standing.push((key, ip));
        *self.networks.entry(network(ip)).or_default() += 1;
    }

    /// Removes a closed or evicted connection. Does nothing if it is unknown.
    pub(super) fn leave(&mut self, key: K) {
        let Some(at) = self.standing.iter().position(|(other, _)| *other == key) else { return };
        let network = network(self.standing.remove(at).1);
        if let Entry::Occupied(mut count) = self.networks.entry(network) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Returns the network that a provider typically assigns to one customer: a single IPv4 address or an IPv6 /64.
fn network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn guests(all: usize, each: usize, from: &[&str]) -> Guests<usize> {
        let mut guests = Guests::new(Places { all, each });
        from.iter().enumerate().for_each(|(n, ip)| guests.enter(n, ip.parse().unwrap()));
        guests
    }

    #[test]
    fn address_at_its_limit_evicts_its_own_oldest_connection() {
        let full = guests(9, 2, &["10.0.0.1", "::ffff:10.0.0.1", "10.0.0.2"]);
        assert_eq!(full.room("10.0.0.1".parse().unwrap()), Room::InPlaceOf(0), "should evict its oldest connection");
        assert_eq!(full.room("10.0.0.2".parse().unwrap()), Room::Free);
    }

    #[test]
    fn full_port_evicts_from_the_busiest_network() {
        let full = guests(5, 4, &["10.0.0.1", "2001:db8::1", "2001:db8::2", "10.0.0.1", "2001:db8::3"]);
        assert_eq!(full.room("10.0.0.2".parse().unwrap()), Room::InPlaceOf(1));
        let equal = guests(2, 4, &["10.0.0.1", "10.0.0.2"]);
        assert_eq!(equal.room("10.0.0.3".parse().unwrap()), Room::InPlaceOf(0));
        assert_eq!(equal.room("10.0.0.2".parse().unwrap()), Room::InPlaceOf(1));
    }

    proptest! {
        #[test]
        fn flood_from_a_few_networks_does_not_evict_another_network(flood in prop::collection::vec(1u8..6, 0..200)) {
            let mut guests = guests(16, 8, &["192.0.2.1"]);
            for (n, from) in flood.into_iter().enumerate() {
                let (key, ip) = (n + 1, IpAddr::from([10, 0, 0, from]));
                match guests.room(ip) {
                    Room::Free => {}
                    Room::InPlaceOf(other) => guests.leave(other),
                }
                guests.enter(key, ip);
                prop_assert!(guests.standing.len() <= 16);
                prop_assert!(guests.standing[0].0 == 0, "the only connection from its network was evicted");
            }
        }
    }
}
