//! Step `registry`: ensures that the registry is intact and has an up-to-date entry for this node.

use std::convert::Infallible;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::registry::{
    self, Action, Change, Claim, ClaimError, Entry, Files, FsDoor, Limits, Outcome, Owner, Ports, Probes,
    Queue, ReadError, Registry, Snapshot, SystemClock, UpdateError, UpdateOptions, claim,
};
use forest_core::secrets::{self, Secrets};
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::Value;

use super::kept::Kept;
use super::secrets::kept as kept_secrets;
use super::share::hung;
use crate::engine::{certificate, writer};
use crate::fault::{Fault, SUDO, chain};
use crate::node::{Fact, LastRead, Place, Seen};
use crate::removal;
use crate::settings::Settings;
use crate::share::ShareDir;
use crate::share::lane::Lane;
use crate::steps::{Look, Looked, Step};
use overruled::Overruled;

mod others;
mod overruled;

/// Timeout for a read. It includes two seconds of retries after a torn read.
pub(super) const READ: Duration = Duration::from_secs(5);
/// Maximum rounds of probing conflicting entries for liveness. New conflicts may appear between rounds.
const PROBE_ROUNDS: usize = 4;

/// One node's client for reading the registry and registering in it. Used by both the daemon and `forest-agent
/// register`.
#[derive(Debug, Clone)]
pub struct Registrar {
    pub(super) settings: Arc<Settings>,
    instance: Arc<str>,
    pub(super) limits: Limits,
    queue: Arc<Queue>,
    pub(super) reads: Arc<Lane>,
    pub(super) updates: Arc<Lane>,
    overruled: Arc<Mutex<Overruled>>,
    /// Whether the entry has been in sync at any time since this process started.
    stood: Arc<AtomicBool>,
}

/// The result of a registration.
#[derive(Debug, Clone)]
pub struct Claimed {
    pub action: Action,
    pub entry: Value,
    /// Description of any repair that was made to the registry.
    pub restored: Option<String>,
}

impl Registrar {
    /// Creates the client. `read_worker` is the I/O worker shared by all checks, so a hung share blocks only one thread.
    pub fn new(settings: Arc<Settings>, limits: Limits, reads: Arc<Lane>) -> Self {
        let queue = Arc::new(Queue::new(super::queue::path(&settings)));
        let instance = super::instance(&settings.state_dir).into();
        let updates = Arc::new(Lane::new("registry-update"));
        let (overruled, stood) = (Arc::default(), Arc::default());
        Self { settings, instance, limits, queue, reads, updates, overruled, stood }
    }

    pub(super) fn files(&self) -> Files {
        Files::of(&self.settings.registry.file_name().unwrap_or_default().to_string_lossy())
    }

    pub(super) fn door(&self, dir: &ShareDir) -> Result<FsDoor, Fault> {
        let fd = dir.as_fd().try_clone_to_owned().map_err(|err| {
            Fault::new(Reason::RegistryUnreadable, format!("failed to open {}: {err}", dir.path().display()))
        })?;
        Ok(FsDoor::new(fd, dir.path(), Some(Arc::clone(&self.queue))))
    }

    /// Reads the registry and lists the quarantined corrupt copies next to it.
    ///
    /// # Errors
    /// Fails with `registry_hung` on a timeout, or if the directory cannot be opened. Read errors are in the inner
    /// result.
    pub async fn read(
        &self,
        dir: &ShareDir,
    ) -> Result<(Result<Snapshot<Registry>, ReadError>, Vec<String>), Fault> {
        let (door, files, limits) = (self.door(dir)?, self.files(), self.limits.clone());
        let what = format!("reading {}", self.settings.registry.display());
        let read = move || {
            let snapshot = registry::read::<Registry>(&door, &SystemClock, &limits, &files);
            let copies = registry::corrupt_copies(&door, &files).unwrap_or_default();
            (snapshot, copies)
        };
        self.reads.run(&what, READ, read).await.map_err(|err| hung(&err))
    }

    /// Returns the change that registering would make to `registry`, after probing any conflicting entries.
    ///
    /// # Errors
    /// Fails with `removed`, `id_conflict` or `address_conflict` if the node cannot register.
    pub async fn plan(&self, registry: &Registry, place: &Place) -> Result<(Change, Probes), Fault> {
        let mut probes = Probes::default();
        for _ in 0..PROBE_ROUNDS {
            match claim(registry, &self.claim(place, probes.clone())) {
                Err(ClaimError::NeedsProbe(entries)) => self.ask(entries, &mut probes).await,
                result => return Ok((result.map_err(|err| claim_fault(&err))?, probes)),
            }
        }
        Err(restless())
    }

    /// Writes this node's entry with the full update algorithm, and restores anything from `cached` that the registry
    /// has lost. A missing registry is created only if the directory is certainly the right one.
    ///
    /// # Errors
    /// Fails if the registration is refused or the update fails. No data is lost in that case.
    pub async fn register(
        &self,
        dir: &ShareDir,
        place: &Place,
        known: Option<Arc<Registry>>,
    ) -> Result<Claimed, Fault> {
        let (mut probes, mut silent) = (Probes::default(), Vec::new());
        for _ in 0..PROBE_ROUNDS {
            match self.update(dir, self.claim(place, probes.clone()), known.clone()).await? {
                Ok(claimed) => {
                    self.overruled().note(silent, &place.address.to_string(), Instant::now());
                    return Ok(claimed);
                }
                Err(entries) => {
                    let same = entries.iter().filter(|entry| entry.id == self.settings.node.as_str());
                    silent.extend(same.map(|entry| entry.ip.clone()));
                    self.ask(entries, &mut probes).await;
                }
            }
        }
        Err(restless())
    }

    /// Repairs a corrupt registry without registering. Used before the forest's secrets are known.
    async fn settle(&self, dir: &ShareDir) -> Result<String, Fault> {
        let outcome = self.change(dir, |_| None).await?;
        Ok(restored(&outcome).unwrap_or_else(|| "the registry is unchanged".to_owned()))
    }

    /// Applies `change` with the full update algorithm. A missing registry is not created.
    ///
    /// # Errors
    /// Fails if the update fails or times out. No data is lost in that case.
    pub async fn change(
        &self,
        dir: &ShareDir,
        change: impl Fn(&Registry) -> Option<Registry> + Send + 'static,
    ) -> Result<Outcome, Fault> {
        let (door, limits) = (self.door(dir)?, self.limits.clone());
        let options = UpdateOptions { files: self.files(), ..UpdateOptions::default() };
        let owner = Owner::current(&format!("forest-agent {}", self.settings.node));
        let what = format!("updating {}", self.settings.registry.display());
        let deadline = limits.give_up + limits.give_up / 2;
        let job = move || {
            registry::update(&door, &SystemClock, &owner, &limits, &options, |registry: &Registry| {
                Ok::<_, Infallible>(change(registry))
            })
        };
        let settled = self.updates.run(&what, deadline, job).await.map_err(|err| hung(&err))?;
        settled.map_err(|err| Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), chain(&err)))
    }

    /// Makes one update attempt. The inner `Err` lists conflicting entries that must be probed first.
    async fn update(
        &self,
        dir: &ShareDir,
        claim: Claim,
        known: Option<Arc<Registry>>,
    ) -> Result<Result<Claimed, Vec<Entry>>, Fault> {
        let door = self.door(dir)?;
        let (limits, files, settings) = (self.limits.clone(), self.files(), Arc::clone(&self.settings));
        let owner = Owner::current(&format!("forest-agent {}", self.settings.node));
        let what = format!("updating {}", self.settings.registry.display());
        // The update has its own timeout, and handling corrupt content takes additional time.
        let deadline = 2 * limits.give_up + 4 * limits.stale;
        let job = move || {
            let (mut action, mut entry) = (Action::None, Value::Null);
            let create_missing =
                settings.share.is_none() || (known.is_some() && is_home(&door, &settings, &limits));
            let options = UpdateOptions { create_missing, files, intent: Some(claim.intent()) };
            let change = |registry: &Registry| {
                let change = registry::claim(registry, &claim)?;
                // Keep the earlier action if a retry finds nothing to do, because the change was then made by or for
                // this update.
                if change.action != Action::None || action == Action::None {
                    action = change.action;
                }
                entry = change.entry;
                Ok(change.registry)
            };
            let known = known.as_deref();
            let outcome =
                registry::update_knowing(&door, &SystemClock, &owner, &limits, &options, known, change)?;
            let lost = action == Action::None && outcome != Outcome::Unchanged;
            let restored =
                restored(&outcome).or_else(|| lost.then(|| "restored lost registry data from this node's cache".to_owned()));
            Ok(Claimed { action, entry, restored })
        };
        match self.updates.run(&what, deadline, job).await.map_err(|err| hung(&err))? {
            Ok(claimed) => Ok(Ok(claimed)),
            Err(UpdateError::Change(ClaimError::NeedsProbe(entries))) => Ok(Err(entries)),
            Err(UpdateError::Change(err)) => Err(claim_fault(&err)),
            Err(err) => Err(Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), chain(&err))),
        }
    }

    fn claim(&self, place: &Place, probes: Probes) -> Claim {
        let (listen, written) = (self.settings.listen, writer::noted(&self.settings));
        Claim {
            forest: self.settings.forest.clone(),
            node: self.settings.node.clone(),
            address: place.address,
            sends_from: place.sends_from.to_vec(),
            instance: self.instance.to_string(),
            ports: Ports {
                cluster: listen.cluster.port(),
                monitor: listen.monitor.port(),
                health: listen.health.port(),
                // Report this together with the version, so that a new node's entry is updated once instead of twice.
                https: written.map(|_| certificate::file(&self.settings).exists()).filter(|there| *there),
            },
            engine_version: written.map(|writer| writer.newest),
            engine_accepted: written.and_then(|writer| writer.accepted),
            now: Timestamp::now(),
            probes,
        }
    }
}

/// Returns whether the directory has the same bootstrap id as this node's cached secrets, which proves that it is the
/// forest's.
fn is_home(door: &FsDoor, settings: &Settings, limits: &Limits) -> bool {
    let files = secrets::files(&settings.forest);
    let founding = |secrets: &Secrets| secrets.record().map(|record| record.founding.clone());
    let shared = registry::read::<Secrets>(door, &SystemClock, limits, &files);
    let shared = shared.ok().and_then(|snapshot| founding(&snapshot.doc));
    shared.is_some() && shared == kept_secrets(&settings.state_dir).as_ref().and_then(founding)
}

fn restored(outcome: &Outcome) -> Option<String> {
    let Outcome::Committed { restored: Some(restored) } = outcome else {
        return None;
    };
    Some(match &restored.quarantined {
        Some(name) => format!(
            "restored the corrupt registry from its last good copy; the corrupt file was saved as {name}"
        ),
        None => "restored the missing registry from its last good copy".to_owned(),
    })
}

/// Remedy that gives a cloned machine its own identity.
const OF_ITS_OWN: &str = "shut down one of the two machines, or give the clone its own identity: on the clone, stop \
     forest-agent, run `rm /etc/machine-id && systemd-machine-id-setup`, empty state_dir and \
     engine.data_dir, and set a different node_id in agent.yaml";

fn claim_fault(err: &ClaimError) -> Fault {
    // Hide the message from untrusted callers, because it contains other nodes' ids and addresses.
    let fault = Fault::new(err.reason(), err.to_string()).withhold(err.reason().meaning().trim());
    match err {
        ClaimError::Copy(_) => fault.advise(OF_ITS_OWN),
        _ => fault,
    }
}

fn restless() -> Fault {
    let message =
        "failed to register: the registry entries with this node's id or address are too many to probe, \
         or keep changing";
    Fault::new(Reason::EntryDiffers, message)
}

pub struct RegistryStep {
    registrar: Registrar,
    kept: Kept,
}

impl RegistryStep {
    /// Creates the step. The last good registry is cached in `cache`.
    pub fn new(registrar: Registrar, kept: Kept) -> Self {
        Self { registrar, kept }
    }
}

impl Step for RegistryStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        look(self.registrar.clone(), self.kept.clone(), seen).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        let (registrar, known) = (self.registrar.clone(), self.kept.known());
        async move {
            let (Some(dir), Some(place)) = (&seen.dir, seen.place()) else {
                return Err(Fault::new(
                    Reason::EntryMissing,
                    "the share directory or the node's address is no longer available",
                ));
            };
            if seen.secrets.is_none() {
                return registrar.settle(dir).await;
            }
            let claimed = match registrar.register(dir, &place, known).await {
                Err(fault) if fault.reason == Reason::IdConflict => {
                    registrar.tell_of_copy(dir, &place).await?;
                    return Err(fault);
                }
                claimed => claimed?,
            };
            let restored = claimed.restored.map(|what| format!("; {what}")).unwrap_or_default();
            Ok(format!(
                "updated this node's entry in {} (action: {}){restored}",
                registrar.settings.registry.display(),
                claimed.action.as_str()
            ))
        }
        .boxed()
    }
}

async fn look(registrar: Registrar, kept: Kept, seen: Seen) -> Looked {
    let (Some(dir), Some(place)) = (&seen.dir, seen.place()) else {
        return Err(Fault::new(
            Reason::EntryMissing,
            "the share directory or the node's address is not available yet",
        ))
        .into();
    };
    let (snapshot, copies) = match registrar.read(dir).await {
        Ok(read) => read,
        Err(fault) => return Err(fault).into(),
    };
    let mut facts = vec![Fact::CorruptCopies(copies)];
    let snapshot = match snapshot {
        Ok(snapshot) => snapshot,
        // The forest's secrets are written before a new registry is created.
        Err(ReadError::Missing(_)) if seen.secrets.is_none() && registrar.settings.share.is_none() => {
            let message = "waiting for the forest's secrets before creating the registry";
            return Looked::with(Err(Fault::new(Reason::SecretsMissing, message)), facts);
        }
        Err(err) => {
            let result = match unread(&registrar, &err) {
                // The secrets come first, and an apply would only report that they are missing.
                Ok(Look::Differs(fault)) if seen.secrets.is_none() => Err(fault),
                result => result,
            };
            return Looked::with(result, facts);
        }
    };
    let Snapshot { doc, bytes, .. } = snapshot;
    // A registry that has lost data is neither acted on as it is nor cached.
    let whole = kept.known().and_then(|known| doc.recalled(&known));
    let has_lost = whole.is_some();
    let registry = whole.unwrap_or_else(|| {
        kept.saw(doc.clone());
        doc
    });
    let tombstone = registry.tombstone(&registrar.settings.forest, &registrar.settings.node);
    let removed = kept.removed(tombstone.clone()).await;
    let read = LastRead::new(&registrar.settings, registry.clone(), Some(Instant::now()));
    facts.push(Fact::Registry(Arc::new(read)));
    facts.push(Fact::Removed(removed.clone()));
    let result = match removed {
        Some(since) => Err(removal::fault(&registrar.settings, &since)),
        None if has_lost && seen.secrets.is_some() => {
            let path = registrar.settings.registry.display();
            let message = format!(
                "{path} has lost data: another program dropped keys it does not know, or an old copy was \
                 restored"
            );
            Ok(Look::Differs(Fault::new(Reason::RegistryBehind, message)))
        }
        None => compare(&registrar, &registry, &place, seen.secrets.is_some()).await,
    };
    Looked::with(result, facts).noting(move || {
        kept.keep((!has_lost).then_some(&bytes), tombstone.as_deref());
        Ok(Vec::new())
    })
}

/// Checks this node's entry in `registry`. `is_bootstrapped` says whether the forest's secrets exist.
async fn compare(
    registrar: &Registrar,
    registry: &Registry,
    place: &Place,
    founded: bool,
) -> Result<Look, Fault> {
    let settings = &registrar.settings;
    let look = match registrar.plan(registry, place).await {
        // Bootstrap first, because other nodes that see an entry assume that the forest's secrets exist.
        Ok((change, _)) if change.action == Action::Add && !founded => {
            let message = "waiting for the forest's secrets before registering this node";
            return Err(Fault::new(Reason::SecretsMissing, message));
        }
        Ok((change, _)) => {
            registrar.stood.fetch_or(change.action == Action::None, Ordering::Relaxed);
            stands_or_differs(settings, registry, &change)
        }
        // Report drift so that the apply notifies the other machine of the conflict too.
        Err(fault)
            if fault.reason == Reason::IdConflict
                && registry::tell_of_copy(registry, &registrar.claim(place, Probes::default())).is_some() =>
        {
            Look::Differs(fault)
        }
        Err(fault) => return Err(fault),
    };
    if matches!(look, Look::Stands(_))
        && settings.share.is_some()
        && registry.forest(&settings.forest).is_none()
    {
        let path = settings.registry.display();
        let message =
            format!("{path} has an entry for this node but no record of forest {}", settings.forest);
        return Err(Fault::new(Reason::ForestUnknown, message));
    }
    Ok(look)
}

/// Maps a read error to a check result. A missing or corrupt registry counts as drift, because the update algorithm
/// knows when to create a new one and when to restore the last good copy.
fn unread(registrar: &Registrar, err: &ReadError) -> Result<Look, Fault> {
    let fault = read_fault(&registrar.settings, err);
    match err {
        ReadError::Unreadable(_) => Err(fault),
        ReadError::Missing(_) if registrar.settings.share.is_none() => {
            Ok(Look::Differs(fault.advise("wait for the agent to create the registry or restore its last good copy")))
        }
        ReadError::Missing(_) | ReadError::Corrupt { .. } => Ok(Look::Differs(fault)),
    }
}

/// Converts a read error to a fault that includes the registry's path, with a remedy if permission was denied.
pub fn read_fault(settings: &Settings, err: &ReadError) -> Fault {
    let mut message = chain(err);
    let path = settings.registry.display().to_string();
    if !message.contains(&path) {
        message = format!("{path}: {message}");
    }
    let fault = Fault::new(err.reason(), message);
    let denied = matches!(err, ReadError::Unreadable(err) if err.kind == registry::Kind::Denied);
    if denied { fault.advise(SUDO) } else { fault }
}

fn stands_or_differs(settings: &Settings, registry: &Registry, change: &Change) -> Look {
    let path = settings.registry.display();
    let others = registry.entries(&settings.forest).len().saturating_sub(1);
    match &change.action {
        Action::None => Look::Stands(match others {
            0 => format!("registered in {path} as the forest's only node"),
            1 => format!("registered in {path} with 1 other node"),
            others => format!("registered in {path} with {others} other nodes"),
        }),
        Action::Add => Look::Differs(Fault::new(
            Reason::EntryMissing,
            format!("{path} has no entry for {}", settings.node),
        )),
        Action::Update | Action::Replace(_) => {
            let message = format!("the entry for {} in {path} is out of date", settings.node);
            Look::Differs(Fault::new(Reason::EntryDiffers, message))
        }
    }
}
