//! Signs documents where the usual chain of trust is broken: after the loss of a key, and while an attacker holds the
//! share or no node serves it. It also prepares the next root CA, and marks the roots as exposed.

use std::sync::atomic::Ordering;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::keys::ca::CaExposure;
use forest_core::keys::{NodePublicKey, OperatorKey};
use forest_core::rpc::{ShareCopies, document_files};
use forest_core::signed_document::{self, ForestDocument, RECORD_DIR, TrustedDocument};
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;

use super::admission::admit_node;
use super::{BINARIES_SECTION, SignedDocuments, first_document};
use crate::error::CliError;
use crate::share::registry_client::keyring::sign;

impl SignedDocuments<'_> {
    /// Like [`Self::update_signed`], but writes only this machine's copy, which the next update publishes.
    pub(crate) fn update_own_copy(
        &self,
        forest: &ForestId,
        change: impl FnOnce(&mut ForestDocument) -> Result<(), CliError>,
    ) -> Result<ForestDocument, CliError> {
        let current = self.read_unsealed(forest)?;
        let mut next = current.clone();
        change(&mut next)?;
        let signed = self.keyring.sign_successor(&current, next)?;
        self.own_copies.save_own_copy(&signed)?;
        Ok(signed.content().clone())
    }

    /// Signs `document` with its next counter. The result is stored nowhere.
    pub(crate) fn sign_unpublished(&self, document: &ForestDocument) -> Result<TrustedDocument, CliError> {
        self.session.has_signed_unpublished.store(true, Ordering::Relaxed);
        self.keyring.sign_successor(document, document.clone())
    }

    /// Fills the directory in which this machine keeps a built-in share until a node is installed.
    pub(crate) fn replace_local_files(
        &self,
        forest: &ForestId,
        document: &TrustedDocument,
        copies: ShareCopies,
    ) -> Result<(), CliError> {
        self.storage.ensure_directory(RECORD_DIR)?;
        let contents = [copies.registry, copies.cluster_record, Some(document.file().render())];
        for (file, content) in document_files(forest).iter().zip(contents) {
            let Some(content) = content else { continue };
            self.storage.discard(file)?;
            self.storage.backend.write_new(file, content.as_bytes())?;
        }
        Ok(())
    }

    /// Returns the first instance that the share's document names, regardless of its signer. The value grants nothing.
    pub(crate) fn claimed_first_instance(&self, forest: &ForestId) -> Option<String> {
        let unverified = TrustedDocument::from_own_copy(self.read_offered(forest).ok()?.ok()?).ok()?;
        Some(unverified.content().first_instance.clone())
    }

    /// Signs `document`, which begins a new instance, and replaces the earlier one on the share with it.
    /// Nodes ignore it until root pins it on them.
    ///
    /// # Errors
    /// Fails if this machine has no key, or if the share cannot be written.
    pub(crate) fn publish_new_instance(&self, document: &ForestDocument) -> Result<ForestDocument, CliError> {
        let forest = &document.forest;
        let signed = sign(document, &self.keyring.require_key(forest)?)?;
        // Only an operator can move a built-in share, so the recovery must not depend on its host.
        if self.storage.is_built_in() && self.storage.outage().is_some() {
            self.own_copies.save_own_copy(&signed)?;
            return Ok(signed.content().clone());
        }
        self.publish(forest, None, &mut |_| Ok(signed.clone()))
    }
}

/// Returns a new instance with a new root, the infrastructure of any `previous` document, and no other keys than those
/// of `members`. Their statements stay valid if `first_instance` is that of the previous document.
///
/// # Errors
/// Fails if two members have the same key.
pub(crate) fn fresh_instance<'a>(
    forest: &ForestId,
    first_instance: Option<String>,
    previous: Option<&ForestDocument>,
    members: impl IntoIterator<Item = (&'a NodeId, &'a NodePublicKey)>,
    key: &OperatorKey,
) -> Result<ForestDocument, CliError> {
    let mut document = first_document(forest, signed_document::generate_instance(), key)?;
    document.first_instance = first_instance.unwrap_or_else(|| document.instance.clone());
    if let Some(previous) = previous {
        keep_infrastructure(previous, &mut document);
        document.record_dropped_secrets(previous);
        document.retired_passwords.clone_from(&previous.retired_passwords);
        document.retired_keys.clone_from(&previous.retired_keys);
    }

    for (node, key) in members {
        admit_node(&mut document, node, key)?;
    }

    // A thief may have invented former members, so their backups need consent from now on.
    for former in previous.into_iter().flat_map(ForestDocument::former_members) {
        if document.membership.state_of(&former.id).is_none()
            && document.admit(&former.id, &former.key).is_ok()
        {
            document.revoke(&former.id);
        }
    }
    Ok(document)
}

/// Returns a new instance with the content of `previous`, which must be unsealed, and `key` as its only operator. The
/// root's key may be lost or in other hands, so its successor is prepared.
pub(crate) fn recovered_instance(
    previous: &ForestDocument,
    key: &OperatorKey,
) -> Result<ForestDocument, CliError> {
    let mut next = previous.clone();
    next.instance = signed_document::generate_instance();
    next.counter = 1;
    next.set_operators(vec![key.public_key().clone()]);
    // Clients may already have the root that an interrupted recovery has prepared.
    if previous.operators != next.operators || next.next_root.is_none() {
        prepare_next_root(&mut next)?;
    }
    Ok(next)
}

/// Copies what a recovery from scratch keeps. Everything that lets someone in or sends data out is left behind.
fn keep_infrastructure(previous: &ForestDocument, next: &mut ForestDocument) {
    // Without the SSH inventory, the new key could not be pinned on the nodes.
    next.deployment.clone_from(&previous.deployment);
    next.deployment.remove(BINARIES_SECTION);
    next.membership = previous.membership.without_keys();
    next.share.clone_from(&previous.share);
    next.engine_files.clone_from(&previous.engine_files);
    next.spec.provider = previous.spec.provider;
    next.spec.hetzner.clone_from(&previous.spec.hetzner);
    next.spec.hetzner.ssh_keys.clear();
    next.spec.engine.kind = previous.spec.engine.kind;
    next.requires_tunnel = previous.requires_tunnel;
    next.keep_store_settings_of(previous);
    // The servers must not lose an account that has streams, but its users, exports and imports go.
    next.retired_accounts =
        previous.spec.accounts.keys().chain(&previous.retired_accounts).cloned().collect();
}

/// Generates the next root. Fails if no randomness is available.
pub(crate) fn prepare_next_root(document: &mut ForestDocument) -> Result<(), CliError> {
    document
        .prepare_next_root(Timestamp::now())
        .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))
}

/// Records that a revoked node or a removed operator can sign under the roots, and therefore drops a prepared one. If the
/// current root has lost its key, another one is prepared, because joins need one.
pub(crate) fn mark_roots_exposed(
    document: &mut ForestDocument,
    exposure: CaExposure,
) -> Result<(), CliError> {
    document.root.expose(exposure);
    document.next_root = None;
    if document.root.has_key() { Ok(()) } else { prepare_next_root(document) }
}
