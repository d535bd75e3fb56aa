//! Reads and changes the forest's cluster record, and writes the first one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::cluster_record::{self, ClusterRecordFile, VerifiedClusterRecord};
use forest_core::nats::account::DEFAULT_ACCOUNT;
use forest_core::registry::Registry;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus, MemberState, StatementKey};
use forest_shared_file::{
    FileReadError, FileUpdateOptions, FileUpdateOutcome, SharedFile, SharedFilePaths, SystemClock,
};
use jiff::Timestamp;

use crate::host::opened_share::OpenedShare;
use crate::host::state_file::StateFileKind;
use crate::membership::join_marker::{JoinMarkerFile, MetaGroupJoinPhase};
use crate::membership::plan::MIN_NODES_WITHOUT_WITNESS;
use crate::membership::removal_marker::removed_fault;
use crate::node::ObservedClusterMember;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};
use crate::share::client::ShareClient;
use crate::share::client::verified::ShareVerifier;

/// One node's access to the cluster record, on the share and in the local cache.
#[derive(Debug, Clone)]
pub struct ClusterRecordStore {
    pub(crate) share_client: ShareClient,
}

/// The result of one read of the cluster record.
pub(crate) struct ClusterRecordRead {
    pub(crate) verifier: ShareVerifier,
    pub(crate) view: VerifiedClusterRecord,
    /// The error, if the file is corrupt or unreadable.
    pub(crate) error: Option<FileReadError>,
}

impl ClusterRecordStore {
    pub fn new(share_client: ShareClient) -> Self {
        Self { share_client }
    }

    /// Returns a fault if another live machine holds this node's registry entry. See [`ShareClient::id_conflict`].
    pub async fn id_conflict(&self, observed: &ObservedClusterMember) -> Option<Fault> {
        self.share_client.id_conflict(observed.addresses.as_ref(), &observed.share, &observed.engine).await
    }

    /// Ensures that the share has a valid cluster record, by repairing it or by bootstrapping the forest. Returns whether
    /// anything was written.
    ///
    /// # Errors
    /// Fails with `secrets_lost` or `secrets_missing` if only another node can do that, with `removed` if this node was
    /// removed, or if the record cannot be written.
    pub async fn ensure_bootstrapped(&self, dir: &OpenedShare) -> Result<bool, Fault> {
        let store = self.clone();
        self.write(dir, move |verifier, record| match record.record() {
            Some(_) => Ok(None),
            None => store.bootstrap(verifier),
        })
        .await
    }

    /// Applies `change` to the verified cluster record under the registry lease, and signs the result. Returns whether
    /// the change was written.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn update(
        &self,
        dir: &OpenedShare,
        change: impl Fn(&ClusterRecordFile) -> Option<ClusterRecordFile> + Send + 'static,
    ) -> Result<bool, Fault> {
        let has_changed = Arc::new(AtomicBool::new(false));
        let latest_attempt = Arc::clone(&has_changed);
        let write = self.write(dir, move |_, record| {
            let changed = change(record);
            latest_attempt.store(changed.is_some(), Ordering::Relaxed);
            Ok(changed)
        });

        // A write may only have repaired the file, which must not pass for a slot that this node has acquired.
        let was_written = write.await?;
        Ok(was_written && has_changed.load(Ordering::Relaxed))
    }

    /// Reads the cluster record, and returns the one that is in effect. That is empty before the forest's bootstrap.
    ///
    /// # Errors
    /// Fails if the file is corrupt or unreadable.
    pub async fn read_current(&self, dir: &OpenedShare) -> Result<ClusterRecordFile, Fault> {
        let read = self.read(dir).await?;
        if let Some(err) = &read.error {
            return Err(to_fault(err));
        }
        Ok(read.view.record)
    }

    pub(crate) fn paths(&self) -> SharedFilePaths {
        cluster_record::file_paths(&self.share_client.settings.forest)
    }

    pub(crate) async fn read(&self, dir: &OpenedShare) -> Result<ClusterRecordRead, Fault> {
        let mut verifier = self.share_client.verifier(dir).await?;
        let timeouts = self.share_client.timeouts.clone();
        let files = self.paths();
        let path = verifier.backend.display_path(&files.file);
        let read = move || {
            let (file, error) =
                match forest_shared_file::read(&*verifier.backend, &SystemClock, &timeouts, &files) {
                    Ok(parsed) => (parsed.value, None),
                    Err(FileReadError::Missing(_)) => (ClusterRecordFile::empty(), None),
                    Err(err) => (ClusterRecordFile::empty(), Some(err)),
                };
            ClusterRecordRead { view: verifier.verify_record(&file), verifier, error }
        };
        self.share_client.run_read(&path, read).await
    }

    /// Like [`Self::update`], for a `change` that needs the verifier or can fail. A repair also counts as written.
    async fn write(
        &self,
        dir: &OpenedShare,
        mut change: impl FnMut(&mut ShareVerifier, &ClusterRecordFile) -> Result<Option<ClusterRecordFile>, Fault>
        + Send
        + 'static,
    ) -> Result<bool, Fault> {
        let mut verifier = self.share_client.verifier(dir).await?;
        let cached = verifier.known_record().cloned();
        let change = move |file: &ClusterRecordFile| {
            let view = verifier.verify_record(file);
            verifier.require_writable()?;
            let changed = change(&mut verifier, &view.record)?;
            let document = verifier.document.content();
            let key = StatementKey::Node(&verifier.document.key);
            match changed {
                Some(changed) => Ok(Some(view.sign(changed, document, key))),
                None => Ok(view.repaired(document, key)),
            }
        };

        let options = FileUpdateOptions { files: self.paths(), create_missing: true, intent: None };
        let outcome = self.share_client.update_file(dir, options, cached, change).await?;
        Ok(matches!(outcome, FileUpdateOutcome::Committed { .. }))
    }

    /// Returns the forest's first record, unless anything shows that it has had one. Runs under the lease.
    fn bootstrap(&self, verifier: &mut ShareVerifier) -> Result<Option<ClusterRecordFile>, Fault> {
        let ShareClient { settings, timeouts, .. } = &self.share_client;
        let file = match forest_shared_file::read(
            &*verifier.backend,
            &SystemClock,
            timeouts,
            &self.share_client.files(),
        ) {
            Ok(parsed) => parsed.value,
            // On a share the CLI creates the registry, so a missing one there means that the directory is wrong.
            Err(FileReadError::Missing(_)) if settings.share.is_none() => Registry::empty(),
            Err(err) => return Err(to_fault(&err)),
        };
        let registry = verifier.verify_registry(&file).registry;
        if let Some(since) = registry.tombstone(&settings.forest, &settings.node) {
            return Err(removed_fault(settings, &since));
        }

        let document = verifier.document.content();
        self.require_founder(document)?;
        // The nodes of other tools sign nothing, and use no cluster record.
        let entries = registry.entries(&settings.forest);
        if entries.iter().any(|entry| entry.id != settings.node.as_str() && entry.signature().is_some()) {
            return Err(self.lost_fault());
        }

        let bootstrap_id = Secret::generate().expose().to_owned();
        // Write the marker first, because without it no node would be allowed to start the first server.
        JoinMarkerFile::new(settings).write_phase(&bootstrap_id, MetaGroupJoinPhase::Bootstrapping)?;
        let mut record =
            ClusterRecordFile::empty().bootstrap(&settings.node, &bootstrap_id, Timestamp::now());
        if self.can_use_named_accounts()? {
            record = record.and_then(|record| record.with_named_accounts());
        }
        if EngineProperties::of(settings).has_standby_server {
            record = record.and_then(|record| record.with_event_queue());
        }

        let planted = document.membership.in_state(MemberState::Joining);
        if planted.len() >= MIN_NODES_WITHOUT_WITNESS {
            return Ok(record.and_then(|record| record.with_pair_bootstrap()));
        }
        Ok(record)
    }

    /// Returns whether this founder's engine takes accounts, and its store is no member of a cluster that uses `$G`. A
    /// standalone store does not count, because no engine starts on it.
    fn can_use_named_accounts(&self) -> Result<bool, Fault> {
        let settings = &self.share_client.settings;
        let dir = &settings.engine.data_dir;
        Ok(EngineProperties::of(settings).reads_generated_config
            && (store::classify(dir)? != JetStreamStoreContentKind::Clustered
                || store::has_account(dir, DEFAULT_ACCOUNT)?))
    }

    pub(crate) fn require_founder(&self, document: &ForestDocument) -> Result<(), Fault> {
        let settings = &self.share_client.settings;
        if document.may_bootstrap(&settings.node) || StateFileKind::BootstrapConsent.path(settings).exists() {
            return Ok(());
        }
        if document.membership.status == ForestLifecycleStatus::Active {
            return Err(self.lost_fault());
        }
        let message = format!("waiting for the forest's first node to write {}", self.paths().file);
        Err(Fault::new(Reason::SecretsMissing, message))
    }

    fn lost_fault(&self) -> Fault {
        let file = self.paths().file;
        let message = format!(
            "{file} is missing or invalid and this node has no cached copy; a new one would split the forest"
        );
        Fault::new(Reason::SecretsLost, message)
    }
}

/// Returns the `summary` of an update only if it `was_written`. Another node may have changed the record first.
pub(crate) fn describe_update(was_written: bool, summary: &str) -> String {
    if was_written {
        summary.to_owned()
    } else {
        "the cluster record has changed since the last check; nothing was written".to_owned()
    }
}

pub(crate) fn to_fault(err: &FileReadError) -> Fault {
    Fault::new(err.reason(), format_chain(err))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::share::client::registration::tests::member;

    #[tokio::test]
    async fn repair_of_the_file_does_not_count_as_the_requested_change() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = member(dir.path(), ForestLifecycleStatus::Active);
        // The repair starts only once the file has been missing for this long.
        client.timeouts.stale_after = std::time::Duration::from_millis(100);
        let store = ClusterRecordStore::new(client);
        let share = store.share_client.directory().open().await.unwrap();
        let founder = store.share_client.settings.node.clone();
        let bootstrap = move |file: &ClusterRecordFile| file.bootstrap(&founder, "first", Timestamp::now());
        assert!(store.update(&share, bootstrap).await.unwrap());

        let read = store.read(&share).await.unwrap();
        read.verifier.remember_record(&read.view);
        let path = dir.path().join("share").join(store.paths().file);
        std::fs::remove_file(&path).unwrap();

        assert!(!store.update(&share, |_| None).await.unwrap());
        assert!(path.exists(), "the update should have repaired the file");
    }
}
