//! Step `secrets`: bootstraps the forest exactly once and ensures that its credentials are on the share. They are
//! cached locally, and restored from the cache if the share loses them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use forest_core::authority::Authority;
use forest_core::reason::Reason;
use forest_core::registry::{
    self, Document, Door, FsDoor, Kind, Outcome, Owner, ReadError, Registry, SystemClock, UpdateError,
    UpdateOptions,
};
use forest_core::secret::Secret;
use forest_core::secrets::{self, Secrets};
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;

use super::disk::off_thread;
use super::registry::{READ, Registrar};
use super::share::hung;
use crate::cluster::machine::{ENOUGH, SecretsDue, secrets_due};
use crate::cluster::marker::{MarkerFile, Phase};
use crate::fault::{Fault, chain};
use crate::files::put;
use crate::node::{Fact, SecretsRead, Seen};
use crate::settings::EngineKind;
use crate::share::ShareDir;
use crate::steps::{Look, Looked, Step};

/// One node's access to the forest's secrets, on the share and in the local cache.
#[derive(Debug, Clone)]
pub struct SecretsKeeper {
    registrar: Registrar,
    kept: PathBuf,
}

impl SecretsKeeper {
    pub fn new(registrar: Registrar) -> Self {
        let kept = registrar.settings.state_dir.join("secrets.json");
        Self { registrar, kept }
    }

    /// Returns a fault if another live machine holds this node's entry. See [`Registrar::displaced`].
    pub async fn displaced(&self, seen: &Seen) -> Option<Fault> {
        self.registrar.displaced(seen).await
    }

    /// Returns whether the share currently has a cluster record.
    pub async fn is_founded(&self, dir: &ShareDir) -> bool {
        self.read(dir).await.is_ok_and(|secrets| secrets.record().is_some())
    }

    /// Ensures that the forest is bootstrapped and its secrets are on the share. Returns whether anything was written.
    ///
    /// # Errors
    /// Fails with `secrets_lost` if they are gone while other nodes use them, with `removed` if this node was removed,
    /// or if they cannot be written.
    pub async fn ensure(&self, dir: &ShareDir) -> Result<bool, Fault> {
        let settings = Arc::clone(&self.registrar.settings);
        let (kept, marker) = (kept(&settings.state_dir), MarkerFile::new(&settings));
        let known = kept.clone();
        let door = self.registrar.door(dir)?;
        let (limits, files) = (self.registrar.limits.clone(), self.registrar.files());
        let change = move |shared: &Secrets| {
            let registry = match registry::read::<Registry>(&door, &SystemClock, &limits, &files) {
                Ok(snapshot) => snapshot.doc,
                // On a share the CLI creates the registry, so a missing one there means that the directory is wrong.
                Err(ReadError::Missing(_)) if settings.share.is_none() => Registry::empty(),
                Err(err) => return Err(Fault::new(err.reason(), chain(&err))),
            };
            if let Some(since) = registry.tombstone(&settings.forest, &settings.node) {
                let message = format!("{} was removed from the forest at {since}", settings.node);
                return Err(Fault::new(Reason::Removed, message));
            }
            let entries = registry.entries(&settings.forest);
            // Ignore entries written by legacy tools, because those nodes have no agent and use no secrets.
            let others =
                entries.iter().any(|entry| entry.id != settings.node.as_str() && entry.instance().is_some());
            match secrets_due(shared.record().is_some(), kept.is_some(), others) {
                SecretsDue::Nothing => Ok(None),
                SecretsDue::PutBack => Ok(kept.clone()),
                SecretsDue::Refuse => {
                    let message = format!(
                        "{} is missing and this node has no cached copy; it cannot be regenerated because \
                         other nodes use its credentials",
                        secrets::files(&settings.forest).file
                    );
                    Err(Fault::new(Reason::SecretsLost, message))
                }
                SecretsDue::Found => {
                    let founding = Secret::generate().expose().to_owned();
                    // Write the marker first, because without it no node would be allowed to start the first server.
                    marker.note(&founding, Phase::Founding)?;
                    let (node, now) = (&settings.node, Timestamp::now());
                    let founded = shared.found(node, &founding, now);
                    if settings.engine.kind == EngineKind::Nimsforest {
                        return Ok(founded);
                    }
                    let is_pairing = registry.founders(&settings.forest).len() >= ENOUGH;
                    let founded =
                        if is_pairing { founded.and_then(|it| it.seeking_partner()) } else { founded };
                    let authority = Authority::generate(&settings.forest, now)
                        .map_err(|err| Fault::new(Reason::SecretsMissing, err.to_string()))?;
                    Ok(founded.and_then(|founded| founded.certified_by(&authority)))
                }
            }
        };
        self.update_knowing(dir, known, change).await
    }

    /// Applies `change` to the secrets under the lease. Returns whether they were written.
    ///
    /// # Errors
    /// Fails if `change` fails or the secrets cannot be written.
    pub async fn update(
        &self,
        dir: &ShareDir,
        change: impl FnMut(&Secrets) -> Result<Option<Secrets>, Fault> + Send + 'static,
    ) -> Result<bool, Fault> {
        self.update_knowing(dir, None, change).await
    }

    async fn update_knowing(
        &self,
        dir: &ShareDir,
        known: Option<Secrets>,
        change: impl FnMut(&Secrets) -> Result<Option<Secrets>, Fault> + Send + 'static,
    ) -> Result<bool, Fault> {
        let registrar = &self.registrar;
        let (door, limits) = (registrar.door(dir)?, registrar.limits.clone());
        let files = secrets::files(&registrar.settings.forest);
        let owner = Owner::current(&format!("forest-agent {}", registrar.settings.node));
        let what = format!("updating {}", dir.path().join(&files.file).display());
        let deadline = limits.give_up + limits.give_up / 2;
        let options = UpdateOptions { files, create_missing: true, intent: None };
        let job = move || {
            make_dir(&door)?;
            let known = known.as_ref();
            registry::update_knowing(&door, &SystemClock, &owner, &limits, &options, known, change).map_err(
                |err| match err {
                    UpdateError::Change(fault) => fault,
                    err => Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), chain(&err)),
                },
            )
        };
        let outcome = registrar.updates.run(&what, deadline, job).await.map_err(|err| hung(&err))??;
        Ok(matches!(outcome, Outcome::Committed { .. }))
    }

    /// Reads the secrets from the share.
    pub async fn current(&self, dir: &ShareDir) -> Result<Secrets, Fault> {
        self.read(dir).await.map_err(|result| match result {
            Ok(Look::Differs(fault)) | Err(fault) => fault,
            Ok(Look::Stands(detail)) => Fault::new(Reason::SecretsMissing, detail),
        })
    }

    async fn look(self, seen: Seen) -> Looked {
        let settings = &self.registrar.settings;
        if let Some(since) = &seen.removed {
            let message = format!("{} was removed from the forest at {since}", settings.node);
            return Err(Fault::new(Reason::Removed, message)).into();
        }
        let Some(dir) = &seen.dir else {
            return Err(Fault::new(Reason::SecretsMissing, "the share directory is not available yet")).into();
        };
        match self.read(dir).await {
            Ok(secrets) if secrets.record().is_some() => self.stands(secrets).await,
            Ok(_) => self.missing().into(),
            Err(result) => result.into(),
        }
    }

    /// Reads the secrets from the share. `Err` holds the check result to report if that fails.
    async fn read(&self, dir: &ShareDir) -> Result<Secrets, Result<Look, Fault>> {
        let registrar = &self.registrar;
        let (door, limits) = (registrar.door(dir).map_err(Err)?, registrar.limits.clone());
        let files = secrets::files(&registrar.settings.forest);
        let path = dir.path().join(&files.file).display().to_string();
        let read = move || registry::read::<Secrets>(&door, &SystemClock, &limits, &files);
        let read = registrar.reads.run(&format!("reading {path}"), READ, read).await;
        match read.map_err(|err| Err(hung(&err)))? {
            Ok(snapshot) => Ok(snapshot.doc),
            Err(ReadError::Missing(_)) => Err(self.missing()),
            Err(err @ ReadError::Corrupt { .. }) => {
                Err(Ok(Look::Differs(Fault::new(err.reason(), format!("{path}: {}", chain(&err))))))
            }
            Err(err) => Err(Err(Fault::new(err.reason(), chain(&err)))),
        }
    }

    fn missing(&self) -> Result<Look, Fault> {
        let file = secrets::files(&self.registrar.settings.forest).file;
        Ok(Look::Differs(Fault::new(Reason::SecretsMissing, format!("{file} does not exist yet"))))
    }

    async fn stands(&self, secrets: Secrets) -> Looked {
        let path = self.kept.clone();
        let found = off_thread(move || Ok(std::fs::read(path).unwrap_or_default())).await.unwrap_or_default();
        let (kept, text) = (self.kept.clone(), secrets.render());
        let is_kept = found == text.as_bytes();
        if !is_kept && Secrets::parse(&found).is_ok_and(|kept| secrets.recalled(&kept).is_some()) {
            let file = secrets::files(&self.registrar.settings.forest).file;
            let message = format!("{file} is older than this node's cached copy: an old version was restored on the share");
            return Ok(Look::Differs(Fault::new(Reason::RegistryBehind, message))).into();
        }
        let founder = secrets.record().map_or(String::new(), |record| record.founder.clone());
        let read = SecretsRead { secrets, at: Some(Instant::now()), kept: is_kept };
        let stands = Look::Stands(format!("the forest was bootstrapped by {founder}"));
        let looked = Looked::with(Ok(stands), vec![Fact::Secrets(Arc::new(read.clone()))]);
        if is_kept {
            return looked;
        }
        looked.noting(move || match put(&kept, text.as_bytes(), 0o600) {
            Ok(()) => Ok(vec![Fact::Secrets(Arc::new(SecretsRead { kept: true, ..read }))]),
            Err(err) => {
                tracing::warn!("failed to cache the secrets, so a boot without the share would have no credentials: {}", chain(&err));
                Ok(Vec::new())
            }
        })
    }
}

/// Returns the locally cached secrets, if they contain a cluster record.
pub fn kept(state_dir: &Path) -> Option<Secrets> {
    let secrets = Secrets::parse(&std::fs::read(state_dir.join("secrets.json")).ok()?).ok()?;
    secrets.record().is_some().then_some(secrets)
}

fn make_dir(door: &FsDoor) -> Result<(), Fault> {
    match door.mkdir(secrets::DIR) {
        Err(err) if err.kind != Kind::Exists => Err(Fault::new(err.reason(), chain(&err))),
        _ => Ok(()),
    }
}

pub struct SecretsStep(SecretsKeeper);

impl SecretsStep {
    pub fn new(keeper: SecretsKeeper) -> Self {
        Self(keeper)
    }
}

impl Step for SecretsStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        self.0.clone().look(seen).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        let keeper = self.0.clone();
        async move {
            let Some(dir) = &seen.dir else {
                return Err(Fault::new(Reason::SecretsMissing, "the share directory is no longer available"));
            };
            Ok(match keeper.ensure(dir).await? {
                true => "wrote the forest's secrets".to_owned(),
                false => "the forest's secrets already exist".to_owned(),
            })
        }
        .boxed()
    }
}
