//! Detects that a peer blocks this node because the node's packets have a source address that is missing from its
//! registry entry. In that case the peer is healthy and needs no repair.

use std::net::{IpAddr, SocketAddr};

use forest_core::address::Address;
use forest_core::registry::Entry;

use crate::health::client;
use crate::node::Seen;
use crate::settings::Settings;

/// Returns this node's registry entry, which is also what the peers know about it.
pub(super) fn own_entry(settings: &Settings, seen: &Seen) -> Option<Entry> {
    let entries = seen.registry.as_ref()?.registry.entries(&settings.forest);
    entries.into_iter().find(|entry| entry.id == settings.node.as_str())
}

/// Returns this node's source address as observed by the agent at `agent`, if `own_entry` does not list it. Returns
/// `None` if the entry lists it or that agent does not respond.
pub(super) async fn seen_as(agent: SocketAddr, own: &Entry) -> Option<IpAddr> {
    let identity = client::identity(agent).await.ok()?;
    let from = identity.caller.to_canonical();
    (!own.addresses().into_iter().map(Address::ip).any(|ip| ip == from)).then_some(from)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::jetstream::monitor::install_crypto;

    /// Queries a fake agent that adds `extra_json` to its identity response, from a node whose entry has `ip` and
    /// `addresses`.
    async fn asked(more: &str, ip: &str, others: &str) -> Option<String> {
        install_crypto();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = listener.local_addr().unwrap();
        let body = format!(
            r#"{{"status":"pass","forest_id":"g","node_id":"n","instance":"i","process":"p"{more}}}"#
        );
        let answers = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await.unwrap();
            let head =
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
            stream.write_all((head + &body).as_bytes()).await.unwrap();
        };
        let metadata = [("addresses".to_owned(), others.to_owned())].into();
        let own = Entry { ip: ip.to_owned(), metadata, ..Entry::default() };
        let (seen, ()) = tokio::join!(seen_as(agent, &own), answers);
        seen.map(|ip| ip.to_string())
    }

    #[tokio::test]
    async fn source_address_is_reported_only_when_missing_from_the_registry_entry() {
        let caller = r#","caller":"203.0.113.9""#;
        assert_eq!(asked(caller, "fd00::1", "fd00::1,10.0.0.7").await.as_deref(), Some("203.0.113.9"));
        assert_eq!(asked(caller, "fd00::1", "fd00::1,203.0.113.9").await, None);
    }

    #[tokio::test]
    async fn source_address_is_unknown_when_the_peer_does_not_respond() {
        install_crypto();
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        assert_eq!(seen_as(closed, &Entry::default()).await, None);
    }
}
