//! Providers of machines: the local host, Hetzner Cloud, and existing machines reached over SSH. This is the only
//! module that distinguishes them. Commands are written once, generic over `Provider`.

pub(crate) mod checks;
pub mod hetzner;
pub mod local;
pub mod ssh;

use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use serde_json::Value;

use crate::config::{self, Engine, find, registry};
use crate::environment::Environment;
use crate::failure::Failure;
use crate::forest::provider::Provider;
use crate::forest::record::Plan;
use crate::forest::report::Listed;
use crate::store::Store;
use crate::ui::{Done, Ui};
use checks::{Checks, Part};
use hetzner::accounts::{Account, Accounts};
use hetzner::api::storage::Storage;
use hetzner::api::{Access, Hetzner, access};
use hetzner::site::Site;
use hetzner::storage_box::{self, Wish};
use local::Local;
use ssh::Machines;

/// The context in which a command runs.
pub(crate) struct Context<'a> {
    /// Value of `--config`.
    pub(crate) named: Option<&'a Path>,
    pub(crate) env: &'a Environment,
    pub(crate) ui: &'a Ui,
}

/// A command that operates on an existing forest.
pub(crate) trait OnForest {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure>;

    /// Runs the command on an unmanaged forest, whose nodes registered themselves. By default this is unsupported.
    async fn run_on_strangers(
        &self,
        _: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        Err(others(forest))
    }
}

/// Location and credentials of a provisioned registry share.
pub(crate) struct Shared {
    /// Display name of the Storage Box.
    pub(crate) name: String,
    /// WebDAV URL of the registry.
    pub(crate) url: String,
    pub(crate) username: String,
    pub(crate) password: Secret,
}

/// Directory of the forests on a Storage Box.
const HOME: &str = "morpheus";

/// Provisions the share on the Storage Box `box_name`, or else on one that morpheus manages, and an account on it for
/// this CLI host. `saved_password` is the account's password from an interrupted attempt. The password is passed to
/// `save_password` before anything is created.
pub(crate) async fn share(
    token: &Secret,
    location: &str,
    named: Option<&str>,
    kept: Option<Secret>,
    cx: &Context<'_>,
    keep: impl Fn(&Secret) -> Result<(), Failure>,
) -> Result<Shared, Failure> {
    let (timing, wish) = (access::timing(cx.env)?, Wish { named, location });
    let currency = Hetzner::new(Access::find(cx.env, Some(token.clone()))?, timing)?.currency().await?;
    let storage = Storage::new(Access::storage(cx.env, Some(token.clone()))?, timing)?;
    let password = kept.filter(storage_box::is_random).unwrap_or_else(storage_box::new_password);
    let found = storage_box::ready(&storage, &currency, wish, cx.ui, || keep(&password)).await?;
    keep(&password)?;
    let name = found.name.clone();
    let Account { share, place, .. } =
        Accounts::of(storage, found, HOME.to_owned()).laptop(&password).await?;
    let url = place.url(place.file()).to_string();
    Ok(Shared { name, url, username: share.username, password })
}

/// Checks the operator's setup for the configured provider.
pub(crate) async fn check(part: Option<Part>, fix: bool, named: Option<&Path>, env: &Environment) -> Done {
    let mut checks = Checks::new(named, env);
    let wants = |one| part.is_none_or(|part| part == one);
    let config = find(named, env).path.and_then(|path| config::Config::load(&path, env).ok());
    let engine = config.as_ref().map(|config| &config.engine).filter(|engine| engine.download.is_none());
    if let Some(binary) = engine.and_then(|engine| engine.binary.as_deref()).filter(|_| wants(Part::Config)) {
        let supported = crate::forest::engines::require_supported_file(binary);
        checks.note("config", "engine.binary", supported.map(|()| binary.display().to_string()));
    }
    match config.and_then(|config| config.provider) {
        Some(config::Provider::Ssh) => ssh::check::check(&mut checks, wants).await,
        // Without a remote provider, report what planting in the cloud would require.
        Some(config::Provider::Hetzner | config::Provider::Local) | None => {
            hetzner::check::check(&mut checks, wants, fix).await;
        }
    }
    checks.done()
}

/// Maximum wait for a newly created host name to propagate through DNS.
const COMING: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(1);

/// Waits until the configured share responds.
///
/// # Errors
/// Returns the last error if the share is still unavailable after the timeout.
pub(crate) async fn answers(cx: &Context<'_>) -> Result<(), Failure> {
    let (site, begun) = (Site::open(cx.named, cx.env)?, Instant::now());
    let mut progress = cx.ui.progress();
    loop {
        match site.has_directory() {
            Ok(_) => return Ok(()),
            Err(err) if begun.elapsed() >= COMING => return Err(err),
            Err(err) => progress.at("registry", &err.message),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the error for an operation on a forest that morpheus did not plant.
pub(crate) fn others(forest: &ForestId) -> Failure {
    let message = format!("forest {forest} was not planted by morpheus, so morpheus cannot manage its nodes");
    Failure::new(Reason::NotSupported, message)
}

/// Runs a command on the forest `name`. The configured registry is consulted only if there is no local forest of that
/// name.
///
/// # Errors
/// Returns the command's error, or a [`Failure`] that lists the known forests if none has that name.
pub(crate) async fn on(name: &str, command: &impl OnForest, cx: &Context<'_>) -> Result<Done, Failure> {
    let (mut known, id) = (Vec::new(), name.parse::<ForestId>().ok());
    if let Some(local) = here(cx.env)? {
        let registry = local.store.read()?;
        if let Some(plan) = id.as_ref().and_then(|id| local::Plan::find(&registry, id)) {
            return command.run(&local, registry, plan, cx).await;
        }
        known.extend(registry.forest_names());
    }
    if let Some(store) = configured(cx)? {
        let registry = store.read()?;
        if let Some(id) = id.filter(|id| registry.forest(id).is_some() || !registry.entries(id).is_empty()) {
            if let Some(plan) = ssh::find_plan(&registry, &id) {
                return command.run(&Machines::open(cx.named, cx.env)?, registry, plan, cx).await;
            }
            return match hetzner::record::find(&registry, &id) {
                Some(plan) => command.run(&Site::open(cx.named, cx.env)?, registry, plan, cx).await,
                None => command.run_on_strangers(&registry, &id, cx).await,
            };
        }
        known.extend(registry.forest_names());
    }
    Err(Failure::unknown(Reason::ForestUnknown, name, &known))
}

/// A command that creates a forest.
pub(crate) trait Anywhere {
    /// Runs the command. `taken_names` holds the names of forests outside this provider's registry.
    async fn run<P: Provider>(
        &self,
        provider: &P,
        taken: &[String],
        cx: &Context<'_>,
    ) -> Result<Done, Failure>;
}

/// Runs a command that creates a forest at the provider `provider_kind`. `engine` is the default engine for a local
/// forest.
///
/// # Errors
/// Returns the command's error, or a [`Failure`] if the provider is not configured.
pub(crate) async fn at(
    place: config::Provider,
    engine: Engine,
    command: &impl Anywhere,
    cx: &Context<'_>,
) -> Result<Done, Failure> {
    match place {
        config::Provider::Local => command.run(&Local::open(cx.env)?.with_engine(engine), &[], cx).await,
        config::Provider::Hetzner => {
            let site = Site::open(cx.named, cx.env)?;
            site.api()?;
            command.run(&site, &names_here(cx.env)?, cx).await
        }
        config::Provider::Ssh => {
            command.run(&Machines::open(cx.named, cx.env)?, &names_here(cx.env)?, cx).await
        }
    }
}

/// Lists the local forests and those in the configured registry. If that registry cannot be read, returns the local
/// forests together with the error.
///
/// # Errors
/// Returns a [`Failure`] if the local registry cannot be read, or if local forests are unsupported and the configured
/// registry cannot be read.
pub(crate) fn list(cx: &Context<'_>) -> Result<(Vec<Listed>, Option<Failure>), Failure> {
    let local = here(cx.env)?;
    let mut forests = match &local {
        Some(local) => listed_in(&local.store.read()?),
        None => Vec::new(),
    };
    for (forest, local) in forests.iter_mut().zip(local.iter().cycle()) {
        forest.running = forest
            .forest_id
            .parse()
            .ok()
            .map(|id| local.directories(&id).iter().filter(|node| local.runs(&id, node)).count());
    }
    match configured(cx).and_then(|store| store.map(|store| store.read()).transpose()) {
        Ok(registry) => forests.extend(registry.iter().flat_map(listed_in)),
        Err(failure) if local.is_none() => return Err(failure),
        Err(failure) => return Ok((forests, Some(failure))),
    }
    Ok((forests, None))
}

fn listed_in(registry: &Registry) -> Vec<Listed> {
    let ids = registry.forest_names().into_iter().filter_map(|name| name.parse().ok());
    ids.map(|id| listed(registry, &id)).collect()
}

fn listed(registry: &Registry, id: &ForestId) -> Listed {
    let record = registry.forest(id);
    let text =
        |key: &str| record.and_then(|record| record.get(key)).and_then(Value::as_str).map(str::to_owned);
    Listed {
        forest_id: id.to_string(),
        provider: text("provider"),
        location: text("location"),
        size: text("size"),
        status: text("status"),
        created_at: text("created_at"),
        nodes: members(registry, id).map_or_else(|| registry.entries(id).len(), |nodes| nodes.len()),
        running: None,
    }
}

/// Returns the members of a forest, or `None` if morpheus did not plant it.
pub(crate) fn members(registry: &Registry, id: &ForestId) -> Option<Vec<NodeId>> {
    let here = local::Plan::find(registry, id).map(|plan| plan.members);
    let there = || hetzner::record::find(registry, id).or_else(|| ssh::find_plan(registry, id));
    here.or_else(|| there().map(|plan| plan.members))
}

/// Returns the name of the only local forest, if there is exactly one and no other registry is configured.
pub(crate) fn only_one(env: &Environment) -> Option<String> {
    // Opening the local provider creates an HTTP client, which needs the TLS provider.
    crate::install_tls();
    let others = find(None, env).path.filter(|path| path.exists()).map(|path| registry::load(&path, env));
    let mut names = names_here(env).ok()?;
    (matches!(others, None | Some(Ok(None))) && names.len() == 1).then(|| names.remove(0))
}

/// Returns the names of the local forests.
fn names_here(env: &Environment) -> Result<Vec<String>, Failure> {
    let registry = here(env)?.map(|local| local.store.read()).transpose()?;
    Ok(registry.map(|registry| registry.forest_names()).unwrap_or_default())
}

/// Opens the local provider. Returns `None` if this host does not support local forests.
fn here(env: &Environment) -> Result<Option<Local>, Failure> {
    match Local::open(env) {
        Ok(local) => Ok(Some(local)),
        Err(err) if err.reason == Reason::NotSupported => Ok(None),
        Err(err) => Err(err),
    }
}

/// Opens the configured registry. Returns `None` if only the local registry exists.
fn configured(cx: &Context<'_>) -> Result<Option<Store>, Failure> {
    let Some(path) = find(cx.named, cx.env).path else {
        return Ok(None);
    };
    registry::load(&path, cx.env)?.map(Store::configured).transpose()
}
