//! Tracks the connections to a public port and decides which one to evict when the port is full. Performs no I/O.
//!
//! A flood must not lock anyone out, so a new connection is always admitted. It replaces the first of these that exists:
//!
//! 1. A connection without a request, from the network that exceeds its share the most.
//! 2. The connection that has been idle the longest.
//! 3. A request from the network that exceeds its share the most.
//! 4. The oldest request or handshake.
//!
//! The share covers what a real sender needs. Otherwise that sender would be the busiest network among many that hold one
//! connection each, and would lose its requests to them.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

/// Time without a request after which a connection counts as idle. It allows for a TLS handshake over a slow link.
const IDLE_THRESHOLD: Duration = Duration::from_secs(2);
/// Maximum number of connections to a TLS port or the webhook port.
const MAX_APPLICATION_CONNECTIONS: usize = 4096;
/// The number of descriptors with which an application port can hold its maximum. A connection needs up to two, and a
/// port may take an eighth of them.
pub const DESIRED_DESCRIPTOR_LIMIT: u64 = 16 * MAX_APPLICATION_CONNECTIONS as u64;

/// Returns the number of file descriptors that this process may open.
pub fn descriptor_limit() -> u64 {
    // `None` means unlimited.
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The limits on the open connections to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnLimits {
    pub(super) max_total: usize,
    /// Number of connections that a network can hold without being evicted before others.
    pub(super) network_share: usize,
}

impl ConnLimits {
    /// Returns the limits of the health port, for a process that may open `descriptors` descriptors. At least half are
    /// reserved for the engine, the share and the registry, however many clients request `/health`.
    pub fn for_health_port(descriptors: u64) -> Self {
        let affordable = usize::try_from(descriptors / 2).unwrap_or(usize::MAX);
        Self { max_total: affordable.clamp(1, 256), network_share: 1 }
    }

    /// Returns the limits of a TLS port or the webhook port. Telegram sends up to 100 requests at once from one address.
    pub fn for_application_port() -> Self {
        let affordable = usize::try_from(descriptor_limit() / 16).unwrap_or(usize::MAX);
        let max_total = affordable.clamp(1, MAX_APPLICATION_CONNECTIONS);
        Self { max_total, network_share: (max_total / 2).min(256) }
    }

    #[cfg(test)]
    pub fn max_total(self) -> usize {
        self.max_total
    }
}

/// Whether a connection is in use. The task that serves it records that, and clones share the state.
#[derive(Debug, Clone)]
pub struct ConnActivity(Arc<Mutex<ActivityState>>);

#[derive(Debug, Clone, Copy)]
struct ActivityState {
    /// Whether the client has sent bytes, and has received none since.
    has_request: bool,
    /// The start of that request, or else the time of the last response or of the connection's start.
    since: Instant,
}

impl ConnActivity {
    /// Returns the activity of a connection that was accepted at `now`.
    pub fn new(now: Instant) -> Self {
        Self(Arc::new(Mutex::new(ActivityState { has_request: false, since: now })))
    }

    /// Records that the client has sent bytes. More of the same request do not make it younger.
    pub fn record_request(&self, now: Instant) {
        let mut state = self.0.lock();
        if !state.has_request {
            *state = ActivityState { has_request: true, since: now };
        }
    }

    /// Returns whether the client has neither waited for a response nor got one for `duration`.
    pub(super) fn is_idle_for(&self, duration: Duration) -> bool {
        let state = self.0.lock();
        !state.has_request && state.since.elapsed() >= duration
    }

    /// Returns a check of whether the request that is now in progress still is.
    pub(super) fn follow_request(&self) -> impl Fn() -> bool + use<> {
        let state = Arc::downgrade(&self.0);
        let now = Instant::now();
        move || state.upgrade().map(|state| *state.lock()).is_some_and(|it| it.has_request && it.since <= now)
    }

    /// Records that bytes were sent to the client.
    pub fn record_response(&self, now: Instant) {
        *self.0.lock() = ActivityState { has_request: false, since: now };
    }
}

/// A connection that must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Eviction<K> {
    pub(super) key: K,
    pub(super) had_request: bool,
}

/// The number of connections that one port has evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortEvictions {
    /// Those without a request.
    pub idle: u64,
    /// Those that were waiting for a response.
    pub busy: u64,
}

/// The evictions of all ports since the agent started, by port number. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct EvictionCounts(Arc<Mutex<BTreeMap<u16, PortEvictions>>>);

impl EvictionCounts {
    /// Changes the counts of `port`, which start at zero.
    pub(super) fn update(&self, port: u16, change: impl FnOnce(&mut PortEvictions)) {
        change(self.0.lock().entry(port).or_default());
    }

    pub fn by_port(&self) -> BTreeMap<u16, PortEvictions> {
        self.0.lock().clone()
    }
}

/// The open connections to a port. `K` identifies a connection.
#[derive(Debug)]
pub(super) struct ConnLimiter<K> {
    limits: ConnLimits,
    /// The client's network and the activity of each connection.
    connections: HashMap<K, (IpAddr, ConnActivity)>,
    /// Number of connections from each network.
    networks: HashMap<IpAddr, usize>,
}

impl<K: Copy + Eq + Hash> ConnLimiter<K> {
    pub(super) fn new(limits: ConnLimits) -> Self {
        Self { limits, connections: HashMap::new(), networks: HashMap::new() }
    }

    /// Returns the connection that must be closed to make room for a new one, if the port is full.
    pub(super) fn select_eviction(&self, now: Instant) -> Option<Eviction<K>> {
        if self.connections.len() < self.limits.max_total {
            return None;
        }

        let candidates = self.connections.iter().map(|(key, (network, activity))| {
            let ActivityState { has_request, since } = *activity.0.lock();
            let excess = self.networks[network].saturating_sub(self.limits.network_share);
            let unused_excess = if has_request { 0 } else { excess };
            let is_busy = has_request || now.saturating_duration_since(since) < IDLE_THRESHOLD;

            let rank = (Reverse(unused_excess), is_busy, Reverse(excess), since);
            (rank, Eviction { key: *key, had_request: has_request })
        });
        let (_, eviction) = candidates.min_by_key(|(rank, _)| *rank)?;
        Some(eviction)
    }

    pub(super) fn activities(&self) -> impl Iterator<Item = (&K, &ConnActivity)> {
        self.connections.iter().map(|(key, (_, activity))| (key, activity))
    }

    /// Records a new connection.
    pub(super) fn insert(&mut self, key: K, ip: IpAddr, activity: ConnActivity) {
        let network = customer_network(ip.to_canonical());
        self.connections.insert(key, (network, activity));
        *self.networks.entry(network).or_default() += 1;
    }

    /// Removes a closed or evicted connection. Does nothing if it is unknown.
    pub(super) fn remove(&mut self, key: K) {
        let Some((network, _)) = self.connections.remove(&key) else { return };
        if let Entry::Occupied(mut count) = self.networks.entry(network) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Returns the most that a provider typically assigns to one customer: a single IPv4 address or an IPv6 /48.
fn customer_network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 80 << 80).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const APPLICATION_LIMITS: ConnLimits = ConnLimits { max_total: 4096, network_share: 256 };
    const SENDER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// A port whose clock advances by a microsecond with each connection.
    struct PortModel {
        limiter: ConnLimiter<usize>,
        now: Instant,
        next_key: usize,
    }

    impl PortModel {
        fn new(limits: ConnLimits) -> Self {
            Self { limiter: ConnLimiter::new(limits), now: Instant::now(), next_key: 0 }
        }

        /// Admits a connection that has sent nothing, and returns its key.
        fn connect(&mut self, ip: IpAddr) -> usize {
            self.now += Duration::from_micros(1);
            if let Some(eviction) = self.limiter.select_eviction(self.now) {
                self.limiter.remove(eviction.key);
            }

            self.next_key += 1;
            self.limiter.insert(self.next_key, ip, ConnActivity::new(self.now));
            self.next_key
        }

        fn request(&mut self, ip: IpAddr) -> usize {
            let key = self.connect(ip);
            self.limiter.connections[&key].1.record_request(self.now);
            key
        }

        fn has_all(&self, keys: &[usize]) -> bool {
            keys.iter().all(|key| self.limiter.connections.contains_key(key))
        }
    }

    fn other_client(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(0x0a00_0000 + number).into()
    }

    #[test]
    fn idle_connections_from_many_addresses_are_evicted_before_older_requests() {
        let mut port = PortModel::new(APPLICATION_LIMITS);
        let mut requests: Vec<_> = (0..100).map(|_| port.request(SENDER)).collect();
        for number in 0..3996 {
            port.connect(other_client(number));
        }
        port.now += IDLE_THRESHOLD;

        requests.extend((0..500).map(|_| port.request(SENDER)));

        assert!(port.has_all(&requests));
    }

    #[test]
    fn stalled_requests_from_many_addresses_are_evicted_before_new_handshakes() {
        let mut port = PortModel::new(APPLICATION_LIMITS);
        for number in 0..4096 {
            port.request(other_client(number));
        }

        let handshakes: Vec<_> = (0..100).map(|_| port.connect(SENDER)).collect();

        assert!(port.has_all(&handshakes));
    }

    #[test]
    fn flood_from_the_subnets_of_one_ipv6_customer_evicts_only_its_own_connections() {
        let mut port = PortModel::new(APPLICATION_LIMITS);
        let earlier = port.request(SENDER);

        for subnet in 0..5000 {
            port.request(Ipv6Addr::new(0x2001, 0xdb8, 1, subnet, 0, 0, 0, 1).into());
        }

        assert!(port.has_all(&[earlier]));
    }

    proptest! {
        #[test]
        fn connection_flood_from_a_few_subnets_does_not_evict_another_subnets_connection(flood in prop::collection::vec((1u32..6, any::<bool>()), 0..200)) {
            let mut port = PortModel::new(ConnLimits::for_health_port(32));
            let earlier = port.connect(SENDER);
            for (number, sends_request) in flood {
                if sends_request { port.request(other_client(number)) } else { port.connect(other_client(number)) };
                prop_assert!(port.limiter.connections.len() <= 16);
                prop_assert!(port.has_all(&[earlier]), "the only connection from its network was evicted");
            }
        }
    }
}
