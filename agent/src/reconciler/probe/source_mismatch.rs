//! Detects that a peer blocks this node because the node's packets have a source address that is missing from its
//! registry entry. In that case the peer is healthy and needs no repair.

use std::net::{IpAddr, SocketAddr};

use forest_basics::address::NodeAddress;
use forest_core::registry::RegistryNodeEntry;

use crate::agent_client;
use crate::config::AgentSettings;
use crate::node::ObservedShare;

/// Returns this node's registry entry, which is also what the peers know about it.
pub(super) fn own_entry(settings: &AgentSettings, share: &ObservedShare) -> Option<RegistryNodeEntry> {
    share.registry.as_ref()?.registry.entry(&settings.forest, &settings.node)
}

/// Returns this node's source address as observed by the agent at `agent`, if `own_entry` does not list it. Returns
/// `None` if the entry lists it or that agent does not respond.
pub(super) async fn unlisted_source_address(
    agent: SocketAddr,
    own_entry: &RegistryNodeEntry,
) -> Option<IpAddr> {
    let identity = agent_client::fetch_identity(agent).await.ok()?;
    let source_ip = identity.caller.to_canonical();
    let is_listed = own_entry.addresses().into_iter().map(NodeAddress::ip).any(|ip| ip == source_ip);
    if is_listed { None } else { Some(source_ip) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Queries a fake agent that adds `extra_json` to its identity response, from a node whose entry has `ip` and
    /// `addresses`.
    async fn query_fake_agent(extra_json: &str, ip: &str, addresses: &str) -> Option<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = listener.local_addr().unwrap();
        let body = format!(
            r#"{{"status":"pass","forest_id":"g","node_id":"n","instance":"i","process":"p","time":"2026-11-22T20:16:55Z"{extra_json}}}"#
        );
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await.unwrap();
            let head =
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
            stream.write_all((head + &body).as_bytes()).await.unwrap();
        };
        let metadata = [("addresses".to_owned(), addresses.to_owned())].into();
        let own_entry = RegistryNodeEntry { ip: ip.to_owned(), metadata, ..RegistryNodeEntry::default() };
        let (unlisted, ()) = tokio::join!(unlisted_source_address(agent, &own_entry), server);
        unlisted.map(|ip| ip.to_string())
    }

    #[tokio::test]
    async fn own_source_ip_seen_by_a_peer_is_reported_only_if_missing_from_the_node_registry() {
        let caller = r#","caller":"203.0.113.9""#;
        assert_eq!(
            query_fake_agent(caller, "fd00::1", "fd00::1,10.0.0.7").await.as_deref(),
            Some("203.0.113.9")
        );
        assert_eq!(query_fake_agent(caller, "fd00::1", "fd00::1,203.0.113.9").await, None);
    }

    #[tokio::test]
    async fn no_source_ip_mismatch_is_reported_when_the_peer_does_not_respond() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        assert_eq!(unlisted_source_address(closed, &RegistryNodeEntry::default()).await, None);
    }
}
