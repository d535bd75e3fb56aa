//! Renders the WebSocket, MQTT and leaf node listeners of the ingress server.
//!
//! No listener has an `authorization` block of its own, so the server's users and their permissions apply to all.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use forest_core::cluster_record::{ExternalClientSettings, ExternalNatsUser, NatsSubject, UserPermissions};
use forest_core::spec::ClientProtocol;
use forest_jetstream::mqtt;

use super::{
    IngressSubjectRules, NatsClusterConfig, NatsConfigTextBuilder, quote, render_certificate,
    render_permissions,
};

/// The parts of the JetStream API that a client of the forest's account uses.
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
                ClientProtocol::WebSocket => {}
                // A server without JetStream would create the streams with one replica.
                ClientProtocol::Mqtt => {
                    block.value("stream_replicas", &mqtt::stream_replicas(cluster.routes.len()).to_string());
                }
                // Behind NAT, the addresses that the server knows are not those that a leaf node can reach.
                ClientProtocol::LeafNodes => block.value("no_advertise", "true"),
            }
            block.block("tls", |block| render_certificate(block, certificate));
        });
    }
    if clients.accepts(ClientProtocol::LeafNodes) {
        // Without this option, the server keeps `$JS.API` from crossing a leaf node connection.
        text.value("default_js_domain", r#"{"$G": ""}"#);
    }
}

/// Returns the subject mappings that make the forest's JetStream available as the domain `domain`.
///
/// A leaf node with its own JetStream answers `$JS.API` itself, so it needs another name for the forest's. A server
/// with JetStream creates such mappings for its domain, but the ingress server has none.
pub(super) fn domain_mappings(domain: &str) -> impl Iterator<Item = (String, String)> {
    let source = |subject: &str| format!("$JS.{domain}.API.{subject}");
    let api = JETSTREAM_API_SUBJECTS.map(|subject| (source(subject), format!("$JS.API.{subject}")));
    let buckets = BUCKET_SUBJECTS.map(|subject| (source(subject), subject.to_owned()));
    api.into_iter().chain(buckets)
}

/// Renders the entry with which `user` logs in over MQTT, which cannot carry an nkey's signature. Returns `None` if the
/// user has no such login.
pub(super) fn render_mqtt_login(
    clients: &ExternalClientSettings,
    user: &ExternalNatsUser,
    rules: IngressSubjectRules,
) -> Option<String> {
    let password_hash = clients.mqtt_password_hashes.get(&user.name)?;
    let mut user = user.clone();
    if let UserPermissions::Limited(lists) = &mut user.permissions {
        // The filter `a/#` also matches the topic `a`, and the server denies the whole filter unless both are allowed.
        let parent = |subject: &NatsSubject| subject.as_str().strip_suffix(".>")?.parse().ok();
        let parents: Vec<NatsSubject> = lists.subscribe.iter().filter_map(parent).collect();
        lists.subscribe.extend(parents);
    }
    Some(format!(
        r#"{{user: {}, password: {}, allowed_connection_types: ["MQTT", "MQTT_WS"]{}}}"#,
        quote(user.name.as_str().as_bytes()),
        quote(password_hash.as_bytes()),
        render_permissions(&user, rules)
    ))
}
