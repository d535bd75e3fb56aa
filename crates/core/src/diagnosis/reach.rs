//! Ties a suggested `nats` command to its forest. By default, `nats` follows the selected context, which may be that of
//! another forest. The module is pure.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use forest_basics::binary::Sha256;

use super::ForestState;
use super::suggested_command::AdaptedCommand;
use crate::spec::MachineProviderKind;

const CLIENT_PORT: u16 = 4222;
/// The local ports that are suggested for tunnels. They are below the ephemeral range.
const TUNNEL_PORTS: Range<u16> = 14000..30000;

/// How the operator reaches the nodes of a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForestReach {
    /// The nodes run on the operator's machine. The address is the client port of a node, and of a running one if there is any.
    Local(Option<SocketAddr>),
    /// morpheus logs in to the nodes with ssh.
    Remote,
    /// The nodes were set up by hand, so only the operator can log in to them.
    Unmanaged,
}

impl ForestReach {
    /// Returns the way to the forest in `state`.
    #[must_use]
    pub fn of(state: &ForestState<'_>) -> Self {
        match state.provider {
            Some(MachineProviderKind::Local) => {
                let mut running = state.nodes.iter().filter(|node| !state.is_down(node));
                let ip = running.find_map(|node| node.observation.report()?.address.as_ref()?.parse().ok());
                Self::Local(ip.map(|ip| SocketAddr::new(ip, CLIENT_PORT)))
            }
            Some(MachineProviderKind::Hetzner | MachineProviderKind::Ssh) => Self::Remote,
            None => Self::Unmanaged,
        }
    }

    /// Returns the form of the command `line` that can reach only `forest`, or `None` if it is no such `nats` command.
    #[must_use]
    pub fn adapt_nats_command(self, line: &str, forest: &str) -> Option<AdaptedCommand> {
        if let Some(rest) = line.strip_prefix("nats --context CONTEXT ") {
            return Some(format!("nats --context {forest}.USER {rest}").into());
        }
        if !line.starts_with("nats stream ") && !line.starts_with("nats consumer ") {
            return None;
        }

        let (server, remark) = match self {
            Self::Local(server) => (server?, None),
            Self::Remote => {
                let port = tunnel_port(forest);
                let remark = format!("(while `morpheus connect {forest} --port {port}` runs)");
                ((Ipv4Addr::LOCALHOST, port).into(), Some(remark))
            }
            Self::Unmanaged => {
                ((Ipv4Addr::LOCALHOST, CLIENT_PORT).into(), Some(format!("on a running node of {forest}")))
            }
        };
        let (start, arguments) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
        Some(AdaptedCommand { line: format!("{start} --no-context --server {server}{arguments}"), remark })
    }
}

/// Returns the local port for a tunnel to `forest`. On the default port, a command could reach the tunnel to another forest.
fn tunnel_port(forest: &str) -> u16 {
    let hash = u16::from_str_radix(&Sha256::digest(forest).hex_prefix(2), 16).unwrap_or_default();
    TUNNEL_PORTS.start + hash % (TUNNEL_PORTS.end - TUNNEL_PORTS.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remote_forest_has_a_tunnel_of_its_own() {
        let port = tunnel_port("grove");
        let adapted = ForestReach::Remote.adapt_nats_command("nats stream info A", "grove").unwrap();
        assert_eq!(adapted.line, format!("nats stream info A --no-context --server 127.0.0.1:{port}"));
        assert_eq!(adapted.remark.unwrap(), format!("(while `morpheus connect grove --port {port}` runs)"));
        assert_ne!(port, tunnel_port("staging"));
    }
}
