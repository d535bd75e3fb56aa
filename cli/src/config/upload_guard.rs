//! Keeps morpheus's own credentials out of the variables and files that it uploads. Every node can read those, and a
//! server can publish its options, so a spec from someone else could otherwise obtain the operator's authority.
//!
//! Tokens and passwords are compared with those in the environment and in config.yaml. Private keys are recognized by
//! their format, because they can be in files that morpheus does not know. No error contains a value.

use std::path::Path;

use forest_basics::secret::{Secret, find_stray_character};
use forest_basics::yaml::raw::YamlValue;
use forest_core::keys::OperatorKey;

use super::expand::{expand, referenced_variables};
use super::{CONFIG_KEYS, is_secret, legacy, load_with, locate_config};
use crate::error::CliError;
use crate::host::environment::{
    BUCKET_SECRET_VARIABLES, CREDENTIAL_VARIABLES, EnvironmentVariables, bucket_credential_variables,
    is_reserved,
};

/// A credential with fewer bytes must equal the whole value, because it could be a part of one by chance.
const MIN_SUBSTRING_BYTES: usize = 8;
const OPERATOR_SEED_PREFIX: &str = "SO";
const OPERATOR_SEED_BYTES: usize = 58;
/// The text with which each other kind of private key starts, and its description.
const PRIVATE_KEY_MARKERS: [(&str, &str); 2] =
    [("AGE-SECRET-KEY-1", "a backup key"), ("BEGIN OPENSSH PRIVATE KEY", "a private SSH key")];

/// The check that every variable and file must pass before it goes to the share or to a node.
#[derive(Clone, Copy)]
pub struct UploadGuard<'a> {
    config_path: Option<&'a Path>,
    env: &'a EnvironmentVariables,
}

impl<'a> UploadGuard<'a> {
    /// Creates the guard for a caller. `config_path` is the value of `--config`.
    #[must_use]
    pub fn new(config_path: Option<&'a Path>, env: &'a EnvironmentVariables) -> Self {
        Self { config_path, env }
    }

    /// Returns a variable of the caller for upload, or `None` if it is not set.
    ///
    /// # Errors
    /// Fails like [`Self::check_variable`]. A reserved name is refused even if it is not set. It also fails if the
    /// value has a stray character at either end.
    pub fn read_variable(self, name: &str) -> Result<Option<Secret>, CliError> {
        let value = self.env.get(name);
        self.check_variable(name, value.unwrap_or_default())?;
        if let Some(problem) = value.and_then(find_stray_character) {
            let message = format!("the value of {name} {problem}; nothing was changed");
            return Err(CliError::usage(message).with_next(format!("export {name} again without it")));
        }
        Ok(value.map(Secret::from))
    }

    /// Checks a variable from any source.
    ///
    /// # Errors
    /// Fails with `usage` if the name is reserved or the value contains a credential, and if config.yaml is unreadable.
    pub fn check_variable(self, name: &str, value: &str) -> Result<(), CliError> {
        let subject = format!("the variable {name}");
        if is_reserved(name) || bucket_credential_variables().any(|reserved| reserved == name) {
            let remedy = "run `export OTHER_NAME=…` with a separate secret, and use that name";
            return Err(refusal(
                &subject,
                "its name is reserved for morpheus's own credentials and settings",
                remedy,
            ));
        }
        self.check_text(&subject, value, &format!("give {name} a separate secret, and run the command again"))
    }

    /// Checks the contents of the file that is stored as `path`.
    ///
    /// # Errors
    /// Fails with `usage` if they contain a credential, and if config.yaml is unreadable.
    pub fn check_file(self, path: &str, contents: &[u8]) -> Result<(), CliError> {
        let remedy = "leave out the file or the credential, and run the command again";
        self.check_text(&format!("the file {path}"), &String::from_utf8_lossy(contents), remedy)
    }

    fn check_text(self, subject: &str, text: &str, remedy: &str) -> Result<(), CliError> {
        let known = self.credentials()?.into_iter().find(|(_, value)| contains_credential(text, value));
        let known = known.map(|(source, _)| format!("morpheus's own credential {source}"));
        match known.as_deref().or_else(|| find_private_key(text)) {
            Some(credential) => Err(refusal(subject, &format!("it contains {credential}"), remedy)),
            None => Ok(()),
        }
    }

    /// Returns each credential with the name of its variable or key. One that another overrides is still valid, so it is
    /// included.
    fn credentials(self) -> Result<Vec<(String, Secret)>, CliError> {
        let from_env = |name: &str| Some((name.to_owned(), Secret::from(self.env.get(name)?)));
        let mut credentials: Vec<_> =
            CREDENTIAL_VARIABLES.into_iter().chain(BUCKET_SECRET_VARIABLES).filter_map(from_env).collect();
        let Some(path) = locate_config(self.config_path, self.env).path.filter(|path| path.exists()) else {
            return Ok(credentials);
        };
        let root = load_with(&path, legacy::parse_config)?;
        for key in CONFIG_KEYS.value_keys().filter(|key| is_secret(&key.name)) {
            if let Some(YamlValue::Text(text)) = root.find(&key.name).map(|node| &node.kind) {
                // If a variable is not set, the caller does not have this credential.
                credentials.extend(expand(text, self.env).ok().map(|value| (key.name.clone(), value.into())));
                credentials.extend(referenced_variables(text).filter_map(from_env));
            }
        }
        Ok(credentials)
    }
}

fn contains_credential(text: &str, credential: &Secret) -> bool {
    let credential = credential.expose().trim();
    match credential.len() {
        0 => false,
        1..MIN_SUBSTRING_BYTES => text.trim() == credential,
        _ => text.contains(credential),
    }
}

/// Returns the description of a private key in `text`, if it has one of a kind that morpheus uses.
fn find_private_key(text: &str) -> Option<&'static str> {
    let mut seeds = text
        .match_indices(OPERATOR_SEED_PREFIX)
        .filter_map(|(start, _)| text.get(start..start + OPERATOR_SEED_BYTES));
    if seeds.any(|seed| seed.parse::<OperatorKey>().is_ok()) {
        return Some("an operator key");
    }
    PRIVATE_KEY_MARKERS
        .into_iter()
        .find(|(marker, _)| text.contains(marker))
        .map(|(_, description)| description)
}

fn refusal(subject: &str, cause: &str, remedy: &str) -> CliError {
    let message = format!(
        "cannot upload {subject}, because {cause}, and every node could read it; nothing was changed"
    );
    CliError::usage(message).with_next(remedy)
}

#[cfg(test)]
mod tests {
    use forest_core::backup::BackupIdentity;

    use super::*;
    use crate::host::atomic_file;

    #[test]
    fn credentials_from_every_source_are_refused_inside_a_value_and_never_shown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let config = "registry: { password: 'x${MORPHEUS_PW}' }\n\
                      secrets: { hetzner_api_token: overridden-token, operator_key: '${MORPHEUS_NONE}' }\n";
        atomic_file::replace(&path, config).unwrap();
        let env =
            EnvironmentVariables::from([("HCLOUD_TOKEN", "exported-token\n"), ("MORPHEUS_PW", "box-canary")]);
        let guard = UploadGuard::new(Some(&path), &env);
        let key = OperatorKey::generate().unwrap();
        let backup_key = BackupIdentity::of_operator(&key).unwrap().to_secret();
        for (credential, source) in [
            ("exported-token", "HCLOUD_TOKEN"),
            ("overridden-token", "secrets.hetzner_api_token"),
            ("xbox-canary", "registry.password"),
            ("box-canary", "MORPHEUS_PW"),
            (key.seed().expose(), "an operator key"),
            (backup_key.expose(), "a backup key"),
            ("BEGIN OPENSSH PRIVATE KEY", "a private SSH key"),
        ] {
            let error = guard.check_variable("URL", &format!("nats://me:{credential}@hub")).unwrap_err();
            assert!(error.message.contains(source) && !error.message.contains(credential), "{error}");
        }
    }

    #[test]
    fn settings_and_values_that_contain_a_short_password_by_chance_are_accepted() {
        let env =
            EnvironmentVariables::from([("STORAGEBOX_PASSWORD", "pro"), ("MORPHEUS_FOREST", "production")]);
        let guard = UploadGuard::new(None, &env);
        assert_eq!(guard.check_variable("STAGE", "production"), Ok(()));
        assert!(guard.check_variable("STAGE", "pro").is_err());
    }

    #[test]
    fn variable_with_a_stray_character_is_refused_but_a_key_of_several_lines_is_not() {
        let read = |value| {
            UploadGuard::new(None, &EnvironmentVariables::from([("KEY", value)])).read_variable("KEY")
        };
        for value in ["s3cret\r", "s3cret\n", "s3cret\r\n", " s3cret", "s3cret\u{a0}", "\u{feff}s3cret"] {
            let error = read(value).unwrap_err().to_string();
            assert!(error.contains("the value of KEY") && !error.contains("s3cret"), "{error}");
        }
        assert_eq!(read("one\ntwo\n"), Ok(Some("one\ntwo\n".into())));
    }
}
