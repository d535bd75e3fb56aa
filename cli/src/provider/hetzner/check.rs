//! Checks that the CLI host, the Hetzner project and the Storage Box meet the requirements of cloud forests. The checks
//! change nothing, with two exceptions. They write temporary files to the share in the same way as the registry, and
//! delete them immediately. On request they also enable the Storage Box's access settings.

use std::time::Duration;

use forest_core::reason::Reason;

use super::api::Hetzner;
use super::api::calls::selector;
use super::labels::MANAGED;
use super::offers::{Catalogue, offers};
use super::site::{self, CONNECTIONS, Site};
use super::storage_box::shut_doors;
use super::{key, ssh};
use crate::config::{Config, Machine, Provider, find, machine, registry};
use crate::failure::Failure;
use crate::forest::probe::has_ipv6;
use crate::forest::shelf;
use crate::provider::checks::{Checks, Part};
use crate::ui::counted;

/// Timeout for API checks. It is short because an operator who is troubleshooting should not have to wait.
const PATIENCE: Duration = Duration::from_secs(12);

/// Runs the selected checks. With `fix`, also enables the Storage Box access settings that forests require.
pub(in crate::provider) async fn check(checks: &mut Checks<'_>, wants: impl Fn(Part) -> bool, fix: bool) {
    if wants(Part::Config) {
        config(checks);
    }
    if wants(Part::Network) {
        network(checks).await;
    }
    if wants(Part::Ssh) {
        login(checks).await;
    }
    if wants(Part::Storage) {
        doors(checks, fix).await;
        storage(checks);
    }
}

/// Checks the configuration file and its contents.
fn config(checks: &mut Checks<'_>) {
    let path = match checks.path() {
        Ok(path) => path,
        Err(err) => return checks.note("config", "file", Err(err)),
    };
    let config = Config::load(&path, checks.env).map_err(Failure::from);
    let shown = path.display().to_string();
    let provider = config.as_ref().ok().and_then(|config| config.provider);
    checks.note("config", "file", config.map(|_| shown));
    match provider {
        Some(Provider::Hetzner) => {}
        _ => checks.warn(
            "config",
            "machine.provider",
            "not set to hetzner, so `morpheus plant` does not use the cloud unless you run `morpheus plant \
             cloud`".to_owned(),
        ),
    }
    checks.private(&path);
    let machine = machine(&path, checks.env).map_err(Failure::from);
    checks.note("config", "machine", machine.map(|machine| about(&machine)));
    let storage = registry::storage(&path, checks.env).map_err(Failure::from).and_then(|storage| {
        let (place, _, share) = storage.ok_or_else(|| {
            let message = "registry.type is not storagebox; cloud forests need a share that both the CLI \
                           and the nodes can reach";
            Failure::new(Reason::ConfigInvalid, message)
        })?;
        Ok(format!("CLI: {}, nodes: {}", place.dir(), share.source))
    });
    checks.note("config", "registry", storage);
}

/// Checks connectivity to the nodes and to the API.
async fn network(checks: &mut Checks<'_>) {
    let path = find(checks.named, checks.env).path;
    let machine = path.as_deref().map(|path| machine(path, checks.env)).transpose();
    let ipv4 = machine.as_ref().is_ok_and(|machine| machine.as_ref().is_some_and(|machine| machine.ipv4));
    match (has_ipv6(), ipv4) {
        (true, _) => {
            let detail = "this machine has IPv6 connectivity";
            checks.note("network", "ipv6", Ok(detail.to_owned()));
        }
        (false, true) => {
            checks.note("network", "ipv6", Ok(
                "this machine has no IPv6 connectivity, so the nodes' IPv4 addresses are used".to_owned()));
        }
        (false, false) => {
            let message = format!("this machine has no IPv6 connectivity, and the nodes are IPv6-only; {}", Reason::NoIpv6.remedy());
            checks.note("network", "ipv6", Err(Failure::new(Reason::NoIpv6, message)));
        }
    }
    // This check needs no share, and no configuration if the token is in the environment.
    let found = async {
        let (api, machine) = (site::provider(path.as_deref(), checks.env)?, machine?.unwrap_or_default());
        in_time(provider(&api, &machine)).await
    };
    let found = found.await;
    checks.note("network", "hetzner", found);
}

/// Checks the `ssh` binary and the key for new machines.
async fn login(checks: &mut Checks<'_>) {
    let program = ssh::program(checks.env).map(|path| path.display().to_string());
    checks.note("ssh", "binary", program);
    let machine = checks.path().ok().and_then(|path| machine(&path, checks.env).ok()).unwrap_or_default();
    let key = key::find(&machine, checks.env).and_then(|key| {
        let missing = || {
            let message = format!("no SSH public key found; {}", Reason::SshNoKey.remedy());
            Failure::new(Reason::SshNoKey, message)
        };
        key.ok_or_else(missing)
    });
    checks.note("ssh", "key", key.as_ref().map(|key| key.name.clone()).map_err(Clone::clone));
    if machine.key_path.is_some() && ssh::private_key(&machine).is_none() {
        let detail = "the private key is not next to the public key, so ssh must find it elsewhere, such as \
                      in ssh-agent";
        checks.warn("ssh", "private key", detail.to_owned());
    }
    let (Ok(key), Ok(site)) = (key, Site::open(checks.named, checks.env)) else { return };
    let Ok(api) = site.api() else { return };
    let keys = in_time(async { Ok(api.ssh_keys().await?) }).await;
    let there = keys.map(|keys| match key.among(&keys) {
        Some(there) => format!("the key is in the Hetzner project as {}", there.name),
        None => "the key is not in the Hetzner project yet; `morpheus plant` uploads it".to_owned(),
    });
    checks.note("ssh", "project", there);
}

/// Checks the Storage Box's access settings through the API. If the API does not list the box, the other storage checks
/// suffice.
async fn doors(checks: &mut Checks<'_>, fix: bool) {
    let (path, env) = (find(checks.named, checks.env).path, checks.env);
    let Some((path, username)) = path.and_then(|path| {
        let (_, login, _) = registry::storage(&path, env).ok().flatten()?;
        Some((path, login.username))
    }) else {
        return;
    };
    let Ok(api) = site::boxes(&path, env) else { return };
    match in_time(shut_doors(&api, &username, fix)).await {
        Ok(Some(shut)) if shut.is_empty() => {
            let detail = "WebDAV, SMB and external reachability are enabled";
            checks.note("storage", "access settings", Ok(detail.to_owned()));
        }
        Ok(Some(shut)) => {
            let message = format!("disabled on the Storage Box: {}; {}", shut.join(", "), Reason::StorageboxShut.remedy());
            checks.note("storage", "access settings", Err(Failure::new(Reason::StorageboxShut, message)));
        }
        // The token may be limited to servers, or the box may be in another project.
        Ok(None) | Err(_) => {}
    }
}

/// Checks the share's directory and the registry, as far as WebDAV access allows.
fn storage(checks: &mut Checks<'_>) {
    let site = match Site::open(checks.named, checks.env) {
        Ok(site) => site,
        Err(err) => return checks.note("storage", "registry", Err(err)),
    };
    match site.has_directory() {
        Ok(true) => {
            checks.note("storage", "directory", Ok(site.shelf.url("").to_string()));
            writing(checks, &site);
        }
        Ok(false) => {
            let detail = format!("{} does not exist yet; `morpheus plant` creates it", site.shelf.url(""));
            checks.warn("storage", "directory", detail);
        }
        Err(err) => return checks.note("storage", "directory", Err(err)),
    }
    let registry = site.registry();
    if let Ok(registry) = &registry {
        let nodes = shelf::connections(registry);
        let detail =
            format!("{} and the CLI use one connection each, out of about {CONNECTIONS}", counted(nodes, "node"));
        match nodes + 1 > CONNECTIONS {
            true => checks.warn(
                "storage",
                "connections",
                format!("{detail}; this exceeds the known Storage Box limit"),
            ),
            false => checks.note("storage", "connections", Ok(detail)),
        }
    }
    checks.note(
        "storage",
        "registry",
        registry.map(|registry| counted(registry.forest_names().len(), "forest")),
    );
}

/// Runs the steps of a registry update without changing the registry.
fn writing(checks: &mut Checks<'_>, site: &Site) {
    match site.try_writing() {
        // Not a failure: another writer holds the lease, or left a stale one that is taken over within a minute.
        Err(err) if err.reason == Reason::RegistryLeaseHeld => {
            checks.warn("storage", "write access", err.message);
        }
        tried => {
            let detail = |honours| match honours {
                true => "the share is writable, and the server detects concurrent changes (If-Match)",
                false => "the share is writable; the server ignores If-Match, so only the lease prevents \
                          concurrent updates",
            };
            checks.note("storage", "write access", tried.map(|honours| detail(honours).to_owned()));
        }
    }
}

fn about(machine: &Machine) -> String {
    let kind = machine.server_type.as_deref().unwrap_or("the cheapest type");
    let ipv4 = if machine.ipv4 { ", with IPv4" } else { "" };
    format!("{kind} in {}, {}{ipv4}", machine.location, machine.image)
}

/// Runs API requests under the check timeout.
async fn in_time<T>(asked: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::time::timeout(PATIENCE, asked).await.unwrap_or_else(|_| {
        let reason = Reason::HetznerUnreachable;
        let message =
            format!("Hetzner Cloud: no response within {} s; {}", PATIENCE.as_secs(), reason.remedy());
        Err(Failure::new(reason, message))
    })
}

/// Checks that the token is valid and that the configured server types are offered.
async fn provider(api: &Hetzner, machine: &Machine) -> Result<String, Failure> {
    let ours = api.servers(&selector(&[MANAGED])).await?.len();
    let catalogue = Catalogue::fetch(api, &machine.image).await?;
    let offers = offers(machine, &catalogue, jiff::Timestamp::now())?;
    let (best, currency) = (&offers[0], &catalogue.currency);
    Ok(format!(
        "the token is valid; a {} in {} costs {} {currency} per hour; morpheus manages {} in the project",
        best.server_type,
        best.location,
        best.hourly.net,
        counted(ours, "server")
    ))
}
