//! The URLs of a forest's TLS ports. The module is pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use forest_core::health::AcmeReport;
use forest_core::spec::{ForestSpec, PortSpec};
use schemars::JsonSchema;
use serde::Serialize;

use crate::clients::client_endpoints::format_url;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Text;

/// The HTTPS URLs of each TLS port, by its name in the spec. They have the host names, or else the nodes' addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HttpsUrls(BTreeMap<String, Vec<String>>);

impl HttpsUrls {
    /// Returns the URLs of `spec`. The `probes` are needed only if it has no host names.
    pub(crate) fn of(spec: &ForestSpec, probes: &[NodeProbeResult]) -> Self {
        let mut urls = BTreeMap::new();
        for (name, entry) in &spec.ports {
            let Some(port) = entry.tls_port else { continue };
            let hosts = tls_port_hosts(spec, entry, probes);
            urls.insert(name.clone(), hosts.iter().map(|host| format_https_url(host, port)).collect());
        }
        Self(urls)
    }

    /// Returns one line for each port.
    pub(crate) fn lines(&self) -> Text {
        let known = self.0.iter().filter(|(_, urls)| !urls.is_empty());
        known.map(|(name, urls)| Text::field("https", format!("{} ({name})", urls.join(" ")))).collect()
    }
}

/// Returns the host names of `spec`, or else the nodes' addresses for which the certificate of `entry` is valid.
pub(crate) fn tls_port_hosts(spec: &ForestSpec, entry: &PortSpec, probes: &[NodeProbeResult]) -> Vec<String> {
    if !spec.clients.hostnames.is_empty() {
        return spec.clients.hostnames.clone();
    }

    let mut addresses = Vec::new();
    for probe in probes {
        match probe.report().and_then(|report| report.acme.as_ref()) {
            Some(acme) if spec.has_automatic_certificate(entry) => {
                addresses.extend(identifier_addresses(acme));
            }
            _ => addresses.push(probe.target.ip),
        }
    }
    addresses.iter().map(ToString::to_string).collect()
}

/// Returns the addresses that a node's automatic certificate must cover.
pub(crate) fn identifier_addresses(acme: &AcmeReport) -> Vec<IpAddr> {
    acme.identifiers.iter().filter_map(|identifier| identifier.parse().ok()).collect()
}

/// Returns `https://host:port`, without the default port.
pub(crate) fn format_https_url(host: &str, port: u16) -> String {
    let url = format_url("https", host, port);
    url.strip_suffix(":443").unwrap_or(&url).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::probe::samples::{acme_report, healthy_probe, report_mut};

    const PORTS: &str = "name: grove
ports:
  admin: { port: 9000, tls_port: 8443, from: [any] }
  hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto }
  plain: { port: 9001, from: [any] }
";

    #[test]
    fn urls_have_the_host_names() {
        let spec = ForestSpec::parse(&format!("{PORTS}clients: {{ hostnames: [a.example.org] }}")).unwrap();

        let lines = HttpsUrls::of(&spec, &[]).lines().to_strings();

        assert_eq!(
            lines,
            ["https:    https://a.example.org:8443 (admin)", "https:    https://a.example.org (hooks)"]
        );
    }

    #[test]
    fn urls_without_host_names_have_the_addresses_in_each_certificate() {
        let mut probe = healthy_probe(1);
        report_mut(&mut probe).acme = Some(acme_report(&["2001:db8::1", "192.0.2.1"]));

        let urls = HttpsUrls::of(&ForestSpec::parse(PORTS).unwrap(), &[probe]).0;

        assert_eq!(urls["admin"], ["https://127.1.1.1:8443"]);
        assert_eq!(urls["hooks"], ["https://[2001:db8::1]", "https://192.0.2.1"]);
    }
}
