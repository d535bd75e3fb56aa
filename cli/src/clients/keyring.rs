//! The credentials of a forest's external clients on the operator's machine: each user's nkey seed, the forest's CA
//! certificate, and the files that are derived from a seed: a `nats` CLI context, an MQTT password and the configuration
//! of a leaf node. All files have mode 0600.

use std::fs;
use std::path::{Path, PathBuf};

use forest_basics::binary::Sha256;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::nats::names::{NatsUserName, PublicNkey};
use forest_core::signed_document::{
    ExternalClientSettings, ExternalNatsUser, ForestDocument, UserCredentials,
};
use forest_core::spec::ClientProtocol;
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::clients::client_endpoints::{ClientEndpoints, render_leaf_config};
use crate::clients::passwords;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

/// The name prefix of temporary files.
const TEMP_FILE_PREFIX: &str = ".new.";
/// Number of bytes in an MQTT password, which is written in hexadecimal.
const MQTT_PASSWORD_BYTES: usize = 16;

/// The client credentials of one forest on this machine: nkey seeds, the CA certificate and `nats` CLI contexts.
pub(crate) struct ClientCredentialStore {
    forest: ForestId,
    dir: PathBuf,
    contexts_dir: PathBuf,
}

impl ClientCredentialStore {
    /// Locates a forest's client credentials under the XDG configuration directory.
    ///
    /// # Errors
    /// Returns a [`CliError`] if neither `HOME` nor `XDG_CONFIG_HOME` is set.
    pub(crate) fn for_forest(forest: &ForestId, env: &EnvironmentVariables) -> Result<Self, CliError> {
        let config = env.xdg_dir("XDG_CONFIG_HOME", ".config").ok_or_else(|| {
            CliError::new(
                Reason::LocalState,
                "cannot locate the directory for user keys: neither HOME nor XDG_CONFIG_HOME is set",
            )
        })?;
        Ok(Self {
            forest: forest.clone(),
            dir: config.join("morpheus/clients").join(forest.as_str()),
            contexts_dir: config.join("nats/context"),
        })
    }

    /// Returns the path of a user's nkey seed file.
    pub(crate) fn seed_path(&self, name: &NatsUserName) -> PathBuf {
        self.dir.join(format!("{name}.nk"))
    }

    /// Returns the path of the forest's CA certificate.
    pub(crate) fn ca_path(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the path of the CA certificate that clients need, or `None` if operating systems trust the servers.
    pub(crate) fn trusted_ca_path(&self, clients: &ExternalClientSettings) -> Option<PathBuf> {
        if clients.uses_forest_ca() {
            return Some(self.ca_path());
        }
        clients.other_private_ca().map(|_| self.supplied_ca_path())
    }

    fn supplied_ca_path(&self) -> PathBuf {
        self.dir.join("supplied-ca.pem")
    }

    /// Returns the path of a user's MQTT password.
    pub(crate) fn mqtt_password_path(&self, name: &NatsUserName) -> PathBuf {
        self.dir.join(format!("{name}.mqtt-password"))
    }

    /// Returns the path of the nats-server configuration with which a leaf node connects as a user.
    pub(crate) fn leaf_config_path(&self, name: &NatsUserName) -> PathBuf {
        self.dir.join(format!("{name}.leaf.conf"))
    }

    /// Returns the name of a user's `nats` CLI context, `FOREST.USER`. It is unambiguous because neither part contains
    /// a dot.
    pub(crate) fn context_name(&self, name: &NatsUserName) -> String {
        format!("{}.{name}", self.forest)
    }

    /// Returns the description that marks a `nats` CLI context as written by morpheus. A context without it belongs to
    /// the operator.
    fn description(&self, name: &NatsUserName) -> String {
        format!("morpheus: user {name} of forest {}", self.forest)
    }

    /// Returns the public key of a user, or `None` if its seed is not on this machine.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the file is unreadable or does not contain a valid seed.
    pub(crate) fn read_public_key(&self, name: &NatsUserName) -> Result<Option<PublicNkey>, CliError> {
        let path = self.seed_path(name);
        let Some(text) = atomic_file::read_if_exists(&path)? else { return Ok(None) };
        let key = KeyPair::from_seed(text.trim()).map_err(|_| {
            let message = format!("{} does not contain a valid nkey seed", path.display());
            let next = "delete it and run this command again";
            CliError::new(Reason::LocalState, message).with_next(next)
        })?;
        public_key_of(&key).map(Some)
    }

    /// Returns whether this machine has a seed with which `user` can log in.
    ///
    /// # Errors
    /// Fails like [`Self::read_public_key`].
    pub(crate) fn has_seed_of(&self, user: &ExternalNatsUser) -> Result<bool, CliError> {
        Ok(self.read_public_key(&user.name)?.is_some_and(|local| user.keys().any(|key| *key == local)))
    }

    /// Copies a user's seed to a directory that no command deletes, and returns the path of the copy. Returns `None` if
    /// this machine has no seed of that user.
    ///
    /// # Errors
    /// Fails like [`Self::read_public_key`], or if the copy cannot be written.
    pub(crate) fn preserve_seed(&self, name: &NatsUserName) -> Result<Option<PathBuf>, CliError> {
        let Some(key) = self.read_public_key(name)? else { return Ok(None) };
        // This is not another forest's directory, because the name of a forest contains no dot.
        let path = self.dir.with_extension("replaced").join(format!("{name}.{key}.nk"));
        atomic_file::replace_in_private_dir(&path, &format!("{}\n", self.read_seed(name)?.expose()))?;
        Ok(Some(path))
    }

    /// Generates an nkey for a user, saves the seed, and returns the public key.
    pub(crate) fn generate_key(&self, name: &NatsUserName) -> Result<PublicNkey, CliError> {
        let key = KeyPair::new_user();
        let seed = key.seed().map_err(|err| CliError::new(Reason::LocalState, err.to_string()))?;
        atomic_file::create_private_dir(&self.dir)?;
        // Delete the temporary files of interrupted runs, because they may contain seeds.
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(TEMP_FILE_PREFIX) {
                atomic_file::remove_file_if_exists(&entry.path())?;
            }
        }
        atomic_file::replace(&self.seed_path(name), &format!("{seed}\n"))?;
        public_key_of(&key)
    }

    /// Generates a user's key, and returns what the servers need in order to authenticate the user. That includes the
    /// hash of the MQTT password, so that a machine without the seed can enable MQTT later.
    pub(crate) fn generate_credentials(&self, name: &NatsUserName) -> Result<UserCredentials, CliError> {
        let key = self.generate_key(name)?;
        let hash = passwords::hash(name, &mqtt_password(&self.read_seed(name)?))?;
        Ok(UserCredentials { generated_key: Some(key), mqtt_password_hash: Some(hash), password_hash: None })
    }

    /// Reads a user's nkey seed.
    pub(crate) fn read_seed(&self, name: &NatsUserName) -> Result<Secret, CliError> {
        let path = self.seed_path(name);
        let text = fs::read_to_string(&path).map_err(|err| CliError::local_io("read", &path, &err))?;
        Ok(Secret::from(text).expose().trim().into())
    }

    /// Writes the files that `user` needs for the enabled protocols. `max_payload` is that of the servers, in bytes.
    pub(crate) fn write_protocol_files(
        &self,
        user: &ExternalNatsUser,
        clients: &ExternalClientSettings,
        endpoints: &ClientEndpoints,
        max_payload: Option<u64>,
    ) -> Result<(), CliError> {
        let seed = self.read_seed(&user.name)?;
        if clients.admits(user, ClientProtocol::Mqtt) && user.spec.has_generated_key() {
            atomic_file::replace(&self.mqtt_password_path(&user.name), mqtt_password(&seed).expose())?;
        }
        if clients.admits(user, ClientProtocol::LeafNodes)
            && let Some(urls) = endpoints.urls(clients, ClientProtocol::LeafNodes)
        {
            let config =
                render_leaf_config(&urls, &seed, self.trusted_ca_path(clients).as_deref(), max_payload);
            atomic_file::replace(&self.leaf_config_path(&user.name), config.expose())?;
        }
        Ok(())
    }

    /// Writes the forest's CA, and any other private one that clients need.
    pub(crate) fn write_cas(&self, document: &ForestDocument) -> Result<(), CliError> {
        self.write_ca(&document.client_ca_bundle())?;
        document
            .clients()
            .other_private_ca()
            .map_or(Ok(()), |ca_pem| atomic_file::replace(&self.supplied_ca_path(), ca_pem))
    }

    /// Writes the CA certificates with which clients verify the forest's servers.
    pub(crate) fn write_ca(&self, ca_pem: &str) -> Result<(), CliError> {
        atomic_file::replace_in_private_dir(&self.ca_path(), ca_pem)
    }

    /// Writes a user's `nats` CLI context with the given servers, and returns its name. Returns `None` without writing
    /// if the operator has their own context of that name.
    pub(crate) fn write_user_context(
        &self,
        name: &NatsUserName,
        inbox: &str,
        servers: &str,
        ca_file: Option<&Path>,
    ) -> Result<Option<String>, CliError> {
        let text = json!({
            "description": self.description(name),
            "url": servers,
            "nkey": self.seed_path(name),
            "ca": ca_file,
            "inbox_prefix": inbox,
        });
        let context = self.context_name(name);
        let path = self.context_path(&context);
        if path.exists() && !has_description(&path, &self.description(name)) {
            return Ok(None);
        }
        atomic_file::replace_in_private_dir(&path, &format!("{text:#}\n"))?;
        Ok(Some(context))
    }

    /// Deletes a user's nkey seed and the files derived from it. The CA stays, because other users may have no seed here.
    pub(crate) fn delete_user(&self, name: &NatsUserName) -> Result<(), CliError> {
        let context = self.context_path(&self.context_name(name));
        let is_own_context = has_description(&context, &self.description(name));

        for path in [self.mqtt_password_path(name), self.leaf_config_path(name), self.seed_path(name)] {
            atomic_file::remove_file_if_exists(&path)?;
        }
        if is_own_context {
            atomic_file::remove_file_if_exists(&context)?;
        }
        Ok(())
    }

    /// Deletes the CA, and the nkey seeds and `nats` CLI contexts of all users.
    pub(crate) fn delete_all(&self) -> Result<(), CliError> {
        for name in &self.users() {
            self.delete_user(name)?;
        }
        atomic_file::remove_dir_if_exists(&self.dir)
    }

    /// Returns the users whose nkey seeds are on this machine, sorted by name.
    pub(crate) fn users(&self) -> Vec<NatsUserName> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let name = |file: fs::DirEntry| file.file_name().to_str()?.strip_suffix(".nk")?.parse().ok();
        let mut users: Vec<_> = files.filter_map(name).collect();
        users.sort();
        users
    }

    fn context_path(&self, context: &str) -> PathBuf {
        self.contexts_dir.join(format!("{context}.json"))
    }
}

/// Derives a user's MQTT password from its nkey seed. The password does not reveal the seed.
fn mqtt_password(seed: &Secret) -> Secret {
    let input = Secret::from(format!("forest mqtt password 1\n{}", seed.expose()));
    Sha256::digest(input.expose()).hex_prefix(MQTT_PASSWORD_BYTES).into()
}

fn public_key_of(key: &KeyPair) -> Result<PublicNkey, CliError> {
    key.public_key()
        .parse()
        .map_err(|err| CliError::new(Reason::LocalState, format!("invalid user key: {err}")))
}

fn has_description(context: &Path, description: &str) -> bool {
    let text = fs::read(context).unwrap_or_default();
    let text: Value = serde_json::from_slice(&text).unwrap_or_default();
    text["description"] == description
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use forest_basics::testing::{read_sample, sample_path};

    use super::*;

    #[test]
    fn sample_key_files_of_a_user_are_found_and_give_the_same_credentials() {
        let config = sample_path("0.1/operator/config-home").canonicalize().unwrap();
        let env = EnvironmentVariables::from([("XDG_CONFIG_HOME", config.to_str().unwrap())]);
        let keyring = ClientCredentialStore::for_forest(&"grove".parse().unwrap(), &env).unwrap();
        let shop: NatsUserName = "shop".parse().unwrap();
        let seed = keyring.read_seed(&shop).unwrap();
        let read = |path: PathBuf| fs::read_to_string(path).unwrap();

        assert_eq!(keyring.users(), std::slice::from_ref(&shop));
        let key = keyring.read_public_key(&shop).unwrap().unwrap();
        assert_eq!(key.to_string(), read_sample("0.1/operator/shop.public-key").trim());
        assert_eq!(read(keyring.mqtt_password_path(&shop)), mqtt_password(&seed).expose());
        assert!(read(keyring.leaf_config_path(&shop)).contains(seed.expose()));
        assert!(read(keyring.ca_path()).starts_with("-----BEGIN CERTIFICATE-----"));
        let context = keyring.context_path(&keyring.context_name(&shop));
        assert!(has_description(&context, &keyring.description(&shop)));
    }

    #[test]
    fn nkey_seed_file_and_nats_cli_context_exist_until_the_user_is_deleted() {
        let home = tempfile::tempdir().unwrap();
        let env = EnvironmentVariables::from([("XDG_CONFIG_HOME", home.path().to_str().unwrap())]);
        let keyring = ClientCredentialStore::for_forest(&"grove".parse().unwrap(), &env).unwrap();
        let app: NatsUserName = "app".parse().unwrap();
        let shop: NatsUserName = "shop".parse().unwrap();
        assert_eq!(keyring.read_public_key(&app).unwrap(), None);
        let key = keyring.generate_key(&app).unwrap();
        assert_eq!(keyring.read_public_key(&app).unwrap(), Some(key));
        assert_eq!(fs::metadata(keyring.seed_path(&app)).unwrap().permissions().mode() & 0o777, 0o600);
        keyring.generate_key(&shop).unwrap();
        keyring.write_ca("PEM").unwrap();
        assert_eq!(
            keyring.write_user_context(&app, "_INBOX", "tls://192.0.2.1:4224", None).unwrap().as_deref(),
            Some("grove.app")
        );
        let context = home.path().join("nats/context/grove.app.json");
        let text: Value = serde_json::from_slice(&fs::read(&context).unwrap()).unwrap();
        assert_eq!(
            (text["url"].as_str(), text["nkey"].as_str()),
            (Some("tls://192.0.2.1:4224"), keyring.seed_path(&app).to_str())
        );
        let operator_context = home.path().join("nats/context/grove.shop.json");
        fs::write(&operator_context, r#"{"description":"mine"}"#).unwrap();
        assert_eq!(keyring.write_user_context(&shop, "_INBOX", "tls://192.0.2.1:4224", None).unwrap(), None);
        keyring.delete_user(&app).unwrap();
        assert!(!context.exists() && keyring.ca_path().exists());
        keyring.delete_all().unwrap();
        assert!(operator_context.exists() && !home.path().join("morpheus/clients/grove").exists());
    }

    #[test]
    fn preserved_seed_outlasts_later_keys_and_a_teardown() {
        let home = tempfile::tempdir().unwrap();
        let env = EnvironmentVariables::from([("HOME", home.path().to_str().unwrap())]);
        let keyring = ClientCredentialStore::for_forest(&"grove".parse().unwrap(), &env).unwrap();
        let app: NatsUserName = "app".parse().unwrap();
        assert_eq!(keyring.preserve_seed(&app).unwrap(), None);
        keyring.generate_key(&app).unwrap();
        let seed = fs::read(keyring.seed_path(&app)).unwrap();
        let copy = keyring.preserve_seed(&app).unwrap().unwrap();

        keyring.generate_key(&app).unwrap();
        keyring.preserve_seed(&app).unwrap();
        keyring.delete_all().unwrap();

        assert_eq!(fs::read(&copy).unwrap(), seed);
        assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn invalid_nkey_seed_error_names_the_file_but_hides_its_contents() {
        let home = tempfile::tempdir().unwrap();
        let env = EnvironmentVariables::from([("HOME", home.path().to_str().unwrap())]);
        let keyring = ClientCredentialStore::for_forest(&"grove".parse().unwrap(), &env).unwrap();
        let app = "app".parse().unwrap();
        keyring.generate_key(&app).unwrap();
        fs::write(keyring.seed_path(&app), "SUNOSEED").unwrap();
        let error = keyring.read_public_key(&app).unwrap_err();
        assert!(error.message.contains("app.nk") && !error.message.contains("SUNOSEED"), "{error}");
    }
}
