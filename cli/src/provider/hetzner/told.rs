//! Renders a new node's cloud-init user data from the forest's binaries and the share's access details.

use forest_cloud_init::{Engine, Fetch, Share, UserData};
use forest_core::id::{ForestId, NodeId};
use forest_core::program::{Download, NotSha256};
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use url::Url;

use super::programs::BIN;
use crate::args::Monitoring;
use crate::config::registry::Share as Configured;
use crate::failure::Failure;
use crate::forest::gifts::Gifts;
use crate::forest::shelf::{Programs, Shelved};
use crate::webdav::Place;

/// Placeholder displayed instead of a secret.
pub const MASK: &str = "********";
/// Mount point of the share on nodes.
const MOUNTPOINT: &str = "/mnt/forest";

/// Inputs to the user data that all nodes of a forest have in common.
pub struct Telling<'a> {
    /// ID of the forest.
    pub forest: &'a ForestId,
    /// Binaries that the nodes run.
    pub programs: &'a Programs,
    /// Launch options of the engines.
    pub gifts: &'a Gifts,
    /// Access policy for the engines' monitoring port.
    pub monitoring: Monitoring,
}

impl Telling<'_> {
    /// Renders the user data for a node that mounts `share` and downloads the agent from the WebDAV directory at
    /// `location`. The result contains the share's password.
    ///
    /// # Errors
    /// Returns a [`Failure`] if a value is not valid in user data.
    pub fn user_data(&self, node: &NodeId, share: &Configured, place: &Place) -> Result<Secret, Failure> {
        let programs = self.programs;
        let agent = download(place.url(&format!("{BIN}/{}", programs.agent.file)), &programs.agent)?;
        let files = self.gifts.files_in(&shelf())?;
        let gifts = forest_cloud_init::Gifts { secrets: self.gifts.secrets.clone(), files };
        let data = UserData {
            forest: self.forest.clone(),
            node: node.clone(),
            share: Share {
                source: share.source.clone(),
                username: share.username.clone(),
                password: share.password.clone(),
            },
            agent: Fetch { download: agent, login: true },
            engine: Engine { kind: programs.engine_kind, download: Some(mounted(&programs.engine)?) },
            witness: programs.witness.as_ref().map(mounted).transpose()?,
            gifts,
            monitoring_closed: self.monitoring == Monitoring::Closed,
        };
        data.render().map_err(|err| refused(&err.to_string()))
    }
}

/// Returns a binary's location and digest on a node's mounted share.
///
/// # Errors
/// Returns a [`Failure`] if the binary's record is corrupt.
pub fn mounted(program: &Shelved) -> Result<Download, Failure> {
    program.lying_in(&shelf())
}

fn shelf() -> String {
    format!("{MOUNTPOINT}/{BIN}")
}

fn download(url: Url, program: &Shelved) -> Result<Download, Failure> {
    let sha256 = program.sha256.parse();
    let sha256 =
        sha256.map_err(|err: NotSha256| refused(&format!("the digest of {} {err}", program.file)))?;
    Ok(Download { url, sha256 })
}

fn refused(why: &str) -> Failure {
    let message =
        format!("failed to render the nodes' user data: {why}; check the `registry` section of the \
                 configuration");
    Failure::new(Reason::ConfigInvalid, message)
}
