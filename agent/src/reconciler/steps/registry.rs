//! Step `registry`: ensures that the registry is intact and has an up-to-date entry for this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::registry::{
    self, ComputedNodeRegistration, Registry, RegistryEntryAction, VerifiedRegistry,
};
use forest_shared_file::{FileReadError, SharedFile as _};

use super::StepRequest;
use crate::config::AgentSettings;
use crate::membership::removal_marker;
use crate::node::{NodeAddresses, ObservedNodeState, ObservedRegistry, ObservedShare, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::client::RegistryRead;
use crate::share::client::verified::{ShareVerifier, no_document_fault};
use crate::share::{RegistryCache, ShareClient, read_fault};

/// The reconcile step that keeps this node's registry entry up to date.
#[derive(Clone)]
pub struct RegistryEntryReconcileStep {
    pub share_client: ShareClient,
    pub cache: RegistryCache,
}

impl RegistryEntryReconcileStep {
    /// Verifies `file` and adds it to what the node knows. The verifier is handed back, possibly with a newer document.
    async fn verify(
        &self,
        file: Registry,
        mut verifier: ShareVerifier,
    ) -> Result<(VerifiedRegistry, ShareVerifier), Fault> {
        // This restores what is not signed, such as the records of the forests.
        let repaired = self.cache.registry_with_own_entry().and_then(|cached| file.repaired_from(&cached));
        let has_lost_keys = repaired.is_some();

        let work = move || {
            let mut view = verifier.verify_registry(&repaired.unwrap_or(file));
            view.has_lost_data |= has_lost_keys;
            view.registry = verifier.remember_registry(&view.registry);
            (view, verifier)
        };
        self.share_client.run_read(&self.share_client.files().file, work).await
    }

    /// Decides whether a node that has not been removed must write to the registry.
    async fn compare(
        &self,
        view: &VerifiedRegistry,
        verifier: ShareVerifier,
        share: &ObservedShare,
        addresses: &NodeAddresses,
    ) -> Result<ReconcileStepSyncStatus, Fault> {
        if share.admitted().is_none() {
            return Err(no_document_fault());
        }

        let settings = &self.share_client.settings;
        let status = if view.needs_repair() && share.is_bootstrapped() {
            ReconcileStepSyncStatus::Drifted(repair_fault(settings, view))
        } else {
            let identity = verifier.document.key.public_key().identity();
            check_entry(&self.share_client, &view.registry, addresses, identity, share.is_bootstrapped())
                .await?
        };
        if matches!(status, ReconcileStepSyncStatus::Drifted(_)) {
            verifier.require_writable()?;
            return Ok(status);
        }

        if let Some(fault) = tampering_fault(settings, view) {
            return Err(fault);
        }
        // The plain entries of an open forest stay in the file, so they are reported for exactly as long as they exist.
        if let Some(message) = view.describe_unsigned_entries() {
            return Err(Fault::new(Reason::EntryUnsigned, message));
        }
        Ok(status)
    }
}

impl ReconcileStep for RegistryEntryReconcileStep {
    type Inputs = (ObservedShare, Option<NodeAddresses>);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        (observed.share.clone(), observed.network.addresses.clone())
    }

    async fn check(self, (share, addresses): Self::Inputs) -> ReconcileStepCheckOutcome {
        let share_client = &self.share_client;
        let (Some(dir), Some(addresses)) = (&share.dir, addresses) else {
            return Err(Fault::new(
                Reason::EntryMissing,
                "the share directory or the node's address is not available yet",
            ))
            .into();
        };

        // The verifier is created before the read. Otherwise a concurrent change would make the file look like a replay.
        let verifier = match &share.document {
            Some(document) => {
                share_client.follow(document);
                share_client.verifier(dir).await
            }
            None => Err(no_document_fault()),
        };
        let RegistryRead { file, quarantined } = match share_client.read(dir).await {
            Ok(read_result) => read_result,
            Err(fault) => return Err(fault).into(),
        };
        let mut updates = vec![ObservedStateUpdate::QuarantinedFiles(quarantined)];
        let file = match file {
            Ok(file) => file.value,
            Err(err) => {
                let result = check_from_read_error(&share_client.settings, &err, share.is_bootstrapped());
                return ReconcileStepCheckOutcome::new(result, updates);
            }
        };

        // A node that cannot verify the registry yet still reports the read errors above.
        let verification = match verifier {
            Ok(verifier) => self.verify(file, verifier).await,
            Err(fault) => Err(fault),
        };
        let (view, verifier) = match verification {
            Ok(parts) => parts,
            Err(fault) => return ReconcileStepCheckOutcome::new(Err(fault), updates),
        };

        let settings = &share_client.settings;
        self.cache.update(view.registry.clone());
        let tombstone = own_signed_tombstone(settings, &view.registry);
        let removed_at = self.cache.removal_time(tombstone.clone()).await;
        let observed = ObservedRegistry::new(settings, view.registry.clone(), Some(Instant::now()));
        updates.extend([
            ObservedStateUpdate::Registry(Arc::new(observed)),
            ObservedStateUpdate::Removed(removed_at.clone()),
            ObservedStateUpdate::Tampering(share_client.track_tampering(tampering_fault(settings, &view))),
        ]);

        let result = match removed_at {
            Some(since) => Err(removal_marker::removed_fault(settings, &since)),
            None => self.compare(&view, verifier, &share, &addresses).await,
        };
        ReconcileStepCheckOutcome::new(result, updates).with_persist(move || {
            self.cache.persist(view.registry.render().as_bytes(), tombstone.as_deref());
            Ok(Vec::new())
        })
    }

    async fn apply(self, (share, addresses): Self::Inputs) -> Result<String, Fault> {
        let share_client = self.share_client;
        let cached = self.cache.registry_with_own_entry();
        let (Some(dir), Some(addresses)) = (&share.dir, addresses) else {
            return Err(Fault::new(
                Reason::EntryMissing,
                "the share directory or the node's address is no longer available",
            ));
        };
        if !share.is_bootstrapped() {
            return share_client.repair(dir).await;
        }

        let registered = match share_client.register(dir, &addresses, cached).await {
            Err(fault) if fault.reason == Reason::IdConflict => {
                share_client.report_clone(dir, &addresses).await?;
                return Err(fault);
            }
            registered => registered?,
        };

        let repair_note = registered.repair.map(|repair| format!("; {repair}")).unwrap_or_default();
        Ok(format!(
            "updated this node's entry in {} (action: {}){repair_note}",
            share_client.settings.registry.display(),
            registered.action.as_str()
        ))
    }

    fn after_change(before: &ObservedNodeState, after: &ObservedNodeState) -> Vec<StepRequest> {
        // The node's entry has its addresses.
        if after.network.addresses == before.network.addresses {
            Vec::new()
        } else {
            vec![StepRequest::ReadShare]
        }
    }
}

/// Returns the time of this node's removal. Without a signed tombstone, it is back as soon as it is admitted again.
fn own_signed_tombstone(settings: &AgentSettings, registry: &Registry) -> Option<String> {
    if !registry.has_signed_tombstone(&settings.forest, &settings.node) {
        return None;
    }
    registry.tombstone(&settings.forest, &settings.node)
}

fn tampering_fault(settings: &AgentSettings, view: &VerifiedRegistry) -> Option<Fault> {
    if view.tampering.is_empty() {
        return None;
    }

    let path = settings.registry.display();
    let message = format!("ignored what no member has signed in {path}: {}", view.tampering.join(", "));
    Some(Fault::new(Reason::ShareTampered, message))
}

fn repair_fault(settings: &AgentSettings, view: &VerifiedRegistry) -> Fault {
    let path = settings.registry.display();
    tampering_fault(settings, view).unwrap_or_else(|| {
        if view.has_lost_data {
            let message = format!("{path} has lost data: something was deleted, or an old copy was restored");
            return Fault::new(Reason::RegistryRolledBack, message);
        }
        Fault::new(Reason::EntryDrifted, format!("{path} has entries or tombstones that no longer apply"))
    })
}

/// Checks this node's entry in `registry`, which its key `identity` must have signed.
async fn check_entry(
    share_client: &ShareClient,
    registry: &Registry,
    addresses: &NodeAddresses,
    identity: &str,
    is_bootstrapped: bool,
) -> Result<ReconcileStepSyncStatus, Fault> {
    let settings = &share_client.settings;
    let step_check = match share_client.plan(registry, addresses).await {
        // Bootstrap first, because other nodes that see an entry assume that the cluster record exists.
        Ok(change) if change.action == RegistryEntryAction::Add && !is_bootstrapped => {
            let message = "waiting for the cluster record before registering this node";
            return Err(Fault::new(Reason::SecretsMissing, message));
        }
        Ok(mut change) => {
            let signature =
                registry.entry(&settings.forest, &settings.node).and_then(|entry| entry.signature());
            if change.action == RegistryEntryAction::None
                && signature.is_none_or(|signature| signature.signer() != identity)
            {
                change.action = RegistryEntryAction::Update;
            }
            share_client.was_in_sync.fetch_or(change.action == RegistryEntryAction::None, Ordering::Relaxed);
            check_from_change(settings, registry, &change)
        }
        Err(fault) if fault.reason == Reason::IdConflict => {
            let registration = share_client.registration(addresses).await?;
            if registry::record_clone_address(registry, &registration).is_none() {
                return Err(fault);
            }
            // Report drift so that the apply notifies the other machine of the conflict too.
            ReconcileStepSyncStatus::Drifted(fault)
        }
        Err(fault) => return Err(fault),
    };

    if matches!(step_check, ReconcileStepSyncStatus::InSync(_))
        && settings.share.is_some()
        && registry.forest(&settings.forest).is_none()
    {
        let path = settings.registry.display();
        let message =
            format!("{path} has an entry for this node but no record of forest {}", settings.forest);
        return Err(Fault::new(Reason::ForestUnknown, message));
    }
    Ok(step_check)
}

/// Maps a registry read error to a reconcile check result. A missing or corrupt registry counts as drift, because the
/// update algorithm knows when to create a new one and when to restore the last good copy.
fn check_from_read_error(
    settings: &AgentSettings,
    err: &FileReadError,
    is_bootstrapped: bool,
) -> Result<ReconcileStepSyncStatus, Fault> {
    let fault = read_fault(settings, err);
    let may_create = matches!(err, FileReadError::Missing(_)) && settings.share.is_none();
    if may_create && !is_bootstrapped {
        // The cluster record is written before a new registry is created.
        let message = "waiting for the cluster record before creating the registry";
        Err(Fault::new(Reason::SecretsMissing, message))
    } else if may_create {
        let remedy = "wait for the agent to create the registry or restore its last good copy";
        Ok(ReconcileStepSyncStatus::Drifted(fault.with_remedy(remedy)))
    } else if !is_bootstrapped || matches!(err, FileReadError::Unreadable(_)) {
        // An apply would only report that the cluster record is missing, or that it cannot read the file either.
        Err(fault)
    } else {
        Ok(ReconcileStepSyncStatus::Drifted(fault))
    }
}

fn check_from_change(
    settings: &AgentSettings,
    registry: &Registry,
    change: &ComputedNodeRegistration,
) -> ReconcileStepSyncStatus {
    let path = settings.registry.display();
    let others = registry.entries(&settings.forest).len().saturating_sub(1);
    match &change.action {
        RegistryEntryAction::None => ReconcileStepSyncStatus::InSync(match others {
            0 => format!("registered in {path} as the forest's only node"),
            1 => format!("registered in {path} with 1 other node"),
            others => format!("registered in {path} with {others} other nodes"),
        }),
        RegistryEntryAction::Add => ReconcileStepSyncStatus::Drifted(Fault::new(
            Reason::EntryMissing,
            format!("{path} has no entry for {}", settings.node),
        )),
        RegistryEntryAction::Update | RegistryEntryAction::Replace => {
            let message = format!("the entry for {} in {path} is out of date", settings.node);
            ReconcileStepSyncStatus::Drifted(Fault::new(Reason::EntryDrifted, message))
        }
    }
}
