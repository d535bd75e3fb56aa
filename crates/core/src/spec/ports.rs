//! The `ports` section of the forest spec: the ports of applications that run on the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use forest_basics::secret::Secret;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::clients::{MIN_UNPRIVILEGED_PORT, NODE_PORTS, WEB_PORTS};
use super::{ACME_CHALLENGE_PORT, ANY_NETWORK, ForestSpec, PortCertificate, PrivatePortSpec, networks};

/// The range from which Linux picks ports by default, among them NimsForest's client port, which has no password.
pub const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

/// The default port for NATS clients with a login.
pub const INGRESS_CLIENT_PORT: u16 = 4224;

/// The variable that holds the address of NimsForest's management API.
const NIMSFOREST_API_VARIABLE: &str = "NIMSFOREST_API";
const NIMSFOREST_DEFAULT_API_PORT: u16 = 8080;
/// The variable that holds the address on which each agent accepts NimsForest's webhooks.
pub const NIMSFOREST_WEBHOOK_VARIABLE: &str = "NIMSFOREST_WEBHOOK_ADDR";
const NIMSFOREST_DEFAULT_WEBHOOK_PORT: u16 = 8081;
/// The loopback port on which NimsForest itself gets webhooks from its agent.
pub const NIMSFOREST_OWN_WEBHOOK_PORT: u16 = 8225;

/// A port of an application that runs on the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct PortSpec {
    /// The TCP port on which the application listens: 80, 443, or one from 1024 to 32767.
    #[schemars(extend("examples" = [8081]))]
    pub port: u16,
    /// A port from the same range on which each agent accepts TLS, and passes the bytes to `port` on 127.0.0.1. It is
    /// opened instead of `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("examples" = [443]))]
    pub tls_port: Option<u16>,
    /// `auto` gives the TLS port certificates from Let's Encrypt, and opens port 80. Default: the certificate that NATS
    /// clients get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PortCertificate>,
    /// Networks besides the forest's nodes that may connect to the open port, or `[any]`.
    #[schemars(extend("x-type" = "list of networks", "examples" = [["192.0.2.0/24"]]))]
    pub from: Vec<String>,
}

impl PortSpec {
    /// Returns whether it has a TLS port with the certificate that NATS clients get.
    #[must_use]
    pub fn presents_client_certificate(&self) -> bool {
        self.tls_port.is_some() && self.certificate.is_none()
    }

    /// Returns the port that the firewalls open.
    #[must_use]
    pub fn public_port(&self) -> u16 {
        self.tls_port.unwrap_or(self.port)
    }
}

/// The ports on which NimsForest serves HTTP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NimsforestHttpPorts {
    /// The ports that its management API may have. That API has no authentication.
    pub api: BTreeSet<u16>,
    /// The port on which the agents accept its webhooks.
    pub webhooks: u16,
}

/// The reason why an entry with a `tls_port` cannot be served beside NimsForest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NimsforestPortConflict {
    /// The entry would pass connections to the management API.
    #[error("port {0} is reserved for NimsForest's management API, which has no authentication")]
    ExposesApi(u16),
    /// The agent would listen on a port that NimsForest or its webhooks need.
    #[error("NimsForest's management API or its webhooks use port {0}")]
    TakesPort(u16),
}

impl NimsforestHttpPorts {
    /// Returns the ports of a NimsForest that has the variables `env`. The API's default port always counts, because
    /// a changed variable takes effect only at the next start, and can be rolled back.
    #[must_use]
    pub fn from_env<'a>(env: impl IntoIterator<Item = (&'a String, &'a Secret)>) -> Self {
        let env: BTreeMap<&str, &Secret> =
            env.into_iter().map(|(name, value)| (name.as_str(), value)).collect();
        let port_in = |variable: &str| -> Option<u16> {
            let (_, port) = env.get(variable)?.expose().rsplit_once(':')?;
            port.parse().ok()
        };

        let mut api = BTreeSet::from([NIMSFOREST_DEFAULT_API_PORT]);
        api.extend(port_in(NIMSFOREST_API_VARIABLE));
        let webhooks = port_in(NIMSFOREST_WEBHOOK_VARIABLE).unwrap_or(NIMSFOREST_DEFAULT_WEBHOOK_PORT);
        Self { api, webhooks }
    }

    /// Returns the reason why the agent must not serve the `tls_port` of `entry`, if there is one.
    #[must_use]
    pub fn conflict_with(&self, entry: &PortSpec) -> Option<NimsforestPortConflict> {
        let tls_port = entry.tls_port?;
        if self.api.contains(&entry.port) {
            return Some(NimsforestPortConflict::ExposesApi(entry.port));
        }
        if self.api.contains(&tls_port) || tls_port == self.webhooks {
            return Some(NimsforestPortConflict::TakesPort(tls_port));
        }
        None
    }
}

impl ForestSpec {
    /// Returns whether an entry of `ports` has a `tls_port`.
    #[must_use]
    pub fn has_tls_ports(&self) -> bool {
        self.ports.values().any(|entry| entry.tls_port.is_some())
    }

    /// Returns the entries of `ports`, and one for the port on which a CA validates the nodes if that is needed.
    #[must_use]
    pub fn firewall_ports(&self) -> Vec<PortSpec> {
        let mut ports: Vec<_> = self.ports.values().cloned().collect();
        if self.uses_acme() {
            // Let's Encrypt does not publish the addresses from which it validates.
            let from = vec![ANY_NETWORK.to_owned()];
            ports.push(PortSpec { port: ACME_CHALLENGE_PORT, tls_port: None, certificate: None, from });
        }
        ports
    }

    /// Returns the ports that a load balancer forwards. It includes those of clients even without users, so that adding
    /// a user needs no access to the provider.
    #[must_use]
    pub fn balanced_ports(&self) -> BTreeSet<u16> {
        let mut ports = self.client_ports();
        ports.extend(self.firewall_ports().iter().map(PortSpec::public_port));
        ports
    }

    /// Returns the ports on which the ingress servers accept clients, once the forest has a user.
    #[must_use]
    pub fn client_ports(&self) -> BTreeSet<u16> {
        self.clients.listeners().into_values().chain([INGRESS_CLIENT_PORT]).collect()
    }

    /// Returns whether the nodes present a certificate to clients outside the forest: to users, or on a TLS port.
    #[must_use]
    pub fn has_external_clients(&self) -> bool {
        self.has_tls_ports() || !self.users().is_empty()
    }

    /// Returns the fixed ports of the forest's own servers and agents.
    #[must_use]
    pub fn server_ports(&self) -> BTreeSet<u16> {
        let private = self.clients.private.as_ref().map(PrivatePortSpec::port);
        NODE_PORTS.into_iter().chain(self.clients.listeners().into_values()).chain(private).collect()
    }
}

pub(super) fn validate_and_normalize(
    spec: &mut ForestSpec,
    section: &ConfigField<'_>,
) -> Result<(), ConfigProblem> {
    let mut used_ports = spec.server_ports();
    for (name, field) in section.pairs()? {
        let Some(entry) = spec.ports.get_mut(name) else { continue };

        // The agent connects to `port` as root over loopback, which the forest's servers trust. That port is therefore
        // checked even if it stays closed.
        reserve_port(&field, "port", entry.port, &mut used_ports)?;
        if let Some(tls_port) = entry.tls_port {
            reserve_port(&field, "tls_port", tls_port, &mut used_ports)?;
        }
        entry.from = networks::parse(&field, "from")?.unwrap_or_default();
    }
    Ok(())
}

/// Adds `port`, which is the value of `key` in `entry`, to `used_ports` if an application may have it.
fn reserve_port(
    entry: &ConfigField<'_>,
    key: &str,
    port: u16,
    used_ports: &mut BTreeSet<u16>,
) -> Result<(), ConfigProblem> {
    if !(MIN_UNPRIVILEGED_PORT..*EPHEMERAL_PORTS.start()).contains(&port) && !WEB_PORTS.contains(&port) {
        let remedy = "write 80, 443 or a port from 1024 to 32767";
        return Err(entry.problem_at(key, "is not a usable port", remedy));
    }
    if !used_ports.insert(port) {
        let message = format!("the forest already uses port {port}");
        return Err(entry.problem_at(key, message, "choose another port"));
    }
    Ok(())
}
