//! Finds the connected clients that new settings would no longer admit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use forest_core::output::ConnectedClient;
use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use forest_core::spec::{ClientProtocol, UserProtocol};
use ipnet::IpNet;

use crate::sanitize;

/// A change of the settings for external clients.
pub(crate) struct ClientAccessChange {
    pub(crate) before: ExternalClientSettings,
    pub(crate) after: ExternalClientSettings,
    /// The addresses of the nodes, which `clients.from` does not restrict.
    pub(crate) node_addresses: Vec<IpAddr>,
}

impl ClientAccessChange {
    /// Returns whether the change could lock any client out.
    pub(crate) fn may_lock_out(&self) -> bool {
        let Self { before, after, .. } = self;
        let changes_ports = before.from != after.from
            || before.listeners != after.listeners
            || before.anonymous_login().is_some() && after.anonymous_login().is_none()
            || self.turns_automatic_certificates_on();
        before.users.iter().any(|user| changes_ports || !after.users.contains(user))
    }

    fn turns_automatic_certificates_on(&self) -> bool {
        self.before.acme.is_none() && self.after.acme.is_some()
    }

    /// Returns whether `client` may reject the certificate when it next connects. The agents connect those of the private port
    /// over loopback.
    fn may_distrust_certificate(&self, client: &ConnectedClient) -> bool {
        let has_no_tls = client.ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            || client.protocol == "websocket" && self.after.websocket_no_tls;
        self.turns_automatic_certificates_on() && !has_no_tls
    }

    /// Returns one warning for each reason why some of the `connected` clients are locked out.
    pub(crate) fn warnings(&self, connected: &[ConnectedClient]) -> Vec<String> {
        let mut by_effect: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for client in connected {
            let Some(user) = find_user(&self.before, client) else { continue };
            let effect = match self.find_obstacle(user, client) {
                Some(cause) => format!("this change locks out connected clients, because {cause}"),
                None if self.may_distrust_certificate(client) => {
                    "these connected clients cannot reconnect if they trust only the current CA, as with ca.pem".to_owned()
                }
                None => continue,
            };
            // Clients choose their names, so these may be of any length.
            let name = if client.name.is_empty() { String::new() } else { format!(" ({:.40})", client.name) };
            let description = format!("{} at {}{name}", user.name, client.ip);
            by_effect.entry(effect).or_default().insert(sanitize::line(&description));
        }
        let describe =
            |(effect, clients)| format!("{effect}: {}", Vec::from_iter::<BTreeSet<_>>(clients).join(", "));
        by_effect.into_iter().map(describe).collect()
    }

    /// Returns why `client`, which has logged in as `user`, could not do so again.
    fn find_obstacle(&self, user: &ExternalNatsUser, client: &ConnectedClient) -> Option<&'static str> {
        let Self { before, after, .. } = self;
        if client.user == before.anonymous_login() {
            return after.anonymous_login().is_none().then_some("the private port needs a login");
        }
        let Some(changed) = find_user(after, client) else { return Some("their user or key is removed") };

        let keeps = |protocol| {
            after.admits(changed, protocol)
                && before.listeners.get(&protocol) == after.listeners.get(&protocol)
        };
        let keeps_protocol = match client.protocol.as_str() {
            "websocket" => keeps(ClientProtocol::WebSocket),
            "mqtt" => keeps(ClientProtocol::Mqtt),
            "leafnode" => keeps(ClientProtocol::LeafNodes),
            _ => changed.spec.may_use(UserProtocol::Nats),
        };
        if !keeps_protocol {
            return Some("their protocol or port is closed to them");
        }

        if client.user.as_deref() == Some(user.name.as_str()) && user.credentials != changed.credentials {
            return Some("their password changes");
        }

        let ip = client.ip.parse().ok()?;
        if self.allows(before, ip) && !self.allows(after, ip) {
            return Some("clients.from lacks their address");
        }
        None
    }

    fn allows(&self, settings: &ExternalClientSettings, ip: IpAddr) -> bool {
        let contains = |text: &String| {
            text.parse() == Ok(ip) || text.parse().is_ok_and(|network: IpNet| network.contains(&ip))
        };
        ip.is_loopback()
            || self.node_addresses.contains(&ip)
            || settings.from.as_ref().is_none_or(|networks| networks.iter().any(contains))
    }
}

/// Returns the user with the name or the key with which `client` has logged in.
fn find_user<'a>(
    settings: &'a ExternalClientSettings,
    client: &ConnectedClient,
) -> Option<&'a ExternalNatsUser> {
    settings.find_by_login(client.user.as_deref()?)
}

#[cfg(test)]
mod tests {
    use forest_core::signed_document::UserCredentials;
    use forest_core::spec::{AcmeSpec, UserSpec};
    use serde_json::json;

    use super::*;

    /// Returns the warnings about an MQTT client of `shop` at 192.0.2.7 after `edit`.
    fn warnings_after(edit: fn(&mut ExternalClientSettings)) -> String {
        let user = ExternalNatsUser {
            name: "shop".parse().unwrap(),
            account: String::new(),
            spec: UserSpec::default(),
            credentials: UserCredentials::default(),
        };
        let listeners = [(ClientProtocol::Mqtt, 8883)].into();
        let before = ExternalClientSettings { users: vec![user], listeners, ..Default::default() };
        let mut change = ClientAccessChange { after: before.clone(), before, node_addresses: Vec::new() };
        edit(&mut change.after);
        assert!(change.may_lock_out());
        let client = json!({
            "name": "till", "node_id": "a", "user": "shop", "ip": "192.0.2.7", "protocol": "mqtt", "library": "",
            "connected_at": "2026-01-01T00:00:00Z", "subscriptions": 0, "published_messages": 0, "received_messages": 0,
        });
        change.warnings(&[serde_json::from_value(client).unwrap()]).concat()
    }

    #[test]
    fn client_is_named_with_the_setting_that_locks_it_out() {
        for (warning, cause) in [
            (warnings_after(|after| after.from = Some(vec!["192.0.3.0/24".to_owned()])), "clients.from"),
            (warnings_after(|after| after.users.clear()), "is removed"),
            (warnings_after(|after| after.listeners.clear()), "protocol"),
            (
                warnings_after(|after| after.users[0].credentials.password_hash = Some("new".into())),
                "password",
            ),
        ] {
            assert!(
                warning.contains(cause) && warning.ends_with("shop at 192.0.2.7 (till)"),
                "{cause}: {warning}"
            );
        }
    }

    #[test]
    fn client_is_named_when_automatic_certificates_are_turned_on() {
        let warning = warnings_after(|after| after.acme = Some(AcmeSpec::default()));
        assert!(warning.ends_with("as with ca.pem: shop at 192.0.2.7 (till)"), "{warning}");
    }

    #[test]
    fn client_that_is_still_admitted_is_not_named() {
        assert_eq!(warnings_after(|after| after.from = Some(vec!["192.0.2.0/24".to_owned()])), "");
        assert_eq!(warnings_after(|after| after.from = Some(vec!["192.0.2.7".to_owned()])), "");
        assert_eq!(warnings_after(|after| after.users[0].spec.unrestricted = true), "");
    }
}
