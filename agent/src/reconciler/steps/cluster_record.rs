//! Step `cluster_record`: bootstraps the forest exactly once, and follows its cluster record. The newest valid record is cached
//! locally, and written back if the share has anything else.

use std::sync::Arc;
use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::ClusterRecordProblem;
use forest_shared_file::FileReadError;

use crate::host::opened_share::OpenedShare;
use crate::host::state_file::StateFileKind;
use crate::membership::removal_marker::removed_fault;
use crate::node::{ObservedClusterRecord, ObservedNodeState, ObservedShare, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::ClusterRecordStore;
use crate::share::cache::cache_record;
use crate::share::client::verified::no_document_fault;
use crate::share::cluster_record::{ClusterRecordRead, to_fault};

impl ReconcileStep for ClusterRecordStore {
    type Inputs = ObservedShare;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.clone()
    }

    async fn check(self, share: ObservedShare) -> ReconcileStepCheckOutcome {
        self.run_check(share).await.unwrap_or_else(|fault| Err(fault).into())
    }

    async fn apply(self, share: ObservedShare) -> Result<String, Fault> {
        Ok(match self.ensure_bootstrapped(share_dir(&share)?).await? {
            true => "wrote the cluster record".to_owned(),
            false => "the cluster record is up to date".to_owned(),
        })
    }
}

impl ClusterRecordStore {
    fn problem_fault(&self, problem: ClusterRecordProblem) -> Fault {
        let (reason, text) = match problem {
            ClusterRecordProblem::Missing => (Reason::SecretsMissing, "does not exist yet"),
            ClusterRecordProblem::Forged => {
                (Reason::ShareTampered, "was ignored, because no member had signed it")
            }
            ClusterRecordProblem::Outdated => {
                (Reason::RegistryRolledBack, "has been replaced with an old version")
            }
            ClusterRecordProblem::NeedsSignature => {
                (Reason::SecretsMissing, "must be signed again by a member")
            }
        };
        Fault::new(reason, format!("{} {text}", self.paths().file))
    }

    fn status(&self, read: &ClusterRecordRead) -> Result<ReconcileStepSyncStatus, Fault> {
        let record = read.view.record.record();
        let Some(problem) = read.view.problem else {
            let founder = record.map_or("", |record| &record.founder);
            return Ok(ReconcileStepSyncStatus::InSync(format!("the forest was bootstrapped by {founder}")));
        };
        read.verifier.require_writable()?;
        Ok(ReconcileStepSyncStatus::Drifted(match &read.error {
            Some(err @ FileReadError::Corrupt { .. }) => to_fault(err),
            Some(err) => return Err(to_fault(err)),
            None if record.is_none() => {
                self.require_founder(read.verifier.document.content())?;
                self.problem_fault(problem)
            }
            None if problem == ClusterRecordProblem::Missing => {
                Fault::new(Reason::RegistryRolledBack, format!("{} has been deleted", self.paths().file))
            }
            None => self.problem_fault(problem),
        }))
    }

    async fn run_check(self, share: ObservedShare) -> Result<ReconcileStepCheckOutcome, Fault> {
        let settings = Arc::clone(&self.share_client.settings);
        if let Some(since) = &share.removed_at {
            return Err(removed_fault(&settings, since));
        }

        self.share_client.follow(share.admitted().ok_or_else(no_document_fault)?);
        let read = self.read(share_dir(&share)?).await?;
        let status = self.status(&read);
        let ClusterRecordRead { verifier, view, .. } = read;
        verifier.remember_record(&view);

        let forgery = view.problem.filter(|problem| *problem == ClusterRecordProblem::Forged);
        let tampering = self.share_client.track_tampering(forgery.map(|problem| self.problem_fault(problem)));
        let mut updates = vec![ObservedStateUpdate::Tampering(tampering)];
        if view.record.record().is_some() {
            let read_at = if view.problem.is_none() { Some(Instant::now()) } else { None };
            let observed_record = ObservedClusterRecord { record: view.record.clone(), read_at };
            updates.push(ObservedStateUpdate::ClusterRecord(Box::new(observed_record)));
        }

        Ok(ReconcileStepCheckOutcome::new(status, updates).with_persist(move || {
            if let Some(signed) = view.signed() {
                cache_record(&settings.state_dir, signed);
                // The file rarely exists, and the next pass tries again.
                let _ = std::fs::remove_file(StateFileKind::BootstrapConsent.path(&settings));
            }
            Ok(Vec::new())
        }))
    }
}

fn share_dir(share: &ObservedShare) -> Result<&OpenedShare, Fault> {
    share
        .dir
        .as_deref()
        .ok_or_else(|| Fault::new(Reason::SecretsMissing, "the share directory is not available"))
}
