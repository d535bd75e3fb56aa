//! Is this node a stranger to a peer that does not let it in? It is where its packets come from an address that its
//! entry does not name: the peer is well then, and nothing there is to be mended.

use std::net::{IpAddr, SocketAddr};

use forest_core::address::Address;
use forest_core::registry::Entry;

use crate::health::client;
use crate::node::Seen;
use crate::settings::Settings;

/// This node's entry, as the peers know it too.
pub(super) fn own_entry(settings: &Settings, seen: &Seen) -> Option<Entry> {
    let entries = seen.registry.as_ref()?.registry.entries(&settings.forest);
    entries.into_iter().find(|entry| entry.id == settings.node.as_str())
}

/// The address by which the peer whose agent is at `agent` sees this node, where `own` does not name it; `None`: it does,
/// or that agent does not answer either.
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

    /// An agent that says `more` of itself, asked by a node whose entry has this `ip` and these others.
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
    async fn the_peer_tells_how_it_sees_this_node() {
        let caller = r#","caller":"203.0.113.9""#;
        assert_eq!(asked(caller, "fd00::1", "fd00::1,10.0.0.7").await.as_deref(), Some("203.0.113.9"));
        assert_eq!(asked(caller, "fd00::1", "fd00::1,203.0.113.9").await, None);
    }

    #[tokio::test]
    async fn of_a_peer_that_does_not_answer_nothing_is_known() {
        install_crypto();
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        assert_eq!(seen_as(closed, &Entry::default()).await, None);
    }
}
