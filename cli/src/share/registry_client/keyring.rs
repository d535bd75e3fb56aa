//! What this machine's operator key does: it unseals documents and signs their successors. No share is involved.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::suggested_command::fill_placeholder;
use forest_core::keys::OperatorKey;
use forest_core::signed_document::{ForestDocument, TrustedDocument};
use parking_lot::Mutex;

use crate::config::operator_key;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;

/// Loads this machine's operator key whenever it is needed. The default has none.
#[derive(Clone, Default)]
pub(crate) struct Keyring {
    /// The value of `--config`.
    config_path: Option<PathBuf>,
    env: Option<EnvironmentVariables>,
    /// The document that was last unsealed, because a command reads the same file many times.
    last_unsealed: Arc<Mutex<Option<TrustedDocument>>>,
}

impl Keyring {
    pub(super) fn new(config_path: Option<&Path>, env: &EnvironmentVariables) -> Self {
        Self { config_path: config_path.map(Path::to_owned), env: Some(env.clone()), ..Self::default() }
    }

    /// Returns this machine's operator key, if it has one. Fails if the configured key is invalid.
    pub(crate) fn own_key(&self) -> Result<Option<OperatorKey>, CliError> {
        self.env.as_ref().map_or(Ok(None), |env| operator_key::load(self.config_path.as_deref(), env))
    }

    pub(crate) fn require_key(&self, forest: &ForestId) -> Result<OperatorKey, CliError> {
        self.own_key()?.ok_or_else(|| key_error(forest, "this machine has no operator key"))
    }

    /// Returns `document` with its secrets if this machine can read them, and otherwise as it is.
    pub(crate) fn unseal(&self, mut document: TrustedDocument) -> TrustedDocument {
        let mut last = self.last_unsealed.lock();
        if let Some(last) = last.as_ref().filter(|last| last.file() == document.file()) {
            return last.clone();
        }
        // A local forest can be observed without a valid configuration. `require_unsealed` reports that error.
        if document.content().is_sealed()
            && let Some(key) = document.content().open_key.clone().or_else(|| self.own_key().ok()?)
        {
            document = document.unseal(&key);
        }
        if !document.content().is_sealed() {
            *last = Some(document.clone());
        }
        document
    }

    /// Fails with `operator_key`, or with the error in this machine's key, if the secrets of `document` are missing.
    pub(crate) fn require_unsealed(&self, document: &ForestDocument) -> Result<(), CliError> {
        if !document.is_sealed() {
            return Ok(());
        }
        let forest = &document.forest;
        let cause = match self.own_key()? {
            Some(key) => {
                format!("this machine's key {} is not an operator key of {forest}", key.public_key())
            }
            None => "this machine has no operator key".to_owned(),
        };
        Err(key_error(
            forest,
            &format!("{cause}, so the forest's variables, options and operations are sealed"),
        ))
    }

    pub(super) fn sign_successor(
        &self,
        current: &ForestDocument,
        mut next: ForestDocument,
    ) -> Result<TrustedDocument, CliError> {
        let forest = &current.forest;
        require_closed(current)?;
        let key = self.require_key(forest)?;
        if !current.operators.contains(key.public_key()) {
            let problem =
                format!("this machine's key {} is not an operator key of {forest}", key.public_key());
            return Err(key_error(forest, &problem));
        }

        next.counter = current.counter.checked_add(1).ok_or_else(|| {
            let message = format!(
                "the signed document of {forest} has the highest possible counter, so an operator key was \
                 misused"
            );
            let next = format!("run `morpheus auth operator recover {forest}` with a new key");
            CliError::new(Reason::OperatorKey, message).with_next(next)
        })?;
        next.record_dropped_secrets(current);
        next.record_retired_passwords(current);
        next.record_retired_keys(current);
        sign(&next, &key)
    }
}

/// Fails with `not_supported` for an open forest, in which every client of the share could read what is sealed.
pub(super) fn require_closed(document: &ForestDocument) -> Result<(), CliError> {
    if document.open_key.is_none() {
        return Ok(());
    }
    let message = format!("forest {} was not planted by morpheus, so it has no operator", document.forest);
    let next = "to manage a forest on your own machines, list them under `machines:` in a spec with a new \
                name, and run `morpheus apply -f FILE`";
    Err(CliError::new(Reason::NotSupported, message).with_next(next))
}

pub(super) fn sign(document: &ForestDocument, key: &OperatorKey) -> Result<TrustedDocument, CliError> {
    require_closed(document)?;
    document.sign(key).map_err(|_| {
        let message = format!(
            "internal error: the changed document of {} is invalid; nothing was changed",
            document.forest
        );
        CliError::new(Reason::RegistryWrite, message)
    })
}

fn key_error(forest: &ForestId, problem: &str) -> CliError {
    let remedy = fill_placeholder(Reason::OperatorKey.remedy(), "FOREST", forest.as_str());
    CliError::new(Reason::OperatorKey, problem).with_next(remedy)
}
