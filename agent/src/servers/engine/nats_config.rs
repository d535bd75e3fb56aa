//! Renders the nats-server configuration from typed values. This module does no I/O.
//!
//! Every string is quoted, so that no value can break out of its string, whatever bytes a path contains. Printable
//! ASCII is written as is. Quotes, backslashes and all other bytes are written as hex escapes, which nats-server reads
//! back as the same byte. nats-server expands `$` only outside quotes.

mod accounts;
mod logins;
mod operator;
mod permissions;
mod protocols;
mod system_users;

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use forest_core::keys::NodeKey;
use forest_core::nats::account::SYSTEM_ACCOUNT;
use forest_core::nats::names::NODE_TAG_PREFIX;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::server_config::{LAME_DUCK_DEFAULTS, ResolvedServerOptions, render_entry};
use forest_jetstream::api::node_tag;
use serde_json::{Map, Value};

use crate::config::IngressClientLimits;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::login_option::agent_login_option;
use crate::servers::engine::route_pooling::{NO_POOL_OPTION, RoutePooling};
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::store::options::JetStreamStoreOptions;
use crate::servers::engine::store::options_file::{STORE_OPTIONS_FILE_NAME, store_option_lines};
use crate::servers::engine::tls_files::ServerTlsFiles;

pub(crate) use forest_core::spec::server_config::quote;

/// The entries of `jetstream.limits` that lift the limit of 1,000 consumers per stream, which nats-server 2.15 introduced.
///
/// An older server rejects the key unless it is used as a variable, so it is assigned to an option that is reset at once.
/// The same file thus suits a running server and the binary that replaces it, in an upgrade as in a downgrade.
pub const UNLIMITED_CONSUMERS: &str =
    "default_max_consumers: -1, max_ha_assets: $default_max_consumers, max_ha_assets: 0";

/// The options of the `cluster` block that close the routes to a silent server after 15 to 18 seconds. The server's own
/// defaults take 60 to 90, during which the silent server still gets its share of direct gets and of queue groups.
///
/// A closed route drops its core messages, and a ping waits behind those, so the limit must not be much shorter. With
/// 2.15.1 and a publisher that flooded a link of 100 Mbit/s, two pings at 5 s closed the route in one of three runs.
/// These values kept it in all four, and at 50 Mbit/s, but not at 20 Mbit/s. A reload applies them to open routes.
const ROUTE_PING_OPTIONS: [(&str, &str); 2] = [("ping_interval", "\"3s\""), ("ping_max", "5")];

/// The default of `jetstream.max_outstanding_catchup`: the bytes that a leader sends to new replicas before it waits for them.
///
/// Requests to the receiving server wait behind those bytes. With the server's own default of 64 MiB, a server that read
/// 6 MB/s gave no timely response during the whole copy, and seemed to have failed.
const MAX_OUTSTANDING_CATCHUP_BYTES: u64 = 4 << 20;

/// Inputs from which a server's configuration is rendered.
#[derive(Debug, Clone, Copy)]
pub struct NatsServerConfigInputs<'a> {
    pub name: &'a str,
    pub role: NatsServerRole<'a>,
    /// Listen address for clients.
    pub client_listen: SocketAddr,
    /// JetStream's store directory. nats-server creates `jetstream` inside it.
    pub store_dir: &'a Path,
    /// The sync policy and the store limits. A server without JetStream ignores them.
    pub store_options: StoreOptionsSource,
    /// Cluster settings, or `None` for a configuration that is only validated.
    pub cluster: Option<NatsClusterConfig<'a>>,
}

/// The source of the sync policy and the store limits in a server's configuration.
#[derive(Debug, Clone, Copy)]
pub enum StoreOptionsSource {
    /// The configuration contains these options.
    Inline(JetStreamStoreOptions),
    /// The configuration includes the file `STORE_OPTIONS_FILE_NAME`.
    IncludeFile,
}

impl StoreOptionsSource {
    /// The source for a server that holds no streams.
    pub const WITHOUT_STREAMS: Self = Self::Inline(JetStreamStoreOptions::WITHOUT_STREAMS);
}

/// Role of a server in the forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsServerRole<'a> {
    /// A node's engine, tagged for stream placement.
    Engine {
        monitor: SocketAddr,
        /// Whether new streams may be placed on this server. A leaving node loses its placement tag.
        accepts_streams: bool,
        /// Whether the config includes the client gate file, which controls whether clients are admitted.
        has_client_gate: bool,
    },
    /// The witness, which votes in the meta group but holds no streams.
    Witness,
    /// The ingress server, which has no JetStream. It accepts only the external users in `clients` and presents the
    /// certificate in the file `certificate`.
    Ingress {
        clients: &'a ExternalClientSettings,
        certificate: &'a Path,
        /// Changes with that file, unless the step `certificates` writes it and reloads the server.
        certificate_digest: Option<&'a str>,
        limits: IngressClientLimits,
        /// The subjects that even an unrestricted user can neither publish nor subscribe to.
        denied: &'a [&'a str],
        monitor: Option<SocketAddr>,
    },
}

/// Cluster settings of a server.
#[derive(Debug, Clone, Copy)]
pub struct NatsClusterConfig<'a> {
    /// The cluster name, which is the forest's name.
    pub name: &'a str,
    /// Listen address for routes.
    pub listen: SocketAddr,
    /// Route address that is advertised to peers.
    pub advertise: SocketAddr,
    /// Route addresses of the engines, including that of this node.
    pub routes: &'a [SocketAddr],
    /// Route addresses of further servers to dial, which `expected_voters` does not count.
    pub auxiliary_routes: &'a [SocketAddr],
    /// Minimum number of voters that the server should expect if its store is empty. The server derives that number
    /// from the number of route URLs (`findings/nats-server-expects-a-voter-for-each-route-url.sh`).
    pub expected_voters: usize,
    /// The connections to each other server.
    pub pooling: RoutePooling,
    /// The node's key. The configuration gets only the public nkey for the system account that is derived from it.
    pub key: &'a NodeKey,
    /// TLS files for routes. With `None`, any route is accepted, as in NimsForest.
    pub tls: Option<&'a ServerTlsFiles>,
}

/// A rendered nats-server configuration. The type has no `Debug`, because the operator's options may contain secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct RenderedNatsConfig(String);

impl RenderedNatsConfig {
    /// Returns the text of the config file.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Returns whether the configuration `previous` has other accounts than this one.
    pub(crate) fn changes_accounts_of(&self, previous: &str) -> bool {
        let is_account_list = |line: &&str| line.starts_with(accounts::ACCOUNTS_COMMENT);
        self.0.lines().find(is_account_list) != previous.lines().find(is_account_list)
    }

    /// Returns the route pooling, or `None` without cluster settings.
    pub(crate) fn pooling(&self) -> Option<RoutePooling> {
        RoutePooling::from_config(&self.0)
    }
}

impl From<String> for RenderedNatsConfig {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl NatsServerConfigInputs<'_> {
    /// Renders the configuration of a server that gets none of the operator's options.
    pub fn render(&self) -> RenderedNatsConfig {
        self.render_with(&NodeServerOptions::default())
    }

    /// Renders the configuration with those of the operator's `options` that apply to the server's role. The output is
    /// deterministic.
    pub(crate) fn render_with(&self, options: &NodeServerOptions) -> RenderedNatsConfig {
        let mut text = NatsConfigTextBuilder::default();
        text.comment("written by forest-agent; changes are overwritten");
        operator::add_options(&mut text, self, options);

        text.value("server_name", &quote(self.name.as_bytes()));
        text.value("listen", &quote(self.client_listen.to_string().as_bytes()));
        if let NatsServerRole::Engine { monitor, accepts_streams, has_client_gate } = self.role {
            if has_client_gate {
                text.line(&format!("include {}", quote(StateFileKind::ClientGate.name().as_bytes())));
            }
            text.value("http", &quote(monitor.to_string().as_bytes()));
            let tag = if accepts_streams { quote(node_tag(self.name).as_bytes()) } else { String::new() };
            text.value("server_tags", &format!("[{tag}]"));
            for (key, value) in LAME_DUCK_DEFAULTS {
                text.value(key, &quote(value.as_bytes()));
            }
        }

        if matches!(self.role, NatsServerRole::Engine { .. } | NatsServerRole::Witness) {
            text.block("jetstream", |block| {
                block.value("store_dir", &quote(self.store_dir.as_os_str().as_bytes()));
                match self.store_options {
                    StoreOptionsSource::Inline(options) => {
                        for line in &store_option_lines(options) {
                            block.line(line);
                        }
                    }
                    StoreOptionsSource::IncludeFile => {
                        block.line(&format!("include {}", quote(STORE_OPTIONS_FILE_NAME.as_bytes())));
                    }
                }
                if block.operator_options.get("jetstream.max_outstanding_catchup").is_none() {
                    block.value("max_outstanding_catchup", &MAX_OUTSTANDING_CATCHUP_BYTES.to_string());
                }
                block.block("limits", operator::add_jetstream_limits);
                // NimsForest has no server tags, so `unique_tag` would make stream placement fail in its cluster.
                if self.cluster.is_some_and(|cluster| cluster.tls.is_some()) {
                    block.value("unique_tag", &quote(NODE_TAG_PREFIX.as_bytes()));
                }
            });
        }

        if let Some(cluster) = &self.cluster {
            if let NatsServerRole::Ingress {
                clients,
                certificate,
                certificate_digest,
                limits,
                denied,
                monitor,
            } = self.role
            {
                if let Some(monitor) = monitor {
                    text.value("http", &quote(monitor.to_string().as_bytes()));
                }
                text.value("max_connections", &limits.max_connections.to_string());
                text.value("max_pending", &limits.max_pending_bytes.to_string());
                accounts::render_external(
                    &mut text,
                    options,
                    clients,
                    denied,
                    cluster,
                    self.client_listen.port(),
                );
                render_client_tls(&mut text, certificate, certificate_digest);
                protocols::render_listeners(
                    &mut text,
                    clients,
                    self.client_listen.ip(),
                    certificate,
                    cluster,
                );
            } else {
                let port = self.client_listen.port();
                let login = match cluster.tls {
                    Some(tls) => include_directive(&tls.login),
                    None => agent_login_option(cluster.key, SYSTEM_ACCOUNT, port),
                };
                accounts::render_local(&mut text, options, &login, cluster.key, port);
            }

            text.block("cluster", |block| {
                if matches!(self.role, NatsServerRole::Ingress { .. }) {
                    // Do not advertise client URLs. The other servers' clients cannot log in here, and external clients
                    // cannot log in there.
                    block.value("no_advertise", "true");
                }
                cluster.render(block, self.client_listen.ip());
            });
        }

        RenderedNatsConfig(text.text)
    }
}

impl NatsClusterConfig<'_> {
    fn render(&self, block: &mut NatsConfigTextBuilder, client_ip: IpAddr) {
        block.value("name", &quote(self.name.as_bytes()));
        block.value("listen", &quote(self.listen.to_string().as_bytes()));
        block.value("advertise", &quote(self.advertise.to_string().as_bytes()));

        for (key, value) in ROUTE_PING_OPTIONS {
            if block.operator_options.get(&format!("cluster.{key}")).is_none() {
                block.value(key, value);
            }
        }
        if self.pooling == RoutePooling::SingleConnection {
            block.line(NO_POOL_OPTION);
        }

        if let Some(tls) = self.tls {
            block.block("tls", |block| render_route_tls(block, tls));
        } else if client_ip.is_loopback() && !self.advertise.ip().is_loopback() {
            // Do not advertise a loopback address. NimsForest's clients would connect to whatever listens there on
            // their own host.
            block.value("no_advertise", "true");
        }

        // Pad the list to the expected size with the server's own address. The server drops these routes once it
        // detects that they lead to itself.
        let padding = (0..self.expected_voters.saturating_sub(self.routes.len()))
            .map(|number| format!("{}/{number}", self.advertise));
        let targets =
            self.routes.iter().chain(self.auxiliary_routes).map(SocketAddr::to_string).chain(padding);
        block.list("routes", targets.map(|target| format!("\"nats://{target}\"")));
    }
}

fn render_route_tls(block: &mut NatsConfigTextBuilder, tls: &ServerTlsFiles) {
    render_certificate(block, &tls.cert_and_key);
    block.value("ca_file", &quoted_path(&tls.ca_bundle));
    block.value("verify", "true");
    block.line(&include_directive(&tls.pins));
}

/// Returns the line that includes `path`. nats-server resolves it against the directory of the configuration.
fn include_directive(path: &Path) -> String {
    format!("include {}", quote(path.file_name().unwrap_or_default().as_bytes()))
}

fn render_certificate(block: &mut NatsConfigTextBuilder, certificate: &Path) {
    for key in ["cert_file", "key_file"] {
        block.value(key, &quoted_path(certificate));
    }
    // Allow a generous handshake timeout, because the other host may be busy.
    block.value("timeout", "5");
}

fn quoted_path(path: &Path) -> String {
    quote(path.as_os_str().as_bytes())
}

/// Renders the TLS settings of the ingress server's client port.
fn render_client_tls(text: &mut NatsConfigTextBuilder, certificate: &Path, digest: Option<&str>) {
    if let Some(digest) = digest {
        // The digest makes the config text change with the certificate, which triggers a reload.
        text.comment(&format!("certificate {digest}"));
    }
    text.block("tls", |block| render_certificate(block, certificate));
}

/// Builder for the config text that indents nested blocks.
#[derive(Default)]
struct NatsConfigTextBuilder {
    text: String,
    depth: usize,
    /// The operator's options. They replace the agent's top-level values, and are added to its top-level blocks.
    operator_options: ResolvedServerOptions,
    /// The subject mappings that belong to the default account.
    default_mappings: Map<String, Value>,
}

impl NatsConfigTextBuilder {
    fn line(&mut self, line: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "{:indent$}{line}", "", indent = self.depth * 2);
    }

    fn comment(&mut self, comment: &str) {
        self.line(&format!("# {comment}"));
    }

    fn value(&mut self, key: &str, value: &str) {
        if self.depth > 0 || self.operator_options.get(key).is_none() {
            self.line(&format!("{key}: {value}"));
        }
    }

    fn entries(&mut self, entries: &Map<String, Value>) {
        for (key, value) in entries {
            self.line(&render_entry(key, value));
        }
    }

    fn list(&mut self, key: &str, items: impl Iterator<Item = String>) {
        self.line(&format!("{key}: ["));
        for item in items {
            self.line(&format!("  {item}"));
        }
        self.line("]");
    }

    /// Adds the `mappings` block, unless it would be empty. A second block would silently replace the first.
    fn mappings(&mut self, mappings: &Map<String, Value>) {
        if !mappings.is_empty() {
            self.block("mappings", |block| block.entries(mappings));
        }
    }

    fn block(&mut self, key: &str, content: impl FnOnce(&mut Self)) {
        self.line(&format!("{key} {{"));
        self.depth += 1;
        content(self);
        if self.depth == 1 {
            for line in self.operator_options.lines(Some(key)) {
                self.line(&line);
            }
        }
        self.depth -= 1;
        self.line("}");
    }
}

#[cfg(test)]
mod tests;
