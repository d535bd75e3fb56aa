//! Step `certificates`: gives every server the node's certificate and the pins of the current members.
//!
//! A revocation depends on this step, so it needs neither the share nor a quorum nor any other step, and it never restarts
//! a server. The files are written right after the check: the steps that start servers need them in the same pass, and
//! checks never overlap, so older pins cannot replace newer ones. The apply only reloads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::registry::MAX_SOURCE_ADDRESSES;
use forest_core::spec::server_config::ConfiguredServer;
use futures::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::step::{StepRequest, lock_out_after_apply, lock_out_after_change};
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::host::state_file::AgentStateFile;
use crate::node::{NodeAddresses, ObservedNodeState, ObservedShare, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::engine::certificate::{CertificateNames, NodeCertificate};
use crate::servers::engine::tls_files::{RoutePins, ServerTlsContents, ServerTlsFiles};
use crate::servers::reload::ServerReloader;

/// Times after a revocation from which the servers [check their routes again](RoutePins::with_recheck). The last one
/// is longer than any of the server's default timeouts for a route.
const RECHECK_DELAYS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(10), Duration::from_secs(100)];

/// The reconcile step that writes the servers' TLS files and reloads them.
#[derive(Clone)]
pub struct CertificatesReconcileStep {
    settings: Arc<AgentSettings>,
    state: Arc<Mutex<CertificatesStepState>>,
}

#[derive(Default)]
struct CertificatesStepState {
    certificate: Option<NodeCertificate>,
    revoked_keys: Option<usize>,
    last_revocation: Option<Instant>,
}

impl CertificatesStepState {
    /// Records the number of revoked keys, and returns how many rechecks are still to come.
    fn remaining_rechecks(&mut self, revoked_keys: usize, now: Instant) -> usize {
        if self.revoked_keys.replace(revoked_keys).is_some_and(|previous| previous < revoked_keys) {
            self.last_revocation = Some(now);
        }
        self.last_revocation
            .map_or(0, |since| RECHECK_DELAYS.iter().filter(|delay| now < since + **delay).count())
    }
}

/// The part of the observed state that the step reads.
pub struct CertificatesStepInputs {
    addresses: Option<NodeAddresses>,
    share: ObservedShare,
    pids: [(ConfiguredServer, Option<u32>); 3],
}

impl CertificatesReconcileStep {
    pub fn new(settings: Arc<AgentSettings>) -> Self {
        Self { settings, state: Arc::default() }
    }

    /// Compares the desired files with those that the running servers have loaded. Blocks, but writes nothing.
    fn compare(&self, observed: &CertificatesStepInputs) -> Result<ReconcileStepCheckOutcome, Fault> {
        let settings = &*self.settings;
        let admitted = if observed.share.removed_at.is_none() { observed.share.admitted() } else { None };
        let (Some(admitted), Some(addresses)) = (admitted, &observed.addresses) else {
            let detail = "no certificate is needed until the node is a member and has an address";
            return Ok(Ok(ReconcileStepSyncStatus::InSync(detail.to_owned())).into());
        };
        let document = admitted.content();
        let (intermediate, root) = document.intermediate_of(&settings.node).ok_or_else(|| {
            Fault::new(Reason::NotAdmitted, "the signed document has no intermediate CA for this node")
        })?;

        let mut names =
            CertificateNames { addresses: [addresses.address.ip()].into(), hostnames: Vec::new() };
        let trusted = observed.share.trusted.as_ref();
        let has_users = trusted.is_some_and(|trusted| !trusted.clients.users.is_empty());
        let has_tls_ports = trusted.is_some_and(|trusted| trusted.has_tls_ports());
        if has_users || has_tls_ports {
            let sources = addresses.source_addresses.iter().take(MAX_SOURCE_ADDRESSES);
            names.addresses.extend(sources.map(|source| source.ip()));
            names.hostnames.clone_from(&document.spec.clients.hostnames);
        }

        let certificate_file = AgentStateFile::<NodeCertificate>::new(settings);
        let mut state = self.state.lock();
        let previous = state.certificate.take().or_else(|| certificate_file.read());
        let certificate =
            NodeCertificate::reuse_or_issue(previous, settings, &admitted.key, names, Timestamp::now())?;
        state.certificate = Some(certificate.clone());
        let revoked_keys = document.former_members().iter().filter(|former| former.is_revoked).count();
        let contents = ServerTlsContents {
            cert_and_key: [&certificate.certificate, intermediate, admitted.key.route_key_pem().expose()]
                .concat()
                .into(),
            ca_bundle: document.route_ca_bundle(),
            pins: RoutePins::new(admitted.key.public_key(), document.admitted_keys())
                .with_recheck(state.remaining_rechecks(revoked_keys, Instant::now())),
            key: admitted.key.clone(),
        };

        let mut files = Vec::new();
        let mut is_loaded = true;
        for (server, pid) in observed.pids {
            let is_needed = server != ConfiguredServer::Ingress || has_users || pid.is_some();
            if let Some(tls) = ServerTlsFiles::of(settings, server)
                && is_needed
            {
                is_loaded &= pid.is_none() || tls.has_loaded(&tls.digest_of(&contents));
                files.push(tls);
            }
        }

        let is_certificate_used = has_tls_ports || !files.is_empty();
        let report = if is_certificate_used { Some(certificate.report(root)) } else { None };
        let version = document.version();
        let mut updates = Vec::new();
        let status = if is_loaded {
            let detail = format!("up to date with version {} of the signed document", version.counter);
            updates.push(ObservedStateUpdate::Certificate(report));
            updates.push(ObservedStateUpdate::CertificatesApplied(Some(version)));
            ReconcileStepSyncStatus::InSync(detail)
        } else {
            // The counter makes each document a new stage, which the backoff of an earlier one does not delay.
            let message = format!(
                "a server has not loaded the certificate and trusted keys for version {} yet",
                version.counter
            );
            ReconcileStepSyncStatus::Drifted(Fault::new(Reason::EngineReloadUnconfirmed, message))
        };

        let chain_and_key = ObservedStateUpdate::ChainAndKey(Arc::new(contents.cert_and_key.clone()));
        let outcome = ReconcileStepCheckOutcome::new(
            Ok(status),
            vec![ObservedStateUpdate::CertificatesApplied(None), chain_and_key],
        );
        Ok(outcome.with_persist(move || {
            for tls in &files {
                tls.write(&contents)?;
            }
            // Without this file, the next agent merely issues another certificate.
            if let Err(fault) = certificate_file.write(&certificate) {
                tracing::debug!(%fault, "failed to save the certificate");
            }
            Ok(updates)
        }))
    }
}

impl ReconcileStep for CertificatesReconcileStep {
    type Inputs = CertificatesStepInputs;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        CertificatesStepInputs {
            addresses: observed.network.addresses.clone(),
            share: observed.share.clone(),
            pids: [
                (ConfiguredServer::Engine, observed.engine.pid()),
                (ConfiguredServer::Witness, observed.witness.pid),
                (ConfiguredServer::Ingress, observed.ingress.pid),
            ],
        }
    }

    async fn check(self, observed: Self::Inputs) -> ReconcileStepCheckOutcome {
        run_blocking(move || self.compare(&observed)).await.unwrap_or_else(|fault| Err(fault).into())
    }

    async fn apply(self, observed: Self::Inputs) -> Result<String, Fault> {
        let reload = |(server, pid): (_, Option<u32>)| {
            Some(ServerReloader::new(&self.settings, server, pid?).load_tls_files())
        };
        let reloads = join_all(observed.pids.into_iter().filter_map(reload));
        reloads.await.into_iter().collect::<Result<(), _>>()?;
        Ok("updated the servers' certificate and trusted keys".to_owned())
    }

    fn after_change(before: &ObservedNodeState, after: &ObservedNodeState) -> Vec<StepRequest> {
        lock_out_after_change(before, after)
    }

    fn after_apply(observed: &ObservedNodeState, _: bool) -> Vec<StepRequest> {
        lock_out_after_apply(observed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_checked_three_more_times_after_a_revocation() {
        let mut state = CertificatesStepState::default();
        let start = Instant::now();
        let rounds = [(1, 0), (2, 0), (2, 1), (2, 99), (2, 100)].map(|(revoked_keys, seconds)| {
            state.remaining_rechecks(revoked_keys, start + Duration::from_secs(seconds))
        });
        assert_eq!(rounds, [0, 3, 2, 1, 0]);
    }
}
