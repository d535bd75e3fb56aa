//! The URLs at which external clients reach a forest, and the configuration of a leaf node. The module is pure.

use std::path::Path;

use forest_basics::secret::Secret;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::DEFAULT_MAX_PENDING;
use serde_json::json;

/// The hosts to which external clients connect, each with its port for NATS over TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClientEndpoints(pub(crate) Vec<(String, u16)>);

impl ClientEndpoints {
    /// Returns the URLs for NATS over TLS.
    pub(crate) fn nats_urls(&self) -> Vec<String> {
        self.0.iter().map(|(host, port)| format_url("tls", host, *port)).collect()
    }

    /// Returns the URLs for `protocol`, or `None` if `clients` does not enable it.
    pub(crate) fn urls(
        &self,
        clients: &ExternalClientSettings,
        protocol: ClientProtocol,
    ) -> Option<Vec<String>> {
        let port = *clients.listeners.get(&protocol)?;
        Some(self.0.iter().map(|(host, _)| format_url(url_scheme(clients, protocol), host, port)).collect())
    }
}

/// Returns the scheme of the URLs for `protocol`.
pub(crate) fn url_scheme(clients: &ExternalClientSettings, protocol: ClientProtocol) -> &'static str {
    match protocol {
        ClientProtocol::WebSocket if clients.websocket_no_tls => "ws",
        ClientProtocol::WebSocket => "wss",
        ClientProtocol::Mqtt => "mqtts",
        ClientProtocol::LeafNodes => "tls",
    }
}

/// Returns `scheme://host:port`, with an IPv6 address in brackets.
pub(crate) fn format_url(scheme: &str, host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("{scheme}://[{host}]:{port}")
    } else {
        format!("{scheme}://{host}:{port}")
    }
}

/// Returns the configuration of a nats-server that connects to `urls` as a leaf node, with the nkey `seed`. Without a
/// `ca_file`, it trusts the CAs of its operating system. `max_payload` is that of the forest in bytes, if it is set.
pub(crate) fn render_leaf_config(
    urls: &[String],
    seed: &Secret,
    ca_file: Option<&Path>,
    max_payload: Option<u64>,
) -> Secret {
    let limits = max_payload.map(|bytes| {
        let comment = "# A leaf node closes its connection when the forest sends a larger message than it accepts itself.";
        format!("{comment}\nmax_payload: {bytes}\nmax_pending: {}\n\n", bytes.max(DEFAULT_MAX_PENDING))
    });
    let limits = limits.unwrap_or_default();

    let urls = json!(urls);
    let seed = json!(seed.expose());
    let ca_file =
        ca_file.map(|path| format!("ca_file: {}, ", json!(path.to_string_lossy()))).unwrap_or_default();

    format!(
        r#"# Written by morpheus, which overwrites changes. This file contains a user's secret key.

# The leaf node accepts its own clients without authentication, and they get the permissions of that user.
host: "127.0.0.1"

# JetStream requests go to the forest. Remove this line if the leaf node has JetStream of its own.
default_js_domain: {{"$G": ""}}

{limits}leafnodes {{
  remotes: [
    {{
      urls: {urls}
      nkey: {seed}
      tls: {{{ca_file}timeout: 5}}
    }}
  ]
}}
"#
    )
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_the_port_of_their_protocol_and_brackets_around_ipv6_addresses() {
        let endpoints = ClientEndpoints(vec![("example.org".to_owned(), 4224), ("fd00::1".to_owned(), 5000)]);
        let listeners = [(ClientProtocol::Mqtt, 8883)].into();
        let clients = ExternalClientSettings { listeners, ..ExternalClientSettings::default() };
        assert_eq!(endpoints.nats_urls(), ["tls://example.org:4224", "tls://[fd00::1]:5000"]);
        let mqtt_urls = endpoints.urls(&clients, ClientProtocol::Mqtt).unwrap();
        assert_eq!(mqtt_urls, ["mqtts://example.org:8883", "mqtts://[fd00::1]:8883"]);
        assert_eq!(endpoints.urls(&clients, ClientProtocol::WebSocket), None);
    }
}
