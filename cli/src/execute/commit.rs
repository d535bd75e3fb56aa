//! Commits a signed document: waits until a majority of the members has stored exactly that one. It also resolves a
//! fork of the document.
//!
//! ```text
//!   read ──► commit the current document ──► sign its successor ──► commit that ──► sign the next one …
//! ```
//!
//! There is no log and no election. The share only carries the document, and so do the members, which fetch it from each
//! other. A member accepts only a document that has a higher counter than its own, and all of its revocations.
//!
//! Any two majorities have a member in common, so only one document of each counter is committed, and every read finds the
//! last one. A command commits one more document after its change, which puts the change ahead of any uncommitted rival.
//! The acknowledgement of a loss has no second document, so a rival can make the nodes report that loss again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::ca::CaExposure;
use forest_core::rpc::DeliverDocument;
use forest_core::signed_document::{AcknowledgedLoss, TrustedDocument};
use futures::FutureExt as _;
use tokio::time::Instant;

use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::discovery::LocatedForest;
use crate::machines::ssh::revocation::revoke_machine;
use crate::observe::majority::DocumentReading;
use crate::observe::members::{MemberResponse, MemberResponses, MemberWait, unapplied_gap};
use crate::observe::signed_document::SilentAgents;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::Task;
use crate::plan::{Operation, journal, members};
use crate::sanitize;
use crate::share::registry_client::takeover::mark_roots_exposed;
use crate::share::voters::Voters;

/// Maximum wait for members that respond and do not store the document.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which a member of a forest with an external share is sent the document over ssh. An idle agent reads the
/// share every five seconds, so a forest whose share works needs no login.
const REMOTE_DELIVERY_DELAY: Duration = Duration::from_secs(7);
/// That time for a local forest, whose agents are notified of a new file.
const LOCAL_DELIVERY_DELAY: Duration = Duration::from_secs(1);

/// The response of one member to a document.
enum Receipt {
    Stored,
    /// It may still store the document. The text describes its state.
    Pending(String),
    /// It will never store the document, for this reason.
    Refused(String),
}

/// The reason why a document is not known to be committed.
pub(crate) struct CommitFailure {
    /// The members that lack the document, each with the cause.
    causes: String,
    /// Whether a member has refused it.
    pub(crate) is_refused: bool,
}

impl CommitFailure {
    /// Returns the error of a command that has not signed anything itself.
    pub(crate) fn before_signing(self) -> CliError {
        let message = format!(
            "no majority of the members has stored the current signed document ({}); nothing was changed",
            self.causes
        );
        CliError::new(if self.is_refused { Reason::Busy } else { Reason::MajorityUnreachable }, message)
            .or_next("run `morpheus doctor FOREST`")
    }
}

impl From<CommitFailure> for CliError {
    fn from(CommitFailure { causes, .. }: CommitFailure) -> Self {
        let message =
            format!("no majority of the members has stored the change ({causes}); it may still take effect");
        Self::with_remedy(Reason::ChangeUncommitted, message)
    }
}

impl LocatedForest<'_> {
    /// Waits until a majority of the members has stored `document`, or all that are not `excused`. It ends as soon as
    /// that has happened or has become impossible.
    ///
    /// New members must not be a majority by themselves, because a device that has the `predecessor` does not ask them.
    pub(crate) async fn commit(
        &self,
        document: &TrustedDocument,
        predecessor: Option<&TrustedDocument>,
        excused: &[NodeId],
    ) -> Result<(), CommitFailure> {
        let voters = Voters::of(document.content());
        let mut earlier_voters = Voters::of(predecessor.unwrap_or(document).content());
        earlier_voters.0.retain(|node| voters.0.contains(node));
        let suffice = |is_selected: &dyn Fn(&NodeId) -> bool| {
            voters.suffice(excused, is_selected) && earlier_voters.suffice(excused, is_selected)
        };

        let deliver_at = Instant::now() + self.delivery_delay();
        // A login that has failed is not repeated, because it may prompt or get this machine banned.
        let attempted = RefCell::new(BTreeSet::new());
        let ask = async |node: &NodeId| {
            let receipt = self.reported_receipt(node, document).await;
            if matches!(receipt, Ok(Receipt::Pending(_)) | Err(_))
                && Instant::now() >= deliver_at
                && attempted.borrow_mut().insert(node.clone())
            {
                return self.deliver_for_receipt(node, document).await.map_or(receipt, Ok);
            }
            receipt
        };

        let mut stored = BTreeSet::new();
        let mut refusals = BTreeMap::new();
        let judge = |responses: &MemberResponses<Receipt, CliError>| {
            // Both answers are final, and a stopped agent does not repeat what its machine has said.
            for (node, receipt) in responses.answers() {
                match receipt {
                    Receipt::Stored => _ = stored.insert(node.clone()),
                    Receipt::Refused(cause) => _ = refusals.insert(node.clone(), cause.clone()),
                    Receipt::Pending(_) => {}
                }
            }
            if suffice(&|node| stored.contains(node)) {
                return Break(Ok(()));
            }

            let failure = describe_failure(responses, &stored, &refusals);
            let is_silent = |node: &NodeId| responses.latest.get(node).is_some_and(MemberResponse::is_silent);
            let may_store = |node: &NodeId| !refusals.contains_key(node) && !is_silent(node);
            let may_succeed = suffice(&|node| stored.contains(node) || may_store(node));
            if may_succeed { Continue(Err(failure)) } else { Break(Err(failure)) }
        };

        MemberWait { members: &voters.0, timeout: COMMIT_TIMEOUT }.until(ask, judge).boxed_local().await
    }

    fn delivery_delay(&self) -> Duration {
        if self.provider.registry_client().storage.is_built_in() {
            // The command has already logged in to the members, in order to find the share.
            Duration::ZERO
        } else if self.provider.is_local() {
            LOCAL_DELIVERY_DELAY
        } else {
            REMOTE_DELIVERY_DELAY
        }
    }

    async fn reported_receipt(&self, node: &NodeId, document: &TrustedDocument) -> Result<Receipt, CliError> {
        let report = self.member_health(node).await?;
        let wanted = document.summary();
        Ok(match &report.stored_document {
            Some(held) if *held == wanted => Receipt::Stored,
            Some(held) if held.instance == wanted.instance && !held.leads_to(&wanted) => {
                rival_receipt(held.counter)
            }
            _ => Receipt::Pending(unapplied_gap(&report).to_string()),
        })
    }

    /// Returns `None` if the machine has not decided, for example because it is unreachable.
    async fn deliver_for_receipt(&self, node: &NodeId, document: &TrustedDocument) -> Option<Receipt> {
        use Reason::{DocumentForeign, DocumentForked, DocumentOutdated, StateDir, UnsignedChange};
        match self.query_machine(node, DeliverDocument(document.file().clone())).await {
            Ok(version) if version == document.content().version() => Some(Receipt::Stored),
            Ok(version) => Some(rival_receipt(version.counter)),
            Err(error) => match error.reason {
                DocumentForeign | DocumentForked | DocumentOutdated | StateDir | UnsignedChange => {
                    Some(Receipt::Refused(error.message))
                }
                _ => None,
            },
        }
    }

    /// Commits that the operator knows of `loss`.
    ///
    /// # Errors
    /// Fails without a majority, if the document has forked, or if this machine may not sign it.
    pub(crate) async fn commit_acknowledgement(&self, loss: AcknowledgedLoss) -> Result<(), CliError> {
        let share = self.provider.registry_client();
        let reading = self.read_document(SilentAgents::AskMachines).await?;
        reading.require_majority(&[])?;
        reading.require_no_fork()?;
        self.commit(&reading.current, None, &[]).await.map_err(CommitFailure::before_signing)?;
        share.documents().acknowledge(&self.record.id, loss)?;
        Ok(self.commit(&share.documents().read_last_verified(&self.record.id)?, None, &[]).await?)
    }
}

fn rival_receipt(counter: u64) -> Receipt {
    Receipt::Refused(format!("it has stored version {counter} of another command"))
}

fn describe_failure(
    responses: &MemberResponses<Receipt, CliError>,
    stored: &BTreeSet<NodeId>,
    refusals: &BTreeMap<NodeId, String>,
) -> CommitFailure {
    let others = responses.latest.iter().filter(|(node, _)| !stored.contains(*node));
    let causes = others.filter_map(|(node, response)| match (refusals.get(node), &response.result) {
        (Some(cause), _) | (_, Ok(Receipt::Pending(cause))) => Some(format!("{node}: {cause}")),
        (_, Err(error)) => Some(format!("{node}: {}", error.message)),
        _ => None,
    });
    CommitFailure {
        causes: sanitize::line(&Vec::from_iter(causes).join("; ")),
        is_refused: !refusals.is_empty(),
    }
}

impl Executor<'_> {
    /// Commits `document`, unless this command has already seen a majority store it.
    pub(crate) async fn commit(&mut self, document: TrustedDocument) -> Result<(), CommitFailure> {
        if self.committed.as_ref().is_none_or(|committed| committed.file() != document.file()) {
            self.forest.commit(&document, self.committed.as_ref(), &self.excused).await?;
            self.committed = Some(document);
        }
        Ok(())
    }

    /// Commits the newest document that this machine has read or signed.
    pub(crate) async fn commit_own_copy(&mut self) -> Result<(), CliError> {
        Ok(self.commit(self.share().documents().read_last_verified(&self.document.forest)?).await?)
    }

    /// Reads the document from a majority, resolves any fork, and publishes the result, which has yet to be committed.
    ///
    /// # Errors
    /// Fails without a majority, or if an external share cannot be written.
    pub(crate) async fn publish_current_document(&mut self) -> Result<TrustedDocument, CliError> {
        let share = self.share();
        let reading = self.forest.read_document(SilentAgents::AskMachines).await?;
        reading.require_majority(&self.excused)?;
        self.resolve_fork(&reading)?;
        // The host of a built-in share may be gone or revoked. Otherwise it publishes what is delivered to it.
        if !share.storage.is_built_in() {
            share.documents().update_signed(&self.document.forest, |_| Ok(()))?;
        }
        share.documents().read_last_verified(&self.document.forest)
    }

    /// If `reading` has a fork, signs a document that every member accepts, and makes it this machine's copy. Its record
    /// leaves the lockout of each newly revoked node to a repair.
    pub(super) fn resolve_fork(&mut self, reading: &DocumentReading) -> Result<(), CliError> {
        let Some(fork) = reading.fork() else { return Ok(()) };

        let share = self.share();
        let mut merged = share.keyring.unseal(reading.current.clone()).content().clone();
        share.keyring.require_unsealed(&merged)?;
        merged.counter = reading.highest_counter;

        let mut lockouts = Vec::new();
        for revoked in &reading.missing_revocations {
            merged.adopt_revocation(revoked);
            revoke_machine(&mut merged, &revoked.id)?;
            mark_roots_exposed(&mut merged, CaExposure::RevokedNode { node: revoked.id.clone() })?;
            members::write_spec(&mut merged, &self.forest.nodes.machines);
            let lockout = Operation::Task(Task::LockOut(revoked.id.clone()));
            if !lockouts.contains(&lockout) {
                lockouts.push(lockout);
            }
        }

        let mut summary = PlanSummary::default();
        summary.add(ChangeAction::Change, "the signed document", fork);
        journal::begin(&mut merged, self.new_record(&summary)?, &lockouts);
        let signed = share.documents().sign_unpublished(&merged)?;
        share.own_copies.save_own_copy(&signed)?;
        self.document = signed.content().clone();
        self.has_record = false;
        Ok(())
    }
}
