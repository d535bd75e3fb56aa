//! The clients that one run of morpheus reuses.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use forest_basics::id::{ForestId, NodeId};
use parking_lot::Mutex;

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
    pub(in crate::machines) avoided: OnceLock<NodeId>,
    /// Whether no member answered the last search for a built-in share.
    pub(crate) found_no_member: Arc<AtomicBool>,
    /// Whether a member has answered such a search with the document of a signer that this machine does not know.
    pub(in crate::machines) found_unknown_signer: Arc<AtomicBool>,
}

impl SshConnections {
    pub(super) fn client(&self, env: &EnvironmentVariables) -> Result<SshClient, CliError> {
        self.client.get_or_init(|| SshClient::new(env)).clone()
    }

    pub(super) fn http(&self) -> Result<NodeProbeHttpClient, CliError> {
        self.http.get_or_init(NodeProbeHttpClient::new).clone()
    }

    /// Makes the logins of this run prefer the accounts in the `machines` of a spec.
    pub(crate) fn prefer_accounts_of(
        &self,
        machines: &[String],
        env: &EnvironmentVariables,
    ) -> Result<(), CliError> {
        self.client(env).map(|client| client.prefer_accounts_of(machines))
    }

    /// Returns those `machines` with the accounts of the inventory that has been read, so that another account is no change.
    pub(crate) fn with_recorded_accounts(&self, machines: &[String]) -> Vec<String> {
        let recorded = |item: &str| self.client.get()?.as_ref().ok()?.with_recorded_account(item);
        machines.iter().map(|item| recorded(item).unwrap_or_else(|| item.clone())).collect()
    }

    /// Keeps the shares that are opened from now on away from the compromised `node`, even if it is their host.
    pub(crate) fn avoid(&self, node: &NodeId) {
        self.avoided.get_or_init(|| node.clone());
    }
}
