//! Maps nodes to the server addresses that the API reports.

use forest_hetzner::types::{CloudServer, CloudServerStatus};

use super::labels::ForestCloudLabels;
use crate::transport::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::transport::probe::{NodeProbeAddress, has_ipv6};

/// Returns the address at which to reach a server. Prefers IPv4 if `has_ipv6` is false, meaning that this host has no
/// IPv6.
pub fn server_host(server: &CloudServer, has_ipv6: bool) -> Option<ProviderReportedAddress> {
    let ip = match has_ipv6 {
        true => server.address(),
        false => server.address_v4().or(server.address_v6()),
    };
    ip.map(ProviderReportedAddress::from_provider)
}

/// Returns the address and the default ports at which the node on a server is probed.
pub fn probe_target(server: &CloudServer) -> Option<NodeProbeAddress> {
    let host = server_host(server, has_ipv6())?;
    Some(NodeProbeAddress::with_default_ports(server.name.parse().ok()?, host.ip()))
}

/// Returns the addresses of the servers that have this forest instance's labels and are not being deleted.
pub fn node_hosts(
    servers: &[CloudServer],
    forest_labels: &ForestCloudLabels,
    has_ipv6: bool,
) -> ProviderReportedAddresses {
    let is_not_deleting = |server: &&CloudServer| server.status != CloudServerStatus::Deleting;
    let owned = servers.iter().filter(|server| forest_labels.matches(&server.labels)).filter(is_not_deleting);
    owned.filter_map(|server| Some((server.name.parse().ok()?, server_host(server, has_ipv6)?))).collect()
}

#[cfg(test)]
mod tests {
    use forest_basics::id::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn hetzner_servers_are_matched_to_cluster_nodes_by_name_and_labels() {
        let server = |name: &str, instance_id: &str| -> CloudServer {
            let labels =
                json!({"managed-by": "morpheus", "forest": "grove", "instance": instance_id, "node": name});
            let net = json!({"ipv6": {"ip": "2001:db8:1::/64"}, "ipv4": {"ip": "192.0.2.1"}});
            serde_json::from_value(
                json!({"id": 1, "name": name, "status": "running", "labels": labels, "public_net": net}),
            )
            .unwrap()
        };
        let forest_labels =
            ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: "p1".to_owned() };
        let servers = [server("grove-node-1", "p1"), server("grove-node-2", "p0")];
        let node = |n: u8| -> NodeId { format!("grove-node-{n}").parse().unwrap() };
        let ip =
            |has_ipv6| node_hosts(&servers, &forest_labels, has_ipv6).get(&node(1)).unwrap().ip().to_string();
        assert_eq!((ip(true).as_str(), ip(false).as_str()), ("2001:db8:1::1", "192.0.2.1"));
        assert_eq!(
            node_hosts(&servers, &forest_labels, true).get(&node(2)),
            None,
            "a server of another forest instance must be ignored"
        );
    }
}
