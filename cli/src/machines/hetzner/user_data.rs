//! Renders a new node's cloud-init user data from the forest's binaries and the share's access details.

use forest_basics::binary::BinaryDownloadUrlAndDigest;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_cloud_init::{
    AgentDownloadSource, CloudInitInputs, EngineInstallSource, ShareSourceAndCredentials,
};
use forest_core::node_files::agent_yaml::OperatorSection;
use forest_webdav::WebDavRegistryUrl;

use super::artifacts::{StoredForm, mounted_bin_dir};
use crate::config::registry::SmbShare;
use crate::error::CliError;
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef};
use crate::record::launch_options::StoredEngineLaunchOptions;

/// Placeholder displayed instead of a secret.
pub const MASK: &str = "********";

/// Inputs to the cloud-init user data that all nodes of a forest have in common.
pub struct CloudInitDataInputs<'a> {
    /// ID of the forest.
    pub forest: &'a ForestId,
    /// The operator keys that the nodes pin.
    pub operator: OperatorSection,
    /// Binaries that the nodes run.
    pub binaries: &'a NodeBinaries,
    /// The form in which the share has the agent.
    pub(super) agent_form: StoredForm,
    /// Launch options of the engines.
    pub launch_options: &'a StoredEngineLaunchOptions,
}

impl CloudInitDataInputs<'_> {
    /// Renders the user data for a node that mounts `share` and downloads the agent from the WebDAV directory at
    /// `location`. The result contains the share's password and both private keys.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a value is not valid in user data.
    pub fn render(
        &self,
        node: &NodeId,
        share: &SmbShare,
        location: &WebDavRegistryUrl,
        ssh_host_key: Secret,
        node_key: Secret,
    ) -> Result<Secret, CliError> {
        let binaries = self.binaries;
        let url = location.url(&self.agent_form.path(&binaries.agent.file));
        let agent = BinaryDownloadUrlAndDigest { url, sha256: binaries.agent.sha256 };

        let download_from_share = |binary: &ShareArtifactRef| binary.to_download(&mounted_bin_dir());
        let data = CloudInitInputs {
            forest: self.forest.clone(),
            node: node.clone(),
            operator: Some(self.operator.clone()),
            share: ShareSourceAndCredentials {
                source: share.source.clone(),
                username: share.username.clone(),
                password: share.password.clone(),
            },
            agent: AgentDownloadSource { download: agent, uses_share_login: true },
            engine: EngineInstallSource {
                kind: binaries.engine_kind,
                download: Some(download_from_share(&binaries.engine)?),
            },
            witness: binaries.witness.as_ref().map(download_from_share).transpose()?,
            engine_secrets: self.launch_options.secrets.clone(),
            ssh_host_key: Some(ssh_host_key),
            node_key: Some(node_key),
        };
        data.render().map_err(|err| {
            CliError::new(Reason::ConfigInvalid, format!("failed to render the nodes' user data: {err}"))
                .with_next("check the `registry` section of the configuration")
        })
    }
}
