//! The context for commands on cloud forests: the API client, SMB and WebDAV access to the share, and the registry.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{Door as _, Kind, Registry};
use forest_core::secrets;
use jiff::{SignedDuration, Timestamp};

use super::accounts::Accounts;
use super::api::storage::Storage;
use super::api::{Access, Code, Hetzner, access};
use super::handout::Records;
use super::programs::BIN;
use crate::config::registry::{Share, storage};
use crate::config::{Config, Engine, Machine, RegistryAt, find, machine, token};
use crate::environment::Environment;
use crate::failure::{Failure, chain};
use crate::forest::probe::Http;
use crate::forest::provider::{Edit, Ledger};
use crate::forest::shelf::{self, Shelved};
use crate::store::{Store, failed, rehearse};
use crate::webdav::shelf::PARTIAL;
use crate::webdav::{Client, Place, Shelf, WebDav, dirs};

/// Number of concurrent connections that a Storage Box is known to accept.
pub const CONNECTIONS: usize = 10;

/// The Hetzner provider: its configuration and clients.
pub struct Site {
    pub machine: Machine,
    pub engine: Engine,
    /// The SMB share that nodes mount.
    pub share: Share,
    /// The registry's WebDAV location.
    pub place: Place,
    /// The artifact store for binaries on the share.
    pub shelf: Shelf,
    pub store: Store,
    /// HTTP client for querying nodes.
    pub http: Http,
    /// Local records of the binaries that this CLI host has deployed.
    pub records: Records,
    pub(super) env: Environment,
    door: WebDav,
    /// The API client, or the error from creating it.
    api: Result<Hetzner, Failure>,
    /// Path of the configuration file.
    path: PathBuf,
}

impl Site {
    /// Loads the configuration and creates the clients, without making any request.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the missing or invalid setting and how to set it.
    pub fn open(named: Option<&Path>, env: &Environment) -> Result<Self, Failure> {
        let path = find(named, env).file()?;
        let config = Config::load(&path, env)?;
        let machine = machine(&path, env)?;
        let Some((place, login, share)) = storage(&path, env)? else {
            let message = format!(
                "{}: cloud forests need a share that both the CLI and the nodes can reach; set \
                 registry.type to storagebox, with url, username and password",
                path.display()
            );
            return Err(Failure::new(Reason::ConfigInvalid, message));
        };
        let client = Client::new(&place, login.clone())?;
        Ok(Self {
            machine,
            engine: config.engine,
            api: provider(Some(&path), env),
            share,
            shelf: Shelf::new(place.clone(), login.clone())?,
            store: Store::configured(RegistryAt::Storagebox(place.clone(), login))?,
            http: Http::new()?,
            records: Records::new(env),
            env: env.clone(),
            path,
            door: WebDav::new(place.clone(), Box::new(Arc::new(client))),
            place,
        })
    }

    /// Returns the Cloud API client.
    pub fn api(&self) -> Result<&Hetzner, Failure> {
        self.api.as_ref().map_err(Clone::clone)
    }

    /// Returns a client for the project's Storage Boxes.
    pub fn boxes(&self) -> Result<Storage, Failure> {
        boxes(&self.path, &self.env)
    }

    /// Returns the manager of per-node accounts, or `None` if the nodes must use the configured account.
    pub async fn accounts(&self) -> Result<Option<Accounts>, Failure> {
        let boxes = self.boxes()?;
        match Accounts::find(boxes, &self.share.username, &self.place.folders()).await {
            // The token is not allowed to access Storage Boxes.
            Err(err) if err.is(&Code::Forbidden) => Ok(None),
            found => Ok(found?),
        }
    }

    /// Returns whether the share's directory exists.
    pub fn has_directory(&self) -> Result<bool, Failure> {
        match self.door.list("") {
            Ok(_) => Ok(true),
            Err(err) if err.kind == Kind::NotFound => Ok(false),
            Err(err) => Err(Failure::new(err.reason(), chain(&err))),
        }
    }

    /// Runs the steps of a registry update in the share's directory as a test. Returns whether the server honours
    /// `If-Match`.
    pub fn try_writing(&self) -> Result<bool, Failure> {
        rehearse(&self.door)?;
        Ok(self.door.heeds_conditions())
    }

    /// Creates the share's directory and its subdirectories for binaries and secrets.
    pub fn make_directories(&self) -> Result<(), Failure> {
        dirs::make(&self.door).map_err(|err| failed(&err))?;
        // Check conformance first, so that nothing is stored on a server that could lose updates.
        self.door.prove().map_err(|err| failed(&err))?;
        for dir in [BIN, secrets::DIR] {
            match self.door.mkdir(dir) {
                Err(err) if err.kind != Kind::Exists => return Err(failed(&err)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the registry. Returns an empty one if the share's directory does not exist yet.
    pub fn registry(&self) -> Result<Registry, Failure> {
        match self.has_directory()? {
            true => self.store.read(),
            false => Ok(forest_core::registry::Document::empty()),
        }
    }

    /// Returns whether the file is more than 24 hours old, which is longer than any upload takes.
    fn is_old(&self, path: &str) -> bool {
        let modified = self.door.modified(path);
        modified.is_ok_and(|time| Timestamp::now().duration_since(time) > SignedDuration::from_hours(24))
    }

    fn remove(&self, path: &str) {
        match self.door.remove(path) {
            Err(err) if err.kind != Kind::NotFound => tracing::warn!(%err,
                "failed to delete a file from the share"),
            _ => {}
        }
    }
}

impl Ledger for Site {
    fn read(&self) -> Result<Registry, Failure> {
        self.registry()
    }

    fn update(&self, change: Edit<'_>) -> Result<(), Failure> {
        self.store.update(change)
    }

    fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure> {
        self.store.forget_secrets(forest)
    }

    /// Deletes unused binaries and abandoned uploads. After the last forest, also deletes their directories. Failures
    /// are not fatal.
    fn sweep(&self, registry: &Registry, _: &ForestId, files: &[Shelved]) {
        for file in shelf::unused(registry, files) {
            self.remove(&format!("{BIN}/{}", file.file));
        }
        let last = shelf::connections(registry) == 0;
        let names = self.door.list(BIN).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PARTIAL)) {
            let path = format!("{BIN}/{name}");
            if last || self.is_old(&path) {
                self.remove(&path);
            }
        }
        if last {
            // This removes only empty directories.
            for dir in [BIN, secrets::DIR] {
                let _ = self.door.rmdir(dir);
            }
        }
    }
}

/// Creates a Storage Box API client, with the same token as the Cloud API client.
pub fn boxes(path: &Path, env: &Environment) -> Result<Storage, Failure> {
    Storage::new(Access::storage(env, token(path, env)?)?, access::timing(env)?)
}

/// Creates a Cloud API client with the token from the environment or from the optional configuration file at `path`.
pub fn provider(path: Option<&Path>, env: &Environment) -> Result<Hetzner, Failure> {
    let configured = path.map(|path| token(path, env)).transpose()?.flatten();
    Hetzner::new(Access::find(env, configured)?, access::timing(env)?)
}
