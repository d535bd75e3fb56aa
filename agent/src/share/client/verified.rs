//! The one place where the daemon verifies the registry and the cluster record. It remembers the newest results, which
//! is what makes a replay harmless.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{ClusterRecordFile, VerifiedClusterRecord};
use forest_core::registry::{NodeRegistration, Registry, VerifiedRegistry};
use forest_shared_file::{RegistryBackend, SharedFile as _};
use jiff::Timestamp;

use super::{ShareClient, read_fault};
use crate::host::blocking::run_blocking;
use crate::host::opened_share::OpenedShare;
use crate::membership::join_marker::JoinMarkerFile;
use crate::node::AcceptedDocument;
use crate::share::cache::{RegistryCache, read_cached_record};
use crate::share::stored_document;

/// Time for which a forgery is still reported after it was last seen. The agents remove it at once, so the warning would
/// otherwise go unnoticed.
const TAMPERING_REPORT_TTL: Duration = Duration::from_secs(60);

/// What this process has verified so far.
#[derive(Debug, Default)]
pub(crate) struct VerifiedShareState {
    document: Option<AcceptedDocument>,
    registry: Option<Arc<VerifiedRegistry>>,
    record: Option<Arc<VerifiedClusterRecord>>,
    tampering: Option<(Instant, Fault)>,
}

/// Verifies files against what the node knew when the verifier was created. Create it before reading them, because a
/// file would otherwise look like a replay if it has changed in between. Its methods block on the share.
pub(crate) struct ShareVerifier {
    share_client: ShareClient,
    pub(crate) backend: Box<dyn RegistryBackend>,
    pub(crate) document: AcceptedDocument,
    registry: Option<Arc<VerifiedRegistry>>,
    record: Option<Arc<VerifiedClusterRecord>>,
    /// The last result of this verifier. An update that has to wait reads almost the same file several times.
    earlier: Option<VerifiedRegistry>,
}

impl ShareVerifier {
    pub(crate) fn verify_registry(&mut self, file: &Registry) -> VerifiedRegistry {
        let view = self.verify_with_current_document(file);
        if !view.needs_repair() {
            return view;
        }

        // What looks forged may have been signed by a member that only a newer document lists.
        let has_newer_document = self.refresh_document();
        if !has_newer_document {
            return view;
        }
        self.verify_with_current_document(file)
    }

    fn verify_with_current_document(&mut self, file: &Registry) -> VerifiedRegistry {
        let view =
            file.verified_after(self.document.content(), self.registry.as_deref(), self.earlier.as_ref());
        self.earlier.insert(view).clone()
    }

    pub(crate) fn verify_record(&mut self, file: &ClusterRecordFile) -> VerifiedClusterRecord {
        let mut view = file.verified(self.document.content(), self.record.as_deref());
        if view.problem.is_some() {
            let has_newer_document = self.refresh_document();
            if has_newer_document {
                view = file.verified(self.document.content(), self.record.as_deref());
            }
        }

        let own_id = || Some(JoinMarkerFile::new(&self.share_client.settings).read()?.bootstrap_id);
        view.with_own_bootstrap_id(self.document.content(), own_id)
    }

    /// Fails if this node must not write, because readers would reject its signature or the files are being deleted.
    pub(crate) fn require_writable(&self) -> Result<(), Fault> {
        let AcceptedDocument { node, .. } = &self.document;
        let forest = &self.document.content().forest;
        if self.document.content().is_being_removed() {
            let message = format!("forest {forest} is being torn down");
            return Err(Fault::new(Reason::Removed, message).with_remedy("plant a new forest"));
        }
        if self.document.content().current_key(node.as_str()) != Some(self.document.key.public_key()) {
            return Err(Fault::new(
                Reason::NotAdmitted,
                format!("forest {forest} does not list the key of {node}"),
            ));
        }
        Ok(())
    }

    /// Returns the content to write after `view` has been `changed`, with this node's entry signed. Without a change, that
    /// is only the repair that the file may need.
    pub(crate) fn sign_registry(
        &self,
        view: &VerifiedRegistry,
        changed: Option<Registry>,
    ) -> Option<Registry> {
        let AcceptedDocument { node, key, .. } = &self.document;
        let registry = changed.unwrap_or_else(|| view.registry.clone());
        let signed =
            registry.with_signed_entry(&view.registry, self.document.content(), node, key, Timestamp::now());
        if signed == view.registry && !view.needs_repair() {
            return None;
        }
        Some(view.to_file(signed))
    }

    /// Returns the intent with which the lease holder can add or update this node's entry.
    pub(crate) fn intent(&self, registration: &NodeRegistration) -> Option<String> {
        let empty = Registry::empty();
        let known = self.registry.as_ref().map_or(&empty, |view| &view.registry);
        registration.to_signed_intent(known, self.document.content(), &self.document.key)
    }

    /// Adds the verified `registry` to what the node knows, and returns the sum. A concurrent update may know more.
    pub(crate) fn remember_registry(&self, registry: &Registry) -> Registry {
        let mut state = self.share_client.verified.lock();
        let view = Arc::new(registry.verified_after(
            self.document.content(),
            state.registry.as_deref(),
            self.earlier.as_ref(),
        ));
        state.registry.insert(view).registry.clone()
    }

    pub(crate) fn known_record(&self) -> Option<&ClusterRecordFile> {
        self.record.as_ref()?.signed()
    }

    /// Replaces the known record. No merge is needed: only the check of step `cluster_record` calls this, its runs never overlap,
    /// and `view` was verified against the previous record.
    pub(crate) fn remember_record(&self, view: &VerifiedClusterRecord) {
        self.share_client.verified.lock().record = Some(Arc::new(view.clone()));
    }

    /// Reads the signed document again, and returns whether it has changed. A node is admitted before it signs anything,
    /// so a document that is read after a file knows every honest signer.
    fn refresh_document(&mut self) -> bool {
        let Some(newer) = self.share_client.newer_document(&*self.backend, &self.document) else {
            return false;
        };
        self.document = newer;
        true
    }
}

impl ShareClient {
    /// Sets the document with which files are verified and signed. Until then, that is the one in `state_dir`.
    pub fn follow(&self, document: &AcceptedDocument) {
        self.verified.lock().document = Some(document.clone());
    }

    /// Records a forgery that was `found`, and returns the one to report.
    pub(crate) fn track_tampering(&self, found: Option<Fault>) -> Option<Fault> {
        let mut state = self.verified.lock();
        if let Some(fault) = found {
            state.tampering = Some((Instant::now(), fault));
        }

        let (seen_at, fault) = state.tampering.as_ref()?;
        if seen_at.elapsed() >= TAMPERING_REPORT_TTL {
            return None;
        }
        Some(fault.clone())
    }

    /// Creates a verifier from what is in memory, and takes anything that is missing there from `state_dir`.
    ///
    /// Fails with `secrets_missing` if the node has no signed document.
    pub(crate) async fn verifier(&self, dir: &OpenedShare) -> Result<ShareVerifier, Fault> {
        let backend = self.backend(dir)?;
        let share_client = self.clone();
        let (document, mut registry, mut record) = {
            let state = self.verified.lock();
            (state.document.clone(), state.registry.clone(), state.record.clone())
        };

        // A running daemon has everything in memory, and need not wait for the disk thread.
        if let (Some(document), Some(_), Some(_)) = (document.clone(), &registry, &record) {
            return Ok(ShareVerifier { share_client, backend, document, registry, record, earlier: None });
        }

        run_blocking(move || {
            let settings = &share_client.settings;
            let document = document.or_else(|| stored_document(settings)).ok_or_else(no_document_fault)?;
            let content = document.content();

            if registry.is_none()
                && let Some(cached) = RegistryCache::new(settings).registry()
            {
                registry = Some(Arc::new(cached.verified(content, None)));
            }
            if record.is_none()
                && let Some(cached) = read_cached_record(&settings.state_dir)
            {
                record = VerifiedClusterRecord::from_own_copy(&cached, content).map(Arc::new);
            }
            Ok(ShareVerifier { share_client, backend, document, registry, record, earlier: None })
        })
        .await
    }

    /// Reads the registry, and returns what the forest's members have signed.
    ///
    /// # Errors
    /// Fails if the registry cannot be read, or if the node has no signed document.
    pub async fn read_verified(&self, dir: &OpenedShare) -> Result<Registry, Fault> {
        let mut verifier = self.verifier(dir).await?;
        let file = self.read(dir).await?.file.map_err(|err| read_fault(&self.settings, &err))?.value;
        self.run_read(&self.files().file, move || verifier.verify_registry(&file).registry).await
    }
}

pub(crate) fn no_document_fault() -> Fault {
    Fault::new(Reason::SecretsMissing, "waiting for a signed document that lists this node")
}
