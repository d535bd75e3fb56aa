//! Uploads the binaries that the share lacks while the servers of an order are created and boot.
//!
//! The agent goes last. A new server asks for it every few seconds without a limit, and then finds the others.

use std::sync::Arc;

use futures::future::try_join_all;
use tokio::sync::watch;

use super::artifacts::{SHARE_BIN_DIR, StoredForm, compress, describe_upload, find_stored};
use super::context::HetznerProvider;
use crate::binaries::cache::ArtifactCache;
use crate::binaries::set::NodeBinarySet;
use crate::error::CliError;
use crate::record::artifacts::ShareArtifactRef;
use crate::ui::progress::ProgressReporter;

/// The binaries that an order must upload.
pub(super) struct UploadPlan {
    /// The form in which new servers download the agent.
    pub(super) agent_form: StoredForm,
    missing: Vec<ShareArtifactRef>,
}

/// The uploads of an order. They run on the runtime's worker, because the command's own thread blocks on the share.
pub(super) struct RunningUploads(Vec<(ShareArtifactRef, watch::Receiver<UploadState>)>);

#[derive(Clone)]
enum UploadState {
    Waiting,
    Sending { sent: u64, length: u64 },
    Done { length: u64 },
    Failed(CliError),
}

impl UploadPlan {
    /// Finds out which of `files` the share lacks.
    pub(super) async fn make(provider: &HetznerProvider, files: &NodeBinarySet) -> Result<Self, CliError> {
        let binaries = &files.binaries;
        let artifacts: Vec<_> = binaries.witness.iter().chain([&binaries.engine, &binaries.agent]).collect();
        let stored = artifacts.iter().map(|artifact| find_stored(&provider.artifact_store, artifact));
        let stored = try_join_all(stored).await?;

        let mut plan = Self { agent_form: StoredForm::Compressed, missing: Vec::new() };
        for (artifact, stored) in artifacts.into_iter().zip(stored) {
            match stored {
                // The script of a new server reads both forms.
                Some(stored) if *artifact == binaries.agent => plan.agent_form = stored,
                Some(_) => {}
                None => plan.missing.push(artifact.clone()),
            }
        }
        Ok(plan)
    }

    /// Starts to upload the copies in `cache`, one after the other. A failure ends all uploads.
    ///
    /// # Errors
    /// Fails with `binary_missing` if the cache lacks one.
    pub(super) fn start(
        &self,
        provider: &HetznerProvider,
        cache: &ArtifactCache,
    ) -> Result<RunningUploads, CliError> {
        let mut queue = Vec::new();
        let mut uploads = Vec::new();
        for artifact in &self.missing {
            let (sender, receiver) = watch::channel(UploadState::Waiting);
            let name = StoredForm::Compressed.name(&artifact.file);
            queue.push((name, compress(cache.read(artifact)?), sender));
            uploads.push((artifact.clone(), receiver));
        }

        let store = Arc::clone(&provider.artifact_store);
        tokio::spawn(async move {
            for (name, bytes, state) in queue {
                let upload = async {
                    let bytes = bytes.await?;
                    let length = bytes.len() as u64;
                    let report = |sent| _ = state.send_replace(UploadState::Sending { sent, length });
                    store.upload(SHARE_BIN_DIR, &name, &bytes, report).await?;
                    Ok::<_, CliError>(length)
                };
                match upload.await {
                    Ok(length) => _ = state.send_replace(UploadState::Done { length }),
                    Err(error) => {
                        state.send_replace(UploadState::Failed(error));
                        return;
                    }
                }
            }
        });
        Ok(RunningUploads(uploads))
    }
}

impl RunningUploads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the error of an upload that has failed by now.
    pub(super) fn require_no_failure(&self) -> Result<(), CliError> {
        for (_, state) in &self.0 {
            if let UploadState::Failed(error) = &*state.borrow() {
                return Err(error.clone());
            }
        }
        Ok(())
    }

    /// Shows the progress of the uploads until all have finished, or one has failed.
    pub(super) async fn finish(&self, progress: &mut ProgressReporter) -> Result<(), CliError> {
        for (artifact, state) in &self.0 {
            let task = format!("uploading {}", artifact.file);
            let mut state = state.clone();
            loop {
                let current = state.borrow_and_update().clone();
                match current {
                    UploadState::Waiting => {}
                    UploadState::Sending { sent, length } => {
                        progress.set_transfer_progress(&task, sent, length);
                    }
                    UploadState::Done { length } => break progress.finish(&task, &describe_upload(length)),
                    UploadState::Failed(error) => return Err(error),
                }
                state.changed().await.map_err(|_| CliError::panicked())?;
            }
        }
        Ok(())
    }
}
