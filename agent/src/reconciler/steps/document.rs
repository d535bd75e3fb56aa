//! Step `document`: the node has a key, follows the newest signed document that it may trust, and is a member in it.
//!
//! ```text
//!   the share ─────────────────────────────────┐
//!   `rpc`, a peer ──► the copy in `state_dir` ─┴─► trust::accept ──► observed state
//! ```
//!
//! The step depends on no other, so neither the share nor a file on it can hold up a delivered document. Its apply
//! creates the key, restores a document that the share has lost, and maintains the document of an open forest.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::host::node_key;
use crate::membership::removal_marker::{delete_credentials, removed_fault};
use crate::node::{AcceptedDocument, ObservedNodeState, ObservedShare, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::SignedDocumentStore;
use crate::share::document::{DocumentComparison, not_admitted_fault, own_copy, should_restore};

impl ReconcileStep for SignedDocumentStore {
    type Inputs = ObservedShare;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.clone()
    }

    async fn check(self, share: ObservedShare) -> ReconcileStepCheckOutcome {
        let settings = Arc::clone(&self.share_client.settings);
        let in_memory = share.document.clone();
        // The local copy is read first. Otherwise it could be newer than the share's, which would look like a replay.
        let read_local = move || {
            let key = node_key::read(&settings, in_memory.as_ref().map(|known| &known.key))?;
            Ok(key.map(|key| (own_copy::newest(&settings, &key, in_memory), key)))
        };
        let (known, key) = match run_blocking(read_local).await {
            Ok(Some(local)) => local,
            Ok(None) => return Ok(pending("the node has no key yet")).into(),
            Err(fault) => return Err(fault).into(),
        };

        if let (Some(known), Some(previous)) = (&known, &share.document)
            && !known.is_open()
            && known.content().version() != previous.content().version()
        {
            // A delivered document may revoke a node, so it does not wait for the share. The next check reads that.
            let status = ReconcileStepSyncStatus::InSync("a new signed document was delivered".to_owned());
            return self.publish(&share, Some(known.clone()), Ok(status));
        }

        let Some(dir) = &share.dir else {
            let fault = Fault::new(Reason::SecretsMissing, "the share directory is not available yet");
            return self.publish(&share, known, Err(fault));
        };
        let comparison = match self.share_client.read_signed(dir).await {
            Ok(offered) => self.compare(key, known, offered),
            Err(fault) => return self.publish(&share, known, Err(fault)),
        };

        let settings = &self.share_client.settings;
        let mut accepted = comparison.accepted.clone();
        if let Some(accepted) = &mut accepted {
            accepted.ignored_change = comparison.ignored_change(settings);
            let is_unfinished = accepted.content().unfinished_operations().next().is_some();
            accepted.has_interrupted_operation =
                is_unfinished && !self.share_client.is_forest_locked(dir).await;
        }
        self.publish(&share, accepted, comparison.status(settings, &share))
    }

    async fn apply(self, share: ObservedShare) -> Result<String, Fault> {
        let settings = Arc::clone(&self.share_client.settings);
        let existing_key = run_blocking(move || match node_key::read(&settings, None)? {
            None => node_key::load_or_create(&settings).map(|_| None),
            key => Ok(key),
        });
        let (Some(key), Some(dir)) = (existing_key.await?, &share.dir) else {
            return Ok("the node has a key".to_owned());
        };

        let settings = Arc::clone(&self.share_client.settings);
        let in_memory = share.document.clone();
        let (known, key) =
            run_blocking(move || Ok((own_copy::newest(&settings, &key, in_memory), key))).await?;
        let comparison = self.compare(key, known, self.share_client.read_signed(dir).await?);

        if comparison.may_sign {
            let departed = comparison.departed_members(&self.share_client.settings, &share);
            if comparison.needs_signing() || !departed.is_empty() {
                self.change_open_forest(dir, &comparison, departed).await?;
            }
        } else if let Some(accepted) = comparison.accepted
            && comparison.rejection.is_some()
            && self.restore(dir, accepted).await?
        {
            return Ok("restored the signed document, which was missing or outdated on the share".to_owned());
        }
        Ok("the signed document on the share is up to date".to_owned())
    }

    /// Fails if a new hand-made node would reject the share's document. The check does not read it without a key.
    async fn preflight(self, share: ObservedShare, _: bool) -> Result<(), Fault> {
        let settings = &self.share_client.settings;
        let is_new = share.document.is_none() && settings.operator.keys.is_empty();
        if !is_new {
            return Ok(());
        }
        let Some(dir) = share.dir else { return Ok(()) };

        let comparison =
            self.compare(node_key::generate()?, None, self.share_client.read_signed(&dir).await?);
        comparison.ignored_change(settings).map_or(Ok(()), Err)
    }
}

impl SignedDocumentStore {
    /// Puts `accepted` into effect and stores it, whatever the `result` of the check is.
    fn publish(
        &self,
        share: &ObservedShare,
        accepted: Option<AcceptedDocument>,
        result: Result<ReconcileStepSyncStatus, Fault>,
    ) -> ReconcileStepCheckOutcome {
        let Some(accepted) = accepted else { return result.into() };
        let settings = Arc::clone(&self.share_client.settings);
        let is_removed = share.removed_at.is_some() || accepted.is_removed_by_operator();
        let result = match accepted.is_open() || accepted.is_admitted() {
            true => result,
            false => Err(not_admitted_fault(&settings, &accepted)),
        };

        let outcome =
            ReconcileStepCheckOutcome::new(result, vec![ObservedStateUpdate::Document(accepted.clone())]);
        if accepted.is_cached && !is_removed {
            return outcome;
        }

        outcome.with_persist(move || {
            let stored = if accepted.is_cached { Ok(accepted) } else { own_copy::store(&settings, accepted) };
            if is_removed {
                delete_credentials(&settings)?;
            }
            // A full disk must not keep a node from following the document.
            let stored =
                stored.inspect_err(|fault| tracing::warn!("failed to store the signed document: {fault}"));
            Ok(stored.into_iter().map(ObservedStateUpdate::Document).collect())
        })
    }
}

impl DocumentComparison {
    fn status(
        &self,
        settings: &AgentSettings,
        share: &ObservedShare,
    ) -> Result<ReconcileStepSyncStatus, Fault> {
        if let Some(removed_at) = &share.removed_at {
            return Err(removed_fault(settings, removed_at));
        }

        if self.needs_signing() {
            return Ok(pending(
                "the open forest's signed document on the share lacks this node or its latest changes",
            ));
        }
        if self.may_sign && !self.departed_members(settings, share).is_empty() {
            return Ok(pending("the open forest's signed document still lists a node that has left"));
        }

        let accepted = self.admitted(settings)?;
        Ok(match self.ignored_change(settings) {
            Some(fault) if should_restore(settings, &accepted, self.rejection.as_ref()) => {
                ReconcileStepSyncStatus::Drifted(fault)
            }
            _ => {
                let kind = if accepted.is_open() { "a hand-made" } else { "a planted" };
                ReconcileStepSyncStatus::InSync(format!("this node is a member of {kind} forest"))
            }
        })
    }
}

fn pending(message: &str) -> ReconcileStepSyncStatus {
    ReconcileStepSyncStatus::Drifted(Fault::new(Reason::SecretsMissing, message))
}
