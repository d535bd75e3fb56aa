//! Selects the nats-server that replaces the standby servers, the witness and the ingress servers of a NimsForest forest.

use std::path::PathBuf;

use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;

use crate::binaries::engine_binary::find_or_download_release;
use crate::binaries::server_download::NatsServerDownloadOutcome;
use crate::binaries::set::{BinaryWithSource, NodeBinarySet, resolve_file};
use crate::binaries::upgrade_check;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::record::artifacts::NodeBinaryKind;

/// The standby server that a command names.
pub(super) enum StandbyServerChoice {
    File(PathBuf),
    Release(NatsVersion),
}

impl Change<'_> {
    /// Adds the chosen server to `files`, and returns its version if that is known.
    ///
    /// # Errors
    /// Fails with `nimsforest_no_server` if it has another minor version than the forest's servers, or says why it cannot be
    /// found or cannot run on the nodes.
    pub(super) async fn add_standby_server(
        &mut self,
        choice: StandbyServerChoice,
        files: &mut NodeBinarySet,
    ) -> Result<Option<NatsVersion>, CliError> {
        let (source, mut version) = match choice {
            StandbyServerChoice::File(path) => {
                (NatsServerDownloadOutcome::Cached(resolve_file(&path, NodeBinaryKind::Witness)?), None)
            }
            StandbyServerChoice::Release(version) => {
                self.require_minor_of_nimsforest(version)?;
                let downloader = self.executor.downloader();
                (
                    find_or_download_release(version, &files.binaries.architecture, downloader).await?,
                    Some(version),
                )
            }
        };

        let path = source.clone().into_path();
        let binary =
            BinaryWithSource::from_download(NodeBinaryKind::Witness, source, &files.platform).await?;
        let is_new = files.binaries.witness.as_ref() != Some(&binary.artifact);
        files.insert(binary, self.executor.cx.ui);

        let Some(path) = path.filter(|_| is_new) else { return Ok(version) };
        if files.platform.may_run_servers {
            version = upgrade_check::node_server_version(&path).await.or(version);
        } else {
            version = upgrade_check::recorded_version(&path);
            self.target.summary.defer_check("the version of engine.standby_binary, because that runs it");
        }
        if let Some(version) = version {
            self.require_minor_of_nimsforest(version)?;
        }

        // New nodes of the same plan are ordered before the server has been copied anywhere.
        self.executor.options.binaries.standby_binary = Some(path);
        Ok(version)
    }

    fn require_minor_of_nimsforest(&self, version: NatsVersion) -> Result<(), CliError> {
        let running = self.observed.server_versions();
        let Some(other) = running.iter().find(|running| !running.has_same_minor(version)) else {
            return Ok(());
        };

        let message = format!(
            "forest {} runs NimsForest with nats-server {}, and NimsForest cannot restart beside version {version}; nothing \
             was changed",
            self.observed.document.forest,
            other.minor()
        );
        let next = format!("choose a {} release", other.minor());
        Err(CliError::new(Reason::NimsforestNoServer, message).with_next(next))
    }
}
