//! Opens the NATS monitoring port of a new forest to the machine that plants it with `--monitoring operator`.
//!
//! Behind NAT, this machine does not know its own public address, so the nodes are asked for it over TLS. That happens
//! only before the forest has served anyone, because a compromised node could name any address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::NodeId;
use futures::future::join_all;
use ipnet::IpNet;
use tokio::net::TcpStream;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::transport::probe::NodeProbeAddress;
use crate::ui::progress::ProgressReporter;

/// Prefix length of an IPv6 host's network. Hosts change their address within it, often daily (RFC 8981).
const IPV6_HOST_PREFIX_LEN: u8 = 64;
/// Maximum wait for the nodes to open the port. An idle agent reads the signed document every five seconds.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the addresses at which `nodes` see this machine to the signed document and to the provider's firewall, and waits
/// until the nodes have opened the port. A node that is reached only through ssh adds none, because its monitoring port
/// is reached that way too.
///
/// # Errors
/// Returns a [`CliError`] if the document or the firewall cannot be updated.
pub(super) async fn allow_this_machine(
    executor: &mut Executor<'_>,
    nodes: &[NodeProbeAddress],
) -> Result<(), CliError> {
    let provider = executor.forest.provider;
    let http = provider.http();
    let direct = nodes.iter().filter(|node| !node.ip.is_loopback() && http.may_be_direct(node));
    let addresses = join_all(direct.clone().map(|node| http.address_seen_by(node))).await;
    let networks: BTreeSet<String> =
        addresses.into_iter().flatten().map(|address| host_network(address).to_string()).collect();
    if networks.is_empty() {
        return Ok(());
    }

    executor
        .sign(|document| document.spec.monitoring_from = Some(networks.iter().cloned().collect()))
        .await?;
    executor.forest.machines()?.reconcile(&executor.forest.record, &[]).await?;

    // The port may also be blocked on the way to a node, which is not an error.
    let targets: BTreeMap<_, _> = direct.map(|target| (target.node.clone(), target)).collect();
    let check = async |node: &NodeId| {
        if is_monitoring_port_open(targets[node]).await {
            Ok(())
        } else {
            Err(MemberGap::pending("its port is closed"))
        }
    };
    let wait = MemberWait { members: &Vec::from_iter(targets.keys().cloned()), timeout: OPEN_TIMEOUT };
    wait.until_each(
        Absence::Unexpected,
        "opening the monitoring port",
        &mut ProgressReporter::silent(),
        check,
    )
    .await;
    Ok(())
}

/// Returns whether the node's firewall lets this machine through, which drops the packets of a blocked connection.
async fn is_monitoring_port_open(node: &NodeProbeAddress) -> bool {
    tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((node.ip, node.monitor_port))).await.is_ok()
}

/// Returns the network from which a host with this address connects.
fn host_network(address: IpAddr) -> IpNet {
    match address.to_canonical() {
        address @ IpAddr::V4(_) => address.into(),
        address => IpNet::new_assert(address, IPV6_HOST_PREFIX_LEN).trunc(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_is_allowed_by_its_ipv4_address_or_its_ipv6_64() {
        let networks = ["192.0.2.7", "::ffff:192.0.2.7", "2001:db8:1:2:3::4"]
            .map(|address| host_network(address.parse().unwrap()).to_string());
        assert_eq!(networks, ["192.0.2.7/32", "192.0.2.7/32", "2001:db8:1:2::/64"]);
    }
}
