//! The files in `runtime_dir` with a server's certificate, the members that it accepts on routes, and the agent's login. A
//! configuration only names them, so they can change while it waits for a restart. Only the step `certificates` writes them.
//!
//! With 2.12.8 and 2.15.1, a reload that adds or removes a server's pin has these effects:
//!
//! - No publish fails, and no other route is closed.
//! - An added server has its routes within a second. A removed one loses them as quickly, but may need
//!   [`RoutePins::with_recheck`].
//! - The server that dials checks the pins too.
//! - An intermediate in `ca_file` also accepts a peer that presents the same intermediate key under another root.

use std::collections::BTreeSet;
use std::path::PathBuf;

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::secret::Secret;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::nats::account::SYSTEM_ACCOUNT;
use forest_core::spec::server_config::ConfiguredServer;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::config_files::{self, is_written_for_user, write_for_user};
use crate::servers::engine::login_option::agent_login_option;

/// The keys that a server accepts on routes. There is always the node's own, because nats-server takes an empty list to
/// mean that any key is accepted.
pub struct RoutePins(BTreeSet<String>);

impl RoutePins {
    pub fn new<'a>(own: &'a NodePublicKey, members: impl IntoIterator<Item = &'a NodePublicKey>) -> Self {
        Self(members.into_iter().chain([own]).map(NodePublicKey::route_pin).collect())
    }

    /// Adds a pin that matches no key and differs for each `round`, unless that is 0.
    ///
    /// A server compares its routes with the pins only when the list has changed, and on 2.15.1 and 2.12.8 one
    /// comparison does not always close every route of a removed key. A second change closes the rest.
    pub fn with_recheck(mut self, round: usize) -> Self {
        if round > 0 {
            self.0.insert(format!("{round:064x}"));
        }
        self
    }
}

/// The contents of the TLS files, which are the same for all servers of a node.
pub struct ServerTlsContents {
    /// The certificate, its intermediate and the route key, as PEM.
    pub cert_and_key: Secret,
    /// The members' intermediates, as PEM.
    pub ca_bundle: String,
    pub pins: RoutePins,
    /// The key from which the agent's logins are derived.
    pub key: NodeKey,
}

/// A digest of all TLS files of one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsFilesDigest {
    sha256: String,
}

impl AgentStateFileContents for TlsFilesDigest {
    const KIND: StateFileKind = StateFileKind::LoadedTlsFiles;
}

impl TlsFilesDigest {
    fn of(texts: impl Iterator<Item = String>) -> Self {
        Self { sha256: Sha256::digest(texts.collect::<String>()).to_string() }
    }
}

/// The TLS files of one server, and the record of the version that it has loaded. Methods that access them block.
#[derive(Debug, Clone)]
pub struct ServerTlsFiles {
    pub cert_and_key: PathBuf,
    pub ca_bundle: PathBuf,
    /// The include file that sets `pinned_certs`.
    pub pins: PathBuf,
    /// The include file with the agent's login to the system account. The ingress server has none.
    pub login: PathBuf,
    login_port: Option<u16>,
    secures_routes: bool,
    user: Option<String>,
    loaded: AgentStateFile<TlsFilesDigest>,
}

impl ServerTlsFiles {
    /// Returns the files of `server`, or `None` if it uses TLS neither for routes nor for clients.
    pub fn of(settings: &AgentSettings, server: ConfiguredServer) -> Option<Self> {
        Some(Self::new(settings, server))
            .filter(|files| files.secures_routes || server == ConfiguredServer::Ingress)
    }

    /// Returns the files of the ingress server, which presents a certificate to clients with either engine.
    pub fn of_ingress(settings: &AgentSettings) -> Self {
        Self::new(settings, ConfiguredServer::Ingress)
    }

    fn new(settings: &AgentSettings, server: ConfiguredServer) -> Self {
        // The ingress server has copies, because its user cannot read the files of the other servers.
        let (file, user) = match server {
            ConfiguredServer::Engine | ConfiguredServer::Witness => {
                (StateFileKind::RouteCertificate, &settings.engine.user)
            }
            ConfiguredServer::Ingress => (StateFileKind::IngressConfig, &settings.ingress.user),
        };
        let path = |extension| file.path(settings).with_extension(extension);
        let config_path = config_files::config_path(settings, server);
        Self {
            cert_and_key: path("pem"),
            ca_bundle: path("ca.pem"),
            pins: path("pins.conf"),
            login: config_path.with_extension("login.conf"),
            login_port: match server {
                ConfiguredServer::Engine => Some(settings.listen.client.port()),
                ConfiguredServer::Witness => Some(settings.witness_listen().client.port()),
                ConfiguredServer::Ingress => None,
            },
            secures_routes: EngineProperties::of(settings).secures_routes,
            user: user.clone(),
            loaded: AgentStateFile::new(settings).with_path(config_path.with_extension("tls.json")),
        }
    }

    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let mut paths = vec![&self.cert_and_key];
        if self.secures_routes {
            paths.extend([&self.ca_bundle, &self.pins]);
        }
        if self.login_port.is_some() {
            paths.push(&self.login);
        }
        paths.into_iter()
    }

    fn render(&self, contents: &ServerTlsContents) -> impl Iterator<Item = (&PathBuf, String)> {
        let pins = format!("pinned_certs: {:#}\n", serde_json::json!(contents.pins.0));
        let login =
            self.login_port.map(|port| agent_login_option(&contents.key, SYSTEM_ACCOUNT, port) + "\n");
        let texts = [contents.cert_and_key.expose().to_owned(), contents.ca_bundle.clone(), pins];
        self.paths().zip(texts.into_iter().chain(login))
    }

    /// Writes the files that differ from `contents`.
    ///
    /// # Errors
    /// Fails like [`write_for_user`].
    pub fn write(&self, contents: &ServerTlsContents) -> Result<(), Fault> {
        let user = self.user.as_deref();
        self.render(contents)
            .filter(|(path, text)| !is_written_for_user(user, path, text))
            .try_for_each(|(path, text)| write_for_user(user, path, &text))
    }

    /// Returns the digest that the files have when they hold `contents`.
    pub fn digest_of(&self, contents: &ServerTlsContents) -> TlsFilesDigest {
        TlsFilesDigest::of(self.render(contents).map(|(_, text)| text))
    }

    /// Returns the digest of the files as they are. Take it before the server reads them, because they may change again.
    pub fn digest_on_disk(&self) -> TlsFilesDigest {
        TlsFilesDigest::of(self.paths().map(|path| std::fs::read_to_string(path).unwrap_or_default()))
    }

    /// Returns whether the server's latest process has loaded the files with this `digest`.
    pub fn has_loaded(&self, digest: &TlsFilesDigest) -> bool {
        self.loaded.read().as_ref() == Some(digest)
    }

    /// Records that the server has loaded the files with this `digest`.
    ///
    /// # Errors
    /// Fails with `state_dir` if the record cannot be written.
    pub fn record_loaded(&self, digest: &TlsFilesDigest) -> Result<(), Fault> {
        self.loaded.write(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_list_has_the_nodes_own_key_even_without_members() {
        let dir = tempfile::tempdir().unwrap();
        let files = ServerTlsFiles::of_ingress(&crate::host::state_file::tests::settings(dir.path()));
        let key = NodeKey::generate().unwrap();
        let pins = RoutePins::new(key.public_key(), []);
        let contents =
            ServerTlsContents { cert_and_key: "a".into(), ca_bundle: "b".into(), pins, key: key.clone() };
        files.write(&contents).unwrap();
        let expected = format!("pinned_certs: [\n  \"{}\"\n]\n", key.public_key().route_pin());
        assert_eq!(std::fs::read_to_string(&files.pins).unwrap(), expected);
        assert_eq!(files.digest_on_disk(), files.digest_of(&contents));
    }
}
