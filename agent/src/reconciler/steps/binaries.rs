//! Step `binaries`: ensures that the engine binary exists, can run on this machine and has the configured digest.
//! The step that starts the witness fetches its binary with the same code.

pub(super) mod auxiliary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::atomic_file::{FileIdentity, file_identity};
use forest_host::share::io_worker::IoWorker;
use parking_lot::Mutex;

use crate::config::{AgentSettings, BinaryDownloadUrlAndDigest};
use crate::host::blocking::run_blocking;
use crate::node::{ObservedNodeState, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::engine::binary::BinaryInspector;
use crate::servers::engine::download::{DownloadLimits, copy, fetch_http, file_path, open_source};

/// Timeout for copying a file. It is long because the source may be on the share.
const COPY_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Clone)]
pub struct BinaryDownloadStep {
    binary: PathBuf,
    download: Option<BinaryDownloadUrlAndDigest>,
    /// The share's mount point, if the download source is on the share.
    share: Option<PathBuf>,
    inspector: Arc<Mutex<BinaryInspector>>,
    copy_worker: Arc<IoWorker>,
}

impl BinaryDownloadStep {
    pub fn new(settings: &AgentSettings) -> Self {
        let engine = &settings.engine;
        Self::for_binary(settings, engine.binary.clone(), engine.download.clone())
    }

    /// Creates the reconcile step that installs the executable at `binary`, which is fetched from `download` if that is
    /// given.
    pub fn for_binary(
        settings: &AgentSettings,
        binary: PathBuf,
        download: Option<BinaryDownloadUrlAndDigest>,
    ) -> Self {
        let source = download.as_ref().and_then(|download| file_path(&download.url));
        let on_share =
            |mountpoint: &PathBuf| source.as_ref().is_some_and(|source| source.starts_with(mountpoint));
        let share = settings.share.as_ref().map(|share| share.mountpoint.clone()).filter(on_share);
        Self {
            inspector: BinaryInspector::shared(&binary),
            binary,
            download,
            share,
            copy_worker: Arc::new(IoWorker::new("binary-copy")),
        }
    }

    /// Makes the binary download step assume that the share is mounted, for a dry run.
    pub fn assume_share_mounted(self) -> Self {
        Self { share: None, ..self }
    }

    /// Returns what is wrong with the installed binary, if anything. Blocks while a changed file is hashed.
    fn problem(&self) -> Option<Fault> {
        let sha256 = self.download.as_ref().map(|download| download.sha256);
        let mut inspector = self.inspector.lock();
        inspector.inspect(&self.binary, sha256).err()
    }

    /// Checks that the server binary is installed and valid, and returns the result with the file's identity. Blocks
    /// while a changed file is hashed.
    pub(super) fn compare(
        &self,
        is_share_available: bool,
    ) -> (Result<ReconcileStepSyncStatus, Fault>, Option<FileIdentity>) {
        let result = match self.problem() {
            None => Ok(ReconcileStepSyncStatus::InSync(self.binary.display().to_string())),
            Some(fault) if !is_share_available && let Some(share) = &self.share => {
                Err(fault.with_remedy(share_unavailable_remedy(share)))
            }
            // Downloading the correct file fixes any problem with the existing one.
            Some(fault) if self.download.is_some() => Ok(ReconcileStepSyncStatus::Drifted(fault)),
            Some(fault) => Err(fault),
        };
        (result, file_identity(&self.binary))
    }
}

impl ReconcileStep for BinaryDownloadStep {
    /// Whether the share is available.
    type Inputs = bool;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.dir.is_some()
    }

    async fn check(self, is_share_available: bool) -> ReconcileStepCheckOutcome {
        let comparison = run_blocking(move || Ok(self.compare(is_share_available))).await;
        let (result, identity) = comparison.unwrap_or_else(|fault| (Err(fault), None));
        ReconcileStepCheckOutcome::new(
            result,
            identity.map(ObservedStateUpdate::Binary).into_iter().collect(),
        )
    }

    async fn apply(self, _: bool) -> Result<String, Fault> {
        let step = self.clone();
        let has_problem = run_blocking(move || Ok(step.problem().is_some())).await?;
        let Self { binary, download, copy_worker, .. } = self;
        let download = match download {
            Some(download) if has_problem => download,
            _ => return Ok("no binary needs to be downloaded".to_owned()),
        };

        let summary = format!("downloaded {}", binary.display());
        if let Some(source) = file_path(&download.url) {
            let operation = format!("copying {}", source.display());
            let job = move || copy_file(&source, &download, &binary);
            let result = copy_worker.run(&operation, COPY_TIMEOUT, job).await;
            result.map_err(|err| Fault::new(Reason::DownloadFailed, format_chain(&err)))??;
        } else {
            fetch_http(&download, &binary, DownloadLimits::default()).await?;
        }
        Ok(summary)
    }
}

/// Returns the remedy for an unavailable share. No download is attempted then, because its failure would delay the next
/// attempt.
fn share_unavailable_remedy(share: &Path) -> String {
    format!("restore the share at {}, because the binary is downloaded from it", share.display())
}

fn copy_file(source: &Path, download: &BinaryDownloadUrlAndDigest, target: &Path) -> Result<(), Fault> {
    let mut file = open_source(source).map_err(|err| {
        Fault::new(Reason::DownloadFailed, format!("failed to open {}: {err}", source.display()))
    })?;
    copy(&mut file, download, target, DownloadLimits::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binaries_step(url: &str) -> BinaryDownloadStep {
        let text = format!(
            "{{forest_id: f, node_id: n, share: {{source: //h/s, username: u}}, \
             engine: {{binary: /no/such/engine, download: {{url: '{url}', sha256: '{}'}}}}}}",
            "0".repeat(64)
        );
        BinaryDownloadStep::new(&AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap())
    }

    #[tokio::test]
    async fn binary_download_from_the_network_share_waits_until_the_share_is_mounted() {
        let without_share = false;
        let with_share = true;
        let on_share = || binaries_step("file:///mnt/forest/bin/nats-server");
        let fault = on_share().check(without_share).await.result.unwrap_err();
        assert!(fault.remedy().contains("/mnt/forest"), "{fault}");
        assert!(matches!(on_share().check(with_share).await.result, Ok(ReconcileStepSyncStatus::Drifted(_))));
        assert!(matches!(
            on_share().assume_share_mounted().check(without_share).await.result,
            Ok(ReconcileStepSyncStatus::Drifted(_))
        ));
        for other_url in ["https://x.example/nats-server", "file:///mnt/forest2/nats-server"] {
            assert!(
                matches!(
                    binaries_step(other_url).check(without_share).await.result,
                    Ok(ReconcileStepSyncStatus::Drifted(_))
                ),
                "{other_url}"
            );
        }
    }
}
