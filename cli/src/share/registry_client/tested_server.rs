//! This machine's record that a WebDAV server has passed the conformance check, which takes 14 requests. It is a cache:
//! without a valid record, the next update checks the server again.

use std::path::PathBuf;

use forest_basics::reason::Reason;
use forest_webdav::ServerConformance;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::ShareStorage;
use crate::error::CliError;
use crate::host::atomic_file;

/// Age at which the check is repeated, because a server can change without changing its name.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);

#[derive(Serialize, Deserialize)]
struct TestedServer {
    tested_at: Timestamp,
    conformance: ServerConformance,
}

impl ShareStorage {
    /// Runs `update`, which checks a WebDAV server only if this machine has no record of it.
    pub(super) fn with_tested_server(
        &self,
        update: impl FnOnce() -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let (Some(webdav), Some(path)) = (&self.webdav, self.tested_server_path()) else { return update() };
        let record = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let is_recent =
            |record: &TestedServer| Timestamp::now().duration_since(record.tested_at).abs() < MAX_AGE;
        let recorded = record.filter(is_recent).map(|record| record.conformance);
        if let Some(conformance) = &recorded {
            webdav.assume_conformance(conformance);
        }

        let result = update();
        if result.as_ref().is_err_and(|error| error.reason == Reason::RegistryServerUnsupported) {
            self.forget_tested_server();
        } else if let Some(conformance) = webdav.conformance()
            && recorded.as_ref() != Some(&conformance)
        {
            let text = format!("{:#}\n", json!(TestedServer { tested_at: Timestamp::now(), conformance }));
            if let Err(error) = atomic_file::replace_in_private_dir(&path, &text) {
                tracing::info!(%error, "failed to record the check of the WebDAV server");
            }
        }
        result
    }

    /// Makes the next command that changes something check the server again.
    pub(crate) fn forget_tested_server(&self) {
        if let Some(path) = self.tested_server_path() {
            // There may be no record.
            let _ = std::fs::remove_file(path);
        }
    }

    fn tested_server_path(&self) -> Option<PathBuf> {
        self.device.path("shares", "webdav")
    }
}
