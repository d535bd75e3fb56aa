//! Selects the nats-server that serves as the witness and the ingress servers of a NimsForest forest.

use std::path::PathBuf;

use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;

use crate::binaries::binary_search::candidate_paths;
use crate::binaries::engine_binary::{StandbyServerRequirement, find_or_download_release};
use crate::binaries::server_download::NatsServerDownloadOutcome;
use crate::binaries::set::{BinaryWithSource, NodeBinarySet, resolve_file};
use crate::binaries::upgrade_check;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::binaries::inspect_new_binaries;
use crate::machines::discovery::LocatedForest;
use crate::plan::auxiliary_server;
use crate::record::artifacts::NodeBinaryKind;

/// The nats-server that a command selects.
pub(super) enum StandbyServerChoice {
    File(PathBuf),
    Release(NatsVersion),
    /// Any with the minor version of the forest.
    Suitable,
}

impl Change<'_> {
    /// Gives the nodes a nats-server if the target needs one beside NimsForest.
    ///
    /// # Errors
    /// Fails like [`Self::add_standby_server`].
    pub(super) async fn provide_auxiliary_server(&mut self) -> Result<(), CliError> {
        self.executor.options.binaries.needs_auxiliary_server =
            auxiliary_server::purpose(&self.target.document).is_some();
        if !self.target.lacks_auxiliary_server() {
            return Ok(());
        }

        let LocatedForest { provider, record, .. } = &self.executor.forest;
        let mut files = match self.executor.inputs.new_binaries.take() {
            Some(files) => files,
            None => inspect_new_binaries(provider, record, None, None, true, self.executor.cx.ui).await?,
        };
        let named = self.executor.options.binaries.standby_binary.clone();
        let choice = named.map_or(StandbyServerChoice::Suitable, StandbyServerChoice::File);
        let version = self.add_standby_server(choice, &mut files).await?;

        self.target.add_auxiliary_server(&Some(files.binaries.clone()), version)?;
        self.executor.inputs.new_binaries = Some(files);
        Ok(())
    }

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
            StandbyServerChoice::Suitable => {
                let architecture = &files.binaries.architecture;
                let downloader = self.executor.downloader();
                let candidates = candidate_paths("nats-server", architecture, downloader.env);
                let requirement =
                    StandbyServerRequirement::beside(self.observed.server_versions().pop_first());
                (requirement.find_or_download(candidates, architecture, downloader).await?, None)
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
