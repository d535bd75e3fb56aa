//! Renders the entries with which an external user logs in to the ingress server.

use forest_core::keys::NodeKey;
use forest_core::nats::account::SYSTEM_ACCOUNT;
use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use forest_core::spec::{ClientProtocol, UserProtocol};
use serde_json::json;

use super::permissions::render_permissions;
use super::{quote, system_users};
use crate::servers::ingress::AnonymousLogin;

/// The server's connection types for each protocol.
const CONNECTION_TYPES: [(UserProtocol, &[&str]); 4] = [
    (UserProtocol::Nats, &["STANDARD"]),
    (UserProtocol::WebSocket, &["WEBSOCKET"]),
    (UserProtocol::LeafNodes, &["LEAFNODE", "LEAFNODE_WS"]),
    (UserProtocol::Mqtt, &["MQTT", "MQTT_WS"]),
];

/// Returns the account to which the server binds `user`.
pub(super) fn server_account(user: &ExternalNatsUser) -> &str {
    if user.spec.system { SYSTEM_ACCOUNT } else { &user.account }
}

/// Renders one entry for each key and password of `user`, on the node with `node_key` in a forest that has the JetStream
/// `domains`.
pub(super) fn render(
    clients: &ExternalClientSettings,
    user: &ExternalNatsUser,
    node_key: &NodeKey,
    denied: &[&str],
    domains: &[&str],
) -> Vec<String> {
    let is_allowed = |protocol: UserProtocol| match protocol {
        UserProtocol::Mqtt => clients.admits(user, ClientProtocol::Mqtt),
        protocol => user.spec.may_use(protocol),
    };
    let entry = |credentials: String, supports: fn(UserProtocol) -> bool| {
        let admits = |protocol: UserProtocol| supports(protocol) && is_allowed(protocol);
        let types = CONNECTION_TYPES.iter().filter(|(protocol, _)| admits(*protocol));
        let types: Vec<_> = types.flat_map(|(_, types)| *types).collect();
        // The server takes an empty list to allow every type.
        if types.is_empty() {
            return None;
        }

        let permissions = if user.spec.system {
            system_users::render_permissions(user)
        } else {
            render_permissions(user, denied, domains, admits(UserProtocol::Mqtt))
        };
        Some(format!("{{{credentials}, allowed_connection_types: {}{permissions}}}", json!(types)))
    };
    let login = |name: &str, hash: &str| {
        format!("user: {}, password: {}", quote(name.as_bytes()), quote(hash.as_bytes()))
    };
    let password = |hash: &String| login(user.name.as_str(), hash);

    // MQTT cannot carry the signature of an nkey.
    let keys = user.keys().map(|key| {
        entry(format!("nkey: {}", quote(key.as_str().as_bytes())), |protocol| protocol != UserProtocol::Mqtt)
    });
    let own_password = user.credentials.password_hash.iter().map(|hash| entry(password(hash), |_| true));
    let mqtt_password = (user.credentials.mqtt_password_hash.iter())
        .map(|hash| entry(password(hash), |protocol| protocol == UserProtocol::Mqtt));
    let mut entries: Vec<_> = keys.chain(own_password).chain(mqtt_password).flatten().collect();

    if clients.anonymous_user().is_some_and(|anonymous| anonymous.name == user.name)
        && let Some(anonymous) = AnonymousLogin::of(clients, node_key)
        && let Some(hash) = anonymous.password_hash()
    {
        entries.extend(entry(login(&anonymous.name, &hash), |protocol| protocol == UserProtocol::Nats));
    }
    entries
}
