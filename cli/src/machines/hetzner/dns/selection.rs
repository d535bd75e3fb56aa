//! Decides which nodes a host name leads to. The module does no I/O.
//!
//! A CA validates a name at any one of its addresses, so with `certificate: auto` a node that does not answer fails the
//! orders of all others. A node without a certificate is in turn rejected by clients.

use std::net::IpAddr;

use forest_core::diagnosis::NodeLiveness;
use forest_core::health::HealthReport;
use forest_core::signed_document::MemberState;
use jiff::Timestamp;

/// What a node does for those who connect to it, as far as DNS depends on that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeService {
    /// It has an automatic certificate that matches its settings and has not expired.
    Ready,
    /// Its agent responds, but has no such certificate.
    Uncertified,
    /// It was not probed, or this machine does not reach it.
    Unknown,
    /// It cannot answer the CA.
    Dead,
}

impl NodeService {
    /// Judges a member of a forest with automatic certificates. Silence alone is no proof of death, because this
    /// machine's network may be at fault.
    pub(super) fn of(
        state: MemberState,
        liveness: NodeLiveness,
        report: Option<&HealthReport>,
        now: Timestamp,
    ) -> Self {
        let Some(report) = report else {
            return match liveness {
                NodeLiveness::Down => Self::Dead,
                // The agent of a node that stays may only be restarting.
                NodeLiveness::ServerOnly if state == MemberState::Leaving => Self::Dead,
                _ => Self::Unknown,
            };
        };

        if report.acme.as_ref().is_some_and(|acme| acme.has_usable_certificate(now)) {
            Self::Ready
        } else {
            Self::Uncertified
        }
    }
}

/// A member that has a server, and is not being withdrawn.
#[derive(Debug, Clone)]
pub(super) struct DnsCandidate {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) state: MemberState,
    pub(super) service: NodeService,
}

/// The rule by which nodes enter DNS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PublicationRule {
    /// Every active member does.
    #[default]
    Active,
    /// An active member does once it has its automatic certificate.
    Certified,
}

/// Returns the addresses that a name may keep. A leaving node keeps its records until its turn.
pub(super) fn allowed_addresses(nodes: &[DnsCandidate]) -> Vec<IpAddr> {
    addresses_of(nodes.iter().filter(|node| node.service != NodeService::Dead))
}

/// Returns the addresses that a name must have, given those that are `listed` now. `nodes` begins with the founder.
pub(super) fn required_addresses(
    rule: PublicationRule,
    nodes: &[DnsCandidate],
    listed: &[IpAddr],
) -> Vec<IpAddr> {
    let active = || nodes.iter().filter(|node| node.state == MemberState::Active);
    if rule == PublicationRule::Active {
        return addresses_of(active());
    }

    let live = || nodes.iter().filter(|node| node.service != NodeService::Dead);
    let live_listed = || live().filter(|node| node.addresses.iter().any(|ip| listed.contains(ip)));

    // Waiting for a certificate spares the clients nothing while no listed node has one.
    let is_name_served = live_listed().any(|node| node.service == NodeService::Ready);
    let required = addresses_of(active().filter(|node| {
        node.service == NodeService::Ready || node.service == NodeService::Uncertified && !is_name_served
    }));
    if !required.is_empty() || live_listed().next().is_some() {
        return required;
    }

    // Resolvers remember a name that has no records, so it gets some while the servers boot. One node is enough, and
    // the CA must not pick another that boots more slowly. No node registers before the founder.
    addresses_of(live().min_by_key(|node| node.service == NodeService::Unknown).into_iter())
}

fn addresses_of<'a>(nodes: impl Iterator<Item = &'a DnsCandidate>) -> Vec<IpAddr> {
    nodes.flat_map(|node| &node.addresses).copied().collect()
}

#[cfg(test)]
mod tests {
    use MemberState::{Active, Joining, Leaving};
    use NodeService::{Dead, Ready, Uncertified, Unknown};

    use super::*;

    fn address(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    /// Returns the numbers of the `nodes` that a name leads to after an update, counted from 1.
    fn updated(nodes: &[(MemberState, NodeService)], listed: &[u8]) -> Vec<u8> {
        let candidate =
            |(&(state, service), number)| DnsCandidate { addresses: vec![address(number)], state, service };
        let nodes: Vec<_> = nodes.iter().zip(1..).map(candidate).collect();
        let listed: Vec<_> = listed.iter().copied().map(address).collect();

        let required = required_addresses(PublicationRule::Certified, &nodes, &listed);
        let allowed = allowed_addresses(&nodes);

        let remains = |ip| required.contains(&ip) || listed.contains(&ip) && allowed.contains(&ip);
        (1..10).filter(|number| remains(address(*number))).collect()
    }

    #[test]
    fn new_forest_is_published_with_its_founder_until_the_others_respond() {
        assert_eq!(updated(&[(Joining, Unknown); 3], &[]), [1]);
        assert_eq!(updated(&[(Active, Uncertified); 3], &[1]), [1, 2, 3]);
    }

    #[test]
    fn node_enters_a_name_that_works_only_with_its_certificate() {
        assert_eq!(updated(&[(Active, Ready), (Active, Uncertified), (Active, Ready)], &[1]), [1, 3]);
    }

    #[test]
    fn dead_node_leaves_before_its_successor_enters() {
        assert_eq!(updated(&[(Leaving, Dead), (Active, Ready), (Joining, Unknown)], &[1, 2]), [2]);
    }

    #[test]
    fn only_node_enters_at_once_when_its_predecessor_is_withdrawn() {
        assert_eq!(updated(&[(Active, Uncertified)], &[9]), [1]);
    }

    #[test]
    fn listed_node_stays_without_a_certificate_and_without_a_response() {
        assert_eq!(
            updated(&[(Active, Ready), (Active, Uncertified), (Active, Unknown)], &[1, 2, 3]),
            [1, 2, 3]
        );
    }

    #[test]
    fn silent_node_is_dead_only_if_its_peers_confirm_that() {
        let service = |liveness| NodeService::of(Active, liveness, None, Timestamp::UNIX_EPOCH);

        assert_eq!([NodeLiveness::Down, NodeLiveness::Unconfirmed].map(service), [Dead, Unknown]);
    }
}
