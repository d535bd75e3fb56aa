//! The Hetzner provider's part of the setup checks: this machine, the project and the Storage Box. The checks change
//! nothing, except that `config check --fix` enables the Storage Box's access settings.

use std::time::Duration;

use async_trait::async_trait;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::HetznerSpec;
use jiff::Timestamp;
use tokio::sync::OnceCell;

use super::accounts::StorageBoxSubaccountManager;
use super::api::HetznerClient;
use super::api::types::CloudServer;
use super::context::{HetznerProvider, MAX_SHARE_CONNECTIONS};
use super::create::plan::SshPublicKey;
use super::labels::{ForestCloudLabels, MANAGED_BY_LABEL};
use super::offers::{HetznerServerCatalogue, HetznerServerOffer, rank_offers, rank_offers_for_spec};
use super::storage_box::check_access_settings;
use super::{ssh, ssh_key};
use crate::config::CloudMachineConfig;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::checks::{Finding, Setup, SetupCheck};
use crate::record::artifacts::share_connection_count;
use crate::record::{ForestLifecycleStatus, ForestRecord};
use crate::transport::probe::has_ipv6;
use crate::transport::ssh::find_ssh_binary;
use crate::ui::pluralize;

/// Timeout for the Hetzner API requests of `morpheus config check`. It is short because an operator who is
/// troubleshooting should not have to wait.
const API_CHECK_TIMEOUT: Duration = Duration::from_secs(12);

/// The setup for cloud forests. A part that could not be opened fails only the checks that need it.
pub(in crate::machines) struct CloudSetup<'a> {
    pub env: &'a EnvironmentVariables,
    pub provider: Result<&'a HetznerProvider, CliError>,
    pub api: Result<&'a HetznerClient, CliError>,
    pub machine: Result<CloudMachineConfig, CliError>,
    pub purpose: CheckPurpose<'a>,
    pub responses: ApiResponses,
}

/// The command for which the setup is checked.
#[derive(Clone, Copy)]
pub(in crate::machines) enum CheckPurpose<'a> {
    /// `config check`.
    Report { fix: bool, is_default_provider: bool },
    /// An order of servers for `nodes`.
    Order {
        registry: &'a Registry,
        record: &'a ForestRecord,
        nodes: &'a [NodeId],
        requested: &'a HetznerSpec,
    },
}

/// The responses that an order needs too, so that it does not repeat the requests.
#[derive(Default)]
pub(in crate::machines) struct ApiResponses {
    offers: OnceCell<(HetznerServerCatalogue, Vec<HetznerServerOffer>)>,
    pub(super) accounts: Option<StorageBoxSubaccountManager>,
}

#[async_trait(?Send)]
impl Setup for CloudSetup<'_> {
    async fn check(&mut self, check: SetupCheck) -> Result<Finding, CliError> {
        match (self.purpose, check) {
            (CheckPurpose::Order { .. }, _)
            | (CheckPurpose::Report { fix: true, .. }, SetupCheck::AccessSettings) => self.run(check).await,
            (CheckPurpose::Report { .. }, _) => with_check_timeout(self.run(check)).await,
        }
    }
}

impl CloudSetup<'_> {
    async fn run(&mut self, check: SetupCheck) -> Result<Finding, CliError> {
        Ok(match check {
            SetupCheck::DefaultProvider
                if matches!(self.purpose, CheckPurpose::Report { is_default_provider: false, .. }) =>
            {
                let warning = "the provider is not set to hetzner, so `morpheus plant` does not use the cloud unless \
                               you run `morpheus plant cloud`";
                Finding::Warn(warning.to_owned())
            }
            SetupCheck::MachineConfig => Finding::Pass(describe_machine_config(self.machine()?)),
            SetupCheck::ShareConfig => {
                let HetznerProvider { location, share, .. } = self.provider.clone()?;
                Finding::Pass(format!(
                    "the CLI uses the share at {}, and nodes mount {}",
                    location.dir(),
                    share.source
                ))
            }
            SetupCheck::Ipv6 => check_ipv6(self.machine()?)?,
            SetupCheck::CloudProject => self.check_project().await?,
            SetupCheck::Image => {
                let (catalogue, offers) = self.offers().await?;
                catalogue.image_warning(&offers[0]).map_or(Finding::NotApplicable, Finding::Warn)
            }
            SetupCheck::SshBinary => Finding::Pass(find_ssh_binary(self.env)?.display().to_string()),
            SetupCheck::PublicKey => Finding::Pass(self.public_key()?.name),
            SetupCheck::PrivateKey
                if self.machine()?.key_path.is_some() && ssh::private_key_path(self.machine()?).is_none() =>
            {
                let warning = "the private key is not next to the public key, so ssh must find it elsewhere, such as \
                               in ssh-agent";
                Finding::Warn(warning.to_owned())
            }
            SetupCheck::UploadedKey if self.api.is_ok() => self.check_uploaded_key().await?,
            SetupCheck::AccessSettings => self.check_storage_box().await?,
            SetupCheck::Subaccounts if self.api.is_ok() => self.check_subaccounts().await?,
            SetupCheck::Connections => self.check_connections()?,
            _ => Finding::NotApplicable,
        })
    }

    fn machine(&self) -> Result<&CloudMachineConfig, CliError> {
        self.machine.as_ref().map_err(Clone::clone)
    }

    /// Returns the key that may log in to new servers.
    pub(super) fn public_key(&self) -> Result<SshPublicKey, CliError> {
        ssh_key::find_public_key(self.machine()?, self.env)?
            .ok_or_else(|| failure(Reason::SshNoKey, "no SSH public key found for the new servers"))
    }

    /// Returns the catalogue and at least one offer, best first.
    pub(super) async fn offers(
        &self,
    ) -> Result<&(HetznerServerCatalogue, Vec<HetznerServerOffer>), CliError> {
        let fetch = || async {
            let catalogue = HetznerServerCatalogue::fetch(self.api.clone()?, &self.machine()?.image).await?;
            let offers = match self.purpose {
                CheckPurpose::Report { .. } => rank_offers(self.machine()?, &catalogue, Timestamp::now())?,
                CheckPurpose::Order { registry, record, requested, .. } => {
                    let labels = registry.forest(&record.id).map(|_| record.forest_labels());
                    self.provider.clone()?.find_offers(&catalogue, labels.as_ref(), requested).await?
                }
            };
            Ok((catalogue, offers))
        };
        self.responses.offers.get_or_try_init(fetch).await
    }

    /// Checks that the token is valid, that the server types are offered, and that the names of new nodes are free.
    async fn check_project(&self) -> Result<Finding, CliError> {
        let (catalogue, offers) = self.offers().await?;
        let servers = self.api.clone()?.servers("").await?;
        if let CheckPurpose::Order { record, nodes, .. } = self.purpose {
            let labels = record.forest_labels();
            let mut unrelated = servers.iter().filter(|server| !labels.matches(&server.labels));
            if let Some(server) =
                unrelated.find(|server| nodes.iter().any(|node| node.as_str() == server.name))
            {
                let cause = format!(
                    "Hetzner Cloud: the project already has an unrelated server named {}",
                    server.name
                );
                return Err(failure(Reason::HetznerNameTaken, &cause));
            }
        }
        let owners = servers.iter().filter_map(|server| server.labels.get(MANAGED_BY_LABEL.0));
        let HetznerServerOffer { server_type, location, hourly, .. } = &offers[0];
        Ok(Finding::Pass(format!(
            "the token is valid; a {server_type} in {location} costs {} {} per hour; morpheus manages {} in the project",
            hourly.net,
            catalogue.currency,
            pluralize(owners.filter(|owner| *owner == MANAGED_BY_LABEL.1).count(), "server")
        )))
    }

    async fn check_uploaded_key(&self) -> Result<Finding, CliError> {
        let key = self.public_key()?;
        let keys = self.api.clone()?.ssh_keys().await?;
        Ok(Finding::Pass(match key.find_in(&keys) {
            Some(uploaded) => format!("the SSH key is in the Hetzner project as {}", uploaded.name),
            None => "the SSH key is not in the Hetzner project yet; `morpheus plant` uploads it".to_owned(),
        }))
    }

    /// Checks that the Storage Box is not locked, and has the access settings that forests require.
    async fn check_storage_box(&self) -> Result<Finding, CliError> {
        let provider = self.provider.clone()?;
        let Ok(api) = provider.storage_client() else { return Ok(Finding::NotApplicable) };
        let fix = matches!(self.purpose, CheckPurpose::Report { fix: true, .. });
        let disabled = match check_access_settings(&api, &provider.share.username, fix).await {
            Ok(Some(disabled)) => disabled,
            Err(error) if fix || error.reason == Reason::StorageboxLocked => return Err(error),
            // The token may be limited to servers, or the box may be in another project.
            Ok(None) | Err(_) => return Ok(Finding::NotApplicable),
        };
        if disabled.is_empty() {
            return Ok(Finding::Pass("WebDAV, SMB and external reachability are enabled".to_owned()));
        }
        let cause = format!("disabled on the Storage Box: {}", disabled.join(", "));
        let error = failure(Reason::StorageboxAccessDisabled, &cause);
        match self.purpose {
            // Existing nodes start without the share, so their repair must not depend on it.
            CheckPurpose::Order { record, .. } if record.status == ForestLifecycleStatus::Active => {
                Ok(Finding::Warn(error.message))
            }
            _ => Err(error),
        }
    }

    async fn check_subaccounts(&mut self) -> Result<Finding, CliError> {
        let provider = self.provider.clone()?;
        self.responses.accounts = provider.accounts().await?;
        if self.responses.accounts.is_some() {
            return Ok(Finding::Pass("each node gets its own subaccount".to_owned()));
        }
        let username = &provider.share.username;
        Ok(Finding::Warn(format!(
            "every node receives the password of {username} and can access everything that {username} can; \
             per-node subaccounts are unavailable because the Storage Box is not in the API token's project \
             or the registry is in its root directory"
        )))
    }

    fn check_connections(&self) -> Result<Finding, CliError> {
        let count = match self.purpose {
            CheckPurpose::Report { .. } => {
                share_connection_count(&self.provider.clone()?.registry_client.read_or_empty()?)
            }
            CheckPurpose::Order { registry, record, .. } => {
                let listed =
                    ForestRecord::from_registry(registry, &record.id).map_or(0, |copy| copy.members.len());
                share_connection_count(registry) + record.members.len().saturating_sub(listed)
            }
        };
        let usage = format!("{} and the CLI need one share connection each", pluralize(count, "node"));
        if count < MAX_SHARE_CONNECTIONS {
            return Ok(Finding::Pass(format!("{usage}, out of about {MAX_SHARE_CONNECTIONS}")));
        }
        Ok(Finding::Warn(format!(
            "{usage}, but a Storage Box accepts only about {MAX_SHARE_CONNECTIONS} concurrent connections per \
             account; ask Hetzner for a higher limit, or spread forests over several accounts"
        )))
    }
}

impl HetznerProvider {
    /// Returns the offers for new nodes, best first. `forest_labels` is set if the forest may already have servers.
    async fn find_offers(
        &self,
        catalogue: &HetznerServerCatalogue,
        forest_labels: Option<&ForestCloudLabels>,
        requested: &HetznerSpec,
    ) -> Result<Vec<HetznerServerOffer>, CliError> {
        let now = Timestamp::now();
        let mut machine = self.machine.clone();
        let mut spec = requested.clone();
        if let Some(forest_labels) = forest_labels {
            let mut servers = self.api()?.servers(&forest_labels.forest_selector()).await?;
            servers.retain(|server| forest_labels.matches(&server.labels));
            // A plant may have been interrupted before it signed the document.
            let document = self.registry_client.read_signed(&forest_labels.forest);
            let stored = document.map(|document| document.spec.hetzner).unwrap_or_default();
            let has_stored_type =
                |server: &&CloudServer| Some(&server.server_type.name) == stored.server_type.as_ref();
            if let Some(server) = servers.iter().find(has_stored_type).or(servers.first()) {
                machine = catalogue.config_for_forest(&machine, server, now);
            }
            // The stored type keeps its fallbacks, so that a sold-out type cannot prevent a repair.
            machine.server_type = stored.server_type.or(machine.server_type);
            if spec.locations.is_empty() {
                spec.locations = stored.locations;
            }
        }
        rank_offers_for_spec(machine, &spec, catalogue, now)
    }
}

fn check_ipv6(machine: &CloudMachineConfig) -> Result<Finding, CliError> {
    let cause = "this machine has no IPv6 connectivity";
    match (has_ipv6(), machine.ipv4) {
        (true, _) => Ok(Finding::Pass("this machine has IPv6 connectivity".to_owned())),
        (false, true) => Ok(Finding::Pass(format!("{cause}, so the nodes' IPv4 addresses are used"))),
        (false, false) => Err(failure(Reason::NoIpv6, &format!("{cause}, and the nodes are IPv6-only"))),
    }
}

fn failure(reason: Reason, cause: &str) -> CliError {
    CliError::new(reason, format!("{cause}; {}", reason.remedy()))
}

fn describe_machine_config(machine: &CloudMachineConfig) -> String {
    let server_type = machine.server_type.as_deref().unwrap_or("the cheapest type");
    let ipv4 = if machine.ipv4 { ", with IPv4" } else { "" };
    format!("{server_type} in {}, {}{ipv4}", machine.location, machine.image)
}

/// Runs Hetzner API requests under the short timeout of `morpheus config check`.
async fn with_check_timeout<T>(future: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::time::timeout(API_CHECK_TIMEOUT, future).await.unwrap_or_else(|_| {
        let cause = format!("Hetzner Cloud: no response within {} s", API_CHECK_TIMEOUT.as_secs());
        Err(failure(Reason::HetznerUnreachable, &cause))
    })
}
