//! Checks that the CLI host, the Hetzner project and the Storage Box meet the requirements of cloud forests. The checks
//! change nothing, with two exceptions. They write temporary files to the share in the same way as the registry, and
//! delete them immediately. On request they also enable the Storage Box's access settings.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_core::spec::HetznerSpec;
use forest_hetzner::HetznerClient;
use forest_hetzner::endpoints::label_selector;

use super::context::{self, HetznerProvider};
use super::labels::MANAGED_BY_LABEL;
use super::offers::{HetznerServerCatalogue, OfferRequest, rank_offers};
use super::storage_box::{check_access_settings, require_access};
use super::{api_clients, ssh, ssh_key};
use crate::config::{
    CliConfig, CloudMachineConfig, load_api_token, load_machine_config, locate_config, registry,
};
use crate::error::CliError;
use crate::machines::checks::{SetupCheckArea, SetupCheckCollector};
use crate::transport::probe::has_ipv6;
use crate::transport::ssh::find_ssh_binary;
use crate::ui::pluralize;

/// Timeout for the Hetzner API requests of `morpheus config check`. It is short because an operator who is
/// troubleshooting should not have to wait.
const API_CHECK_TIMEOUT: Duration = Duration::from_secs(12);

/// Runs the selected checks of the operator's Hetzner setup. With `fix`, also enables the Storage Box access settings
/// that forests require.
pub(in crate::machines) async fn check_setup(
    checks: &mut SetupCheckCollector<'_>,
    is_selected: impl Fn(SetupCheckArea) -> bool,
    fix: bool,
) {
    if is_selected(SetupCheckArea::Config) {
        check_config(checks);
    }
    if is_selected(SetupCheckArea::Network) {
        check_network(checks).await;
    }
    if is_selected(SetupCheckArea::Ssh) {
        check_ssh(checks).await;
    }
    if is_selected(SetupCheckArea::Storage) {
        record_access_settings_check(checks, fix).await;
        check_storage(checks);
    }
}

/// Checks the configuration file and its contents.
fn check_config(checks: &mut SetupCheckCollector<'_>) {
    let path = match checks.find_config_file() {
        Ok(path) => path,
        Err(err) => return checks.record("config", "file", Err(err)),
    };
    let config = CliConfig::load(&path, checks.env).map_err(CliError::from);
    let path_text = path.display().to_string();
    checks.record("config", "file", config.map(|_| path_text));
    checks.check_file_permissions(&path);

    let machine = load_machine_config(&path, checks.env).map_err(CliError::from);
    checks.record("config", "machine", machine.map(|machine| describe_machine_config(&machine)));

    let storage = registry::load_storage_box(&path, checks.env).map_err(CliError::from).and_then(|storage| {
        let registry::StorageBoxConfig { location, share, .. } = storage.ok_or_else(|| {
            let message = "registry.type is not storagebox; cloud forests need a share that both the CLI \
                           and the nodes can reach";
            CliError::new(Reason::ConfigInvalid, message)
        })?;
        Ok(format!("the CLI uses the share at {}, and nodes mount {}", location.dir(), share.source))
    });
    checks.record("config", "registry", storage);
}

/// Checks connectivity to the nodes and to the Hetzner API.
async fn check_network(checks: &mut SetupCheckCollector<'_>) {
    let path = locate_config(checks.config_path, checks.env).path;
    let machine = path.as_deref().map(|path| load_machine_config(path, checks.env)).transpose();
    let ipv4 = machine.as_ref().is_ok_and(|machine| machine.as_ref().is_some_and(|machine| machine.ipv4));
    let connectivity = match (has_ipv6(), ipv4) {
        (true, _) => Ok("this machine has IPv6 connectivity"),
        (false, true) => Ok("this machine has no IPv6 connectivity, so the nodes' IPv4 addresses are used"),
        (false, false) => {
            let message = "this machine has no IPv6 connectivity, and the nodes are IPv6-only";
            Err(CliError::with_remedy(Reason::NoIpv6, message))
        }
    };
    checks.record("network", "ipv6", connectivity.map(str::to_owned));

    // This check needs no share, and no configuration if the token is in the environment.
    let result = async {
        let api = context::open_cloud_client(path.as_deref(), checks.env)?;
        let machine = machine?.unwrap_or_default();
        with_check_timeout(check_api(&api, &machine)).await
    };
    let result = result.await;
    checks.record("network", "hetzner", result);
}

/// Checks the `ssh` binary and the key for new machines.
async fn check_ssh(checks: &mut SetupCheckCollector<'_>) {
    let binary = find_ssh_binary(checks.env).map(|path| path.display().to_string());
    checks.record("ssh", "binary", binary);

    let machine = checks
        .find_config_file()
        .ok()
        .and_then(|path| load_machine_config(&path, checks.env).ok())
        .unwrap_or_default();
    let key = ssh_key::find_public_key(&machine, checks.env).and_then(|key| {
        key.ok_or_else(|| CliError::with_remedy(Reason::SshNoKey, "no SSH public key found"))
    });
    checks.record("ssh", "key", key.as_ref().map(|key| key.name.clone()).map_err(Clone::clone));

    if machine.key_path.as_deref().is_some_and(|public| ssh::private_key_path(public).is_none()) {
        let detail = "the private key is not next to the public key, so ssh must find it elsewhere, such as \
                      in ssh-agent";
        checks.warn("ssh", "private key", detail.to_owned());
    }
    if let Ok(key) = &key
        && let Some(error) = ssh_key::find_private_key_problem(key, &machine, checks.env).await
    {
        checks.record("ssh", "private key", Err(error));
    }

    let (Ok(key), Ok(provider)) = (key, HetznerProvider::open(checks.config_path, checks.env)) else {
        return;
    };
    let Ok(api) = provider.api() else { return };
    let keys = with_check_timeout(async { Ok(api.ssh_keys().await?) }).await;
    let key_status = keys.map(|keys| match key.find_in(&keys) {
        Some(uploaded_key) => format!("the SSH key is in the Hetzner project as {}", uploaded_key.name),
        None => "the SSH key is not in the Hetzner project yet; morpheus uploads it when a forest needs it"
            .to_owned(),
    });
    checks.record("ssh", "project", key_status);
}

/// Checks the Storage Box's access settings through the API. If the API does not list the box, the other storage checks
/// suffice.
async fn record_access_settings_check(checks: &mut SetupCheckCollector<'_>, fix: bool) {
    let env = checks.env;
    let Ok(path) = checks.find_config_file() else { return };
    let Ok(Some(storage)) = registry::load_storage_box(&path, env) else { return };
    let Ok(token) = load_api_token(&path, env) else { return };
    let Ok(api) = api_clients::storage(env, token) else { return };
    match with_check_timeout(check_access_settings(&api, &storage.credentials.username, fix)).await {
        Ok(Some(disabled)) => {
            let detail = "WebDAV, SMB and external reachability are enabled".to_owned();
            checks.record("storage", "access settings", require_access(&disabled).map(|()| detail));
        }
        Err(err) if err.reason == Reason::StorageboxLocked => checks.record("storage", "status", Err(err)),
        Err(err) if fix => checks.record("storage", "access settings", Err(err)),
        // The token may be limited to servers, or the box may be in another project.
        Ok(None) | Err(_) => {}
    }
}

/// Checks that the share's directory and the registry are usable, as far as WebDAV access allows.
fn check_storage(checks: &mut SetupCheckCollector<'_>) {
    let provider = match HetznerProvider::open(checks.config_path, checks.env) {
        Ok(provider) => provider,
        Err(err) => return checks.record("storage", "registry", Err(err)),
    };

    let url = provider.location.url("");
    match provider.registry_client.storage.directory_exists() {
        Ok(true) => {
            checks.record("storage", "directory", Ok(url.to_string()));
            checks.check_write_access(&provider.registry_client);
        }
        Ok(false) => {
            let detail = format!("{url} does not exist yet; `plant` creates it");
            checks.warn("storage", "directory", detail);
        }
        Err(err) => return checks.record("storage", "directory", Err(err)),
    }

    let registry = provider.registry_client.read_or_empty();
    checks.record(
        "storage",
        "registry",
        registry.map(|registry| pluralize(registry.forest_names().len(), "forest")),
    );
}

fn describe_machine_config(machine: &CloudMachineConfig) -> String {
    let server_type = machine.server_type.as_deref().unwrap_or("the cheapest type");
    let ipv4 = if machine.ipv4 { ", with IPv4" } else { "" };
    format!("{server_type} in {}, {}{ipv4}", machine.location, machine.image)
}

/// Runs Hetzner API requests under the short timeout of `morpheus config check`.
async fn with_check_timeout<T>(future: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::time::timeout(API_CHECK_TIMEOUT, future).await.unwrap_or_else(|_| {
        let message = format!("Hetzner Cloud: no response within {} s", API_CHECK_TIMEOUT.as_secs());
        Err(CliError::with_remedy(Reason::HetznerUnreachable, message))
    })
}

/// Checks that the Hetzner API token is valid and that the configured server types are offered.
async fn check_api(api: &HetznerClient, machine: &CloudMachineConfig) -> Result<String, CliError> {
    let managed_servers = api.servers(&label_selector(&[MANAGED_BY_LABEL])).await?.len();
    let catalogue = HetznerServerCatalogue::fetch(api, &machine.image).await?;

    let defaults = machine.spec_defaults();
    catalogue
        .check_new_values(&defaults, &HetznerSpec::default())
        .map_err(|error| error.context("the machine section of config.yaml"))?;

    let offers = rank_offers(&OfferRequest::for_new_forest(&defaults), &catalogue, jiff::Timestamp::now())?;
    let best = &offers[0];
    let currency = &catalogue.currency;
    let warning = catalogue.image_warning(best).map(|warning| format!("; {warning}")).unwrap_or_default();
    Ok(format!(
        "the token is valid; a {} in {} costs {} {currency} per hour; morpheus manages {} in the project{warning}",
        best.server_type,
        best.location,
        best.hourly.net,
        pluralize(managed_servers, "server")
    ))
}
