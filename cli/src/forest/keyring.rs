//! The credentials of a forest's external clients on the operator's machine: each user's nkey seed, the forest's CA
//! certificate, and a `nats` CLI context per user. All files have mode 0600.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::secrets::{PublicKey, UserName};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;

/// The name prefix of temporary files.
const UNFINISHED: &str = ".new.";

/// The client credentials of one forest.
pub(crate) struct Keyring {
    forest: ForestId,
    dir: PathBuf,
    contexts: PathBuf,
}

impl Keyring {
    /// Locates the keyring under the XDG configuration directory.
    ///
    /// # Errors
    /// Returns a [`Failure`] if neither `HOME` nor `XDG_CONFIG_HOME` is set.
    pub(crate) fn of(forest: &ForestId, env: &Environment) -> Result<Self, Failure> {
        let config = env.xdg("XDG_CONFIG_HOME", ".config").ok_or_else(|| {
            Failure::new(
                Reason::LocalState,
                "cannot locate the directory for user keys: neither HOME nor XDG_CONFIG_HOME is set",
            )
        })?;
        Ok(Self {
            forest: forest.clone(),
            dir: config.join("morpheus/clients").join(forest.as_str()),
            contexts: config.join("nats/context"),
        })
    }

    /// Returns the path of a user's seed file.
    pub(crate) fn seed(&self, name: &UserName) -> PathBuf {
        self.dir.join(format!("{name}.nk"))
    }

    /// Returns the path of the forest's CA certificate.
    pub(crate) fn authority(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the name of a user's context, `FOREST.USER`. It is unambiguous because neither part contains a dot.
    pub(crate) fn context(&self, name: &UserName) -> String {
        format!("{}.{name}", self.forest)
    }

    /// Returns the description that marks a context as written by morpheus. A context without it belongs to the
    /// operator.
    fn description(&self, name: Option<&UserName>) -> String {
        match name {
            Some(name) => format!("morpheus: user {name} of forest {}", self.forest),
            None => format!("morpheus: local forest {}", self.forest),
        }
    }

    /// Returns the public key of a user, or `None` if its seed is not on this machine.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the file is unreadable or does not contain a valid seed.
    pub(crate) fn key(&self, name: &UserName) -> Result<Option<PublicKey>, Failure> {
        let path = self.seed(name);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(err) if err.kind() == ErrorKind::NotFound => return Ok(None),
            Err(err) => return Err(Failure::state("read", &path, &err)),
        };
        let key = KeyPair::from_seed(text.trim()).map_err(|_| {
            let message =
                format!("{} does not contain a valid nkey seed; delete it and run this command again", path.display());
            Failure::new(Reason::LocalState, message)
        })?;
        public(&key).map(Some)
    }

    /// Generates a key for a user, saves the seed, and returns the public key.
    pub(crate) fn make(&self, name: &UserName) -> Result<PublicKey, Failure> {
        let key = KeyPair::new_user();
        let seed = key.seed().map_err(|err| Failure::new(Reason::LocalState, err.to_string()))?;
        files::make_dir(&self.dir)?;
        // Delete the temporary files of interrupted runs, because they may contain seeds.
        for left in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if left.file_name().to_string_lossy().starts_with(UNFINISHED) {
                remove(&left.path())?;
            }
        }
        files::replace(&self.seed(name), &format!("{seed}\n"))?;
        public(&key)
    }

    /// Writes the CA certificates with which clients verify the forest's servers.
    pub(crate) fn trust(&self, authority: &str) -> Result<(), Failure> {
        files::make_dir(&self.dir)?;
        files::replace(&self.authority(), authority)
    }

    /// Writes a user's context with these servers, and returns its name. Returns `None` without writing if the operator
    /// has their own context of that name.
    pub(crate) fn write(
        &self,
        name: &UserName,
        inbox: &str,
        servers: &str,
    ) -> Result<Option<String>, Failure> {
        let text = json!({
            "description": self.description(Some(name)),
            "url": servers,
            "nkey": self.seed(name),
            "ca": self.authority(),
            "inbox_prefix": inbox,
        });
        self.put(self.context(name), &text)
    }

    /// Writes a context, named after the forest, for local clients that need no key.
    pub(crate) fn write_local(&self, servers: &str) -> Result<Option<String>, Failure> {
        let text = json!({"description": self.description(None), "url": servers});
        self.put(self.forest.to_string(), &text)
    }

    fn put(&self, context: String, text: &Value) -> Result<Option<String>, Failure> {
        let path = self.file_of(&context);
        if path.exists() && !is_described(&path, text["description"].as_str().unwrap_or_default()) {
            return Ok(None);
        }
        files::make_dir(&self.contexts)?;
        files::replace(&path, &format!("{text:#}\n"))?;
        Ok(Some(context))
    }

    /// Deletes a user's seed and context. Deleting the last user also removes the directory.
    pub(crate) fn forget(&self, name: &UserName) -> Result<(), Failure> {
        let context = Some(self.file_of(&self.context(name)))
            .filter(|path| is_described(path, &self.description(Some(name))));
        [Some(self.seed(name)), context].into_iter().flatten().try_for_each(|path| remove(&path))?;
        if self.users().is_empty() { files::remove_dir(&self.dir) } else { Ok(()) }
    }

    /// Deletes the seeds and contexts of all users, and the context for local clients.
    pub(crate) fn forget_all(&self) -> Result<(), Failure> {
        let local = self.file_of(self.forest.as_str());
        if is_described(&local, &self.description(None)) {
            remove(&local)?;
        }
        self.users().iter().try_for_each(|name| self.forget(name))
    }

    /// Returns the users whose seeds are on this machine, sorted by name.
    pub(crate) fn users(&self) -> Vec<UserName> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let name = |file: fs::DirEntry| file.file_name().to_str()?.strip_suffix(".nk")?.parse().ok();
        let mut users: Vec<_> = files.filter_map(name).collect();
        users.sort();
        users
    }

    fn file_of(&self, context: &str) -> PathBuf {
        self.contexts.join(format!("{context}.json"))
    }
}

fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(err) if err.kind() != ErrorKind::NotFound => Err(Failure::state("remove", path, &err)),
        _ => Ok(()),
    }
}

fn public(key: &KeyPair) -> Result<PublicKey, Failure> {
    key.public_key().parse().map_err(|err| Failure::new(Reason::LocalState, format!("invalid user key: {err}")))
}

fn is_described(context: &Path, description: &str) -> bool {
    let text = fs::read(context).unwrap_or_default();
    let text: Value = serde_json::from_slice(&text).unwrap_or_default();
    text["description"] == description
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn seed_and_context_exist_until_the_user_is_deleted() {
        let home = tempfile::tempdir().unwrap();
        let env = Environment::from([("XDG_CONFIG_HOME", home.path().to_str().unwrap())]);
        let ring = Keyring::of(&"grove".parse().unwrap(), &env).unwrap();
        let (app, shop): (UserName, UserName) = ("app".parse().unwrap(), "shop".parse().unwrap());
        assert_eq!(ring.key(&app).unwrap(), None);
        let key = ring.make(&app).unwrap();
        assert_eq!(ring.key(&app).unwrap(), Some(key));
        assert_eq!(fs::metadata(ring.seed(&app)).unwrap().permissions().mode() & 0o777, 0o600);
        ring.make(&shop).unwrap();
        ring.trust("PEM").unwrap();
        assert_eq!(ring.write(&app, "_INBOX", "tls://192.0.2.1:4224").unwrap().as_deref(), Some("grove.app"));
        let context = home.path().join("nats/context/grove.app.json");
        let text: Value = serde_json::from_slice(&fs::read(&context).unwrap()).unwrap();
        assert_eq!(
            (text["url"].as_str(), text["nkey"].as_str()),
            (Some("tls://192.0.2.1:4224"), ring.seed(&app).to_str())
        );
        let own = home.path().join("nats/context/grove.shop.json");
        fs::write(&own, r#"{"description":"mine"}"#).unwrap();
        assert_eq!(ring.write(&shop, "_INBOX", "tls://192.0.2.1:4224").unwrap(), None);
        ring.forget(&app).unwrap();
        assert!(!context.exists() && ring.authority().exists());
        ring.forget_all().unwrap();
        assert!(own.exists() && !home.path().join("morpheus/clients/grove").exists());
    }

    #[test]
    fn invalid_seed_error_names_the_file_but_hides_its_contents() {
        let home = tempfile::tempdir().unwrap();
        let env = Environment::from([("HOME", home.path().to_str().unwrap())]);
        let ring = Keyring::of(&"grove".parse().unwrap(), &env).unwrap();
        let app = "app".parse().unwrap();
        ring.make(&app).unwrap();
        fs::write(ring.seed(&app), "SUNOSEED").unwrap();
        let failure = ring.key(&app).unwrap_err();
        assert!(failure.message.contains("app.nk") && !failure.message.contains("SUNOSEED"), "{failure}");
    }
}
