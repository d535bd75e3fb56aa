//! The section `clients.private` of the forest spec: a port without TLS for the clients in a private network.

use std::net::IpAddr;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ForestSpec, UserProtocol, is_default, networks};
use crate::nats::names::NatsUserName;

const DEFAULT_PORT: u16 = 4225;
/// The ranges of RFC 1918, RFC 6598 (which Tailscale uses) and RFC 4193, and loopback for a local forest.
const PRIVATE_RANGES: [&str; 7] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7", "127.0.0.0/8", "::1/128"];
/// Follows the user's name in the login that an agent gives to a client without one. No user name has an `@`.
const ANONYMOUS_SUFFIX: &str = "@private";

/// A port on each node's private addresses, on which NATS clients connect without TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct PrivatePortSpec {
    /// The private networks whose clients may connect without TLS. No other address may.
    #[schemars(length(min = 1), extend("x-type" = "list of networks", "examples" = [["10.0.0.0/24"]]))]
    pub from: Vec<String>,
    /// The port for those clients. Default: 4225.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1024, max = 32767))]
    pub port: Option<u16>,
    /// The user as which a client without a login acts on that port. Default: every client must log in.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    pub no_auth_user: Option<NatsUserName>,
}

impl PrivatePortSpec {
    /// Returns `port`, or its default.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port.unwrap_or(DEFAULT_PORT)
    }

    /// Returns the networks in `from`. A stored spec is not validated again, so any public one is left out.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.from.iter().filter_map(|text| text.parse().ok()).filter(|network| is_private_network(*network))
    }

    /// Returns whether a client may connect from `ip`.
    #[must_use]
    pub fn admits(&self, ip: IpAddr) -> bool {
        self.networks().any(|network| network.contains(&ip))
    }

    /// Returns the name under which the servers know a client without a login.
    #[must_use]
    pub fn anonymous_login(&self) -> Option<String> {
        self.no_auth_user.as_ref().map(|user| format!("{user}{ANONYMOUS_SUFFIX}"))
    }

    pub(super) fn validate_and_normalize(&mut self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        self.from = networks::parse(section, "from")?.unwrap_or_default();
        let is_private = |text: &&String| text.parse().is_ok_and(is_private_network);
        if let Some(public) = self.from.iter().find(|text| !is_private(text)) {
            let message = format!("{public} is not a private network, and this port has no TLS");
            let remedy = format!(
                "list only networks within {}; other clients connect to port 4224 with TLS",
                PRIVATE_RANGES[..5].join(", ")
            );
            return Err(section.problem_at("from", message, remedy));
        }
        Ok(())
    }
}

/// Returns whether every address of `network` is one that the internet does not route.
#[must_use]
pub fn is_private_network(network: IpNet) -> bool {
    PRIVATE_RANGES.iter().any(|range| range.parse().is_ok_and(|range: IpNet| range.contains(&network)))
}

impl ForestSpec {
    /// Returns why no client can act as `clients.private.no_auth_user`, if that is set.
    #[must_use]
    pub fn find_anonymous_user_problem(&self) -> Option<String> {
        let name = self.clients.private.as_ref()?.no_auth_user.as_ref()?;
        let problem = match self.users().get(name) {
            None => "is not among the users",
            Some((_, user)) if user.system => "is a system user",
            Some((_, user)) if !user.may_use(UserProtocol::Nats) => "lacks `nats` among its protocols",
            Some(_) => return None,
        };
        Some(format!("{name} {problem}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(section: &str) -> Result<ForestSpec, ConfigProblem> {
        let users = "users: { app: {}, monitor: { system: true }, sensor: { protocols: [mqtt] } }";
        ForestSpec::parse(&format!(
            "name: grove\n{users}\nclients: {{ mqtt: true, private: {{ {section} }} }}"
        ))
    }

    #[test]
    fn port_admits_only_its_networks_and_no_load_balancer_forwards_it() {
        let spec = parse("from: [10.0.0.7/24, 100.101.102.103, 'fd7a::/48'], no_auth_user: app").unwrap();
        let private = spec.clients.private.as_ref().unwrap();

        for (ip, is_admitted) in
            [("10.0.0.200", true), ("10.0.1.1", false), ("100.101.102.103", true), ("fd7a::1", true)]
        {
            assert_eq!(private.admits(ip.parse().unwrap()), is_admitted, "{ip}");
        }
        assert!(spec.server_ports().contains(&4225) && !spec.balanced_ports().contains(&4225));
    }

    #[test]
    fn public_network_in_a_stored_spec_admits_no_client() {
        let stored = PrivatePortSpec { from: vec!["0.0.0.0/0".to_owned()], port: None, no_auth_user: None };
        assert!(!stored.admits("10.0.0.1".parse().unwrap()));
    }

    #[test]
    fn public_networks_unusable_users_and_taken_ports_are_rejected() {
        for (section, expected) in [
            ("from: [any]", "any is not a private network"),
            ("from: [10.0.0.0/7]", "10.0.0.0/7 is not a private network"),
            ("from: [10.0.0.0/8, 192.0.2.1]", "192.0.2.1/32 is not a private network"),
            ("from: ['::ffff:10.0.0.0/104']", "is not a private network"),
            ("from: []", "is empty"),
            ("no_auth_user: app", "missing"),
            ("from: [10.0.0.0/8], no_auth_user: absent", "absent is not among the users"),
            ("from: [10.0.0.0/8], no_auth_user: monitor", "is a system user"),
            ("from: [10.0.0.0/8], no_auth_user: sensor", "lacks `nats`"),
            ("from: [10.0.0.0/8], port: 4222", "already uses port 4222"),
            ("from: [10.0.0.0/8], port: 8883", "already uses port 8883"),
        ] {
            let problem = format!("{:?}", parse(section).unwrap_err());
            assert!(problem.contains(expected), "{section}: {problem}");
        }
    }
}
