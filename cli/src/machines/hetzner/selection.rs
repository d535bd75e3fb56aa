//! Selects the offers, the SSH key and the binaries for new servers, after the setup checks. It changes nothing.

use std::path::PathBuf;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use super::accounts::StorageBoxSubaccountManager;
use super::check::{ApiResponses, CheckPurpose, CloudSetup};
use super::context::HetznerProvider;
use super::create::plan::SshPublicKey;
use super::offers::HetznerServerOffer;
use crate::args;
use crate::binaries::elf::CpuArchitecture;
use crate::binaries::server_download::NatsServerDownloader;
use crate::binaries::set::{NodeBinarySet, TargetPlatform};
use crate::config::EngineKind;
use crate::error::CliError;
use crate::machines::binary_selection::BinarySelection;
use crate::machines::checks;
use crate::record::ForestRecord;
use crate::sanitize;
use crate::ui::Ui;

/// The choices for the servers of an order.
pub struct HetznerSelection {
    /// Candidate server types and locations, best first.
    pub offers: Vec<HetznerServerOffer>,
    /// Currency of the prices of the candidate server types.
    pub currency: String,
    /// SSH key that may log in to the new servers.
    pub key: SshPublicKey,
    /// The binaries for the new nodes.
    pub(super) files: NodeBinarySet,
    /// The engine's binary, if it is a file on this machine.
    pub local_engine: Option<PathBuf>,
    /// Manager of the per-node Storage Box accounts, or `None` if the nodes use the configured account.
    pub accounts: Option<StorageBoxSubaccountManager>,
    /// Notes for the operator from the checks that run before servers are created.
    pub notes: Vec<String>,
    /// The user interface of the command, for the question that comes up if the planned offer is sold out.
    ui: Ui,
}

impl HetznerSelection {
    /// Asks the operator to agree to `offer` in place of the first one.
    ///
    /// # Errors
    /// Fails with `confirmation_needed` if the operator declines or cannot be asked.
    pub(super) fn confirm_price(&self, offer: &HetznerServerOffer) -> Result<(), CliError> {
        let describe = |offer: &HetznerServerOffer| {
            let price = offer.monthly_price();
            format!("{} in {} ({price:.2} {} per month)", offer.server_type, offer.location, self.currency)
        };
        let situation = format!(
            "{} and all similarly priced offers are sold out; the next offer for each server is {}",
            describe(&self.offers[0]),
            describe(offer)
        );
        if self.ui.ask_unless_assume_yes(&format!("{situation}\norder it?")) {
            return Ok(());
        }
        let message =
            format!("{situation}; it was not ordered: add --yes to accept its price, or try again later");
        Err(CliError::new(Reason::ConfirmationNeeded, message))
    }
}

impl HetznerProvider {
    /// Checks that servers can be created for `nodes`, and makes the choices. `record` need not be signed yet.
    ///
    /// # Errors
    /// Returns a [`CliError`] with the first problem found and its remedy.
    pub(super) async fn select_servers(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        nodes: &[NodeId],
        args: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<HetznerSelection, CliError> {
        let mut setup = CloudSetup {
            env: &self.env,
            provider: Ok(self),
            api: self.api(),
            machine: Ok(self.machine.clone()),
            purpose: CheckPurpose::Order { registry, record, nodes, requested: &args.hetzner },
            responses: ApiResponses::default(),
        };
        let mut notes = checks::require(&mut setup).await?;
        let (catalogue, offers) = setup.offers().await?;
        let mut offers = offers.clone();
        let key = self.avoid_key_name_collision(setup.public_key()?).await?;
        if let Some(binaries) = &record.binaries {
            offers.retain(|offer| has_architecture(offer, &binaries.architecture));
            if offers.is_empty() {
                let message = format!(
                    "the nodes of this forest are {} machines, and a forest cannot mix architectures; choose such a \
                     type with hetzner.server_type in the spec or machine.hetzner.server_type in the configuration",
                    sanitize::line(&binaries.architecture)
                );
                return Err(CliError::new(Reason::ConfigInvalid, message));
            }
        }
        let offer = &offers[0];
        let architecture = CpuArchitecture::from_api_name(&offer.architecture).ok_or_else(|| {
            let message = format!(
                "server type {} has an unsupported architecture: {}",
                offer.server_type, offer.architecture
            );
            CliError::new(Reason::ConfigInvalid, message)
        })?;
        let platform = TargetPlatform { architecture, image: self.machine.image.clone(), is_local: false };
        let selection = BinarySelection {
            machines: self,
            record,
            args,
            config: &self.engine,
            platform,
            prefers_named: false,
            downloader,
        };
        let (files, local_engine) = selection.select(registry).await?;
        notes.extend(nimsforest_note(files.binaries.engine_kind, record.members.len()));
        let currency = catalogue.currency.clone();
        let accounts = setup.responses.accounts;
        Ok(HetznerSelection {
            offers,
            currency,
            key,
            files,
            local_engine,
            accounts,
            notes,
            ui: downloader.ui.clone(),
        })
    }

    /// Renames the SSH key if the project has another key under the configured name. A derived name is unique already.
    async fn avoid_key_name_collision(&self, key: SshPublicKey) -> Result<SshPublicKey, CliError> {
        if self.machine.key_name.is_none() {
            return Ok(key);
        }
        let keys = self.api()?.ssh_keys().await?;
        let is_taken = key.find_in(&keys).is_none() && keys.iter().any(|other| other.name == key.name);
        Ok(if is_taken { key.with_unique_name() } else { key })
    }
}

/// Returns whether an offered server type has this CPU architecture, given as a target name such as `x86_64`.
fn has_architecture(offer: &HetznerServerOffer, architecture: &str) -> bool {
    CpuArchitecture::from_api_name(&offer.architecture).is_some_and(|offered| offered.name() == architecture)
}

/// Returns a note on how NimsForest behaves in a forest of `total_nodes` nodes, if there is more than one.
fn nimsforest_note(kind: EngineKind, total_nodes: usize) -> Option<String> {
    (kind == EngineKind::Nimsforest && total_nodes > 1).then(|| {
        format!(
            "NimsForest runs on one of the {total_nodes} nodes at a time, and the others run a standby nats-server. \
             NimsForest supports neither passwords nor TLS on routes, so traffic between nodes is \
             unencrypted and protected only by the firewall"
        )
    })
}
