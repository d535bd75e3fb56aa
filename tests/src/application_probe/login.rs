//! The login of an external user, and the connections that it can open.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::Context as _;
use async_nats::ConnectOptions;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, RootCertStore, StreamOwned};
use serde::Deserialize;

use super::STEP_TIMEOUT;
use crate::command::RunningCommand;

pub(super) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// The `details` in the output of `morpheus user add --json`, or that of `user show`. Lists of URLs are separated by commas.
#[derive(Debug, Clone, Deserialize)]
pub struct ExternalLogin {
    pub(super) user: String,
    pub(super) servers: String,
    pub(super) websocket_servers: Option<String>,
    pub(super) mqtt_servers: Option<String>,
    pub(super) mqtt_password_file: Option<String>,
    ca_file: String,
    key_file: Option<String>,
    /// The password, which morpheus does not print. It is used only without a key.
    password: Option<String>,
    leaf_config_file: Option<String>,
    inbox_prefix: Option<String>,
}

impl ExternalLogin {
    /// Returns this login with the user's `password`.
    #[must_use]
    pub fn with_password(self, password: &str) -> Self {
        Self { password: Some(password.to_owned()), ..self }
    }

    /// Connects to any of the nodes over TLS.
    ///
    /// # Errors
    /// Fails if no node admits the user.
    pub async fn connect(&self) -> anyhow::Result<async_nats::Client> {
        Ok(self.connect_options()?.connect(self.servers.split(',').collect::<Vec<_>>()).await?)
    }

    /// Starts `server` as a leaf node that accepts clients on the loopback `port`, and returns it with its address.
    ///
    /// # Errors
    /// Fails if the forest accepts no leaf nodes.
    pub fn start_leaf_node(&self, server: &Path, port: u16) -> anyhow::Result<(RunningCommand, SocketAddr)> {
        let config = self.leaf_config_file.as_ref().context("leaf nodes are not enabled")?;
        let leaf = RunningCommand::new(Command::new(server).args(["-c", config, "-p", &port.to_string()]));
        Ok((leaf, (Ipv4Addr::LOCALHOST, port).into()))
    }

    pub(super) fn connect_options(&self) -> anyhow::Result<ConnectOptions> {
        let options = match self.password.clone().filter(|_| self.key_file.is_none()) {
            Some(password) => ConnectOptions::with_user_and_password(self.user.clone(), password),
            None => ConnectOptions::with_nkey(self.seed()?),
        };
        let options = options.add_root_certificates(self.ca_file.clone().into());
        Ok(options.custom_inbox_prefix(self.inbox_prefix.as_deref().unwrap_or("_INBOX")))
    }

    pub(super) fn seed(&self) -> anyhow::Result<String> {
        let path = self.key_file.as_ref().context("the user has no seed on this machine")?;
        Ok(std::fs::read_to_string(path).with_context(|| path.clone())?.trim().to_owned())
    }

    /// Connects to a listener whose protocol starts with the TLS handshake.
    pub(super) fn open_tls(&self, url: &str) -> anyhow::Result<TlsStream> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(&self.ca_file)? {
            roots.add(certificate?)?;
        }
        let config =
            forest_basics::http::tls_client_builder().with_root_certificates(roots).with_no_client_auth();
        let socket = TcpStream::connect(url.split_once("://").context("the URL has no scheme")?.1)?;
        socket.set_read_timeout(Some(STEP_TIMEOUT))?;
        socket.set_nodelay(true)?;
        let tls = ClientConnection::new(Arc::new(config), ServerName::from(socket.peer_addr()?.ip()))?;
        Ok(StreamOwned::new(tls, socket))
    }
}
