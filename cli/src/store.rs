//! The registry client of the commands. It reads and updates the registry and the secrets on any backend, with the same
//! update algorithm as every other writer.

use std::path::Path;
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{
    Clock as _, Document, Door, DoorError, Files, FsDoor, Kind, Limits, Outcome, Owner, Queue, ReadError,
    Registry, SystemClock, UpdateError, UpdateOptions, edit_forest, read, update, whole,
};
use forest_core::secret::Secret;
use forest_core::secrets::{self, Secrets};
use serde_json::{Map, Value};

use crate::config::RegistryAt;
use crate::failure::{Failure, chain};
use crate::files;
use crate::ui::interrupt;
use crate::webdav::{Client, WebDav};

/// Maximum wait for the lease during a trial update.
const REHEARSAL: Duration = Duration::from_secs(10);

/// A client for the directory that holds the registry and the secrets.
pub struct Store {
    door: Box<dyn Door>,
    files: Files,
    /// The cached registries of local nodes.
    copies: Vec<Registry>,
}

impl Store {
    /// Opens the registry of the local forests, creating its directory if needed. Local writers take turns through the
    /// `queue` lock. Data that the registry has lost is restored from `node_caches`, the caches of local nodes, including
    /// stopped ones.
    pub fn local(registry: &Path, queue: &Path, copies: Vec<Registry>) -> Result<Self, Failure> {
        files::make_dir(registry.parent().unwrap_or(Path::new("/")))?;
        let store = Self::directory(registry, Some(Arc::new(Queue::new(queue.to_owned()))))?;
        Ok(Self { copies, ..store })
    }

    /// Opens the configured registry. A remote server is not contacted yet.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the directory does not exist or the HTTP client cannot be created.
    pub fn configured(at: RegistryAt) -> Result<Self, Failure> {
        match at {
            RegistryAt::Directory(path) => Self::directory(&path, None),
            RegistryAt::Storagebox(place, login) => {
                let client = Client::new(&place, login)?;
                let files = Files::of(place.file());
                Ok(Self { door: Box::new(WebDav::new(place, Box::new(client))), files, copies: Vec::new() })
            }
        }
    }

    fn directory(file: &Path, queue: Option<Arc<Queue>>) -> Result<Self, Failure> {
        let dir = file.parent().unwrap_or(Path::new("/"));
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let door = FsDoor::open(dir, queue).map_err(|err| failed(&err))?;
        Ok(Self { door: Box::new(door), files: Files::of(&name), copies: Vec::new() })
    }

    /// Returns the registry with lost data restored from the local nodes' caches, or `None` if nothing was lost.
    fn recalled(&self, registry: &Registry) -> Option<Registry> {
        self.copies
            .iter()
            .fold(None, |whole, copy| whole.as_ref().unwrap_or(registry).recalled(copy).or(whole))
    }

    /// Reads the current registry. A missing file counts as an empty registry, unless a last good copy exists. A
    /// missing directory is an error.
    pub fn read(&self) -> Result<Registry, Failure> {
        let found = match read(&*self.door, &SystemClock, &Limits::default(), &self.files) {
            Ok(snapshot) => {
                let whole = whole(&*self.door, &self.files, &snapshot.doc).map_err(|err| failed(&err))?;
                whole.unwrap_or(snapshot.doc)
            }
            Err(ReadError::Missing(absent)) if !absent.copy => {
                self.door.list("").map(|_| Registry::empty()).map_err(|err| failed(&err))?
            }
            Err(ReadError::Unreadable(err)) => return Err(failed(&err)),
            Err(err) => return Err(Failure::new(err.reason(), self.sentence(&err))),
        };
        Ok(self.recalled(&found).unwrap_or(found))
    }

    /// Updates the registry, waiting up to two minutes for other writers.
    ///
    /// # Errors
    /// Returns the change's own error, or a [`Failure`] that explains what blocked the update.
    pub fn update(
        &self,
        mut change: impl FnMut(&Registry) -> Result<Option<Registry>, Failure>,
    ) -> Result<(), Failure> {
        let options = UpdateOptions { create_missing: true, files: self.files.clone(), intent: None };
        self.change(&options, |found| {
            let whole = self.recalled(found);
            Ok(change(whole.as_ref().unwrap_or(found))?.or(whole))
        })
    }

    /// Reads the secrets of `forest`.
    ///
    /// # Errors
    /// Returns a [`Failure`] if they are missing or unreadable.
    pub fn secrets(&self, forest: &ForestId) -> Result<Secrets, Failure> {
        let files = secrets::files(forest);
        match read::<Secrets>(&*self.door, &SystemClock, &Limits::default(), &files) {
            Ok(snapshot) => Ok(snapshot.doc),
            Err(ReadError::Unreadable(err)) => Err(failed(&err)),
            Err(err) => {
                let reason = match &err {
                    ReadError::Missing(_) => Reason::SecretsMissing,
                    _ => err.reason(),
                };
                Err(Failure::new(reason, format!("{}: {}", self.door.shown(&files.file), chain(&err))))
            }
        }
    }

    /// Updates the secrets of `forest`, which must already exist.
    pub fn update_secrets(
        &self,
        forest: &ForestId,
        change: impl FnMut(&Secrets) -> Result<Option<Secrets>, Failure>,
    ) -> Result<(), Failure> {
        self.change(&UpdateOptions { files: secrets::files(forest), ..UpdateOptions::default() }, change)
    }

    /// Stores environment variables for the engines of `forest`, creating its secrets file if needed.
    pub fn put_variables(&self, forest: &ForestId, values: &[(String, Secret)]) -> Result<(), Failure> {
        match self.door.mkdir(secrets::DIR) {
            Err(err) if err.kind != Kind::Exists => return Err(failed(&err)),
            _ => {}
        }
        let set = |(name, value): &(String, Secret)| (name.clone(), Some(value.clone()));
        let values: Vec<_> = values.iter().map(set).collect();
        let options = UpdateOptions { create_missing: true, files: secrets::files(forest), intent: None };
        self.change(&options, |found: &Secrets| Ok(found.with_variables(&values)))
    }

    fn change<D: Document>(
        &self,
        options: &UpdateOptions,
        change: impl FnMut(&D) -> Result<Option<D>, Failure>,
    ) -> Result<(), Failure> {
        changed(&*self.door, &Limits::default(), options, change)
    }

    /// Deletes the secrets of `forest`, including backup and quarantined copies. Missing secrets are not an error.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the file that could not be deleted.
    pub fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure> {
        let files = secrets::files(forest);
        let copies = format!("{}.corrupt-", files.file);
        let names = match self.door.list(secrets::DIR) {
            Ok(names) => names,
            Err(err) if err.kind == Kind::NotFound => return Ok(()),
            Err(err) => return Err(failed(&err)),
        };
        let paths = names.into_iter().map(|name| format!("{}/{name}", secrets::DIR));
        let of_it =
            |path: &String| *path == files.file || *path == files.last_good || path.starts_with(&copies);
        for path in paths.filter(of_it) {
            match self.door.remove(&path) {
                Err(err) if err.kind != Kind::NotFound => return Err(failed(&err)),
                _ => {}
            }
        }
        // This succeeds only if the directory is empty.
        let _ = self.door.rmdir(secrets::DIR);
        Ok(())
    }

    fn sentence(&self, err: &dyn std::error::Error) -> String {
        format!("{}: {}", self.door.shown(&self.files.file), chain(err))
    }
}

/// Runs a trial update on a backend. It takes the real lease, writes and replaces a scratch document, and deletes it
/// again.
///
/// # Errors
/// Returns the [`Failure`] that a real update would return. If the lease stays held for several seconds, the error
/// names its holder.
pub fn rehearse(door: &dyn Door) -> Result<(), Failure> {
    // Delay an interruption until the scratch files are deleted.
    let _under_way = interrupt::Change::begin();
    // Later lease holders clean up files with this prefix.
    let file = format!(".registry.gone.{:032x}.json", rand::random::<u128>());
    let files = Files { last_good: format!("{file}.good"), file };
    let options = UpdateOptions { create_missing: true, files, intent: None };
    let limits = Limits { give_up: REHEARSAL, ..Limits::default() };
    let written = ["first", "second"].into_iter().try_for_each(|status| {
        changed(door, &limits, &options, |registry: &Registry| {
            let forest =
                ForestId::from_str("check").map_err(|err| Failure::new(Reason::Usage, err.to_string()))?;
            let edit =
                |record: &mut Map<String, Value>| drop(record.insert("status".to_owned(), status.into()));
            Ok(edit_forest(registry, &forest, SystemClock.now(), edit))
        })
    });
    for path in [&options.files.file, &options.files.last_good] {
        match door.remove(path) {
            Err(err) if err.kind != Kind::NotFound => {
                tracing::warn!(err = chain(&err), "failed to delete a scratch file from the share");
            }
            _ => {}
        }
    }
    written
}

fn changed<D: Document>(
    door: &dyn Door,
    limits: &Limits,
    options: &UpdateOptions,
    change: impl FnMut(&D) -> Result<Option<D>, Failure>,
) -> Result<(), Failure> {
    let _under_way = interrupt::Change::begin();
    match update(door, &SystemClock, &Owner::current("morpheus"), limits, options, change) {
        Ok(Outcome::Unchanged | Outcome::Committed { .. }) => Ok(()),
        Err(UpdateError::Change(failure)) => Err(failure),
        Err(UpdateError::Door(err)) => Err(failed(&err)),
        Err(err) => {
            let sentence = format!("{}: {}", door.shown(&options.files.file), chain(&err));
            Err(Failure::new(err.reason().unwrap_or(Reason::RegistryWrite), sentence))
        }
    }
}

/// Converts a backend error, which already names its path or URL, to a command error.
pub fn failed(err: &DoorError) -> Failure {
    let reason = err.reason();
    let sentence = chain(err);
    match reason {
        Reason::RegistryServerUnfit | Reason::ShareFormat => {
            Failure::new(reason, format!("{sentence}; {}", reason.remedy()))
        }
        _ => Failure::new(reason, sentence),
    }
}
