//! Builds the server configuration that a spec asks for, and makes the checks that need no node.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use forest_basics::binary::EngineKind;
use forest_basics::platform;
use forest_basics::reason::Reason;
use forest_core::server_trial::{ServerTrialError, try_options};
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;
use forest_core::spec::server_config::{InvalidServerOptions, ServerConfig};

use crate::config::UploadGuard;
use crate::error::CliError;

/// Names the check that waits for the confirmation because a server's error can quote a part of a secret.
pub(crate) const OPTIONS_WITH_SECRETS: &str = "the server options, because they refer to variables";

/// Returns the configuration of `spec`. A secret comes from the forest's `document`, which a new forest does not have,
/// or else from the caller's environment, through `guard`.
///
/// # Errors
/// Fails with `not_supported` if the engine cannot follow it, with `server_options` if it is incomplete or
/// contradictory, and with `store_encryption` if a store would become unreadable. It also fails if `guard` refuses a
/// variable.
pub(crate) fn read(
    document: Option<&ForestDocument>,
    spec: &ForestSpec,
    guard: UploadGuard<'_>,
) -> Result<ServerConfig, CliError> {
    let forest = &spec.name;
    let engine = document.and_then(|document| document.spec.engine.kind).or(spec.engine.kind);
    let first_option = spec.server.0.keys().next().map(|name| format!("server.{name}"));
    let ignored_key = first_option.as_deref().or(spec.jetstream.key_ignored_by_embedded_server());
    if let Some(key) = ignored_key
        && engine == Some(EngineKind::Nimsforest)
    {
        let message = format!(
            "{key} cannot be applied, because NimsForest's embedded server reads no configuration; nothing was \
             changed"
        );
        return Err(CliError::new(Reason::NotSupported, message).with_next("remove the key"));
    }

    let stored = document.map(ForestDocument::variables).unwrap_or_default();
    let mut secrets = BTreeMap::new();
    for name in spec.server.secret_names() {
        let value = match stored.get(name) {
            Some(&value) => Some(value.clone()),
            None => guard.read_variable(name)?,
        };
        if let Some(value) = value {
            secrets.insert(name.to_owned(), value);
        }
    }

    let config = ServerConfig { jetstream: spec.jetstream, options: spec.server.clone(), secrets };
    let options = config.resolve().map_err(|err| invalid_options_error(&err))?;
    options.check_consistency().map_err(|err| invalid_options_error(&err))?;

    let digests = document.map(ForestDocument::store_encryption_digests).unwrap_or_default();
    if digests.into_iter().any(|digest| Some(digest) != options.encryption_digest()) {
        let message = format!(
            "the stores of forest {forest} are encrypted, and would be unreadable without the same \
             server.jetstream.key and server.jetstream.cipher; nothing was changed"
        );
        let next = "keep both, or restore a backup into a new forest";
        return Err(CliError::new(Reason::StoreEncryption, message).with_next(next));
    }
    Ok(config)
}

fn invalid_options_error(err: &InvalidServerOptions) -> CliError {
    let error = CliError::new(Reason::ServerOptions, format!("{err}; nothing was changed"));
    match err {
        InvalidServerOptions::MissingSecret(name) => error.with_next(format!("run `export {name}=…` first")),
        InvalidServerOptions::LimitTooLow(..) | InvalidServerOptions::PayloadExceedsPending { .. } => error,
    }
}

/// The result of a check of the server options that has found no fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalValidation {
    /// The server accepts the options, or there are none.
    Passed,
    /// The binary gave no verdict, for example because it is not on this machine or is for another platform.
    Unavailable,
}

/// Checks `config` with the nats-server `binary` that a new forest will run.
///
/// # Errors
/// Fails with `server_options` if the server rejects the options.
pub(crate) async fn validate_locally(
    config: &ServerConfig,
    binary: Option<&Path>,
) -> Result<LocalValidation, CliError> {
    if config.options.is_empty() {
        return Ok(LocalValidation::Passed);
    }
    let Some(binary) = binary else { return Ok(LocalValidation::Unavailable) };
    if !platform::is_linux() {
        return Ok(LocalValidation::Unavailable);
    }

    let options = config.resolve().map_err(|err| invalid_options_error(&err))?;
    let scratch = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let scratch =
        scratch.map_err(|err| CliError::local_io("create a directory in", &std::env::temp_dir(), &err))?;
    let secrets = Vec::from_iter(config.secrets.values().cloned());
    match try_options(binary, &options, &secrets, scratch.path()).await {
        Ok(()) => Ok(LocalValidation::Passed),
        Err(ServerTrialError::Unavailable(_)) => Ok(LocalValidation::Unavailable),
        Err(rejection) => {
            Err(CliError::new(Reason::ServerOptions, format!("{rejection}; nothing was changed")))
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_core::keys::OperatorKey;
    use forest_core::keys::ca::RootCa;

    use super::*;
    use crate::host::environment::EnvironmentVariables;

    fn document_with_two_secrets() -> ForestDocument {
        let operator = OperatorKey::generate().unwrap().public_key().clone();
        let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
        let mut document = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), operator, root);
        document.env = [("A".to_owned(), "first".into()), ("B".to_owned(), "second".into())].into();
        document
    }

    fn read_keys(document: &ForestDocument, keys: &str) -> Result<ServerConfig, Reason> {
        let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
        read(Some(document), &spec, UploadGuard::new(None, &EnvironmentVariables::default()))
            .map_err(|err| err.reason)
    }

    #[test]
    fn key_and_cipher_are_fixed_as_soon_as_one_node_has_been_given_them() {
        let mut document = document_with_two_secrets();
        let encrypted = read_keys(&document, "server: { jetstream: { key: '${A}' } }").unwrap();
        document.assign_server_config(&"grove-node-1".parse().unwrap(), &encrypted);
        for (block, refusal) in [
            ("{ ek: '${A}', cipher: chachapoly }", None),
            ("{}", Some(Reason::StoreEncryption)),
            ("{ key: '${B}' }", Some(Reason::StoreEncryption)),
            ("{ key: '${A}', cipher: aes }", Some(Reason::StoreEncryption)),
            ("{ key: '${C}' }", Some(Reason::ServerOptions)),
        ] {
            assert_eq!(
                read_keys(&document, &format!("server: {{ jetstream: {block} }}")).err(),
                refusal,
                "{block}"
            );
        }
    }

    #[test]
    fn nimsforest_forest_refuses_what_its_embedded_server_would_ignore() {
        let mut document = document_with_two_secrets();
        document.spec.engine.kind = Some(EngineKind::Nimsforest);
        for keys in ["server: { max_payload: 8MB }", "jetstream: { sync: always }"] {
            assert_eq!(read_keys(&document, keys), Err(Reason::NotSupported));
        }
        assert!(read_keys(&document, "jetstream: { sync: 2m }").is_ok());
    }
}
