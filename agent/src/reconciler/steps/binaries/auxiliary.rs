//! The nats-server binary of an auxiliary server, such as the witness or the ingress server. The step that starts the
//! server fetches it.

use std::path::PathBuf;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use super::BinaryDownloadStep;
use crate::config::{AgentSettings, BinaryPathAndDownloadSource};
use crate::host::blocking::run_blocking;
use crate::node::ObservedShare;
use crate::reconciler::steps::{ReconcileStep, ReconcileStepSyncStatus};

#[derive(Clone)]
pub struct AuxiliaryServerBinary {
    /// The path of the nats-server.
    pub(in crate::reconciler::steps) path: PathBuf,
    /// The reconcile step that downloads the auxiliary nats-server binary, if a download is configured.
    downloader: Option<BinaryDownloadStep>,
}

impl AuxiliaryServerBinary {
    pub fn new(settings: &AgentSettings, binary: BinaryPathAndDownloadSource) -> Self {
        let BinaryPathAndDownloadSource { path, download } = binary;
        let downloader =
            download.map(|download| BinaryDownloadStep::for_binary(settings, path.clone(), Some(download)));
        Self { path, downloader }
    }

    /// Returns the problem with the auxiliary nats-server binary if a download would fix it. Blocks while a changed
    /// file is hashed.
    ///
    /// # Errors
    /// Fails if there is a problem that a download cannot fix now.
    pub(in crate::reconciler::steps) fn pending_download(
        &self,
        share: &ObservedShare,
    ) -> Result<Option<Fault>, Fault> {
        let Some(downloader) = &self.downloader else {
            return Ok(None);
        };
        match downloader.compare(share.dir.is_some()).0 {
            Ok(ReconcileStepSyncStatus::InSync(_)) => Ok(None),
            Ok(ReconcileStepSyncStatus::Drifted(fault)) => Ok(Some(adapt_fault(fault))),
            Err(fault) => Err(adapt_fault(fault)),
        }
    }

    /// Downloads the nats-server binary if necessary.
    pub(in crate::reconciler::steps) async fn download_if_needed(
        &self,
        share: &ObservedShare,
    ) -> Result<(), Fault> {
        let this = self.clone();
        let share_copy = share.clone();
        let pending = run_blocking(move || this.pending_download(&share_copy)).await?;
        let (Some(_), Some(downloader)) = (pending, &self.downloader) else {
            return Ok(());
        };
        let summary = downloader.clone().apply(share.dir.is_some()).await.map_err(adapt_fault)?;
        tracing::info!("{summary} (nats-server binary for the witness, the external listener or a repair)");
        Ok(())
    }
}

/// Adapts the reason and remedy of a fault about the engine binary to the nats-server binary of an auxiliary server.
fn adapt_fault(fault: Fault) -> Fault {
    match fault.reason {
        Reason::EngineMissing | Reason::EngineNotExecutable => Fault { reason: Reason::NoWitness, ..fault },
        Reason::DownloadFailed => {
            fault.with_remedy("check engine.server.download.url, and that it is reachable from this machine")
        }
        Reason::DownloadSha256 => {
            fault.with_remedy("correct the url or sha256 in engine.server.download so that they match")
        }
        _ => fault,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use forest_basics::binary::Sha256;

    use super::*;

    #[tokio::test]
    async fn standby_server_is_installed_only_if_its_download_has_the_configured_digest() {
        const SCRIPT: &str = "#!/bin/sh\necho 'nats-server: v2.12.8'\n";
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let target = dir.path().join("nats-server");
        fs::write(&source, SCRIPT).unwrap();
        let binary_with = |digest: Sha256| {
            let text = format!(
                "forest_id: f\nnode_id: n\nengine:\n  kind: nimsforest\n  server:\n    binary: {}\n    \
                 download: {{ url: 'file://{}', sha256: '{digest}' }}\n",
                target.display(),
                source.display()
            );
            let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
            AuxiliaryServerBinary::new(&settings, settings.auxiliary_binary())
        };
        let share = ObservedShare::default();

        let fault = binary_with(Sha256([15; 32])).download_if_needed(&share).await.unwrap_err();
        assert_eq!(fault.reason, Reason::DownloadSha256);
        assert!(fault.remedy().contains("engine.server.download"), "{}", fault.remedy());
        assert!(!target.exists());

        let digest = Sha256::digest_reader(SCRIPT.as_bytes()).unwrap();
        binary_with(digest).download_if_needed(&share).await.unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), SCRIPT);
    }
}
