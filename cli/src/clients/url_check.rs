//! Completes a handshake at each client URL that morpheus prints, and at each TLS port, for `morpheus doctor`.
//!
//! All URLs are tried concurrently. Those of a node that is down are skipped, because that node has a finding of its own.
//! The same holds for a URL whose certificate is missing or has expired, and for the servers' URLs while one is at its
//! connection limit.
//! A failure is only a note if the URL is not meant to be reachable from this machine.

pub(crate) mod automatic_certificate;
mod handshake;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::address::{IpAddressScope, NodeAddress};
use forest_basics::id::ForestId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy};
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ANY_NETWORK, ClientProtocol};
use forest_core::streams::StreamHealthReport;
use futures::future::{join_all, select_ok};
use ipnet::IpNet;
use jiff::Timestamp;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

use self::handshake::{ClientHandshake, ClientHandshakeOutcome};
use crate::clients::client_endpoints::{format_url, url_scheme};
use crate::clients::https_urls::{identifier_addresses, tls_port_hosts};
use crate::clients::ingress::client_endpoints;
use crate::clients::supplied_certificate::{acme_tls_config, client_tls_config};
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeHttpClient, NodeProbeResult};

/// Timeout of each step: the DNS lookup, the TCP connection and the handshake.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a TCP connection that a firewall is expected to drop. Every run of `doctor` then waits this long.
const HIDDEN_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The client URLs at which no handshake was completed, grouped by cause.
#[derive(Debug, Default)]
pub(crate) struct ClientUrlReport {
    /// The URLs that should work from this machine.
    pub(crate) findings: Vec<Problem>,
    /// The URLs that are hidden from this machine.
    pub(crate) notes: Vec<String>,
}

/// Checks the `nats://` URLs in `probes` and, if a node serves external clients or a TLS port, those URLs too. They
/// come from the signed document, and a failure to read it is a finding too.
pub(crate) async fn check_client_urls(
    http: &NodeProbeHttpClient,
    registry_client: &RegistryClient,
    forest: &ForestId,
    probes: &[NodeProbeResult],
    streams: Option<&StreamHealthReport>,
) -> ClientUrlReport {
    let mut report = ClientUrlReport::default();
    let mut urls: Vec<_> =
        probes.iter().filter_map(NodeProbeResult::client_address).map(ClientUrl::plain).collect();

    let mut reports = probes.iter().filter_map(NodeProbeResult::report);
    if reports.any(|report| report.ingress.is_some() || report.tls_ports_digest.is_some()) {
        match registry_client.documents().read_signed(forest) {
            Ok(document) => {
                urls.extend(ingress_urls(&document, probes));
                urls.extend(tls_port_urls(&document, probes));
            }
            Err(err) => {
                let message = format!("the URLs for external clients were not checked: {}", err.message);
                report.add_finding(HealthStatus::Warn, err.reason, &message, forest);
            }
        }
    }
    // A host name or a load balancer can lead to any node.
    if streams.is_some_and(StreamHealthReport::has_full_server) {
        urls.retain(|url| matches!(url.handshake, ClientHandshake::TlsPort { .. }));
    }
    if urls.is_empty() || !probes.iter().any(claims_to_serve) {
        return report;
    }

    let position = NetworkPosition::observe(http, probes).await;
    let results = join_all(urls.iter().map(|url| url.check(&position))).await;
    let mut groups: Vec<(UrlFailure, Vec<&str>)> = Vec::new();
    for (url, result) in urls.iter().zip(results) {
        let Err(failure) = result else { continue };
        match groups.iter_mut().find(|(other, _)| *other == failure) {
            Some((_, group)) => group.push(&url.text),
            None => groups.push((failure, vec![&url.text])),
        }
    }

    for (failure, group) in groups {
        let urls = group.join(", ");
        match failure {
            UrlFailure::Broken(cause) => {
                let message = format!("clients cannot connect to {urls}: {cause}");
                report.add_finding(HealthStatus::Fail, Reason::ClientUrlFailed, &message, forest);
            }
            UrlFailure::NoApplication { port } => {
                let message = format!("no application is listening on 127.0.0.1:{port} behind {urls}");
                report.add_finding(HealthStatus::Fail, Reason::ApplicationNotListening, &message, forest);
            }
            UrlFailure::Filtered { key } => {
                report
                    .notes
                    .push(format!("could not check {urls}, because {key} does not admit this machine"));
            }
            UrlFailure::Hidden(cause) => {
                report.notes.push(format!("could not check {urls}, because {cause}"));
            }
        }
    }
    report
}

impl ClientUrlReport {
    fn add_finding(&mut self, status: HealthStatus, reason: Reason, message: &str, forest: &ForestId) {
        let remedy = Remedy::manual(forest.as_str(), reason.remedy());
        let effect = "clients that use these URLs may be unable to connect";
        self.findings.push(Problem {
            status,
            ..Problem::new(ProblemSubject::Forest, reason, message, effect, remedy)
        });
    }
}

/// Returns the URLs of all protocols that `morpheus user add` prints or writes to a file.
fn ingress_urls(document: &ForestDocument, probes: &[NodeProbeResult]) -> Vec<ClientUrl> {
    let clients = document.clients();
    let tls = TlsConnector::from(Arc::new(client_tls_config(document)));
    let allowed_sources = clients.from.as_ref().and_then(|from| AllowedSources::parse("clients.from", from));
    let nodes = probes.iter().map(|probe| (probe.target.ip, probe.report()));
    let endpoints = client_endpoints(&clients.hostnames, nodes);

    let uncertified = if clients.acme.is_some() { uncertified_nodes(probes) } else { Vec::new() };

    // The ingress servers stop shortly after the last user has been removed.
    if clients.users.is_empty()
        || uncertified.len() == probes.len()
        || reports_expired_supplied_certificate(probes)
    {
        return Vec::new();
    }

    let mut urls = Vec::new();
    for (host, nats_port) in endpoints.unwrap_or_default().0 {
        let listeners = clients.listeners.iter().map(|(protocol, port)| (Some(*protocol), *port));
        urls.extend([(None, nats_port)].into_iter().chain(listeners).map(|(protocol, port)| ClientUrl {
            text: format_url(protocol.map_or("tls", |protocol| url_scheme(&clients, protocol)), &host, port),
            host: host.clone(),
            port,
            handshake: match protocol {
                Some(ClientProtocol::WebSocket) if clients.websocket_no_tls => {
                    ClientHandshake::PlainWebSocket
                }
                _ => ClientHandshake::Ingress(protocol, tls.clone()),
            },
            allowed_sources: allowed_sources.clone(),
            skipped_addresses: known_addresses(&uncertified),
        }));
    }
    urls
}

/// Returns the URL of each `tls_port` at each of the clients' host names, or at each node if there are none.
fn tls_port_urls(document: &ForestDocument, probes: &[NodeProbeResult]) -> Vec<ClientUrl> {
    let uncertified = uncertified_nodes(probes);

    let mut urls = Vec::new();
    for (name, entry) in &document.spec.ports {
        let Some(port) = entry.tls_port else { continue };
        let (config, skipped_addresses) = match document.spec.has_automatic_certificate(entry) {
            true if uncertified.len() == probes.len() => continue,
            true => (acme_tls_config(&document.spec.acme), known_addresses(&uncertified)),
            false if reports_expired_supplied_certificate(probes) => continue,
            false => (client_tls_config(document), Vec::new()),
        };

        let tls = TlsConnector::from(Arc::new(config));
        for host in tls_port_hosts(&document.spec, entry, probes) {
            urls.push(ClientUrl {
                text: format_url("tls", &host, port),
                host,
                port,
                handshake: ClientHandshake::TlsPort { tls: tls.clone(), application_port: entry.port },
                allowed_sources: AllowedSources::parse(&format!("ports.{name}.from"), &entry.from),
                skipped_addresses: skipped_addresses.clone(),
            });
        }
    }
    urls
}

/// Returns the probes of the nodes that have no usable automatic certificate.
fn uncertified_nodes(probes: &[NodeProbeResult]) -> Vec<&NodeProbeResult> {
    let has_certificate = |probe: &NodeProbeResult| {
        let acme = probe.report().and_then(|report| report.acme.as_ref());
        acme.is_some_and(|acme| acme.has_usable_certificate(Timestamp::now()))
    };
    probes.iter().filter(|probe| !has_certificate(probe)).collect()
}

/// Returns the addresses at which the nodes were probed, and those for which they order certificates.
fn known_addresses(probes: &[&NodeProbeResult]) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for probe in probes {
        addresses.push(probe.target.ip);
        if let Some(acme) = probe.report().and_then(|report| report.acme.as_ref()) {
            addresses.extend(identifier_addresses(acme));
        }
    }
    addresses
}

fn reports_expired_supplied_certificate(probes: &[NodeProbeResult]) -> bool {
    let mut checks =
        probes.iter().filter_map(NodeProbeResult::report).flat_map(|report| report.checks.iter());
    checks.any(|(_, check)| check.has_reason(Reason::SuppliedCertificateExpired))
}

/// The networks from which the firewalls accept connections to a port.
#[derive(Clone)]
struct AllowedSources {
    /// The key of the spec that lists them.
    key: String,
    networks: Vec<IpNet>,
}

impl AllowedSources {
    /// Returns `None` if any source may connect.
    fn parse(key: &str, networks: &[String]) -> Option<Self> {
        if networks == [ANY_NETWORK] {
            return None;
        }
        let networks = networks.iter().filter_map(|text| text.parse().ok()).collect();
        Some(Self { key: key.to_owned(), networks })
    }
}

/// The addresses that this machine can expect to reach.
#[derive(Default)]
struct NetworkPosition {
    /// The addresses of the nodes that are already reported as unable to serve clients.
    down_nodes: Vec<IpAddr>,
    /// The addresses of the other nodes whose agents respond without a tunnel.
    direct_nodes: Vec<IpAddr>,
    /// The addresses from which those agents see this machine connect.
    own_addresses: Vec<IpAddr>,
    /// The addresses of the nodes that respond only through ssh.
    tunnelled_nodes: Vec<IpAddr>,
}

impl NetworkPosition {
    async fn observe(http: &NodeProbeHttpClient, probes: &[NodeProbeResult]) -> Self {
        let (serving, down): (Vec<_>, Vec<_>) = probes.iter().partition(|probe| claims_to_serve(probe));
        let sources = join_all(serving.iter().map(|probe| http.source_of_direct_route(&probe.target))).await;
        let mut position =
            Self { down_nodes: down.iter().map(|probe| probe.target.ip).collect(), ..Self::default() };
        for (probe, source) in serving.iter().zip(sources) {
            position.own_addresses.extend(source);
            match source {
                Some(_) => position.direct_nodes.push(probe.target.ip),
                None => position.tunnelled_nodes.push(probe.target.ip),
            }
        }
        position
    }

    /// Returns whether `ip` is a loopback or private address, and this machine reaches either no node at an address of
    /// that kind, or not the node that has it.
    fn is_outside_of(&self, ip: IpAddr) -> bool {
        let scope = |ip: IpAddr| NodeAddress::try_from(ip).ok().map(NodeAddress::class);
        !matches!(scope(ip), Some(IpAddressScope::GlobalV6 | IpAddressScope::PublicV4))
            && (self.tunnelled_nodes.contains(&ip)
                || self.direct_nodes.iter().all(|node| scope(*node) != scope(ip)))
    }

    /// Returns whether this machine is known to connect to `ip` from one of `networks`, or to bypass the firewall.
    fn is_admitted(&self, ip: IpAddr, networks: &[IpNet]) -> bool {
        let mut sources = self.own_addresses.iter().filter(|own| own.is_ipv4() == ip.is_ipv4());
        ip.is_loopback() || sources.any(|own| networks.iter().any(|network| network.contains(own)))
    }
}

fn claims_to_serve(probe: &NodeProbeResult) -> bool {
    probe.health.as_ref().is_ok_and(|health| {
        let mut checks = health.report.checks.iter().into_iter();
        health.report.status != HealthStatus::Fail
            && !checks.any(|(_, check)| {
                check.has_reason(Reason::IngressUnavailable) || check.has_reason(Reason::TlsPortUnavailable)
            })
    })
}

/// The reason why no handshake was completed at a URL.
#[derive(Debug, PartialEq, Eq)]
enum UrlFailure {
    Broken(String),
    /// The agent completed the handshake, but nothing listens on this local port.
    NoApplication {
        port: u16,
    },
    /// This machine is not among the sources under this key of the spec.
    Filtered {
        key: String,
    },
    Hidden(&'static str),
}

struct ClientUrl {
    text: String,
    /// A DNS name, or an IP address without brackets.
    host: String,
    port: u16,
    handshake: ClientHandshake,
    /// `None` if any source may connect.
    allowed_sources: Option<AllowedSources>,
    /// The addresses of the nodes that are already reported as having no valid certificate for it.
    skipped_addresses: Vec<IpAddr>,
}

impl ClientUrl {
    fn plain(address: SocketAddr) -> Self {
        Self {
            text: format!("nats://{address}"),
            host: address.ip().to_string(),
            port: address.port(),
            handshake: ClientHandshake::Plain,
            allowed_sources: None,
            skipped_addresses: Vec::new(),
        }
    }

    /// Completes the handshake at the first address of the URL that accepts a connection, as a client would. Does
    /// nothing if all its addresses are skipped, or are those of nodes that are down.
    async fn check(&self, position: &NetworkPosition) -> Result<(), UrlFailure> {
        let is_skipped =
            |ip: IpAddr| position.down_nodes.contains(&ip) || self.skipped_addresses.contains(&ip);
        let addresses: Vec<_> = match within(STEP_TIMEOUT, lookup_host((self.host.as_str(), self.port))).await
        {
            Ok(addresses) => addresses.filter(|address| !is_skipped(address.ip())).collect(),
            // A network that this machine reaches only through ssh may have its own DNS.
            Err(_) if position.direct_nodes.is_empty() => {
                return Err(UrlFailure::Hidden("the name does not resolve outside the nodes' network"));
            }
            Err(err) => return Err(UrlFailure::Broken(format!("the name does not resolve: {err}"))),
        };
        if addresses.is_empty() {
            return Ok(());
        }

        let is_private = addresses.iter().all(|address| position.is_outside_of(address.ip()));
        let excluding_filter = self.allowed_sources.as_ref().filter(|allowed| {
            !addresses.iter().any(|address| position.is_admitted(address.ip(), &allowed.networks))
        });
        let timeout =
            if is_private || excluding_filter.is_some() { HIDDEN_CONNECT_TIMEOUT } else { STEP_TIMEOUT };

        let attempts = addresses.iter().map(|address| Box::pin(TcpStream::connect(*address)));
        let failure = match within(timeout, select_ok(attempts)).await.map(|(stream, _)| stream) {
            Ok(stream) => match within(STEP_TIMEOUT, self.handshake.run(stream, &self.host)).await {
                Ok(ClientHandshakeOutcome::Completed) => return Ok(()),
                Ok(ClientHandshakeOutcome::NoApplication { port }) => UrlFailure::NoApplication { port },
                Err(err) => UrlFailure::Broken(format!("the handshake failed: {err}")),
            },
            Err(_) if let Some(allowed) = excluding_filter => {
                UrlFailure::Filtered { key: allowed.key.clone() }
            }
            Err(err) if err.kind() == io::ErrorKind::NetworkUnreachable => {
                UrlFailure::Hidden("this machine has no route to that network")
            }
            Err(err) => UrlFailure::Broken(err.to_string()),
        };

        // Even a failed handshake proves nothing here, because another host may have the same private address.
        Err(if is_private {
            UrlFailure::Hidden("this machine is outside that private network")
        } else {
            failure
        })
    }
}

async fn within<T>(timeout: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::other(format!("no response within {} s", timeout.as_secs_f32()));
    tokio::time::timeout(timeout, step).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_and_loopback_addresses_are_hidden_unless_a_node_is_reached_at_such_an_address() {
        for (node, expected) in [
            ("192.0.2.1", [false, true, true]),
            ("10.0.0.1", [false, false, true]),
            ("127.1.1.1", [false, true, false]),
        ] {
            let direct_nodes = vec![node.parse().unwrap()];
            let position = NetworkPosition { direct_nodes, ..NetworkPosition::default() };
            let hidden = ["2001:db8::9", "10.0.0.9", "127.0.0.1"]
                .map(|ip| position.is_outside_of(ip.parse().unwrap()));
            assert_eq!(hidden, expected, "{node}");
        }
    }
}
