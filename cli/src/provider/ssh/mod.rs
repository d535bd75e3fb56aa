//! The SSH provider, which installs and uninstalls `forest-agent` on existing machines.
//!
//! The mapping from nodes to machines is stored only on the CLI host (`inventory`). Nodes can write to the registry, so
//! a compromised node could otherwise redirect commands that run as root. Binaries also come from the CLI host, over
//! SSH.

pub(super) mod check;
mod choice;
mod install;
mod known;
mod login;
mod provider;

use std::path::{Path, PathBuf};

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{Door as _, Kind, Registry};
use forest_core::secrets;

use self::known::Known;
use self::login::Login;
use crate::config::registry::{Share, load, storage};
use crate::config::{Config, Engine, RegistryAt, find};
use crate::environment::Environment;
use crate::failure::{Failure, chain};
use crate::forest::probe::Http;
use crate::forest::{record, shelf};
use crate::store::{Store, failed};
use crate::webdav::{Client, WebDav, dirs};

/// Provider name in the records of SSH forests.
const PROVIDER: &str = "ssh";

/// Desired state of an SSH forest.
type Plan = record::Plan<Option<shelf::Programs>>;

/// Returns a forest's desired state if it is an SSH forest.
#[must_use]
pub(super) fn find_plan(registry: &Registry, forest: &ForestId) -> Option<Plan> {
    Plan::find(registry, forest).filter(|plan| plan.provider == PROVIDER)
}

/// The way in which nodes access the registry.
enum Way {
    /// The agents mount this SMB share.
    Share(Share),
    /// The directory is already mounted at the same path on the CLI host and the machines. Holds the path of the
    /// registry file.
    Path(PathBuf),
}

/// The SSH provider: its configuration and clients.
pub struct Machines {
    /// SSH destinations from the configuration.
    configured: Vec<String>,
    engine: Engine,
    way: Way,
    /// WebDAV backend for creating the share's directory, if the registry is on a Storage Box.
    door: Option<WebDav>,
    store: Store,
    http: Http,
    known: Known,
    login: Login,
    env: Environment,
}

impl Machines {
    /// Loads the configuration and creates the clients, without contacting any machine.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the missing or invalid setting and how to set it.
    pub(crate) fn open(named: Option<&Path>, env: &Environment) -> Result<Self, Failure> {
        let path = find(named, env).file()?;
        let config = Config::load(&path, env)?;
        let (at, way, door) = match (storage(&path, env)?, load(&path, env)?) {
            (Some((place, login, share)), _) => {
                let client = Client::new(&place, login.clone())?;
                let door = WebDav::new(place.clone(), Box::new(client));
                (RegistryAt::Storagebox(place, login), Way::Share(share), Some(door))
            }
            (None, Some(RegistryAt::Directory(file))) => {
                (RegistryAt::Directory(file.clone()), Way::Path(file), None)
            }
            _ => {
                let message = format!(
                    "{}: the nodes of a forest need a shared directory; either set registry.type to \
                     storagebox with url, username and password, or mount a directory at the same path on \
                     this machine and on every node, then set registry.type to local and registry.path to a \
                     registry.json in it",
                    path.display()
                );
                return Err(Failure::new(Reason::ConfigInvalid, message));
            }
        };
        Ok(Self {
            configured: config.machines,
            engine: config.engine,
            way,
            door,
            store: Store::configured(at)?,
            http: Http::new()?,
            known: Known::new(env)?,
            login: Login::new(env)?,
            env: env.clone(),
        })
    }

    /// Reads the registry. Returns an empty one if the share's directory does not exist yet.
    fn registry(&self) -> Result<Registry, Failure> {
        match self.door.as_ref().map(|door| door.list("")) {
            Some(Err(err)) if err.kind == Kind::NotFound => Ok(forest_core::registry::Document::empty()),
            Some(Err(err)) => Err(Failure::new(err.reason(), chain(&err))),
            _ => self.store.read(),
        }
    }

    fn make_directories(&self) -> Result<(), Failure> {
        let Some(door) = &self.door else { return Ok(()) };
        dirs::make(door).map_err(|err| failed(&err))?;
        // Check conformance first, so that nothing is stored on a server that could lose updates.
        door.prove().map_err(|err| failed(&err))?;
        match door.mkdir(secrets::DIR) {
            Err(err) if err.kind != Kind::Exists => Err(failed(&err)),
            _ => Ok(()),
        }
    }
}
