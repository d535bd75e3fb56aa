//! Renders a new node's cloud-init user data from the forest's binaries and the share's access details.

use forest_cloud_init::{AgentDownload, EngineSource, ShareAccess, UserData};
use forest_core::binary::{DownloadSource, ParseSha256Error};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use url::Url;

use super::artifacts::SHARE_BIN_DIR;
use crate::args::MonitoringAccess;
use crate::config::registry::SmbShare;
use crate::error::CliError;
use crate::forest::artifacts::{Artifact, Binaries};
use crate::forest::launch_options::LaunchOptions;
use crate::webdav::WebDavLocation;

/// Placeholder displayed instead of a secret.
pub const MASK: &str = "********";
/// Mount point of the share on nodes.
const MOUNTPOINT: &str = "/mnt/forest";

/// Inputs to the cloud-init user data that all nodes of a forest have in common.
pub struct UserDataInputs<'a> {
    /// ID of the forest.
    pub forest: &'a ForestId,
    /// Binaries that the nodes run.
    pub binaries: &'a Binaries,
    /// Launch options of the engines.
    pub launch_options: &'a LaunchOptions,
    /// Access policy for the engines' NATS monitoring port.
    pub monitoring: MonitoringAccess,
}

impl UserDataInputs<'_> {
    /// Renders the user data for a node that mounts `share` and downloads the agent from the WebDAV directory at
    /// `location`. The result contains the share's password.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a value is not valid in user data.
    pub fn render(
        &self,
        node: &NodeId,
        share: &SmbShare,
        location: &WebDavLocation,
    ) -> Result<Secret, CliError> {
        let binaries = self.binaries;
        let agent = download_with_digest(
            location.url(&format!("{SHARE_BIN_DIR}/{}", binaries.agent.file)),
            &binaries.agent,
        )?;
        let files = self.launch_options.agent_yaml_files(&mounted_bin_dir())?;
        let launch_options =
            forest_cloud_init::LaunchOptionRefs { secrets: self.launch_options.secrets.clone(), files };
        let data = UserData {
            forest: self.forest.clone(),
            node: node.clone(),
            share: ShareAccess {
                source: share.source.clone(),
                username: share.username.clone(),
                password: share.password.clone(),
            },
            agent: AgentDownload { download: agent, uses_share_login: true },
            engine: EngineSource {
                kind: binaries.engine_kind,
                download: Some(download_from_share(&binaries.engine)?),
            },
            witness: binaries.witness.as_ref().map(download_from_share).transpose()?,
            launch_options,
            monitoring_peers_only: self.monitoring == MonitoringAccess::Closed,
        };
        data.render().map_err(|err| user_data_error(&err.to_string()))
    }
}

/// Returns a binary's location and digest on a node's mounted share.
///
/// # Errors
/// Returns a [`CliError`] if the binary's record is corrupt.
pub fn download_from_share(binary: &Artifact) -> Result<DownloadSource, CliError> {
    binary.to_download(&mounted_bin_dir())
}

fn mounted_bin_dir() -> String {
    format!("{MOUNTPOINT}/{SHARE_BIN_DIR}")
}

fn download_with_digest(url: Url, binary: &Artifact) -> Result<DownloadSource, CliError> {
    let sha256 = binary.sha256.parse();
    let sha256 = sha256
        .map_err(|err: ParseSha256Error| user_data_error(&format!("invalid SHA-256 digest for {}: {err}", binary.file)))?;
    Ok(DownloadSource { url, sha256 })
}

fn user_data_error(cause: &str) -> CliError {
    let message = format!(
        "failed to render the nodes' user data: {cause}; check the `registry` section of the \
                 configuration"
    );
    CliError::new(Reason::ConfigInvalid, message)
}
