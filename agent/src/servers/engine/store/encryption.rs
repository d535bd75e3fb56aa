//! Keeps the engine from getting a configuration with which it could not read its encrypted store.
//!
//! A clustered server that first gets a key leaves most of its messages unencrypted. It exits if that key is later removed or
//! replaced, even with `prev_key` (see `findings/nats-server-cannot-rotate-the-key-of-a-cluster.sh`).

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use serde::{Deserialize, Serialize};

use super::{META_GROUP_SUBDIR, STORE_SUBDIR, open_subdir, streams_by_account};
use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// The digest of the key and cipher with which a server has opened the store.
#[derive(Serialize, Deserialize)]
struct StoreEncryptionRecord {
    digest: String,
}

impl AgentStateFileContents for StoreEncryptionRecord {
    const KIND: StateFileKind = StateFileKind::StoreEncryption;
}

/// Returns whether the store is encrypted, or `None` if it cannot be inspected, which the step `data_dir` reports.
fn is_encrypted(settings: &AgentSettings) -> Option<bool> {
    let meta_group = open_subdir(&settings.engine.data_dir, META_GROUP_SUBDIR).ok()?;
    Some(meta_group.is_some_and(|dir| dir.contains("meta.key")))
}

/// Checks that a server can read the store if its options have the encryption `digest`.
///
/// # Errors
/// Fails with `store_encryption` if the store is encrypted and there is no key, or not the one that it is known to need.
pub fn require_readable(settings: &AgentSettings, digest: Option<&str>) -> Result<(), Fault> {
    if is_encrypted(settings) != Some(true) {
        return Ok(());
    }
    let message = match (digest, AgentStateFile::<StoreEncryptionRecord>::new(settings).read()) {
        (None, _) => "the store is encrypted, but server.jetstream.key is not set",
        (Some(digest), Some(record)) if record.digest != digest => {
            "the store is encrypted with another key or cipher than server.jetstream sets"
        }
        _ => return Ok(()),
    };
    Err(Fault::new(Reason::StoreEncryption, message))
}

/// Checks that a key would encrypt all messages in the store.
///
/// # Errors
/// Fails with `store_encryption` if a stream was written without a key, and with `data_dir` if the store cannot be read.
pub fn require_no_plain_streams(settings: &AgentSettings) -> Result<(), Fault> {
    if is_encrypted(settings) != Some(false) {
        return Ok(());
    }

    // Each stream is checked, because an encrypted store can have lost the directory of its meta group.
    let store = &settings.engine.data_dir;
    for (account, streams) in streams_by_account(store)? {
        for stream in streams {
            let dir = open_subdir(store, &format!("{STORE_SUBDIR}/{account}/streams/{stream}"))?;
            if dir.is_some_and(|dir| !dir.contains("meta.key")) {
                let message =
                    "the store key cannot be added, because the existing messages would stay unencrypted";
                let remedy =
                    "remove the key from agent.yaml, and restore a backup into a new forest that has it";
                return Err(Fault::new(Reason::StoreEncryption, message).with_remedy(remedy));
            }
        }
    }
    Ok(())
}

/// Records `proven_digest`, with which the running server has opened the store. Deletes the record of a store that has
/// been replaced with an unencrypted or empty one.
///
/// # Errors
/// Fails with `state_dir` if the record cannot be written.
pub fn update_record(settings: &AgentSettings, proven_digest: Option<String>) -> Result<(), Fault> {
    let file = AgentStateFile::new(settings);
    match proven_digest {
        Some(digest) => file.write(&StoreEncryptionRecord { digest }),
        None if file.path().exists() && is_encrypted(settings) == Some(false) => file.remove(),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;
    use crate::host::state_file::tests::settings;

    #[test]
    fn encrypted_store_requires_the_key_that_has_opened_it_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let meta_group = settings.engine.data_dir.join(META_GROUP_SUBDIR);
        let accepted =
            || [None, Some("a"), Some("b")].map(|digest| require_readable(&settings, digest).is_ok());
        assert_eq!(accepted(), [true, true, true]);

        fs::create_dir_all(&meta_group).unwrap();
        fs::write(meta_group.join("meta.key"), "").unwrap();
        update_record(&settings, Some("a".to_owned())).unwrap();
        update_record(&settings, None).unwrap();
        assert_eq!(accepted(), [false, true, false]);

        fs::remove_file(meta_group.join("meta.key")).unwrap();
        update_record(&settings, None).unwrap();
        fs::write(meta_group.join("meta.key"), "").unwrap();
        assert_eq!(accepted(), [false, true, true]);
    }

    #[test]
    fn key_cannot_be_added_to_a_store_with_an_unencrypted_stream() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        fs::create_dir_all(settings.engine.data_dir.join(META_GROUP_SUBDIR)).unwrap();
        assert!(require_no_plain_streams(&settings).is_ok());

        let stream = settings.engine.data_dir.join("jetstream/$G/streams/ORDERS");
        fs::create_dir_all(&stream).unwrap();
        assert_eq!(require_no_plain_streams(&settings).unwrap_err().reason, Reason::StoreEncryption);

        fs::write(stream.join("meta.key"), "").unwrap();
        assert!(require_no_plain_streams(&settings).is_ok());
    }

    #[test]
    fn sample_record_has_the_digest_of_the_key() {
        let record: StoreEncryptionRecord = parse_losslessly(&read_sample("0.1/node/store.encryption.json"));
        assert_eq!(record.digest, "0f".repeat(32));
    }
}
