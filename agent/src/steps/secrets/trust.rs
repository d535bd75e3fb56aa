//! Decides which credentials, users and variables take effect on this node. The module is pure.
//!
//! | The node | Credentials | Users and variables |
//! | --- | --- | --- |
//! | pins a key | from the newest document that a pinned key signed | from the same document |
//! | pins none, in a forest with a signed document | from the first document that it sees, and from its successors | none |
//! | pins none, in a forest without one | from the first cluster record that it sees | none |
//!
//! Anything else on the share is ignored and reported, and the node keeps what it has.

use forest_core::cluster_record::{self, ClusterRecordDocument};
use forest_core::reason::Reason;
use forest_core::signed_document::{
    self, DocumentRejection, OperatorPins, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::node::SecretsSnapshot;

/// The remedy on a node that can verify nothing.
const PIN_REMEDY: &str =
    "run `morpheus operator init FOREST`, and pin its key on every node (docs/operators.md)";

/// A signed document that this node has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcceptedDocument {
    pub(super) document: TrustedDocument,
    /// Whether a pinned key had signed the document when it was accepted.
    pub(super) is_pinned: bool,
}

/// What this node knows from earlier reads of the share.
#[derive(Debug, Default)]
pub(super) struct CachedSecrets {
    pub(super) record: Option<ClusterRecordDocument>,
    pub(super) accepted: Option<AcceptedDocument>,
    /// The version of the document that the node deleted when it was last removed from the forest.
    pub(super) deleted_version: Option<SignedDocumentVersion>,
}

/// The result of one read of the share.
#[derive(Debug)]
pub(super) struct TrustDecision {
    /// What takes effect. Its cluster record is also the one to cache.
    pub(super) snapshot: SecretsSnapshot,
    /// The signed document to cache.
    pub(super) accepted: Option<AcceptedDocument>,
    /// Whether the node should write its copy of the signed document to the share, which has none.
    pub(super) restores_document: bool,
}

/// Decides what takes effect, given the share's cluster `record` and the signed document that it `offered`.
///
/// # Errors
/// Fails if the node has no credentials that it may use.
pub(super) fn decide(
    settings: &AgentSettings,
    cached: &CachedSecrets,
    record: ClusterRecordDocument,
    offered: Result<SignedForestDocument, DocumentRejection>,
) -> Result<TrustDecision, Fault> {
    let has_pins = !settings.operator.keys.is_empty();
    let bootstrap_id =
        |record: &ClusterRecordDocument| record.record().map(|record| record.bootstrap_id.clone());
    // Without a key, the node cannot tell a forged record from that of a forest that was set up again.
    let first_record = cached.record.as_ref().filter(|first| {
        cached.accepted.is_none()
            && !first.is_signed_forest()
            && (has_pins || bootstrap_id(first) == bootstrap_id(&record))
    });
    let is_signed_forest = record.is_signed_forest() && first_record.is_none();
    let verified = offered.and_then(|file| verify(settings, cached, &file, is_signed_forest));
    let (accepted, rejection) = match verified {
        Ok(document) => (Some(AcceptedDocument { document, is_pinned: has_pins }), None),
        Err(rejection) => (cached.accepted.clone(), Some(rejection)),
    };
    let is_missing = rejection == Some(DocumentRejection::Missing);
    let restores_document = is_missing && accepted.as_ref().is_some_and(|accepted| accepted.is_pinned);
    let needs_document = has_pins || is_signed_forest || accepted.is_some();
    let rejection_fault =
        rejection.filter(|_| !is_missing || needs_document && !restores_document).map(|rejection| {
            let file = signed_document::document_paths(&settings.forest).file;
            Fault::new(
                rejection.reason(),
                format!("ignoring the signed document {file}, because {rejection}"),
            )
        });
    let mut unsigned_keys = record.unsigned_keys(accepted.is_some());
    let in_effect = match first_record.filter(|_| accepted.is_none()) {
        Some(first) => {
            let kept = record.with_credentials_of(first);
            if kept.as_ref() != Some(&record) {
                unsigned_keys.push("credentials");
            }
            kept
        }
        None => (accepted.is_some() || !needs_document).then_some(record),
    };
    let Some(mut snapshot) = in_effect.and_then(|record| snapshot(settings, record, accepted.as_ref()))
    else {
        let no_credentials = || Fault::new(Reason::SecretsMissing, "the forest has no credentials yet");
        return Err(rejection_fault.unwrap_or_else(no_credentials));
    };
    let record_fault = (!unsigned_keys.is_empty()).then(|| {
        let file = cluster_record::document_paths(&settings.forest).file;
        let message = format!("ignoring an unsigned change to {file}: {}", unsigned_keys.join(", "));
        Fault::new(Reason::UnsignedChange, message)
    });
    snapshot.ignored_change = rejection_fault.or(record_fault).map(|fault| match needs_document {
        true => fault,
        false => fault.with_remedy(PIN_REMEDY.replace("FOREST", settings.forest.as_str())),
    });
    Ok(TrustDecision { snapshot, accepted, restores_document })
}

/// Verifies `file` against the node's pins. A node without pins trusts the operators that its accepted document lists.
/// If it has none, it trusts any signer once, provided that it needs the credentials of a signed forest.
fn verify(
    settings: &AgentSettings,
    cached: &CachedSecrets,
    file: &SignedForestDocument,
    is_signed_forest: bool,
) -> Result<TrustedDocument, DocumentRejection> {
    let forest = &settings.forest;
    let accepted = cached.accepted.as_ref();
    if !settings.operator.keys.is_empty() {
        // A document that was accepted without a key proves nothing about the instance or the counter.
        let accepted = accepted.filter(|accepted| accepted.is_pinned);
        let mut pins = settings.operator.clone();
        if let Some(deleted) = cached.deleted_version.as_ref().filter(|_| accepted.is_none()) {
            let instance = pins.instance.get_or_insert_with(|| deleted.instance.clone());
            if *instance == deleted.instance {
                pins.min_counter = pins.min_counter.max(deleted.counter);
            }
        }
        return file.verify(forest, &pins, accepted.map(|accepted| &accepted.document));
    }
    let accepted = accepted.map(|accepted| &accepted.document);
    let keys = match accepted {
        Some(accepted) => accepted.content().operators.clone(),
        None => file.signer().into_iter().filter(|_| is_signed_forest).collect(),
    };
    file.verify(forest, &OperatorPins { keys, ..OperatorPins::default() }, accepted)
}

/// Combines a cluster record with the accepted document. Returns `None` if neither has credentials.
pub(super) fn snapshot(
    settings: &AgentSettings,
    record: ClusterRecordDocument,
    accepted: Option<&AcceptedDocument>,
) -> Option<SecretsSnapshot> {
    let content = accepted.map(|accepted| accepted.document.content());
    let is_pinned = accepted.is_some_and(|accepted| accepted.is_pinned) && !settings.operator.keys.is_empty();
    let authorized = content.filter(|_| is_pinned);
    Some(SecretsSnapshot {
        secrets: match content {
            Some(content) => record.with_signed_credentials(&content.credentials),
            None if record.is_signed_forest() => return None,
            None => record,
        },
        version: content.map(signed_document::ForestDocument::version),
        backup_schedule: authorized.and_then(|content| content.spec.backup_schedule()),
        monitoring_from: authorized
            .and_then(|content| content.spec.monitoring_from.clone())
            .unwrap_or_default(),
        clients: authorized.map(signed_document::ForestDocument::clients).unwrap_or_default(),
        env: authorized.map(|content| content.env.clone()).unwrap_or_default(),
        engine_files: authorized.map(|content| content.engine_files.clone().into()).unwrap_or_default(),
        server_config: authorized.map(|content| content.server_config_of(&settings.node)).unwrap_or_default(),
        has_interrupted_operation: false,
        suspends_nimsforest: authorized.is_some_and(signed_document::ForestDocument::suspends_nimsforest),
        ignored_change: None,
        read_at: None,
        is_cached: false,
    })
}

#[cfg(test)]
mod tests;
