//! Tracks the connections to a public port and decides which one to evict at a limit. Performs no I/O.
//!
//! A flood must not lock anyone out, so new connections are always admitted. If an address is at its own limit, its
//! oldest connection is evicted. If the port is full, the oldest connection of the busiest network is evicted in favour
//! of a new address or a network with fewer connections. A flood from a few networks therefore does not affect other
//! networks, and even a client at the flooding address stays connected long enough for many responses.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};

use super::accept::descriptor_limit;

/// The limits on the open connections to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnLimits {
    pub(super) max_total: usize,
    /// Maximum number of connections from one address.
    pub(super) max_per_address: usize,
}

impl ConnLimits {
    /// Returns the limits of a port that has file descriptors for `affordable` connections.
    pub fn for_public_port(affordable: u64) -> Self {
        let affordable = usize::try_from(affordable).unwrap_or(usize::MAX);
        Self { max_total: affordable.clamp(1, 256), max_per_address: 32 }
    }

    /// Returns the limits of a TLS port or the webhook port. All requests of a sender wait during a switchover, and a
    /// TLS port's clients share one address behind it, so there is no limit per address.
    pub fn for_application_port() -> Self {
        // A connection needs up to two descriptors, so a port takes at most an eighth of them.
        let affordable = usize::try_from(descriptor_limit() / 16).unwrap_or(usize::MAX);
        let max_total = affordable.clamp(1, 4096);
        Self { max_total, max_per_address: max_total }
    }

    #[cfg(test)]
    pub fn max_total(self) -> usize {
        self.max_total
    }
}

/// The open connections to a port, oldest first. `K` identifies a connection.
#[derive(Debug)]
pub(super) struct ConnLimiter<K> {
    limits: ConnLimits,
    connections: Vec<(K, IpAddr)>,
    /// Number of connections per client network (an IPv4 address or an IPv6 /64).
    networks: HashMap<IpAddr, usize>,
}

impl<K: Copy + PartialEq> ConnLimiter<K> {
    pub(super) fn new(limits: ConnLimits) -> Self {
        Self { limits, connections: Vec::new(), networks: HashMap::new() }
    }

    /// Returns the connection that must be closed to make room for a new one from `ip`, if a limit is reached.
    pub(super) fn select_eviction(&self, ip: IpAddr) -> Option<K> {
        let ip = ip.to_canonical();
        let address_count = self.connections.iter().filter(|(_, other)| *other == ip).count();
        let is_address_full = address_count >= self.limits.max_per_address;
        if !is_address_full && self.connections.len() < self.limits.max_total {
            return None;
        }
        let network_count = self.networks.get(&customer_network(ip)).copied().unwrap_or_default();
        let busiest_count = self.networks.values().copied().max().unwrap_or_default();
        let evicts_own = is_address_full || (address_count > 0 && network_count + 1 >= busiest_count);
        let is_evictable = |other: IpAddr| {
            if evicts_own { other == ip } else { self.networks[&customer_network(other)] == busiest_count }
        };
        let oldest = self.connections.iter().find(|(_, other)| is_evictable(*other));
        oldest.map(|(key, _)| *key)
    }

    /// Records a new connection.
    pub(super) fn insert(&mut self, key: K, ip: IpAddr) {
        let ip = ip.to_canonical();
        self.connections.push((key, ip));
        *self.networks.entry(customer_network(ip)).or_default() += 1;
    }

    /// Removes a closed or evicted connection. Does nothing if it is unknown.
    pub(super) fn remove(&mut self, key: K) {
        let Some(index) = self.connections.iter().position(|(other, _)| *other == key) else { return };
        let network = customer_network(self.connections.remove(index).1);
        if let Entry::Occupied(mut count) = self.networks.entry(network) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Returns the network that a provider typically assigns to one customer: a single IPv4 address or an IPv6 /64.
fn customer_network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn limiter_with(max_total: usize, max_per_address: usize, sources: &[&str]) -> ConnLimiter<usize> {
        let mut limiter = ConnLimiter::new(ConnLimits { max_total, max_per_address });
        sources.iter().enumerate().for_each(|(n, ip)| limiter.insert(n, ip.parse().unwrap()));
        limiter
    }

    #[test]
    fn client_ip_at_its_connection_limit_evicts_its_own_oldest_connection() {
        let full = limiter_with(9, 2, &["10.0.0.1", "::ffff:10.0.0.1", "10.0.0.2"]);
        assert_eq!(
            full.select_eviction("10.0.0.1".parse().unwrap()),
            Some(0),
            "should evict its oldest connection"
        );
        assert_eq!(full.select_eviction("10.0.0.2".parse().unwrap()), None);
    }

    #[test]
    fn health_port_at_its_connection_limit_evicts_from_the_subnet_with_most_connections() {
        let full = limiter_with(5, 4, &["10.0.0.1", "2001:db8::1", "2001:db8::2", "10.0.0.1", "2001:db8::3"]);
        assert_eq!(full.select_eviction("10.0.0.2".parse().unwrap()), Some(1));
        let equal = limiter_with(2, 4, &["10.0.0.1", "10.0.0.2"]);
        assert_eq!(equal.select_eviction("10.0.0.3".parse().unwrap()), Some(0));
        assert_eq!(equal.select_eviction("10.0.0.2".parse().unwrap()), Some(1));
    }

    proptest! {
        #[test]
        fn connection_flood_from_a_few_subnets_does_not_evict_another_subnets_connection(flood in prop::collection::vec(1u8..6, 0..200)) {
            let mut limiter = limiter_with(16, 8, &["192.0.2.1"]);
            for (n, last_octet) in flood.into_iter().enumerate() {
                let key = n + 1;
                let ip = IpAddr::from([10, 0, 0, last_octet]);
                if let Some(other) = limiter.select_eviction(ip) {
                    limiter.remove(other);
                }
                limiter.insert(key, ip);
                prop_assert!(limiter.connections.len() <= 16);
                prop_assert!(limiter.connections[0].0 == 0, "the only connection from its network was evicted");
            }
        }
    }
}
