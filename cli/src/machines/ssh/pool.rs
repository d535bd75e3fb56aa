//! The clients that one run of morpheus reuses.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use forest_core::id::{ForestId, NodeId};

use super::client::SshClient;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeHttpClient;

/// The connections of one run of morpheus, which opens a forest several times.
#[derive(Default)]
pub(crate) struct SshConnections {
    client: OnceLock<Result<SshClient, CliError>>,
    http: OnceLock<Result<NodeProbeHttpClient, CliError>>,
    pub(super) shares: Mutex<BTreeMap<ForestId, RegistryClient>>,
    pub(super) avoided: OnceLock<NodeId>,
}

impl SshConnections {
    pub(super) fn client(&self, env: &EnvironmentVariables) -> Result<SshClient, CliError> {
        self.client.get_or_init(|| SshClient::new(env)).clone()
    }

    pub(super) fn http(&self) -> Result<NodeProbeHttpClient, CliError> {
        self.http.get_or_init(NodeProbeHttpClient::new).clone()
    }

    /// Keeps the shares that are opened from now on away from the compromised `node`, even if it is their host.
    pub(crate) fn avoid(&self, node: &NodeId) {
        self.avoided.get_or_init(|| node.clone());
    }
}
