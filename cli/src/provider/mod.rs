//! Who has the machines of forests: this machine itself, Hetzner Cloud, or a person who has them already. The one place
//! that tells them apart: commands are written once, for any `Provider`.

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

/// What a command is run with.
pub(crate) struct Context<'a> {
    /// `--config`
    pub(crate) named: Option<&'a Path>,
    pub(crate) env: &'a Environment,
    pub(crate) ui: &'a Ui,
}

/// A command on a forest that there is.
pub(crate) trait OnForest {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure>;

    /// The same on one whose nodes have registered themselves, and whose machines are somebody else's.
    async fn run_on_strangers(
        &self,
        _: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        Err(others(forest))
    }
}

/// Where forests of a provider are recorded, and by what it is opened.
pub(crate) struct Shared {
    /// For people.
    pub(crate) name: String,
    /// The registry by WebDAV.
    pub(crate) url: String,
    pub(crate) username: String,
    pub(crate) password: Secret,
}

/// The directory of the forests on a Storage Box.
const HOME: &str = "morpheus";

/// Has such a place ready at the provider, on the Storage Box that is `named`, else on one of morpheus's own; and an account
/// there for this laptop. `kept` is its password if an earlier try got so far. It is given to `keep` before anything is made.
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

/// What is wrong with the set-up of this laptop, for whichever provider is configured.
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
        // Whoever plants nothing elsewhere yet is told what that would need.
        Some(config::Provider::Hetzner | config::Provider::Local) | None => {
            hetzner::check::check(&mut checks, wants, fix).await;
        }
    }
    checks.done()
}

/// A host that was just made takes a moment until it is known everywhere.
const COMING: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(1);

/// Waits until the place that is configured answers.
///
/// # Errors
/// What it says, or why it does not answer, once that took too long.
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

/// What is not done for a forest that somebody else planted.
pub(crate) fn others(forest: &ForestId) -> Failure {
    let message = format!("forest {forest} was not planted by morpheus: its nodes are others' business");
    Failure::new(Reason::NotSupported, message)
}

/// Runs a command on the forest `name`; the configured registry is asked only where this machine has none of that name.
///
/// # Errors
/// The command's own; [`Failure`] naming the known forests where there is none of that name.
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

/// A command that makes a forest.
pub(crate) trait Anywhere {
    /// `taken`: names that forests have which are not in the provider's registry.
    async fn run<P: Provider>(
        &self,
        provider: &P,
        taken: &[String],
        cx: &Context<'_>,
    ) -> Result<Done, Failure>;
}

/// Runs a command that makes a forest with this `engine`, if nothing else is said.
///
/// # Errors
/// The command's own; [`Failure`] where the provider is not configured.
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

/// The forests of this machine, and those of the configured registry; where that cannot be read, the others are told all
/// the same, and why.
///
/// # Errors
/// [`Failure`] where nothing can be read.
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

/// The nodes of a forest that morpheus planted.
pub(crate) fn members(registry: &Registry, id: &ForestId) -> Option<Vec<NodeId>> {
    let here = local::Plan::find(registry, id).map(|plan| plan.members);
    let there = || hetzner::record::find(registry, id).or_else(|| ssh::find_plan(registry, id));
    here.or_else(|| there().map(|plan| plan.members))
}

/// The forest of this machine, where it has one alone, and no other registry is configured.
pub(crate) fn only_one(env: &Environment) -> Option<String> {
    // Whoever opens what is here is ready to ask its nodes, too.
    crate::install_tls();
    let others = find(None, env).path.filter(|path| path.exists()).map(|path| registry::load(&path, env));
    let mut names = names_here(env).ok()?;
    (matches!(others, None | Some(Ok(None))) && names.len() == 1).then(|| names.remove(0))
}

/// What the forests of this machine are called.
fn names_here(env: &Environment) -> Result<Vec<String>, Failure> {
    let registry = here(env)?.map(|local| local.store.read()).transpose()?;
    Ok(registry.map(|registry| registry.forest_names()).unwrap_or_default())
}

/// This machine; `None` where it can have no forests.
fn here(env: &Environment) -> Result<Option<Local>, Failure> {
    match Local::open(env) {
        Ok(local) => Ok(Some(local)),
        Err(err) if err.reason == Reason::NotSupported => Ok(None),
        Err(err) => Err(err),
    }
}

/// The configured registry; `None`: there is none but that of the local forests.
fn configured(cx: &Context<'_>) -> Result<Option<Store>, Failure> {
    let Some(path) = find(cx.named, cx.env).path else {
        return Ok(None);
    };
    registry::load(&path, cx.env)?.map(Store::configured).transpose()
}
