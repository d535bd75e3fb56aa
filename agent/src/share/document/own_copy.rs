//! The copy of the signed document in `state_dir`, through which commands also pass a document to the daemon. It is
//! stored sealed, so the document that removes a node replaces its secrets and still keeps older documents out. Every
//! function blocks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::signed_document::{
    DocumentRejection, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};
use forest_core::spec::MAX_NODES;
use forest_host::atomic_file::{FileIdentity, file_identity};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::node_key;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::node::AcceptedDocument;
use crate::share::document::trust::{self, rejection_fault};

#[derive(Serialize, Deserialize)]
struct StoredSignedDocument {
    forest_id: String,
    node_id: String,
    file: SignedForestDocument,
}

impl AgentStateFileContents for StoredSignedDocument {
    const KIND: StateFileKind = StateFileKind::SignedDocument;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// A stored document that this process has verified and unsealed.
struct VerifiedCopy {
    bytes: Vec<u8>,
    accepted: AcceptedDocument,
}

/// Returns what was last read from or written to each path. Many parts of the agent read the file, and share the result.
fn verified_copies() -> MutexGuard<'static, BTreeMap<PathBuf, VerifiedCopy>> {
    static COPIES: Mutex<BTreeMap<PathBuf, VerifiedCopy>> = Mutex::new(BTreeMap::new());
    COPIES.lock()
}

/// Returns the stored document if it is undamaged, regardless of its signer.
fn read(settings: &AgentSettings, key: &NodeKey) -> Option<AcceptedDocument> {
    let state_file = AgentStateFile::<StoredSignedDocument>::new(settings);
    let bytes = std::fs::read(state_file.path()).ok()?;
    if let Some(VerifiedCopy { bytes: known, accepted }) = verified_copies().get(state_file.path())
        && *known == bytes
        && accepted.key == *key
        && accepted.node == settings.node
        && accepted.content().forest == settings.forest
    {
        return Some(accepted.clone());
    }
    let document = trust::verify_integrity(settings, &state_file.parse(&bytes)?.file).ok()?;
    let accepted = AcceptedDocument::new(settings, key.clone(), document);
    verified_copies()
        .insert(state_file.path().to_owned(), VerifiedCopy { bytes, accepted: accepted.clone() });
    Some(accepted)
}

fn write(settings: &AgentSettings, accepted: &AcceptedDocument) -> Result<StoredSignedDocument, Fault> {
    let state_file = AgentStateFile::new(settings);
    let stored = StoredSignedDocument {
        forest_id: settings.forest.to_string(),
        node_id: settings.node.to_string(),
        file: accepted.document.file().clone(),
    };
    state_file.write(&stored)?;
    if let Ok(bytes) = serde_json::to_vec(&stored) {
        // These two describe the share, and are not in the file.
        let accepted =
            AcceptedDocument { has_interrupted_operation: false, ignored_change: None, ..accepted.clone() };
        verified_copies().insert(state_file.path().to_owned(), VerifiedCopy { bytes, accepted });
    }
    Ok(stored)
}

/// Returns the newer of the stored document and the one `in_memory`, which prevents a replay while the disk is full.
pub(crate) fn newest(
    settings: &AgentSettings,
    key: &NodeKey,
    in_memory: Option<AcceptedDocument>,
) -> Option<AcceptedDocument> {
    let in_memory = in_memory.filter(|known| known.key == *key);
    let (accepted, is_cached) = match (read(settings, key), in_memory) {
        (Some(stored), None) if trust::accepts_own_copy(settings, &stored) => (stored, true),
        (Some(stored), Some(known)) if stored.document.file() == known.document.file() => (known, true),
        (Some(stored), Some(known))
            if trust::verify(settings, Some(&known), stored.document.file()).is_ok() =>
        {
            (stored, true)
        }
        (_, known) => (known?, false),
    };
    Some(AcceptedDocument { is_cached, ..accepted })
}

/// Stores `accepted`, unless another process has stored a successor in the meantime. Returns the stored document.
pub(crate) fn store(settings: &AgentSettings, accepted: AcceptedDocument) -> Result<AcceptedDocument, Fault> {
    let _lock = node_key::lock(settings)?;
    let stored = newest(settings, &accepted.key, None);
    // The stored document counts towards a majority, so it also wins against one of the same counter.
    if let Some(stored) = &stored
        && stored.content().instance == accepted.content().instance
        && let Err(DocumentRejection::Outdated { .. } | DocumentRejection::DropsRevocation(_)) =
            trust::verify(settings, Some(stored), accepted.document.file())
    {
        return Ok(stored.clone());
    }

    let contents = write(settings, &accepted)?;
    for former in accepted.content().former_members() {
        // A recovery starts the counter again, so the counter alone does not identify the document.
        let was_member =
            stored.as_ref().is_some_and(|stored| stored.content().admits(&former.id, &former.key));
        if was_member
            && former.removed_in == accepted.content().counter
            && !accepted.is_open()
            && let Err(fault) = removal_file(settings, &former.key).write(&contents)
        {
            tracing::warn!("failed to keep the signed document that removes {}: {fault}", former.id);
        }
    }

    // No shrink removes more nodes at once. A file that cannot be deleted is tried again with the next document.
    for former in accepted.content().former_members().iter().rev().skip(MAX_NODES.into()) {
        _ = removal_file(settings, &former.key).remove();
    }

    Ok(AcceptedDocument { is_cached: true, ..accepted })
}

fn removal_file(settings: &AgentSettings, key: &NodePublicKey) -> AgentStateFile<StoredSignedDocument> {
    let path =
        StateFileKind::RemovalDocument.path(settings).with_extension(format!("{}.json", key.identity()));
    AgentStateFile::new(settings).with_path(path)
}

/// Returns the document that removed the member with `key`, unless this node has skipped that version.
pub(crate) fn removal_document(
    settings: &AgentSettings,
    key: &NodePublicKey,
) -> Option<SignedForestDocument> {
    removal_file(settings, key).read().map(|stored| stored.file)
}

/// Verifies and stores a document that has not come through the share. Returns the version that the node then has. The
/// daemon follows it from its next pass.
///
/// # Errors
/// Fails if the node rejects the document, unless it has a later one, or if it cannot be stored.
pub fn deliver_document(
    settings: &AgentSettings,
    file: &SignedForestDocument,
) -> Result<SignedDocumentVersion, Fault> {
    let key = node_key::load_or_create(settings)?;
    let known = newest(settings, &key, None);
    match (trust::accept(settings, &key, known.as_ref(), file), &known) {
        (Ok(accepted), _) => {
            let found = accepted.content().counter;
            let stored = store(settings, accepted)?;
            let known = stored.content().counter;
            // Another process may have stored a rival in the meantime, which the version would not show.
            if known <= found && stored.document.file() != file {
                return Err(rejection_fault(settings, &DocumentRejection::Outdated { found, known }));
            }
            Ok(stored.content().version())
        }
        (Err(DocumentRejection::Outdated { found, .. }), Some(known)) if found < known.content().counter => {
            Ok(known.content().version())
        }
        (Err(rejection), _) => Err(rejection_fault(settings, &rejection)),
    }
}

/// Unseals the members' secrets in `file`. Its signer does not matter, because the caller can read the key anyway.
///
/// # Errors
/// Fails if the file is damaged, and with `not_admitted` if it is not sealed to this node.
pub fn export_secrets(settings: &AgentSettings, file: &SignedForestDocument) -> Result<Secret, Fault> {
    let document =
        trust::verify_integrity(settings, file).map_err(|rejection| rejection_fault(settings, &rejection))?;
    document.export_secrets(&node_key::load(settings)?).ok_or_else(|| {
        Fault::new(Reason::NotAdmitted, format!("the document is not sealed to the key of {}", settings.node))
            .with_remedy("use another node of the forest")
    })
}

/// Returns the stored document with the node's key. It reads the disk, so the daemon uses its observed state.
pub fn stored_document(settings: &AgentSettings) -> Option<AcceptedDocument> {
    newest(settings, &node_key::load(settings).ok()?, None)
}

/// Returns a value that changes whenever another document is stored.
pub(crate) fn stored_document_identity(settings: &AgentSettings) -> Option<FileIdentity> {
    file_identity(AgentStateFile::<StoredSignedDocument>::new(settings).path())
}

/// Returns the newest signed document that this node has accepted, unsealed if it admits the node.
pub fn accepted_document(settings: &AgentSettings) -> Option<TrustedDocument> {
    stored_document(settings).map(|accepted| Arc::unwrap_or_clone(accepted.document))
}

/// Returns the accepted document if a pinned key has signed it and it admits this node.
pub fn authorized_document(settings: &AgentSettings) -> Option<TrustedDocument> {
    let accepted =
        stored_document(settings).filter(|accepted| !accepted.is_open() && accepted.is_admitted())?;
    Some(Arc::unwrap_or_clone(accepted.document))
}
