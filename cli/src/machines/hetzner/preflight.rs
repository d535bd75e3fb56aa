//! Checks that new nodes can be created before any cost is incurred: token, server types, binaries,
//! connectivity and names. The checks change nothing.

use std::path::PathBuf;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_hetzner::types::CloudServer;

use super::accounts::StorageBoxSubaccountManager;
use super::context::{HetznerProvider, MAX_SHARE_CONNECTIONS};
use super::labels::ForestCloudLabels;
use super::offers::HetznerServerOffer;
use super::server_settings::NewServerSettings;
use super::storage_box::{require_access, require_unlocked};
use crate::binaries::elf::CpuArchitecture;
use crate::binaries::set::{NodeBinarySet, TargetPlatform};
use crate::error::CliError;
use crate::machines::OrderRequest;
use crate::machines::binary_selection::{BinarySelection, SelectedBinaries};
use crate::record::{ForestLifecycleStatus, ForestRecord, artifacts};
use crate::sanitize;
use crate::transport::probe::has_ipv6;
use crate::ui::{Ui, pluralize};

/// Results of the checks that run before Hetzner servers are created.
pub struct HetznerPreflightResult {
    /// The types, locations, image and networks of the new servers.
    pub(super) servers: NewServerSettings,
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

impl HetznerPreflightResult {
    /// Asks the operator to agree to `offer` in place of the first one.
    ///
    /// # Errors
    /// Fails with `confirmation_needed` if the operator declines or cannot be asked.
    pub(super) fn confirm_price(&self, offer: &HetznerServerOffer) -> Result<(), CliError> {
        let describe = |offer: &HetznerServerOffer| {
            let price = offer.monthly_price();
            format!(
                "{} in {} ({price:.2} {} per month)",
                offer.server_type, offer.location, self.servers.currency
            )
        };
        let situation = format!(
            "{} and all similarly priced offers are sold out; the next offer for each server is {}",
            describe(&self.servers.offers[0]),
            describe(offer)
        );

        if self.ui.ask_unless_assume_yes(&format!("{situation}\norder it?")) {
            return Ok(());
        }

        let message = format!("{situation}; it was not ordered");
        let next = "add --yes to accept its price, or try again later";
        Err(CliError::new(Reason::ConfirmationNeeded, message).with_next(next))
    }
}

impl HetznerProvider {
    /// Checks that servers can be created for the members of `record`, which need not be signed yet.
    ///
    /// # Errors
    /// Returns a [`CliError`] with the first problem found and its remedy.
    pub(super) async fn run_preflight(
        &self,
        request: OrderRequest<'_>,
    ) -> Result<HetznerPreflightResult, CliError> {
        let OrderRequest { registry, record, nodes, args, downloader } = request;
        let servers = self.resolve_server_settings(registry, record, nodes, &args.hetzner).await?;
        if !has_ipv6() && !servers.ipv4 {
            let message = "this machine has no IPv6 connectivity, and the nodes are IPv6-only";
            return Err(CliError::with_remedy(Reason::NoIpv6, message));
        }

        let offer = &servers.offers[0];
        if let Some(binaries) = &record.binaries
            && !has_architecture(offer, &binaries.architecture)
        {
            let message = format!(
                "the nodes of this forest are {} machines, and a forest cannot mix architectures",
                sanitize::line(&binaries.architecture)
            );
            let next = "choose such a type with hetzner.server_type in the spec";
            return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
        }
        let architecture = CpuArchitecture::from_api_name(&offer.architecture).ok_or_else(|| {
            let message = format!(
                "server type {} has an unsupported architecture: {}",
                offer.server_type, offer.architecture
            );
            CliError::new(Reason::ConfigInvalid, message)
        })?;

        let selection = BinarySelection {
            machines: self,
            record,
            args,
            config: &self.engine,
            platform: TargetPlatform::remote(architecture, servers.image.clone()),
            prefers_named: false,
            downloader,
        };
        let SelectedBinaries { files, local_engine } = selection.select(registry).await?;

        let total_nodes = record.members.len();
        let listed_nodes =
            ForestRecord::from_registry(registry, &record.id).map_or(0, |copy| copy.members.len());
        let accounts = self.accounts().await?;
        if let Some(accounts) = &accounts {
            require_unlocked(&accounts.storage_box)?;
            // Existing nodes start without the share, so their repair must not depend on it.
            if record.status != ForestLifecycleStatus::Active {
                require_access(&accounts.storage_box.access_settings.disabled_names())?;
            }
        }

        let account_warning = if accounts.is_none() { Some(self.shared_account_warning()) } else { None };
        let notes = connection_limit_warning(registry, total_nodes.saturating_sub(listed_nodes)).into_iter();
        let notes = notes.chain(account_warning).chain(servers.notes.clone()).collect();

        Ok(HetznerPreflightResult {
            servers,
            files,
            local_engine,
            accounts,
            notes,
            ui: downloader.ui.clone(),
        })
    }

    /// Returns the warning that all nodes will share the configured Storage Box account.
    fn shared_account_warning(&self) -> String {
        let username = &self.share.username;
        format!(
            "every node receives the password of {username} and can access everything that {username} can; \
             per-node subaccounts are unavailable because the Storage Box is not in the API token's project \
             or the registry is in its root directory"
        )
    }

    /// Checks that no unrelated server in the Hetzner project has the name of one of the given nodes.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the conflicting server.
    pub async fn check_names_available(
        &self,
        forest_labels: &ForestCloudLabels,
        nodes: &[NodeId],
    ) -> Result<(), CliError> {
        let servers = self.api()?.servers("").await?;
        let is_owned = |server: &CloudServer| forest_labels.matches(&server.labels);
        let conflict = servers
            .iter()
            .find(|server| nodes.iter().any(|node| node.as_str() == server.name) && !is_owned(server));
        conflict.map_or(Ok(()), |server| {
            let message =
                format!("Hetzner Cloud: the project already has an unrelated server named {}", server.name);
            Err(CliError::with_remedy(Reason::HetznerNameTaken, message))
        })
    }
}

/// Returns whether an offered server type has this CPU architecture, given as a target name such as `x86_64`.
fn has_architecture(offer: &HetznerServerOffer, architecture: &str) -> bool {
    CpuArchitecture::from_api_name(&offer.architecture).is_some_and(|offered| offered.name() == architecture)
}

fn connection_limit_warning(registry: &Registry, new_nodes: usize) -> Option<String> {
    let planned = artifacts::share_connection_count(registry) + new_nodes;
    // The CLI needs one connection too.
    if planned < MAX_SHARE_CONNECTIONS {
        return None;
    }

    Some(format!(
        "{} will each hold a connection to the share, but a Storage Box accepts only about \
         {MAX_SHARE_CONNECTIONS} concurrent connections per account, including the CLI's; ask Hetzner for a \
         higher limit, or spread forests over several accounts",
        pluralize(planned, "node")
    ))
}
