//! Remembers the operators in the newest document that this machine has verified, for each forest that has had a name.
//! Any of them may have signed the spec in a backup, which outlives the forest and its signed document.

use std::path::PathBuf;
use std::{fs, io};

use forest_basics::binary::Sha256;
use forest_basics::id::ForestId;
use forest_core::backup::BackupTrust;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::ForestDocument;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

#[derive(Serialize, Deserialize)]
struct KnownOperators {
    operators: Vec<OperatorPublicKey>,
    former_operators: Vec<OperatorPublicKey>,
}

fn directory(forest: &ForestId, env: &EnvironmentVariables) -> Option<PathBuf> {
    Some(env.state_dir().ok()?.join("operators").join(forest.as_str()))
}

/// Replaces what is known of the forest of `document`, which must be verified and must not be open.
pub(super) fn remember(document: &ForestDocument, env: &EnvironmentVariables) -> Result<(), CliError> {
    let Some(dir) = directory(&document.forest, env) else { return Ok(()) };
    let path = dir.join(format!("{}.json", Sha256::digest(&document.first_instance).hex_prefix(8)));
    let known = KnownOperators {
        operators: document.operators.clone(),
        former_operators: document.former_operators.clone(),
    };
    let text = json!(known).to_string();
    if fs::read_to_string(&path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    atomic_file::replace_in_private_dir(&path, &text)
}

/// Adds the present and former operators of the forests called `forest` to `trust`.
pub(crate) fn add_to(
    trust: &mut BackupTrust,
    forest: &ForestId,
    env: &EnvironmentVariables,
) -> Result<(), CliError> {
    let Some(dir) = directory(forest, env).filter(|dir| dir.exists()) else { return Ok(()) };
    let mut read = || -> io::Result<()> {
        for entry in dir.read_dir()? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                let known: KnownOperators = serde_json::from_slice(&fs::read(path)?)?;
                trust.learn_operators(&known.operators, &known.former_operators);
            }
        }
        Ok(())
    };
    read().map_err(|err| CliError::local_io("read", &dir, &err))
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{read_sample, sample_path};
    use forest_core::keys::OperatorKey;

    use super::*;

    #[test]
    fn sample_of_known_operators_is_trusted_for_backups() {
        let state = sample_path("0.1/operator/state-home").canonicalize().unwrap();
        let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.to_str().unwrap())]);
        let key: OperatorKey = read_sample("0.1/operator/throwaway-operator.key").trim().parse().unwrap();

        let mut trust = BackupTrust::default();
        add_to(&mut trust, &"grove".parse().unwrap(), &env).unwrap();

        assert_eq!(trust.operators, [key.public_key().clone()]);
    }
}
