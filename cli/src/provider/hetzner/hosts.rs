//! Maps nodes to the server addresses that the API reports.

use super::api::wire::{Server, ServerStatus};
use super::labels::Mark;
use crate::forest::hosts::{Host, Hosts};

/// Returns the address at which to reach a server. Prefers IPv4 if `has_ipv6` is false, meaning that this host has no
/// IPv6.
pub fn host(server: &Server, v6: bool) -> Option<Host> {
    let ip = match v6 {
        true => server.address(),
        false => server.address_v4().or(server.address_v6()),
    };
    ip.map(Host::told)
}

/// Returns the addresses of the servers that have this forest instance's labels and are not being deleted.
pub fn hosts(servers: &[Server], mark: &Mark, v6: bool) -> Hosts {
    let stays = |server: &&Server| server.status != ServerStatus::Deleting;
    let ours = servers.iter().filter(|server| mark.is_on(&server.labels)).filter(stays);
    ours.filter_map(|server| Some((server.name.parse().ok()?, host(server, v6)?))).collect()
}

#[cfg(test)]
mod tests {
    use forest_core::id::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn servers_are_matched_to_nodes_by_name_and_labels() {
        let server = |name: &str, planting: &str| -> Server {
            let labels =
                json!({"managed-by": "morpheus", "forest": "grove", "instance": planting, "node": name});
            let net = json!({"ipv6": {"ip": "2001:db8:1::/64"}, "ipv4": {"ip": "192.0.2.1"}});
            serde_json::from_value(
                json!({"id": 1, "name": name, "status": "running", "labels": labels, "public_net": net}),
            )
            .unwrap()
        };
        let mark = Mark { forest: "grove".parse().unwrap(), planting: "p1".to_owned() };
        let servers = [server("grove-node-1", "p1"), server("grove-node-2", "p0")];
        let node = |n: u8| -> NodeId { format!("grove-node-{n}").parse().unwrap() };
        let ip = |v6| hosts(&servers, &mark, v6).get(&node(1)).unwrap().ip().to_string();
        assert_eq!((ip(true).as_str(), ip(false).as_str()), ("2001:db8:1::1", "192.0.2.1"));
        assert_eq!(hosts(&servers, &mark, true).get(&node(2)), None,
            "a server of another forest instance must be ignored");
    }
}
