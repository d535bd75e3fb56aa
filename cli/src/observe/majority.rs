//! The rule by which the members decide which signed document is current. The module is pure.
//!
//! The highest counter wins, unless most members hold a revocation that this document lacks. Of two documents with one
//! counter, the one with more holders wins. A member counts if it has joined and its key is neither retired nor revoked, and
//! during a plant every admitted node does. Each reports its `stored_document` in its authenticated `/health`.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{DocumentSummary, FormerMember, TrustedDocument};

use crate::error::CliError;
use crate::share::voters::Voters;
use crate::ui::format_node_list;

/// The current document, and how far the members confirm it.
#[derive(Debug, Clone)]
pub(crate) struct DocumentReading {
    /// The document from which the next change starts. It may be sealed, and may not be committed yet.
    pub(crate) current: TrustedDocument,
    /// The revocations that other valid documents have and `current` lacks.
    pub(crate) missing_revocations: Vec<FormerMember>,
    /// The highest counter of any valid document.
    pub(crate) highest_counter: u64,
    pub(crate) voters: Voters,
    /// The nodes that report a valid document or a predecessor of the current one.
    confirmed: BTreeMap<NodeId, DocumentSummary>,
    /// The nodes that report any other. They count as silent, because a node can claim anything.
    pub(super) unverified: BTreeMap<NodeId, DocumentSummary>,
    /// Why a node or the share was not accessible, if the reading [is contradicted](Self::is_contradicted).
    pub(super) access_failure: Option<CliError>,
}

impl DocumentReading {
    /// Chooses between this machine's `own` document and the verified ones that were `fetched` from nodes. `stored` is what
    /// each node has reported.
    pub(super) fn new(
        own: &TrustedDocument,
        fetched: &[TrustedDocument],
        stored: &BTreeMap<NodeId, DocumentSummary>,
    ) -> Self {
        // The last of equal candidates wins.
        let candidates = || fetched.iter().chain([own]);
        let valid: Vec<DocumentSummary> = candidates().map(TrustedDocument::summary).collect();

        let revocations: BTreeMap<String, &FormerMember> = candidates()
            .flat_map(|candidate| candidate.content().revocations())
            .map(|revoked| (revoked.key.fingerprint(), revoked))
            .collect();
        let revoked_nodes: BTreeSet<&NodeId> = revocations.values().map(|revoked| &revoked.id).collect();
        let voters_of = |candidate: &TrustedDocument| {
            let mut voters = Voters::of(candidate.content());
            voters.0.retain(|node| !revoked_nodes.contains(node));
            voters
        };

        let rank = |candidate: &&TrustedDocument| {
            let summary = candidate.summary();
            // If most members have a revocation that it lacks, it was never committed, whatever its counter.
            let has_further_revocation = |node: &NodeId| {
                stored.get(node).is_some_and(|held| !held.revoked_keys.is_subset(&summary.revoked_keys))
            };
            let mut is_rejected = voters_of(candidate).most(has_further_revocation);
            // Otherwise a revoked node could win with a document from the time when it was the only member.
            if summary.counter < own.content().counter {
                is_rejected |= voters_of(own).most(has_further_revocation);
            }
            (!is_rejected, summary.counter, stored.values().filter(|held| **held == summary).count())
        };
        let current = candidates().max_by_key(rank).unwrap_or(own);

        let summary = current.summary();
        let mut stored = stored.clone();
        stored.retain(|node, _| !revoked_nodes.contains(node));
        let (confirmed, unverified) =
            stored.into_iter().partition(|(_, held)| valid.contains(held) || held.leads_to(&summary));
        let missing = revocations.values().filter(|revoked| !current.content().revokes(&revoked.key));
        Self {
            missing_revocations: missing.copied().cloned().collect(),
            highest_counter: valid.iter().map(|other| other.counter).fold(summary.counter, u64::max),
            voters: voters_of(current),
            current: current.clone(),
            confirmed,
            unverified,
            access_failure: None,
        }
    }

    /// Returns whether `node` has reported a document that this reading accounts for.
    pub(crate) fn has_answer_from(&self, node: &NodeId) -> bool {
        self.confirmed.contains_key(node)
    }

    /// Returns whether no committed change can be missing from the current document.
    pub(crate) fn has_majority(&self) -> bool {
        self.require_majority(&[]).is_ok()
    }

    /// Returns whether at least half of the answers cannot be verified. One compromised node of three cannot cause that.
    pub(crate) fn is_contradicted(&self) -> bool {
        !self.unverified.is_empty() && self.unverified.len() >= self.confirmed.len()
    }

    /// Returns whether a node reports a later version of the current instance, which cannot be verified.
    pub(crate) fn may_be_behind(&self) -> bool {
        let current = self.current.content();
        self.unverified
            .values()
            .any(|held| held.instance == current.instance && held.counter > current.counter)
    }

    /// Returns the command with which an operator trusts another signer by hand, as part of a sentence.
    pub(crate) fn trust_advice(&self) -> String {
        let current = self.current.content();
        // A built-in share may have moved to a machine that only the spec names.
        if current.share.is_some() {
            return "`morpheus auth operator trust FILE KEY` with the current spec file".to_owned();
        }
        format!("`morpheus auth operator trust {} KEY`", current.forest)
    }

    /// Returns the instance of the current document if most members follow it, whoever has signed their version.
    pub(crate) fn confirmed_instance(&self) -> Option<String> {
        let instance = &self.current.content().instance;
        let follows = |node: &NodeId| {
            self.has_answer_from(node)
                || self.unverified.get(node).is_some_and(|held| held.instance == *instance)
        };
        if self.voters.most(follows) { Some(instance.clone()) } else { None }
    }

    /// Returns the warning for a command that only reads, if it needs one.
    pub(crate) fn staleness_note(&self) -> Option<String> {
        if !self.has_majority() {
            let note = "no majority of the members has confirmed the signed document, so it may be outdated";
            return Some(note.to_owned());
        }
        self.require_no_fork().err().map(|fork| fork.to_string())
    }

    /// Checks that a majority has answered, or all members that are not `excused`.
    ///
    /// # Errors
    /// Fails with `operator_key` if the reading [is contradicted](Self::is_contradicted), or with `majority_unreachable`.
    pub(crate) fn require_majority(&self, excused: &[NodeId]) -> Result<(), CliError> {
        let id = &self.current.content().forest;
        if self.is_contradicted() {
            let message = format!(
                "this machine cannot fetch or verify the signed document of {}; nothing was changed",
                format_node_list(&Vec::from_iter(self.unverified.keys()))
            );

            // Without access, nothing shows that the files on the share are at fault.
            if let Some(failure) = &self.access_failure {
                let next = format!(
                    "ask another operator whether this machine's ssh key or operator key was removed; otherwise \
                     restore the connection, and if the forest has a new operator, run {}",
                    self.trust_advice()
                );
                return Err(CliError::new(Reason::OperatorKey, message)
                    .with_note(&failure.message)
                    .with_next(next));
            }

            let next = format!(
                "run `sudo forest-agent pin` on a node to see its keys, then {}; if this error remains, delete \
                 secrets/.{id}.signed.last-good.json and secrets/{id}.signed.json from the share, so that the nodes \
                 restore theirs, and trust the key again",
                self.trust_advice()
            );
            return Err(CliError::new(Reason::OperatorKey, message).with_next(next));
        }
        if self.voters.suffice(excused, |node| self.has_answer_from(node)) {
            return Ok(());
        }
        let silent: Vec<_> = self.voters.0.iter().filter(|node| !self.has_answer_from(node)).collect();
        let message = format!(
            "a change to {id} needs a majority of its members, and {} did not confirm the signed document",
            format_node_list(&silent)
        );
        Err(CliError::with_remedy(Reason::MajorityUnreachable, message))
    }

    /// Describes why some members can never accept the current document, or must not.
    pub(crate) fn fork(&self) -> Option<String> {
        let current = self.current.summary();
        let revoked: BTreeSet<&NodeId> = self.missing_revocations.iter().map(|revoked| &revoked.id).collect();
        if !revoked.is_empty() {
            let nodes = format_node_list(&Vec::from_iter(revoked));
            return Some(format!("version {} lacks the revocation of {nodes}", current.counter));
        }

        let is_in_conflict =
            |node: &&NodeId| self.confirmed.get(*node).is_some_and(|held| !held.leads_to(&current));
        let nodes: Vec<_> = self.current.content().admitted_nodes().filter(is_in_conflict).collect();
        if nodes.is_empty() {
            return None;
        }
        let nodes = format_node_list(&nodes);
        Some(format!("version {} conflicts with the document on {nodes}", current.counter))
    }

    /// Fails with `document_forked` if there is a [fork](Self::fork).
    pub(crate) fn require_no_fork(&self) -> Result<(), CliError> {
        let Some(fork) = self.fork() else { return Ok(()) };
        Err(CliError::with_remedy(Reason::DocumentForked, format!("the signed document has forked: {fork}")))
    }
}
