//! Rotates a forest's route password and its system account user.
//!
//! The rotation is recorded in the signed document (`forest_core::cluster_record::rotation`). Agents apply it and report
//! their progress in `/health`. This module starts a rotation, advances it once every node has completed the current
//! stage, and waits for the last stage.

use std::time::Duration;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::rotation::CredentialRotationStage;
use forest_core::cluster_record::{CredentialRotationProgress, ForestCredentials};
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use futures::future::join_all;
use jiff::Timestamp;

use crate::clients::keyring::ClientCredentialStore;
use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::readiness::undiscovered_peer_count;
use crate::observe::report::ClientCaBundleReport;
use crate::observe::startup_phase::classify_wait;
use crate::plan::task::{SecretRotation, is_ca_used_by_clients};
use crate::transport::health_text::describe_worst_check;
use crate::transport::probe::{NodeProbeAddress, NodeProbeError};
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Maximum wait for transient health problems, such as those right after a plant or grow, before a credential rotation
/// is refused.
const HEALTH_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The suffix of error messages about a credential rotation that was not started.
const UNCHANGED_SUFFIX: &str = "; nothing was changed";
/// Interval between health probes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of probes between reads of the registry, because nodes may join or leave.
const PROBES_PER_READ: u32 = 8;

/// The health response of one node.
pub struct NodeHealth {
    pub node: NodeId,
    /// The health report, or the reason that the request failed.
    pub health: Result<HealthReport, NodeProbeError>,
}

#[derive(Debug, PartialEq, Eq)]
enum SecretRotationAction {
    /// No credential rotation is in progress. Start one if the forest is ready for it.
    Begin,
    /// All nodes have completed this stage of the credential rotation.
    Advance(CredentialRotationProgress),
    /// These nodes have not completed the current stage of the credential rotation, each for the given reason.
    Wait(Vec<(NodeId, String)>),
    /// The credential rotation is complete.
    Done,
}

/// Decides the next action of a credential rotation. `has_started` means that the requested rotation has begun.
fn next_action(
    credentials: &ForestCredentials,
    node_health: &[NodeHealth],
    has_started: bool,
) -> SecretRotationAction {
    let progress = credentials.rotation_progress();
    if !credentials.is_rotating {
        return if has_started { SecretRotationAction::Done } else { SecretRotationAction::Begin };
    }
    // An unreachable node makes the others unhealthy, so report only the unreachable ones.
    let any_unreachable = node_health.iter().any(|node| node.health.is_err());
    let lagging = node_health.iter().filter(|node| !any_unreachable || node.health.is_err());
    let lagging: Vec<_> = lagging
        .filter_map(|node_health| Some((node_health.node.clone(), lag_cause(node_health, progress)?)))
        .collect();
    if lagging.is_empty() {
        SecretRotationAction::Advance(progress)
    } else {
        SecretRotationAction::Wait(lagging)
    }
}

/// Returns why a node has not completed the credential rotation stage `progress`, or `None` if it has and is fully back
/// in the cluster.
fn lag_cause(node_health: &NodeHealth, progress: CredentialRotationProgress) -> Option<String> {
    let stage = progress.stage.as_str();
    match &node_health.health {
        Err(cause) => Some(cause.to_string()),
        Ok(report) if report.rotation == Some(progress) && is_fully_connected(report) => None,
        Ok(report) if report.status == HealthStatus::Pass => {
            Some(format!("the node has not reached rotation stage {stage} yet"))
        }
        Ok(report) => Some(describe_worst_check(report)),
    }
}

/// Shows the rotation stage on the line of each node, and records why the `lagging` ones have not completed it.
fn show_stage(
    progress: &mut ProgressReporter,
    stage: CredentialRotationStage,
    nodes: &[NodeHealth],
    lagging: &[(NodeId, String)],
) {
    let phase = match stage {
        CredentialRotationStage::Offered => "adding the new credentials",
        CredentialRotationStage::Accepted => "switching to the new credentials",
        CredentialRotationStage::Done => "removing the old credentials",
    };
    for NodeHealth { node, health } in nodes {
        progress.set_status(node.as_str(), phase);
        match lagging.iter().find(|(lagging_node, _)| lagging_node == node) {
            // A rotation never stops an agent.
            Some((_, cause)) if health.is_err() => progress.set_wait(node.as_str(), WaitKind::Fault, cause),
            Some((_, cause)) => {
                let (kind, cause) = classify_wait(health.as_ref(), cause);
                progress.set_wait(node.as_str(), kind, &cause);
            }
            None => progress.end_wait(node.as_str()),
        }
    }
}

/// Returns whether the node's server is up, has all its routes, and sees every meta group member as current.
fn is_fully_connected(report: &HealthReport) -> bool {
    let required_checks = [HealthCheckName::PeersReachable, HealthCheckName::NatsJetstream];
    report.status != HealthStatus::Fail
        && required_checks.iter().all(|name| report.checks[*name].passes_apart_from_overload())
}

/// Returns why a credential rotation cannot start, naming the first node that prevents it. Unreachable nodes come
/// first, because they make the others unhealthy.
fn start_blocker(
    forest: &ForestId,
    nodes: &[NodeHealth],
    progress: CredentialRotationProgress,
) -> Option<CliError> {
    let refuse = |reason, cause: String| CliError::new(reason, format!("{cause}{UNCHANGED_SUFFIX}"));
    let unreachable =
        nodes.iter().find_map(|node_health| Some((&node_health.node, node_health.health.as_ref().err()?)));
    if let Some((node, cause)) = unreachable {
        let message = format!(
            "cannot start the rotation because {node} is unreachable ({cause}); run `morpheus repair \
             {forest}` if it is down, or `morpheus doctor {forest}` to find the cause"
        );
        return Some(refuse(Reason::AgentUnreachable, message));
    }
    let reports =
        nodes.iter().filter_map(|node_health| Some((node_health, node_health.health.as_ref().ok()?)));
    let blocker_of = |(node_health, report): (&NodeHealth, &HealthReport)| {
        let node = &node_health.node;
        if report.engine.kind != "nats-server" {
            let engine = &report.engine.kind;
            let message =
                format!("{node} runs {engine}, which has no route password or system account to rotate");
            return Some((Reason::NotSupported, message));
        }
        let routes = &report.checks[HealthCheckName::PeersReachable];
        if report.status == HealthStatus::Fail
            || routes.status != HealthStatus::Pass
            || undiscovered_peer_count(report, nodes.len() - 1) > 0
        {
            let cause = match report.status {
                HealthStatus::Pass => "the node has not discovered all of its peers yet".to_owned(),
                _ => describe_worst_check(report),
            };
            return Some((Reason::NotHealthy, format!("{node} is unhealthy: {cause}")));
        }
        (report.rotation != Some(progress)).then(|| {
            let message = format!(
                "{node} has not loaded the forest's current secrets; check `morpheus logs {forest} {node}`"
            );
            (Reason::NotHealthy, message)
        })
    };
    reports.filter_map(blocker_of).map(|(reason, cause)| refuse(reason, cause)).next()
}

/// Generates a new CA for `forest`.
///
/// # Errors
/// Fails if no randomness is available.
pub(crate) fn generate_ca(forest: &ForestId) -> Result<CertificateAuthority, CliError> {
    CertificateAuthority::generate(forest, Timestamp::now())
        .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))
}

impl Executor<'_> {
    /// Fails if `rotation` has yet to begin, and waiting would not make that possible.
    pub(super) async fn check_rotation(&self, rotation: SecretRotation) -> Result<(), CliError> {
        let credentials = &self.document.credentials;
        if credentials.is_rotating || rotation.has_begun(credentials) {
            return Ok(());
        }
        let nodes = self.probe_nodes(&self.rotation_targets()?).await;
        let blocker = start_blocker(&self.document.forest, &nodes, credentials.rotation_progress());
        blocker.filter(|blocker| blocker.reason != Reason::NotHealthy).map_or(Ok(()), Err)
    }

    /// Finishes any earlier rotation, and then `rotation`.
    pub(super) async fn rotate_secrets(
        &mut self,
        rotation: SecretRotation,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let forest = self.document.forest.clone();
        let timeout = self.options.timeout.unwrap_or(self.forest.provider.provision_timeout());
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let health_poller = Poller::new(timeout.min(HEALTH_WAIT_TIMEOUT), POLL_INTERVAL);
        let mut targets = self.rotation_targets()?;
        let mut probe_count = 0;
        loop {
            let node_health = self.probe_nodes(&targets).await;
            let credentials = &self.document.credentials;
            match next_action(credentials, &node_health, rotation.has_begun(credentials)) {
                SecretRotationAction::Done => break,
                SecretRotationAction::Begin => {
                    if let Some(blocker) =
                        start_blocker(&forest, &node_health, credentials.rotation_progress())
                    {
                        // Wait for nodes that are still settling, but fail immediately for unreachable ones.
                        if blocker.reason != Reason::NotHealthy || health_poller.has_timed_out() {
                            return Err(blocker);
                        }
                        let cause = blocker.message.trim_end_matches(UNCHANGED_SUFFIX);
                        progress.set_wait(forest.as_str(), WaitKind::Normal, cause);
                        health_poller.pause().await;
                        continue;
                    }
                    progress.end_wait(forest.as_str());
                    self.begin_rotation(rotation)?;
                }
                SecretRotationAction::Advance(from) => {
                    self.update_credentials(|current| current.advance_rotation(from))?;
                }
                SecretRotationAction::Wait(lagging) => {
                    show_stage(progress, credentials.rotation_progress().stage, &node_health, &lagging);
                    poller.pause_or(self.rotation_timeout_error(&lagging)).await?;
                    probe_count += 1;
                    if probe_count % PROBES_PER_READ == 0 {
                        targets = self.rotation_targets()?;
                    }
                }
            }
        }
        for target in &targets {
            progress.finish(target.node.as_str(), "rotated");
        }
        if rotation.replaces_ca {
            self.announce_new_ca()?;
        }
        let outcomes = targets.into_iter().map(|target| (target.node, target.ip.to_string(), Ok(())));
        self.results.add_outcomes(outcomes.collect(), "pass")
    }

    /// Writes the CA for the external clients, if any use it, and tells the operator to hand it out.
    pub(super) fn announce_new_ca(&mut self) -> Result<(), CliError> {
        if is_ca_used_by_clients(&self.document) {
            let bundle = self.write_ca_bundle()?;
            self.results.tasks.lines.push(format!(
"{} now has only the new CA; give it to the external clients, so that they stop trusting the old one", bundle.ca_file));
            self.results.tasks.ca_bundle = Some(bundle);
        }
        Ok(())
    }

    /// Writes the CAs that clients should trust. It does so even on a machine that has no user's key.
    pub(crate) fn write_ca_bundle(&self) -> Result<ClientCaBundleReport, CliError> {
        let credentials = &self.document.credentials;
        let keyring = ClientCredentialStore::for_forest(&self.document.forest, self.cx.env)?;
        keyring.write_ca(&credentials.client_ca_bundle())?;
        Ok(ClientCaBundleReport {
            ca_file: keyring.ca_path().display().to_string(),
            switch_pending: credentials.prepared_ca.is_some(),
        })
    }

    /// Returns the members and the nodes that registered themselves, which share the secrets, unless they have left.
    fn rotation_targets(&self) -> Result<Vec<NodeProbeAddress>, CliError> {
        let forest = &self.document.forest;
        let registry = self.share().read()?;
        let mut targets = self.forest.all_targets()?.to_vec();
        for target in registry.entries(forest).iter().filter_map(NodeProbeAddress::from_entry) {
            if targets.iter().all(|known| known.node != target.node) {
                targets.push(target);
            }
        }
        targets.retain(|target| registry.tombstone(forest, &target.node).is_none());
        Ok(targets)
    }

    /// Signs the credentials that `change` returns, if any.
    fn update_credentials(
        &mut self,
        change: impl Fn(&ForestCredentials) -> Option<ForestCredentials>,
    ) -> Result<(), CliError> {
        self.sign(|document| {
            if let Some(next) = change(&document.credentials) {
                document.credentials = next;
            }
        })
    }

    async fn probe_nodes(&self, targets: &[NodeProbeAddress]) -> Vec<NodeHealth> {
        join_all(targets.iter().map(|target| async {
            let mut health = self.forest.provider.http().health(target).await;
            // A node that is only slow responds within three attempts.
            for _ in 0..2 {
                if health.is_err() {
                    health = self.forest.provider.http().health(target).await;
                }
            }
            NodeHealth { node: target.node.clone(), health: health.map(|health| health.report) }
        }))
        .await
    }

    /// Signs the start of a credential rotation, unless another command has started one first.
    fn begin_rotation(&mut self, rotation: SecretRotation) -> Result<(), CliError> {
        if let Some(record) = self.share().read_secrets(&self.document.forest)?.record() {
            let leaving = record.leaving.as_ref().map(|leaving| format!("{} is leaving", leaving.node));
            if let Some(blocker) =
                leaving.or(record.join_slots.first().map(|slot| format!("{} is joining", slot.node)))
            {
                let message = format!(
                    "cannot start a rotation while {blocker} the forest; try again later{UNCHANGED_SUFFIX}"
                );
                return Err(CliError::new(Reason::Busy, message));
            }
        }
        let generated_ca = generate_ca(&self.document.forest)?;
        self.update_credentials(|current| {
            let new_ca = rotation.replaces_ca.then(|| current.prepared_ca.as_ref().unwrap_or(&generated_ca));
            current.begin_rotation(new_ca).filter(|_| !rotation.has_begun(current))
        })
    }

    fn rotation_timeout_error(&self, lagging: &[(NodeId, String)]) -> CliError {
        let CredentialRotationProgress { epoch, stage } = self.document.credentials.rotation_progress();
        let details: Vec<_> = lagging.iter().map(|(node, cause)| format!("{node}: {cause}")).collect();
        let name = &self.document.forest;
        let message = format!(
            "rotation {epoch} of forest {name} timed out at stage {} waiting for {}; the cluster keeps \
             working, and returning nodes can still connect; restore or remove the node",
            stage.as_str(),
            details.join("; ")
        );
        CliError::new(Reason::RotationUnfinished, message)
    }
}

#[cfg(test)]
mod tests;
