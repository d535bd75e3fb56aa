//! The `acme` section of the forest spec, and the rules for `certificate: auto`.

use std::net::IpAddr;

use forest_basics::address::NodeAddress;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::{ForestSpec, PortSpec, is_default};

/// The directory of Let's Encrypt's production service.
pub const LETS_ENCRYPT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The port on which a CA validates an HTTP-01 challenge (RFC 8555, section 8.3).
pub const ACME_CHALLENGE_PORT: u16 = 80;
/// Maximum number of nodes with automatic certificates. Each needs its own, and Let's Encrypt issues 50 at once for one
/// registered domain. It does not count renewals.
pub const MAX_ACME_NODES: usize = 50;
/// Maximum number of host names. A certificate of the profile `shortlived` has up to 25 identifiers, of which the node's
/// addresses take two.
const MAX_HOSTNAMES: usize = 23;
/// Maximum length of `roots` in bytes, which is enough for eight RSA roots.
const MAX_ROOTS_BYTES: usize = 16 << 10;
/// The top-level domains that private networks commonly use. No public CA issues certificates for them.
const PRIVATE_TOP_LEVEL_DOMAINS: [&str; 7] =
    ["arpa", "home", "internal", "lan", "local", "localhost", "test"];

/// The source of a certificate that needs no files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PortCertificate {
    /// Each node obtains and renews its own from an ACME CA.
    Auto,
}

/// The CA that issues the certificates for `certificate: auto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct AcmeSpec {
    /// The URL of the CA's ACME directory. Default: that of Let's Encrypt.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "URL"))]
    pub directory: Option<String>,
    /// Root certificates to trust besides the operating system's, for the directory and for the issued certificates.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "PEM text", "x-max-bytes" = MAX_ROOTS_BYTES))]
    pub roots: Option<String>,
}

impl AcmeSpec {
    /// Returns `directory`, or its default.
    #[must_use]
    pub fn directory_url(&self) -> &str {
        self.directory.as_deref().unwrap_or(LETS_ENCRYPT_DIRECTORY)
    }
}

impl ForestSpec {
    /// Returns whether `clients` or a TLS port has `certificate: auto`.
    #[must_use]
    pub fn uses_acme(&self) -> bool {
        self.clients.has_automatic_certificate()
            || self.ports.values().any(|entry| entry.certificate.is_some())
    }

    /// Returns whether `entry` has a TLS port that presents the automatic certificate, as its own or as that of the NATS
    /// clients.
    #[must_use]
    pub fn has_automatic_certificate(&self, entry: &PortSpec) -> bool {
        entry.tls_port.is_some() && (entry.certificate.is_some() || self.clients.has_automatic_certificate())
    }
}

pub(super) fn validate(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let section = root.at("acme");
    if spec.acme.directory.is_some() && !is_https_url(spec.acme.directory_url()) {
        return Err(section.problem_at("directory", "is not an HTTPS URL", "write https://HOST/PATH"));
    }
    if spec.acme.roots.as_deref().is_some_and(|text| !has_only_certificates(text)) {
        let remedy = "write `roots: |`, and below it only the certificates, indented";
        return Err(section.problem_at("roots", "is not a list of PEM certificates", remedy));
    }

    for (name, entry) in &spec.ports {
        if entry.certificate.is_some() && entry.tls_port.is_none() {
            let key = format!("ports.{name}.certificate");
            return Err(root.problem_at(&key, "needs a `tls_port`", "add one, as in `tls_port: 443`"));
        }
    }
    if !spec.uses_acme() {
        return Ok(());
    }

    check_challenge_port_is_free(spec, root)?;
    check_hostnames(spec, root)
}

fn is_https_url(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| url.scheme() == "https" && url.password().is_none())
}

/// Returns whether `text` has certificates and no other PEM block, because the spec is not secret.
fn has_only_certificates(text: &str) -> bool {
    let mut blocks = text.lines().filter(|line| line.contains("-----BEGIN"));
    text.starts_with("-----BEGIN CERTIFICATE-----\n")
        && blocks.all(|line| line == "-----BEGIN CERTIFICATE-----")
}

fn check_challenge_port_is_free(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut ports = Vec::new();
    for (protocol, port) in spec.clients.listeners() {
        ports.push((format!("clients.{}", protocol.key()), port));
    }
    for (name, entry) in &spec.ports {
        ports.push((format!("ports.{name}.port"), entry.port));
        ports.extend(entry.tls_port.map(|port| (format!("ports.{name}.tls_port"), port)));
    }

    let Some((key, _)) = ports.iter().find(|(_, port)| *port == ACME_CHALLENGE_PORT) else { return Ok(()) };
    let message = "`certificate: auto` needs port 80, on which the CA validates each node";
    Err(root.problem_at(key, message, "choose another port"))
}

fn check_hostnames(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let hostnames = &spec.clients.hostnames;
    if hostnames.len() > MAX_HOSTNAMES {
        let remedy = format!("list at most {MAX_HOSTNAMES}");
        return Err(root.problem_at(
            "clients.hostnames",
            "has too many items for `certificate: auto`",
            remedy,
        ));
    }

    let is_private = |hostname: &&String| match hostname.parse::<IpAddr>() {
        Ok(ip) => !NodeAddress::try_from(ip).is_ok_and(|address| address.class().is_public()),
        // Another CA may be a private one.
        Err(_) => spec.acme.directory.is_none() && has_private_suffix(hostname),
    };
    if let Some(hostname) = hostnames.iter().find(is_private) {
        let message = format!("{hostname} is not public, so `certificate: auto` cannot cover it");
        return Err(root.problem_at(
            "clients.hostnames",
            message,
            "remove it, or name your own files in `clients.certificate`",
        ));
    }
    Ok(())
}

fn has_private_suffix(hostname: &str) -> bool {
    hostname.rsplit_once('.').is_none_or(|(_, top_level)| PRIVATE_TOP_LEVEL_DOMAINS.contains(&top_level))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO_PORT: &str = "hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto }";

    fn parse(ports: &str, keys: &str) -> Result<ForestSpec, ConfigProblem> {
        ForestSpec::parse(&format!("name: grove\nports: {{ {ports} }}\n{keys}\n"))
    }

    #[test]
    fn automatic_certificate_opens_port_80_to_everyone() {
        let spec = parse("hooks: { port: 8081, tls_port: 443, from: [192.0.2.0/24], certificate: auto }", "");

        let open = spec.unwrap().firewall_ports();

        let open: Vec<_> = open.iter().map(|entry| (entry.public_port(), entry.from[0].as_str())).collect();
        assert_eq!(open, [(443, "192.0.2.0/24"), (80, "any")]);
    }

    #[test]
    fn settings_with_which_no_certificate_can_be_issued_are_rejected() {
        let with_application = format!("{AUTO_PORT}, site: {{ port: 80, from: [] }}");
        for (ports, keys, expected) in [
            ("a: { port: 8081, from: [], certificate: auto }", "", "needs a `tls_port`"),
            (&with_application, "", "needs port 80"),
            (AUTO_PORT, "clients: { websocket: 80 }", "needs port 80"),
            (AUTO_PORT, "clients: { hostnames: ['*.example.org'] }", "wildcard"),
            (AUTO_PORT, "clients: { hostnames: [10.0.0.1] }", "10.0.0.1 is not public"),
            (AUTO_PORT, "clients: { hostnames: [grove] }", "grove is not public"),
            (AUTO_PORT, "clients: { hostnames: [grove.internal] }", "grove.internal is not public"),
            (AUTO_PORT, "acme: { directory: 'http://ca.example.org' }", "not an HTTPS URL"),
            (AUTO_PORT, "acme: { roots: root.pem }", "not a list of PEM certificates"),
            (AUTO_PORT, "acme: { roots: '-----BEGIN PRIVATE KEY-----' }", "not a list of PEM certificates"),
        ] {
            let problem = format!("{:?}", parse(ports, keys).unwrap_err());
            assert!(problem.contains(expected), "{ports} {keys}: {problem}");
        }
    }
}
