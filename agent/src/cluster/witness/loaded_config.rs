//! Records in `runtime_dir` which credentials and configuration the running witness has loaded.
//!
//! The witness reads them only at startup or on reload. A witness with outdated credentials is restarted. A witness
//! with an outdated configuration is restarted when the operator requests a restart of the servers.

use std::path::Path;

use forest_core::binary::Sha256;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedQuorumWitnessConfig {
    /// Digest of the credentials and certificate in the witness's configuration.
    pub digest: String,
    /// Pid of the witness process that was running when the credentials changed, and therefore has the previous ones.
    pub stale_pid: Option<u32>,
    /// Whether more than the certificate changed in the witness's configuration. If a server reloads a new password, it
    /// drops the routes that use the old one and logs each of them with that password.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub password_changed: bool,
    /// SHA-256 of the configuration that the witness was started with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_sha256: Option<String>,
}

impl AgentStateFileContents for LoadedQuorumWitnessConfig {
    const KIND: StateFileKind = StateFileKind::WitnessCredentials;
}

/// Length of the prefix of the witness's configuration hash that covers only the credentials. The rest covers the
/// certificate.
const CREDENTIALS_DIGEST_LEN: usize = 32;

/// The state file that records which configuration and credentials the witness has loaded.
pub type LoadedWitnessConfigFile = AgentStateFile<LoadedQuorumWitnessConfig>;

impl LoadedWitnessConfigFile {
    /// Returns whether a different hash of the witness's credentials is recorded. Without a record, the running witness
    /// is assumed to be up to date, because a record is written before any rotation.
    pub fn has_different_digest(&self, digest: &str) -> bool {
        self.read().is_some_and(|loaded| loaded.digest != digest)
    }

    /// Returns whether `digest` is the recorded hash of the witness's credentials. A lost record is recreated while
    /// nothing changes, so that the next change is detected.
    pub fn has_digest(&self, digest: &str) -> bool {
        self.read().is_some_and(|loaded| loaded.digest == digest)
    }

    /// Returns the pid of the witness process that needs only a reload, because nothing but the certificate changed.
    pub fn pid_needing_reload(&self) -> Option<u32> {
        self.read().filter(|loaded| !loaded.password_changed)?.stale_pid
    }

    /// Returns the pid of the witness process that loaded credentials other than the recorded ones.
    pub fn stale_pid(&self) -> Option<u32> {
        self.read()?.stale_pid
    }

    /// Returns whether the witness process `pid` has loaded the configuration in `file`, so that a restart would change
    /// nothing. Returns `false` if nothing is recorded.
    pub fn is_current(&self, pid: u32, file: &Path) -> bool {
        let loaded = self.read().filter(|loaded| loaded.stale_pid != Some(pid));
        loaded.and_then(|loaded| loaded.config_sha256).is_some_and(|config| Some(config) == sha256_of(file))
    }

    /// Records the SHA-256 of the configuration for the witness's next start. If the witness is running, this only
    /// fills in a missing value.
    pub fn record_start_config(&self, config_sha256: Option<String>, is_running: bool) -> Result<(), Fault> {
        let Some(loaded) = self.read().filter(|loaded| loaded.config_sha256.is_none() || !is_running) else {
            return Ok(());
        };
        if loaded.config_sha256 == config_sha256 {
            Ok(())
        } else {
            self.write(&LoadedQuorumWitnessConfig { config_sha256, ..loaded })
        }
    }

    /// Records that the running witness has reloaded the configuration in `file`.
    pub fn record_reload(&self, file: &Path) -> Result<(), Fault> {
        let Some(loaded) = self.read() else { return Ok(()) };
        self.write(&LoadedQuorumWitnessConfig {
            stale_pid: None,
            password_changed: false,
            config_sha256: sha256_of(file),
            ..loaded
        })
    }

    /// Records a new hash of the witness's credentials and marks the process `running_pid` as outdated. Does nothing if
    /// the digest is unchanged.
    pub fn record_digest(&self, digest: &str, running_pid: Option<u32>) -> Result<(), Fault> {
        let previous = self.read();
        if previous.as_ref().is_some_and(|loaded| loaded.digest == digest) {
            return Ok(());
        }
        let config_sha256 = previous.as_ref().and_then(|loaded| loaded.config_sha256.clone());
        let credentials = |digest: &str| digest.chars().take(CREDENTIALS_DIGEST_LEN).collect::<String>();
        let password_changed = previous.as_ref().is_some_and(|loaded| {
            credentials(&loaded.digest) != credentials(digest)
                || loaded.password_changed && loaded.stale_pid == running_pid
        });
        let stale_pid = previous.and(running_pid);
        self.write(&LoadedQuorumWitnessConfig {
            digest: digest.to_owned(),
            stale_pid,
            password_changed,
            config_sha256,
        })
    }
}

/// Returns the SHA-256 of a file's contents, or `None` if it cannot be read.
pub fn sha256_of(file: &Path) -> Option<String> {
    std::fs::read(file).ok().map(|text| Sha256::digest(text).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_file::tests::settings;

    #[test]
    fn quorum_witness_process_is_up_to_date_until_its_config_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let loaded = LoadedWitnessConfigFile::new(&settings(dir.path()));
        let file = dir.path().join("witness.conf");
        std::fs::write(&file, "one").unwrap();
        assert!(!loaded.is_current(7, &file), "no configuration is recorded yet");
        loaded.record_digest("a", None).unwrap();
        loaded.record_start_config(sha256_of(&file), false).unwrap();
        assert!(loaded.is_current(7, &file));
        std::fs::write(&file, "two").unwrap();
        loaded.record_start_config(sha256_of(&file), true).unwrap();
        assert!(!loaded.is_current(7, &file), "the process loaded the first configuration");
        loaded.record_start_config(sha256_of(&file), false).unwrap();
        assert!(loaded.is_current(8, &file));
        loaded.record_digest("b", Some(8)).unwrap();
        assert!(!loaded.is_current(8, &file) && loaded.is_current(9, &file));
        std::fs::write(&file, "three").unwrap();
        loaded.record_reload(&file).unwrap();
        assert!(loaded.is_current(8, &file));
    }

    #[test]
    fn quorum_witness_is_reloaded_for_a_new_certificate_but_restarted_for_a_new_password() {
        let dir = tempfile::tempdir().unwrap();
        let file = LoadedWitnessConfigFile::new(&settings(dir.path()));
        let digest =
            |password: &str, certificate: &str| password.repeat(CREDENTIALS_DIGEST_LEN) + certificate;
        file.record_digest(&digest("a", "1"), Some(7)).unwrap();
        file.record_digest(&digest("a", "2"), Some(7)).unwrap();
        assert_eq!(file.pid_needing_reload(), Some(7));
        file.record_digest(&digest("b", "2"), Some(7)).unwrap();
        file.record_digest(&digest("b", "3"), Some(7)).unwrap();
        assert_eq!(
            (file.stale_pid(), file.pid_needing_reload()),
            (Some(7), None),
            "the old password is still loaded"
        );
        file.record_digest(&digest("b", "4"), Some(8)).unwrap();
        assert_eq!(file.pid_needing_reload(), Some(8));
    }

    #[test]
    fn only_the_quorum_witness_process_running_during_a_credential_change_is_marked_stale() {
        let dir = tempfile::tempdir().unwrap();
        let file = LoadedWitnessConfigFile::new(&settings(dir.path()));
        assert!(!file.has_different_digest("a"));
        file.record_digest("a", Some(7)).unwrap();
        assert_eq!(file.stale_pid(), None, "the process started with these credentials");
        assert!(file.has_different_digest("b"));
        file.record_digest("b", Some(7)).unwrap();
        file.record_digest("b", Some(8)).unwrap();
        assert_eq!(file.stale_pid(), Some(7), "pid 8 started after the change");
        file.record_digest("c", None).unwrap();
        assert_eq!(file.stale_pid(), None);
    }
}
