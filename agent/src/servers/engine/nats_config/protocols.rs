//! Renders the WebSocket, MQTT and leaf node listeners of the ingress server.
//!
//! No listener has an `authorization` block of its own, so the server's users and their permissions apply to all.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::NO_LEAF_ADVERTISE;
use forest_jetstream::mqtt;
use serde_json::Value;

use super::{NatsClusterConfig, NatsConfigTextBuilder, quote, render_certificate};

/// The parts of the JetStream API that a client uses.
const JETSTREAM_API_SUBJECTS: [&str; 4] = ["INFO", "STREAM.>", "CONSUMER.>", "DIRECT.>"];
/// Subjects outside the API to which a client also prepends the prefix of its JetStream domain.
const BUCKET_SUBJECTS: [&str; 2] = ["$KV.>", "$OBJ.>"];

/// Renders a listener at `host` for each enabled protocol.
pub(super) fn render_listeners(
    text: &mut NatsConfigTextBuilder,
    clients: &ExternalClientSettings,
    host: IpAddr,
    certificate: &Path,
    cluster: &NatsClusterConfig<'_>,
) {
    for (protocol, port) in &clients.listeners {
        text.block(protocol.key(), |block| {
            block.value("listen", &quote(SocketAddr::new(host, *port).to_string().as_bytes()));
            match protocol {
                ClientProtocol::WebSocket if clients.websocket_no_tls => {
                    return block.value("no_tls", "true");
                }
                ClientProtocol::WebSocket => {}
                // A server without JetStream would create the streams with one replica.
                ClientProtocol::Mqtt => {
                    block.value("stream_replicas", &mqtt::stream_replicas(cluster.routes.len()).to_string());
                }
                ClientProtocol::LeafNodes if block.operator_options.get(NO_LEAF_ADVERTISE).is_some() => {}
                // Behind NAT, the addresses that the server knows are not those that a leaf node can reach.
                ClientProtocol::LeafNodes => block.value("no_advertise", "true"),
            }
            block.block("tls", |block| render_certificate(block, certificate));
        });
    }
}

/// Returns the subject mappings that make the forest's JetStream available as the domain `domain`.
///
/// A leaf node with its own JetStream answers `$JS.API` itself, so it needs another name for the forest's. A server
/// with JetStream creates such mappings for its domain, but the ingress server has none.
pub(super) fn domain_mappings(domain: &str) -> impl Iterator<Item = (String, Value)> {
    let source = |subject: &str| format!("$JS.{domain}.API.{subject}");
    let api = JETSTREAM_API_SUBJECTS.map(|subject| (source(subject), format!("$JS.API.{subject}")));
    let buckets = BUCKET_SUBJECTS.map(|subject| (source(subject), subject.to_owned()));
    api.into_iter().chain(buckets).map(|(source, destination)| (source, destination.into()))
}
