//! Records in `runtime_dir` which credentials and configuration the running witness has loaded.
//!
//! The witness reads them only at startup or on reload. A witness with outdated credentials is restarted. A witness
//! with an outdated configuration is restarted when the operator requests a restart of the servers.

use std::path::Path;

use forest_core::program::Sha256;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::state::{File, Kept, StateFile};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// Digest of the credentials and certificate in the configuration.
    pub digest: String,
    /// Pid of the process that was running when the digest changed, and therefore has the previous credentials.
    pub stale: Option<u32>,
    /// Whether more than the certificate changed. If a server reloads a new password, it drops the routes that use the
    /// old one and logs each of them with that password.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_other_password: bool,
    /// SHA-256 of the configuration that the witness was started with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<String>,
}

impl Kept for Note {
    const FILE: File = File::WitnessCredentials;
}

/// Length of the digest prefix that covers only the credentials. The rest covers the certificate.
const OF_CREDENTIALS: usize = 32;

/// The state file that records what the witness has loaded.
pub type NoteFile = StateFile<Note>;

impl NoteFile {
    /// Returns whether a different digest is recorded. Without a record, the running witness is assumed to be up to
    /// date, because a record is written before any rotation.
    pub fn is_of_others(&self, digest: &str) -> bool {
        self.read().is_some_and(|note| note.digest != digest)
    }

    /// Returns whether this digest is recorded. A lost record is recreated while nothing changes, so that the next
    /// change is detected.
    pub fn is_of(&self, digest: &str) -> bool {
        self.read().is_some_and(|note| note.digest == digest)
    }

    /// Returns the pid of the process that needs only a reload, because nothing but the certificate changed.
    pub fn reads_anew(&self) -> Option<u32> {
        self.read().filter(|note| !note.is_other_password)?.stale
    }

    /// Returns the pid of the process that loaded credentials other than the recorded ones.
    pub fn stale(&self) -> Option<u32> {
        self.read()?.stale
    }

    /// Returns whether the process `pid` has loaded the configuration in `file`, so that a restart would change
    /// nothing. Returns `false` if nothing is recorded.
    pub fn is_current(&self, pid: u32, file: &Path) -> bool {
        let note = self.read().filter(|note| note.stale != Some(pid));
        note.and_then(|note| note.config).is_some_and(|config| Some(config) == sha256_of(file))
    }

    /// Records the SHA-256 of the configuration for the next start. If the witness is running (`is_running`), this only
    /// fills in a missing value.
    pub fn starts_by(&self, config: Option<String>, runs: bool) -> Result<(), Fault> {
        let Some(note) = self.read().filter(|note| note.config.is_none() || !runs) else { return Ok(()) };
        if note.config == config { Ok(()) } else { self.write(&Note { config, ..note }) }
    }

    /// Records that the running witness has reloaded `file`.
    pub fn has_read(&self, file: &Path) -> Result<(), Fault> {
        let Some(note) = self.read() else { return Ok(()) };
        self.write(&Note { stale: None, is_other_password: false, config: sha256_of(file), ..note })
    }

    /// Records a new credentials digest and marks the process `running_pid` as outdated. Does nothing if the digest is
    /// unchanged.
    pub fn note(&self, digest: &str, running: Option<u32>) -> Result<(), Fault> {
        let before = self.read();
        if before.as_ref().is_some_and(|note| note.digest == digest) {
            return Ok(());
        }
        let config = before.as_ref().and_then(|note| note.config.clone());
        let credentials = |digest: &str| digest.chars().take(OF_CREDENTIALS).collect::<String>();
        let is_other_password = before.as_ref().is_some_and(|note| {
            credentials(&note.digest) != credentials(digest)
                || note.is_other_password && note.stale == running
        });
        let stale = before.and(running);
        self.write(&Note { digest: digest.to_owned(), stale, is_other_password, config })
    }
}

/// Returns the SHA-256 of a file's contents, or `None` if it cannot be read.
pub fn sha256_of(file: &Path) -> Option<String> {
    std::fs::read(file).ok().map(|text| Sha256::of(text).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::settings;

    #[test]
    fn a_process_is_current_until_its_configuration_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (note, file) = (NoteFile::new(&settings(dir.path())), dir.path().join("witness.conf"));
        std::fs::write(&file, "one").unwrap();
        assert!(!note.is_current(7, &file), "no configuration is recorded yet");
        note.note("a", None).unwrap();
        note.starts_by(sha256_of(&file), false).unwrap();
        assert!(note.is_current(7, &file));
        std::fs::write(&file, "two").unwrap();
        note.starts_by(sha256_of(&file), true).unwrap();
        assert!(!note.is_current(7, &file), "the process loaded the first configuration");
        note.starts_by(sha256_of(&file), false).unwrap();
        assert!(note.is_current(8, &file));
        note.note("b", Some(8)).unwrap();
        assert!(!note.is_current(8, &file) && note.is_current(9, &file));
        std::fs::write(&file, "three").unwrap();
        note.has_read(&file).unwrap();
        assert!(note.is_current(8, &file));
    }

    #[test]
    fn certificate_change_allows_a_reload_but_password_change_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = NoteFile::new(&settings(dir.path()));
        let digest = |password: &str, certificate: &str| password.repeat(OF_CREDENTIALS) + certificate;
        file.note(&digest("a", "1"), Some(7)).unwrap();
        file.note(&digest("a", "2"), Some(7)).unwrap();
        assert_eq!(file.reads_anew(), Some(7));
        file.note(&digest("b", "2"), Some(7)).unwrap();
        file.note(&digest("b", "3"), Some(7)).unwrap();
        assert_eq!((file.stale(), file.reads_anew()), (Some(7), None), "the old password is still loaded");
        file.note(&digest("b", "4"), Some(8)).unwrap();
        assert_eq!(file.reads_anew(), Some(8));
    }

    #[test]
    fn only_the_process_running_during_a_credential_change_is_stale() {
        let dir = tempfile::tempdir().unwrap();
        let file = NoteFile::new(&settings(dir.path()));
        assert!(!file.is_of_others("a"));
        file.note("a", Some(7)).unwrap();
        assert_eq!(file.stale(), None, "the process started with these credentials");
        assert!(file.is_of_others("b"));
        file.note("b", Some(7)).unwrap();
        file.note("b", Some(8)).unwrap();
        assert_eq!(file.stale(), Some(7), "pid 8 started after the change");
        file.note("c", None).unwrap();
        assert_eq!(file.stale(), None);
    }
}
