//! The connection details that `morpheus user add` and `user show` print, and the test of them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::ConnectOptions;
use backon::{ConstantBuilder, Retryable as _};
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::keys::ca::common_server_name;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use forest_core::spec::{ClientProtocol, UserProtocol};
use futures::future::{join_all, select_ok};
use ipnet::Ipv4Net;
use rustls::ClientConfig;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::clients::client_endpoints::{ClientEndpoints, format_url};
use crate::clients::ingress::WrittenContexts;
use crate::clients::keyring::ClientCredentialStore;
use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::ui::Text;

/// Timeout for a TCP connection to an ingress server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the TLS handshake and the login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// How a failed login is repeated.
const LOGIN_RETRY_POLICY: ConstantBuilder =
    ConstantBuilder::new().with_delay(Duration::from_millis(500)).with_max_times(2);

/// The URLs and files with which a user connects.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConnectionDetails {
    /// Comma-separated URLs for NATS over TLS: those of `clients.hostnames`, or else those of all nodes.
    #[schemars(pattern("^tls://"))]
    pub(super) servers: String,
    /// Comma-separated URLs for NATS over TLS in private cloud networks, or `null` if no node is attached to one.
    private_servers: Option<String>,
    /// Comma-separated URLs for NATS without TLS. They are absent unless the user can use the port of `clients.private`.
    #[serde(skip_serializing_if = "Option::is_none")]
    private_port_servers: Option<String>,
    /// Path of the file that contains the user's nkey seed, or `null` if this machine has none.
    pub(super) key_file: Option<PathBuf>,
    /// Path of the CA certificate with which clients verify the servers, or `null` if operating systems trust them.
    pub(super) ca_file: Option<PathBuf>,
    /// A name that every server's certificate carries, for clients that connect to any other name or address.
    tls_name: String,
    /// Comma-separated URLs for NATS over WebSocket, or `null` if that is not enabled.
    websocket_servers: Option<String>,
    /// Comma-separated URLs for MQTT, or `null` if the user cannot use it.
    mqtt_servers: Option<String>,
    /// Path of the file that contains the user's generated MQTT password, or `null` if this machine has none.
    mqtt_password_file: Option<PathBuf>,
    /// Path of a nats-server configuration for a leaf node, or `null` if this machine has none.
    leaf_config_file: Option<PathBuf>,
}

impl ConnectionDetails {
    pub(super) fn new(
        forest: &LocatedForest<'_>,
        clients: &ExternalClientSettings,
        user: &ExternalNatsUser,
        WrittenContexts { endpoints, private_port_urls, .. }: &WrittenContexts,
        keyring: &ClientCredentialStore,
    ) -> Result<Self, CliError> {
        let name = &user.name;
        let admits = |protocol| clients.admits(user, protocol);
        let urls = |protocol| {
            if !admits(protocol) {
                return None;
            }
            Some(endpoints.urls(clients, protocol)?.join(","))
        };

        let supplied_name = clients.hostnames.first().filter(|_| !clients.uses_forest_ca());
        let has_private_port = !private_port_urls.is_empty() && user.spec.may_use(UserProtocol::Nats);
        let has_seed = keyring.has_seed_of(user)?;
        let has_mqtt_password = has_seed && user.spec.has_generated_key() && admits(ClientProtocol::Mqtt);
        let has_leaf_config = has_seed && admits(ClientProtocol::LeafNodes);

        Ok(Self {
            servers: endpoints.nats_urls().join(","),
            private_servers: private_urls(forest, endpoints),
            private_port_servers: has_private_port.then(|| private_port_urls.join(",")),
            key_file: has_seed.then(|| keyring.seed_path(name)),
            ca_file: keyring.trusted_ca_path(clients),
            tls_name: supplied_name.cloned().unwrap_or_else(|| common_server_name(&forest.record.id)),
            websocket_servers: urls(ClientProtocol::WebSocket),
            mqtt_servers: urls(ClientProtocol::Mqtt),
            mqtt_password_file: has_mqtt_password.then(|| keyring.mqtt_password_path(name)),
            leaf_config_file: has_leaf_config.then(|| keyring.leaf_config_path(name)),
        })
    }

    /// Returns the comma-separated URLs for an application's code: the private ones if the firewall admits no client at the
    /// public ones. Any other certificate than the forest's lacks the private addresses, so code that used them would reject it.
    pub(super) fn servers_for_code(&self, clients: &ExternalClientSettings) -> &str {
        match &self.private_servers {
            Some(urls) if clients.uses_forest_ca() && admits_only_private_networks(clients) => urls,
            _ => &self.servers,
        }
    }

    /// Returns a note about the private URLs, if there are some and the code does not use them.
    pub(super) fn private_servers_note(&self, clients: &ExternalClientSettings) -> Option<String> {
        let urls = self.private_servers.as_deref()?;
        if self.servers_for_code(clients) == urls {
            return None;
        }

        let note = format!("in the private network, connect to {urls} instead");
        if !clients.uses_forest_ca() {
            return Some(format!("{note}, and verify the TLS name {}", self.tls_name));
        }
        Some(note)
    }

    /// Renders the details of the user `name`, one on each line.
    pub(super) fn render(&self, name: &str) -> Text {
        let mut lines = Text::field("servers", &self.servers);
        lines.extend(self.private_servers.as_ref().map(|urls| Text::field("private", urls)));
        lines.extend(self.private_port_servers.as_ref().map(|urls| Text::field("no tls", urls)));
        if let Some(path) = &self.key_file {
            lines.push(Text::field("key", format!("{} (secret; give it only to {name})", path.display())));
        }
        lines.extend(self.ca_file.as_ref().map(|path| Text::field("ca", path.display())));
        let tls_name = format!("{} (needed only with other addresses than these)", self.tls_name);
        lines.push(Text::field("tls name", tls_name));
        lines.extend(self.websocket_servers.as_ref().map(|urls| Text::field("ws", urls)));
        lines.extend(self.mqtt_servers.as_ref().map(|urls| Text::field("mqtt", urls)));
        if let Some(path) = &self.mqtt_password_file {
            let file = format!("{} (secret; for MQTT, with the user name {name})", path.display());
            lines.push(Text::field("password", file));
        }
        if let Some(path) = &self.leaf_config_file {
            let command = format!("`nats-server -c {}` (secret; contains the key)", path.display());
            lines.push(Text::field("leaf", command));
        }
        lines
    }

    /// Logs in at each of the servers, as a client with these details would.
    pub(super) async fn test(&self, login: &TestLogin, tls: &ClientConfig) -> ConnectionTestResults {
        let attempts =
            self.servers.split(',').map(|url| async move { (url.to_owned(), login.log_in(url, tls).await) });
        ConnectionTestResults(join_all(attempts).await)
    }
}

/// Returns the comma-separated URLs of the nodes' private addresses, or `None` if they have none.
fn private_urls(forest: &LocatedForest<'_>, public: &ClientEndpoints) -> Option<String> {
    // All cloud servers use the same port, on all of their addresses.
    let (_, port) = public.0.first()?;

    let mut urls = Vec::new();
    for target in &forest.nodes.targets {
        for address in forest.nodes.private_client_addresses(&target.node) {
            urls.push(format_url("tls", &address.to_string(), *port));
        }
    }
    if urls.is_empty() { None } else { Some(urls.join(",")) }
}

/// Returns whether `clients.from` lists only networks in the ranges of RFC 1918, which private cloud networks use.
fn admits_only_private_networks(clients: &ExternalClientSettings) -> bool {
    let Some(networks) = &clients.from else { return false };
    networks.iter().all(|text| {
        text.parse::<Ipv4Net>()
            .is_ok_and(|range| range.network().is_private() && range.broadcast().is_private())
    })
}

/// The secret with which a user's connection is tested.
pub(super) enum TestLogin {
    Seed(Secret),
    Password(NatsUserName, Secret),
}

impl TestLogin {
    async fn log_in(&self, url: &str, tls: &ClientConfig) -> Result<(), LoginFailure> {
        // async-nats reports an untrusted certificate as an I/O error too, so a plain connection tells the two apart.
        let address_count = connect_tcp(url).await?;

        // The server may just be reloading its configuration, which ends every login that is under way
        // (`findings/nats-server-rejects-a-login-that-a-reload-interrupts.sh`).
        (|| self.log_in_once(url, tls, address_count))
            .retry(LOGIN_RETRY_POLICY)
            .when(|failure| matches!(failure, LoginFailure::Rejected(_)))
            .await
    }

    async fn log_in_once(
        &self,
        url: &str,
        tls: &ClientConfig,
        address_count: u32,
    ) -> Result<(), LoginFailure> {
        let options = match self {
            Self::Seed(seed) => ConnectOptions::with_nkey(seed.expose().to_owned()),
            Self::Password(user, password) => {
                ConnectOptions::with_user_and_password(user.to_string(), password.expose().to_owned())
            }
        };
        let options = options
            .name("morpheus connection test")
            .connection_timeout(LOGIN_TIMEOUT)
            .require_tls(true)
            .tls_client_config(tls.clone());

        // async-nats tries the addresses of a name in turn, and waits for each silent one.
        match timeout(LOGIN_TIMEOUT * address_count, options.connect(url)).await {
            Ok(result) => result.map(drop).map_err(LoginFailure::Rejected),
            Err(elapsed) => Err(LoginFailure::Unreachable(elapsed.into())),
        }
    }
}

/// Describes each URL of the additional protocols that accepts no TCP connection from this machine.
pub(super) async fn find_unreachable_listeners(
    clients: &ExternalClientSettings,
    endpoints: &ClientEndpoints,
) -> Vec<String> {
    let urls = clients.listeners.keys().filter_map(|protocol| endpoints.urls(clients, *protocol)).flatten();
    let attempts = urls
        .map(|url| async move { connect_tcp(&url).await.err().map(|failure| format!("{url} {failure}")) });
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Checks that some address of `url` accepts a connection, and returns the number of its addresses.
async fn connect_tcp(url: &str) -> Result<u32, LoginFailure> {
    let host_and_port = url.split_once("://").map_or(url, |(_, rest)| rest);
    let addresses: Vec<_> = lookup_host(host_and_port).await.map_err(LoginFailure::Unresolved)?.collect();
    connect_to_any(&addresses).await.map_err(LoginFailure::Unreachable)?;
    Ok(addresses.len().try_into().unwrap_or(1))
}

/// Tries all `addresses` at once, so that a silent one hides no other.
async fn connect_to_any(addresses: &[SocketAddr]) -> std::io::Result<()> {
    if addresses.is_empty() {
        return Err(std::io::ErrorKind::AddrNotAvailable.into());
    }
    let attempts = addresses.iter().map(|address| Box::pin(TcpStream::connect(address)));
    timeout(CONNECT_TIMEOUT, select_ok(attempts)).await?.map(drop)
}

#[derive(Debug, thiserror::Error)]
enum LoginFailure {
    #[error("has a host name that does not resolve: {0}")]
    Unresolved(std::io::Error),
    #[error("is unreachable from this machine: {0}")]
    Unreachable(std::io::Error),
    #[error("is reachable, but the login failed: {0}")]
    Rejected(async_nats::ConnectError),
}

/// The result of the login at each URL. It is empty if the test was skipped.
#[derive(Debug, Default)]
pub(super) struct ConnectionTestResults(Vec<(String, Result<(), LoginFailure>)>);

impl ConnectionTestResults {
    /// Returns the URLs at which the login succeeded.
    pub(super) fn working_urls(&self) -> Vec<String> {
        self.0.iter().filter(|(_, result)| result.is_ok()).map(|(url, _)| url.clone()).collect()
    }

    /// Describes each failed login.
    pub(super) fn failures(&self) -> Vec<String> {
        self.0.iter().filter_map(|(url, result)| Some(format!("{url} {}", result.as_ref().err()?))).collect()
    }

    /// Returns an error if no login succeeded, unless `clients.from` may be what keeps this machine out.
    pub(super) fn error(&self, forest: &ForestId, clients: &ExternalClientSettings) -> Option<CliError> {
        let may_be_filtered =
            self.0.iter().all(|(_, result)| matches!(result, Err(LoginFailure::Unreachable(_))));
        if !self.working_urls().is_empty() || may_be_filtered && clients.from.is_some() {
            return None;
        }
        let failure = self.failures().into_iter().next()?;
        let repair = if may_be_filtered {
            format!("if a firewall blocks the port, open it or run `morpheus node repair {forest}`; ")
        } else {
            String::new()
        };
        let message = format!("the user is saved, but cannot connect: {failure}");
        let next = format!(
            "{repair}if clients use a DNS name or a NAT address, check clients.hostnames in the spec; pass --no-test \
             if only other machines can connect"
        );
        Some(CliError::new(Reason::ConnectionTestFailed, message).with_next(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_uses_the_private_urls_if_only_private_networks_are_admitted() {
        let public = "tls://192.0.2.1:4224";
        let private = "tls://10.0.1.2:4224";
        let details = ConnectionDetails {
            servers: public.to_owned(),
            private_servers: Some(private.to_owned()),
            private_port_servers: None,
            key_file: None,
            ca_file: None,
            tls_name: String::new(),
            websocket_servers: None,
            mqtt_servers: None,
            mqtt_password_file: None,
            leaf_config_file: None,
        };

        for (networks, expected) in [
            (Some("10.0.0.0/16,192.168.0.7/32"), private),
            (Some("10.0.0.0/16,192.0.2.0/24"), public),
            (Some("10.0.0.0/7"), public),
            (None, public),
        ] {
            let from = networks.map(|list| list.split(',').map(str::to_owned).collect());
            let clients = ExternalClientSettings { from, ..Default::default() };
            assert_eq!(details.servers_for_code(&clients), expected, "{networks:?}");
            assert_eq!(details.private_servers_note(&clients).is_some(), expected == public, "{networks:?}");
        }
    }

    #[test]
    fn connection_test_fails_without_a_login_unless_the_allowed_networks_explain_it() {
        let unreachable = || Err(LoginFailure::Unreachable(std::io::ErrorKind::TimedOut.into()));
        let rejected = Err(LoginFailure::Rejected(async_nats::ConnectErrorKind::Tls.into()));
        let fails = |results: Vec<Result<(), LoginFailure>>, is_limited: bool| {
            let clients = ExternalClientSettings { from: is_limited.then(Vec::new), ..Default::default() };
            let results = results.into_iter().map(|result| ("tls://a:4224".to_owned(), result)).collect();
            ConnectionTestResults(results).error(&"grove".parse().unwrap(), &clients).is_some()
        };
        assert!(fails(vec![unreachable()], false));
        assert!(fails(vec![Err(LoginFailure::Unresolved(std::io::ErrorKind::NotFound.into()))], true));
        assert!(fails(vec![rejected], true));
        assert!(!fails(vec![unreachable()], true));
        assert!(!fails(vec![unreachable(), Ok(())], false));
        assert!(!fails(Vec::new(), false), "the test was skipped");
    }

    #[tokio::test]
    async fn silent_address_hides_no_other() {
        // The kernel drops the connections that exceed a listener's backlog.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let silent = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let open = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();

        connect_to_any(&[silent.local_addr().unwrap(), open.local_addr().unwrap()]).await.unwrap();
    }
}
