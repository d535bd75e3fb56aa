//! Finds and checks the binaries of an upgrade, and makes them the target.

use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::streams::InventoryCompleteness;

use crate::binaries::engine_binary::{StandbyServerRequirement, find_or_download_release};
use crate::binaries::upgrade_check::{self, PreUpgradeForestState};
use crate::commands::change::Change;
use crate::commands::change::standby::StandbyServerChoice;
use crate::error::CliError;
use crate::execute::binaries::inspect_new_binaries;
use crate::machines::discovery::LocatedForest;
use crate::plan::BinaryRoles;

/// The binaries that an upgrade names. Those that it does not name stay.
#[derive(Debug, Default)]
pub(crate) struct UpgradeInputs {
    pub(crate) agent: Option<PathBuf>,
    pub(crate) engine: Option<BinaryLocation>,
    /// The nats-server beside NimsForest.
    pub(crate) standby: Option<PathBuf>,
    /// A release of nats-server, instead of `engine`, or in a NimsForest forest instead of `standby`.
    pub(crate) version: Option<NatsVersion>,
    /// Whether to download `engine` even if it is the URL from which the forest's engine came.
    pub(crate) refreshes_url: bool,
    pub(crate) allow_downgrade: bool,
}

impl Change<'_> {
    /// Finds and checks the binaries of an upgrade, and makes their digests the target.
    ///
    /// # Errors
    /// Fails if a binary does not suit the nodes or their stores.
    pub(crate) async fn set_binaries(&mut self, inputs: UpgradeInputs) -> Result<(), CliError> {
        let UpgradeInputs { agent, mut engine, standby, mut version, refreshes_url, allow_downgrade } =
            inputs;
        let LocatedForest { provider, record, nodes } = &self.executor.forest;
        let is_nimsforest = self.observed.engine_kind() == Some(EngineKind::Nimsforest);
        let standby_release = version.take_if(|_| is_nimsforest).map(StandbyServerChoice::Release);
        let standby = standby.map(StandbyServerChoice::File).or(standby_release);
        let mut roles =
            BinaryRoles { agent: agent.is_some(), engine: engine.is_some(), standby: standby.is_some() };
        // The role stays selected, so that a node which runs another binary gets the stored copy.
        if !refreshes_url && let Some(signed) = &record.binaries {
            engine = engine.filter(|location| !signed.has_engine_from(location));
        }

        if let Some(version) = version {
            version.require_supported("the requested release")?;

            let signed = self.observed.document.spec.engine.version;
            let has_unfinished_work = self.observed.document.unfinished_operations().next().is_some();
            let differs =
                self.observed.server_versions().iter().chain(&signed).any(|other| *other != version);
            roles.engine = differs || has_unfinished_work && signed.is_some();
            if differs {
                engine =
                    find_or_download_release(version, self.node_architecture()?, self.executor.downloader())
                        .await?
                        .into_path()
                        .map(BinaryLocation::File);
            }
        }
        if roles == BinaryRoles::default() {
            return Ok(());
        }

        let may_run = !self.executor.options.binaries.has_unconfirmed_servers;
        let mut files = inspect_new_binaries(
            provider,
            record,
            agent.as_deref(),
            engine.as_ref(),
            may_run,
            self.executor.cx.ui,
        )
        .await?;

        if roles.engine {
            let wait = self.executor.forest.await_probes(
                &nodes.targets,
                upgrade_check::REPORT_TIMEOUT,
                upgrade_check::running_versions,
            );
            let (Ok(running) | Err(running)) = wait.await;
            let stores = PreUpgradeForestState::new(running, &nodes.targets, &self.registry, &record.id);
            match engine.as_ref().and_then(BinaryLocation::as_path) {
                _ if is_nimsforest && let Some(contents) = files.engine_contents() => {
                    stores.check_standby_servers(StandbyServerRequirement::of(contents))?;
                }
                Some(path) if may_run => version = upgrade_check::node_server_version(path).await.or(version),
                Some(_) if record.binaries.as_ref() == Some(&files.binaries) => {
                    version = self.observed.document.spec.engine.version;
                }
                Some(path) => {
                    version = upgrade_check::recorded_version(path);
                    self.target.summary.defer_check(
                        "the version of engine.binary, and whether it suits the stores, because that runs it",
                    );
                }
                None => {}
            }

            // A rollback names the version to which it returns, which a forest that was planted from a file has not signed.
            let signed = &mut self.target.document.spec.engine.version;
            if signed.is_none() && !is_nimsforest {
                *signed = self.observed.server_versions().pop_first();
            }

            if let Some(version) = version {
                let streams = if allow_downgrade { self.executor.read_streams().await.ok() } else { None };
                let streams =
                    streams.filter(|streams| streams.completeness != InventoryCompleteness::Unknown);
                stores.check_target_version(version, allow_downgrade, streams.as_ref())?;
            }
        }

        if let Some(choice) = standby {
            version = self.add_standby_server(choice, &mut files).await?;
        }

        self.target.set_binaries(&Some(files.binaries.clone()), roles, version, allow_downgrade)?;
        self.executor.inputs.new_binaries = Some(files);
        // New nodes of the same plan are ordered before the engine has been copied anywhere.
        if let Some(location) = engine {
            self.executor.options.binaries.set_engine(self.observed.engine_kind(), location);
        }
        Ok(())
    }

    /// Returns the CPU architecture of the signed binaries, such as `x86_64`.
    pub(crate) fn node_architecture(&self) -> Result<&str, CliError> {
        let record = &self.executor.forest.record;
        record.binaries.as_ref().map(|binaries| binaries.architecture.as_str()).ok_or_else(|| {
            let message = format!("the architecture of the nodes of {} is not known", record.id);
            let next = "name the files with --agent-binary and --engine-binary";
            CliError::new(Reason::NotSupported, message).with_next(next)
        })
    }
}
