//! Loads and creates this machine's operator key, `secrets.operator_key`. An existing key is never replaced.

use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_basics::yaml::edit;
use forest_core::keys::{InvalidOperatorKey, OperatorKey};
use forest_shared_file::{SingleInstanceLock, SingleInstanceLockError};

use super::expand::decode;
use super::{load_with, locate_config, read_config_file, with_root};
use crate::error::{CliError, format_error_chain};
use crate::host::atomic_file;
use crate::host::environment::{EnvironmentVariables, OPERATOR_KEY_VARIABLE};

/// The key's name in the configuration file.
pub const CONFIG_KEY: &str = "secrets.operator_key";
/// Maximum wait for another command that is creating the key.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the operator key from the environment or else from the configuration file, or `None` if there is none.
///
/// # Errors
/// Returns a [`CliError`] if the file is invalid or the value is not an operator's seed.
pub fn load(config_path: Option<&Path>, env: &EnvironmentVariables) -> Result<Option<OperatorKey>, CliError> {
    let parse = |source: &str, seed: &Secret| {
        seed.expose().trim().parse::<OperatorKey>().map_err(|err: InvalidOperatorKey| {
            let message = format!("{source}: {err}");
            CliError::new(Reason::ConfigInvalid, message).with_next("restore it from your copy")
        })
    };
    if let Some(seed) = env.get(OPERATOR_KEY_VARIABLE) {
        return parse(OPERATOR_KEY_VARIABLE, &seed.into()).map(Some);
    }
    let Some(path) = locate_config(config_path, env).path.filter(|path| path.exists()) else {
        return Ok(None);
    };
    let seed = load_with(&path, |text| {
        with_root(text, |root| decode::<Option<String>>(&root.at("secrets.operator_key"), env))
    })?;
    seed.map(|seed| parse(&format!("{}: {CONFIG_KEY}", path.display()), &seed.into())).transpose()
}

/// Returns the sentence that tells the operator which key their backups depend on, and how to copy it.
pub fn backup_key_notice(config_path: Option<&Path>, env: &EnvironmentVariables) -> String {
    let source = match (env.get(OPERATOR_KEY_VARIABLE), locate_config(config_path, env).path) {
        (Some(_), _) => format!("the value of {OPERATOR_KEY_VARIABLE}"),
        (None, Some(path)) => format!("{}, which has {CONFIG_KEY},", path.display()),
        (None, None) => format!("your config.yaml, which gets {CONFIG_KEY},"),
    };
    format!(
        "backups cannot be read without an operator key; copy {source} to a safe place outside this machine"
    )
}

/// Generates an operator key without storing it.
///
/// # Errors
/// Returns a [`CliError`] if the key cannot be encoded.
pub fn generate() -> Result<OperatorKey, CliError> {
    OperatorKey::generate().map_err(|err| {
        CliError::new(Reason::OperatorKey, format!("failed to generate an operator key: {err}"))
    })
}

/// The result of [`load_or_create`].
pub struct LoadedKey {
    /// The operator key of this machine.
    pub key: OperatorKey,
    /// The configuration file to which the key was just written, or `None` if the key already existed.
    pub created_in: Option<PathBuf>,
}

/// Returns the operator key. If there is none, it is created in the configuration file.
///
/// # Errors
/// Fails like [`load`], and if the key cannot be stored.
pub async fn load_or_create(
    config_path: Option<&Path>,
    env: &EnvironmentVariables,
) -> Result<LoadedKey, CliError> {
    if let Some(key) = load(config_path, env)? {
        return Ok(LoadedKey { key, created_in: None });
    }

    // Without the lock, two first plants would each store a key, and one of the keys would be lost.
    let state_dir = env.state_dir()?;
    atomic_file::create_private_dir(&state_dir)?;
    let lock_path = state_dir.join("operator-key.lock");
    let _lock = acquire_lock(&lock_path).await?;

    let result = match load(config_path, env)? {
        Some(key) => Ok(LoadedKey { key, created_in: None }),
        None => create(config_path, env).map_err(|err| {
            let message = format!("failed to store a new operator key: {}", err.message);
            let next = format!(
                "make the file writable, or create a key with `morpheus --config FILE auth operator key` \
                 and pass its seed in {OPERATOR_KEY_VARIABLE}"
            );
            CliError::new(err.reason, message).with_next(next)
        }),
    };

    // A leftover lock file is harmless.
    let _ = std::fs::remove_file(&lock_path);
    result
}

async fn acquire_lock(path: &Path) -> Result<SingleInstanceLock, CliError> {
    let poller = Poller::new(LOCK_TIMEOUT, LOCK_POLL_INTERVAL);
    loop {
        match SingleInstanceLock::acquire(path) {
            Ok(lock) if lock.is_still_at_path() => return Ok(lock),
            Ok(_) | Err(SingleInstanceLockError::Held { .. }) => {
                let message = "another morpheus command is creating the operator key";
                poller
                    .pause_or(CliError::new(Reason::Busy, message).with_next("wait for it to finish"))
                    .await?;
            }
            Err(err) => return Err(CliError::new(Reason::LocalState, format_error_chain(&err))),
        }
    }
}

fn create(config_path: Option<&Path>, env: &EnvironmentVariables) -> Result<LoadedKey, CliError> {
    let search = locate_config(config_path, env);
    let path = search.path.unwrap_or(search.path_for_new_file);
    // A symbolic link is kept, and the file behind it is changed.
    let resolved = path.canonicalize().or_else(|_| std::path::absolute(&path));
    let path = resolved.map_err(|err| CliError::local_io("resolve", &path, &err))?;
    let text = if path.exists() { read_config_file(&path)? } else { String::new() };

    let key = generate()?;
    let edited = Secret::from(edit::set(&text, CONFIG_KEY, key.seed().expose()).ok_or_else(|| {
        let message = format!("the YAML layout of {} cannot be edited automatically", path.display());
        CliError::new(Reason::ConfigInvalid, message)
    })?);
    atomic_file::replace_in_private_dir(&path, edited.expose())?;
    Ok(LoadedKey { key, created_in: Some(path) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    async fn operator_key_is_created_once_in_a_private_config_file_that_keeps_its_other_secrets() {
        for existing in
            [None, Some("secrets: { hetzner_api_token: t0 }\n"), Some("secrets:\n  hetzner_api_token: t0\n")]
        {
            let home = tempfile::tempdir().unwrap();
            let env = EnvironmentVariables::from([("HOME", home.path().to_str().unwrap())]);
            let path = home.path().join("config.yaml");
            if let Some(text) = existing {
                atomic_file::replace(&path, text).unwrap();
            }
            let LoadedKey { key, created_in } = load_or_create(Some(&path), &env).await.unwrap();
            assert_eq!(created_in.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);
            let LoadedKey { key: again, created_in } = load_or_create(Some(&path), &env).await.unwrap();
            assert_eq!((again.public_key(), created_in), (key.public_key(), None));
            assert_eq!(crate::config::load_api_token(&path, &env).unwrap(), existing.map(|_| "t0".into()));
        }
    }

    #[test]
    fn invalid_operator_key_is_reported_without_its_value() {
        let error =
            load(None, &EnvironmentVariables::from([(OPERATOR_KEY_VARIABLE, "SOs3cret")])).unwrap_err();
        assert!(
            error.message.contains(OPERATOR_KEY_VARIABLE) && !error.message.contains("s3cret"),
            "{error}"
        );
    }

    #[test]
    fn operator_key_may_end_with_a_line_break() {
        let key = generate().unwrap();
        let line = format!("{}\r\n", key.seed().expose());
        assert_eq!(
            load(None, &EnvironmentVariables::from([(OPERATOR_KEY_VARIABLE, line.as_str())])),
            Ok(Some(key))
        );
    }
}
